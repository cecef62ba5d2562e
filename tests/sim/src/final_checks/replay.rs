//! The checks after a run: the merged committed log is replayed into the model, whose answers must equal those of the
//! members.

use super::work::{Ask, Op, Outcome};
use super::world::World;
use crate::model::{Model, without_details};
use crate::tested_core::apply::kv;
use crate::tested_core::command::decode;
use crate::tested_core::membership::{ConfChange, Configuration};
use crate::tested_core::mvcc::HashJob;
use crate::tested_core::raft::decode_change;
use crate::tested_core::types::entry::EntryKind;
use crate::tested_core::types::{Index, MemberId, Term};
use bytes::Bytes;
use mechi_checker::realtime::{self, Placed};
use mechi_checker::verdict::Finding;
use mechi_checker::watch::{self, Ending, Stream, Truth};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use std::collections::{BTreeMap, BTreeSet};

/// How a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// A client has revoked it.
    Revoked { committed: u64, applied: u64 },
    /// Its leader has ended it.
    Expired { committed: u64 },
}

/// The state after the committed log.
struct Replay<'a> {
    world: &'a World,
    model: Model,
    windows: BTreeMap<u64, (u64, BTreeSet<u64>)>,
    grants: BTreeMap<i64, Index>,
    ended: BTreeMap<i64, Ended>,
    /// The index at which each operation was applied.
    applied: BTreeMap<u64, Index>,
    compactions: Vec<i64>,
    conf: Configuration,
}

/// Checks everything that needs the whole history.
pub(super) fn judge(world: &World) -> Result<(), String> {
    let mut replay = Replay {
        world,
        model: Model::default(),
        windows: BTreeMap::new(),
        grants: BTreeMap::new(),
        ended: BTreeMap::new(),
        applied: BTreeMap::new(),
        compactions: Vec::new(),
        conf: Configuration::founding((1..=world.options.members).map(MemberId)),
    };
    let mut reads: Vec<(Index, usize)> = Vec::new();
    for (place, op) in world.ops.iter().enumerate() {
        if let Some(Outcome::Read { at, .. }) = op.outcome {
            reads.push((at, place));
        }
    }
    reads.sort_unstable();
    let mut reads = reads.into_iter().peekable();
    for index in 0..=world.ledger.last() {
        if index > 0 {
            replay.entry(index)?;
        }
        while let Some((_, place)) = reads.next_if(|(at, _)| *at == index) {
            replay.read(place as u64 + 1, &world.ops[place])?;
        }
    }
    if let Some((at, place)) = reads.next() {
        return Err(format!("A2: operation {} read index {at}, which was never committed", place + 1));
    }
    replay.answers()?;
    order(world, &replay.applied)?;
    replay.watches()?;
    replay.leases()?;
    replay.members()
}

impl Replay<'_> {
    fn entry(&mut self, index: Index) -> Result<(), String> {
        let committed = &self.world.ledger.committed[index as usize - 1];
        let entry = &committed.entry;
        if let Some(change) = decode_change(entry).map_err(|error| format!("A5: entry {index}: {error}"))? {
            return self.membership(index, &change);
        }
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return Ok(());
        }
        let batch = decode(&entry.data).map_err(|error| format!("A5: entry {index}: {error}"))?;
        let (boot, seen) = self.windows.entry(batch.member).or_default();
        if batch.boot < *boot {
            return Ok(());
        }
        if batch.boot > *boot {
            (*boot, *seen) = (batch.boot, BTreeSet::new());
        }
        if !seen.insert(batch.number) {
            return Ok(());
        }
        for command in &batch.commands {
            let request = command.request.as_ref().ok_or("a command without a request")?;
            let outcome = self.command(index, entry.term, request);
            let Some(op) = command.id.checked_sub(1).and_then(|place| self.world.ops.get(place as usize)) else {
                continue;
            };
            if let Some(first) = self.applied.insert(command.id, index) {
                return Err(format!("A3: operation {} is applied at {first} and at {index}", command.id));
            }
            if op.member != batch.member {
                return Err(format!("operation {} of {} is in a batch of {}", command.id, op.member, batch.member));
            }
            match &op.outcome {
                Some(Outcome::Answer { at, result }) if *at == index && without_details(result.clone()) == outcome => {}
                Some(Outcome::Unknown) | None => {}
                heard => {
                    return Err(format!(
                        "K1: operation {} {:?} is applied at {index} with {outcome:?}, its client heard {heard:?}",
                        command.id, op.ask
                    ));
                }
            }
        }
        Ok(())
    }

    /// A membership change must be valid, and its operator got that result or none.
    fn membership(&mut self, index: Index, change: &ConfChange) -> Result<(), String> {
        let after = self.conf.after(&change.steps);
        self.conf = after.map_err(|error| format!("R10: {change:?} at {index} after {:?}: {error}", self.conf))?;
        if change.steps.is_empty() {
            return Ok(());
        }
        let place = change.author.id.checked_sub(1).ok_or("a change that nobody asked for")?;
        let op = self.world.ops.get(place as usize).ok_or("a change that nobody asked for")?;
        if let Some(first) = self.applied.insert(change.author.id, index) {
            return Err(format!("A3: operation {} is applied at {first} and at {index}", change.author.id));
        }
        let asked =
            matches!(&op.ask, Ask::Configure(steps) if *steps == change.steps) && op.member == change.author.member;
        match &op.outcome {
            Some(Outcome::Answer { at, result: Ok(_) }) if asked && *at == index => Ok(()),
            Some(Outcome::Unknown) | None if asked => Ok(()),
            heard => Err(format!("K1: change {change:?} is applied at {index}, {:?} heard {heard:?}", op.ask)),
        }
    }

    fn command(
        &mut self,
        index: Index,
        term: Term,
        request: &Request,
    ) -> Result<crate::tested_core::outcome::Response, crate::tested_core::outcome::Error> {
        let committed = &self.world.ledger.committed[index as usize - 1];
        let outcome = match request {
            // The leader's request to end a lease counts only for this grant of the lease, and only in the leader's
            // term.
            Request::LeaseExpire(wish) => {
                if self.grants.get(&wish.id) == Some(&wish.grant_index)
                    && wish.term == term
                    && self.model.leases().contains_key(&wish.id)
                {
                    self.ended.insert(wish.id, Ended::Expired { committed: committed.at });
                    self.model.apply(request)
                } else {
                    Ok(crate::tested_core::outcome::Response::Internal)
                }
            }
            request => self.model.apply(request),
        };
        match request {
            Request::LeaseGrant(grant) if outcome.is_ok() => {
                self.grants.insert(grant.id, index);
            }
            Request::LeaseRevoke(revoke) if outcome.is_ok() => {
                let ended = Ended::Revoked { committed: committed.at, applied: committed.applied_at };
                self.ended.insert(revoke.id, ended);
            }
            Request::Compaction(compaction) if outcome.is_ok() => self.compactions.push(compaction.revision),
            _ => {}
        }
        outcome
    }

    fn read(&self, number: u64, op: &Op) -> Result<(), String> {
        let (Ask::Range(range), Some(Outcome::Read { at, revision, result })) = (&op.ask, &op.outcome) else {
            return Err(format!("operation {number} is no read, and was answered as one"));
        };
        let wanted = self.model.range(range);
        if *result != wanted || *revision != self.model.revision() {
            return Err(format!(
                "K7: read {number} {range:?} at index {at} and revision {revision} heard {result:?}, wanted at revision \
                 {} was {wanted:?}",
                self.model.revision()
            ));
        }
        Ok(())
    }

    /// Answered writes were applied, and refused ones were not.
    fn answers(&self) -> Result<(), String> {
        for (op, number) in self.world.ops.iter().zip(1..) {
            let applied = self.applied.get(&number);
            match &op.outcome {
                Some(Outcome::Answer { at, .. }) if applied != Some(at) => {
                    return Err(format!("A1: operation {number} was answered at {at} and is applied at {applied:?}"));
                }
                Some(Outcome::Refused(why)) if applied.is_some() => {
                    return Err(format!("K1: operation {number} was refused ({why}) and is applied at {applied:?}"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The rules for watches. The schedule has waited until all watchers have caught up.
    fn watches(&self) -> Result<(), String> {
        let changes = (2..=self.model.revision()).flat_map(|revision| self.model.changes(revision));
        let truth = Truth::new(changes, BTreeMap::new(), self.compactions.iter().map(|revision| (*revision, 0)));
        let streams: Vec<Stream> = self.world.watchers.iter().flat_map(|watcher| watcher.streams.clone()).collect();
        first(watch::check(&streams, &truth, &Ending { healed_ns: None, catch_up_ns: 0 }).findings())
    }

    /// L1: no lease expired early. L4: no expired lease was renewed.
    fn leases(&self) -> Result<(), String> {
        // The leader's clock may be fast by this much.
        let early = |us: u64| us - us * 2 * self.world.options.skew.max(1_000) / 1_000_000;
        for (op, number) in self.world.ops.iter().zip(1..) {
            let (id, ttl) = match (&op.ask, &op.outcome) {
                (Ask::KeepAlive(id), Some(Outcome::Renewed(ttl))) if *ttl > 0 => (id.0, *ttl),
                (Ask::Write(Request::LeaseGrant(grant)), Some(Outcome::Answer { result: Ok(_), .. })) => {
                    (grant.id, grant.ttl)
                }
                _ => continue,
            };
            let until = op.invoked + early(ttl as u64 * 1_000_000);
            match self.ended.get(&id) {
                Some(Ended::Expired { committed }) if *committed < until => {
                    return Err(format!(
                        "L1: lease {id} was renewed by operation {number} at {} for {ttl} s and expired at {committed}",
                        op.invoked
                    ));
                }
                Some(Ended::Revoked { committed, applied })
                    if matches!(op.ask, Ask::KeepAlive(_)) && op.invoked > *applied.max(committed) =>
                {
                    return Err(format!("L4: lease {id} was revoked at {applied} and renewed by operation {number}"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// H: every member has the state that follows from the log.
    fn members(&self) -> Result<(), String> {
        let all = pb::RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            ..Default::default()
        };
        let wanted = self.model.range(&all);
        let leases: Vec<i64> = self.model.leases().keys().copied().collect();
        let mut first = None;
        for (id, node) in &self.world.nodes {
            let process = node.process.as_ref().ok_or("a member is down at the end")?;
            let (state, values) = (&process.state, process.values());
            let now = state.mvcc.revision();
            let found = kv::range(&state.mvcc, &all, now, &values).map_err(|error| format!("H2: {id}: {error}"))?;
            if found != wanted {
                return Err(format!("H2: {id} holds {found:?}, the log means {wanted:?}"));
            }
            if state.conf != self.conf {
                return Err(format!("H2: {id} has {:?}, the log means {:?}", state.conf, self.conf));
            }
            let held: Vec<i64> = state.leases.iter().map(|(id, _)| id.0).collect();
            if held != leases {
                return Err(format!("H2: {id} holds the leases {held:?}, the log means {leases:?}"));
            }
            if state.mvcc.content_sum() != state.mvcc.recompute_content_sum() {
                return Err(format!("H2: the content sum of {id} is not that of its content"));
            }
            let mut job = HashJob::new(&state.mvcc, 0).map_err(|error| format!("H1: {id}: {error}"))?;
            while job.step(&state.mvcc).map_err(|error| format!("H1: {id}: {error}"))? {}
            let hash = job.finish().map_err(|error| format!("H1: {id}: {error}"))?;
            let seen = (hash.hash, state.to_meta());
            match &first {
                None => first = Some(seen),
                Some(first) if *first == seen => {}
                Some(first) => return Err(format!("H1: {id} has {seen:?}, others {first:?}")),
            }
        }
        Ok(())
    }
}

/// K3: the order of the log agrees with real time.
fn order(world: &World, applied: &BTreeMap<u64, Index>) -> Result<(), String> {
    let placed = world.ops.iter().zip(1..).filter_map(|(op, id)| {
        let (index, writes) = match (&op.ask, &op.outcome) {
            (Ask::Range(range), Some(Outcome::Read { at, .. })) if !range.serializable => (*at, false),
            _ => (*applied.get(&id)?, true),
        };
        let returned = op.returned.unwrap_or(u64::MAX);
        Some(Placed { id, position: index as i64, writes, invoked: op.invoked, returned })
    });
    first(&realtime::check("index", placed.collect()))
}

fn first(findings: &[Finding]) -> Result<(), String> {
    findings.first().map_or(Ok(()), |finding| Err(finding.to_string()))
}
