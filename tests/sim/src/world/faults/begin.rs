//! The beginning of faults: their kind, their targets, and their immediate effects.

use super::*;
use crate::machine::StoreLoss;
use crate::network::Link;
use crate::options::Span;
use crate::tested_core::command::decode;
use crate::tested_core::input::Input;
use crate::tested_core::limits::READ_ROUND_RETRY_MS;
use crate::tested_core::types::MemberId;
use crate::tested_core::types::entry::EntryKind;
use crate::tested_core::wal::record::Record;
use crate::world::{End, Event, World};
use mechi_proto::mechipb::command::Request;

impl World {
    /// Begins the next fault.
    pub(crate) fn fault(&mut self) -> Result<(), String> {
        if self.chaos.is_enough() || self.chaos.plan.is_over(self.now) {
            return Ok(());
        }
        let election = self.options.election_us();
        let members: Vec<u64> = self.nodes.keys().copied().collect();
        let rng = &mut self.chaos.rng;
        let next = election + rng.below(2 * election);
        let duration = election / 4 + rng.below(3 * election);
        let drawn = *rng.pick(&self.chaos.kinds);
        let [aim, choice, detail] = [0; 3].map(|_| rng.next_u64());
        let (fault, kind) = (self.chaos.next, self.chaos.next_kind(drawn));
        self.chaos.next += 1;
        self.chaos.kind_of.insert(fault, kind);
        // Half of them affect the leader, on which most depends.
        let target = match self.leader() {
            Some(leader) if aim.is_multiple_of(2) => leader,
            _ => members[(choice % members.len() as u64) as usize],
        };
        // While some members are down, most faults spare the others: a cluster without a quorum tests little.
        let mut hit: BTreeSet<u64> = self.chaos.open.values().flat_map(|(_, hit)| hit).copied().collect();
        hit.insert(target);
        let quorum_left = self.ledger.conf().has_quorum(|member| !hit.contains(&member.0));
        if !quorum_left && members.len() > 1 && detail % 4 != 0 {
            self.after(election / 2, Event::Fault);
            return Ok(());
        }
        self.chaos.left = self.chaos.left.saturating_sub(1);
        self.after(next, Event::Fault);
        if !self.chaos.plan.has_fault(fault, kind, self.now) {
            return Ok(());
        }
        self.chaos.begun.push(Fault { number: fault, kind: kind.name(), at: self.now });
        self.log.event(self.now, &[50, fault, kind as u64, target], || {
            format!("  fault {fault}: {kind:?} at {target} for about {} ms", duration / 1_000)
        });
        let (duration, hit) = self.strike(Strike { fault, kind, target, duration, detail })?;
        if let Some(trace) = &mut self.trace {
            trace.fault(self.now, fault, kind.name(), &hit, target);
        }
        self.chaos.open.insert(fault, (kind, hit));
        self.after(duration, Event::FaultEnds { fault });
        Ok(())
    }

    /// Injects a fault; returns how long it lasts and which members it affects.
    fn strike(&mut self, strike: Strike) -> Result<(u64, Vec<u64>), String> {
        let Strike { fault, kind, target, mut duration, detail } = strike;
        let election = self.options.election_us();
        let members: Vec<u64> = self.nodes.keys().copied().collect();
        let loss = *Rng::new(detail).pick(&[StoreLoss::Gone, StoreLoss::Empty, StoreLoss::Damaged, StoreLoss::Foreign]);
        let mut hit = vec![target];
        match kind {
            FaultKind::Kill => self.end(target, fault, End::Kill(StoreLoss::Unsealed))?,
            FaultKind::PowerCut => self.end(target, fault, End::PowerCut(StoreLoss::Unsealed))?,
            FaultKind::StoreLost => self.end(target, fault, End::Kill(loss))?,
            FaultKind::Restart => {
                duration /= 4;
                self.end(target, fault, End::Close)?;
            }
            FaultKind::PowerCutAll => {
                duration /= 2;
                for member in &members {
                    self.end(*member, fault, End::PowerCut(StoreLoss::Unsealed))?;
                }
                hit = members;
            }
            FaultKind::Pause => {
                if self.nodes[&target].process.is_some() {
                    self.chaos.had_effect(fault);
                }
                self.pause(target);
            }
            FaultKind::Isolate | FaultKind::Lag => {
                if kind == FaultKind::Lag {
                    duration = 4 * election + duration * 2;
                }
                self.cut_off(target, fault, detail % 4);
            }
            FaultKind::Split => {
                let side = |member: u64| (detail >> member & 1) as u8;
                for from in &members {
                    for to in members.iter().filter(|to| side(**to) != side(*from)) {
                        self.network.cut(Link { from: *from, to: *to }, fault);
                    }
                }
                hit = members.iter().copied().filter(|member| side(*member) == side(target)).collect();
            }
            FaultKind::Holes => {
                let mut rng = Rng::new(detail);
                for link in links(&members) {
                    if rng.chance(30) {
                        self.network.cut(link, fault);
                    }
                }
            }
            FaultKind::BadLinks => {
                let mut rng = Rng::new(detail);
                let (loss, max) = (rng.below(500), rng.below(election));
                for link in links(&members) {
                    if rng.chance(60) {
                        self.network.spoil(link, fault, loss, Span { min: 0, max });
                    }
                }
            }
            FaultKind::Late => {
                duration = 4 * election + duration * 2;
                let late = (READ_ROUND_RETRY_MS * 1_000).max(election / 2) + detail % (election / 2);
                for other in members.iter().copied().filter(|other| *other != target) {
                    let extra = Span { min: late, max: late };
                    self.network.spoil(Link { from: other, to: target }, fault, 0, extra);
                }
            }
            FaultKind::Ambush => {
                duration += 4 * election;
                self.chaos.ambush = Some(fault);
                hit.clear();
            }
            FaultKind::Clock => {
                let now = self.now;
                let skew = self.options.skew.max(1_000);
                self.node(target).clock.set_rate(now, 1_000_000 - skew + detail % (2 * skew + 1));
                self.chaos.had_effect(fault);
                hit.clear();
            }
            FaultKind::WallClock => {
                let by = Rng::new(detail).below(2 * WALL_JUMP_MS_MAX) as i64 - WALL_JUMP_MS_MAX as i64;
                self.jump_wall_clock(target, fault, by);
                hit.clear();
            }
            FaultKind::Transfer => {
                duration /= 4;
                let now = self.now;
                let node = self.node(target);
                let clock = node.clock.mono(now);
                if let Some(process) = node.process.as_mut().filter(|_| node.stopped.is_none()) {
                    process.feed(clock, Input::Transfer(MemberId(0)));
                    self.chaos.had_effect(fault);
                }
                hit.clear();
            }
            FaultKind::SlowDisk
            | FaultKind::Stall
            | FaultKind::SyncError
            | FaultKind::DiskFull
            | FaultKind::BitFlip
            | FaultKind::StaleBlock
            | FaultKind::Misdirected => duration = self.strike_disk(strike)?,
        }
        Ok((duration, hit))
    }

    /// Cuts a member off from all others: in both directions, or only what it sends (1) or receives (0).
    fn cut_off(&mut self, target: u64, fault: u64, one_way: u64) {
        for other in self.nodes.keys().copied().filter(|other| *other != target) {
            if one_way != 0 {
                self.network.cut(Link { from: target, to: other }, fault);
            }
            if one_way != 1 {
                self.network.cut(Link { from: other, to: target }, fault);
            }
        }
    }

    fn jump_wall_clock(&mut self, target: u64, fault: u64, by: i64) {
        let node = self.node(target);
        node.clock.jump(by);
        node.jumped.insert(fault, by);
        if node.process.is_some() {
            self.chaos.had_effect(fault);
        }
    }

    /// Ends a process as part of a fault.
    pub(super) fn end(&mut self, member: u64, fault: u64, how: End) -> Result<(), String> {
        if self.nodes[&member].process.is_none() {
            return Ok(());
        }
        // A paused process cannot stop in order.
        let how = if self.nodes[&member].stopped.is_some() && how == End::Close {
            End::Kill(StoreLoss::Unsealed)
        } else {
            how
        };
        self.stop(member, how)?;
        if how == End::Kill(StoreLoss::Foreign) {
            // The one that is furthest shows most.
            let others = self.nodes.values().filter_map(|node| node.process.as_ref());
            let other = others.max_by_key(|process| process.flushed());
            if let Some(store) = other.map(|process| process.values().1.crashed()) {
                let machine = &mut self.node(member).machine;
                (machine.store, machine.is_store_spoilt) = (Some(store.into()), true);
            }
        }
        self.chaos.had_effect(fault);
        Ok(())
    }

    /// Called when a member asks its log to store these entries. If one of them ends a lease for which a fault waits,
    /// the member is cut off before it can send the entry.
    pub(crate) fn spring(&mut self, member: u64, records: &[Record]) {
        let Some(fault) = self.chaos.ambush else { return };
        let lease = records.iter().find_map(|record| match record {
            Record::Entry(entry) if entry.kind == EntryKind::Normal && !entry.data.is_empty() => {
                let batch = decode(&entry.data).ok().filter(|batch| batch.member == member)?;
                batch.commands.iter().find_map(|command| match &command.request {
                    Some(Request::LeaseExpire(wish)) => Some(wish.id),
                    _ => None,
                })
            }
            _ => None,
        });
        let Some(lease) = lease else { return };
        self.chaos.ambush = None;
        self.chaos.had_effect(fault);
        self.log.event(self.now, &[52, fault, member], || format!("  fault {fault} cuts {member} off: lease {lease}"));
        self.cut_off(member, fault, 2);
        self.drop_sent(member);
        self.work.favour(lease);
    }
}

/// A fault that is about to begin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Strike {
    pub(super) fault: u64,
    pub(super) kind: FaultKind,
    pub(super) target: u64,
    /// How long it lasts, in microseconds, unless its kind decides.
    pub(super) duration: u64,
    /// The generator for everything else about it.
    pub(super) detail: u64,
}

/// The largest jump of a wall clock: about 28 hours in either direction.
const WALL_JUMP_MS_MAX: u64 = 100_000_000;

fn links(members: &[u64]) -> impl Iterator<Item = Link> + '_ {
    members
        .iter()
        .flat_map(|from| members.iter().filter(move |to| *to != from).map(move |to| Link { from: *from, to: *to }))
}
