//! Faults of disks, apart from losing what was not synced.
//!
//! Damage of stored data must be found or have no effect: a member starts with everything that it promised, or refuses
//! to start, names the damage, and is repaired from another member. If that has not happened by the end of the fault, the
//! damage is undone, as by a mirror: no member has to recover what only its disk held. A failed fsync must end the process at once, and a full disk must
//! make the log wait. `World::start` and `World::survives` check this.

use super::begin::Strike;
use super::*;
use crate::damage::{self, Harm};
use crate::machine::StoreLoss;
use crate::options::Span;
use crate::tested_core::disk::sim::Fault as SyncFault;
use crate::world::{End, Event, World};

impl World {
    /// Injects a fault of a disk; returns how long it lasts.
    pub(super) fn strike_disk(&mut self, strike: Strike) -> Result<u64, String> {
        let Strike { fault, kind, target, duration, detail } = strike;
        let election = self.options.election_us();
        let mut rng = Rng::new(detail);
        match kind {
            FaultKind::SlowDisk => {
                let max = rng.below(2 * election);
                self.node(target).slow.insert(fault, Span { min: 0, max });
            }
            FaultKind::Stall => {
                let min = (2 + rng.below(3)) * election;
                self.node(target).slow.insert(fault, Span { min, max: min });
                // Long enough for one fsync to begin, which then takes its time.
                return Ok(election / 8 + duration / 8);
            }
            FaultKind::SyncError => {
                let how = *rng.pick(&[SyncFault::SyncKeepsPages, SyncFault::SyncDropsPages]);
                let machine = &mut self.node(target).machine;
                machine.disk.fail_next_sync(how);
                machine.sync_error = Some(fault);
            }
            FaultKind::DiskFull => {
                let room = rng.below(2 * self.options.segment_bytes);
                let machine = &mut self.node(target).machine;
                machine.volume.fill(&machine.disk, machine.store.as_deref(), room);
                machine.full.insert(fault);
            }
            FaultKind::BitFlip => self.harm(target, fault, Harm::Flip, &mut rng)?,
            FaultKind::StaleBlock => self.harm(target, fault, Harm::Stale, &mut rng)?,
            FaultKind::Misdirected => self.harm(target, fault, Harm::Misdirected, &mut rng)?,
            _ => unreachable!("only disks' faults come here"),
        }
        // A single member may be down while its disk is damaged, so no client is served meanwhile.
        let alone = self.options.members == 1 && !self.nodes[&target].machine.damages.is_empty();
        Ok(if alone { duration / 4 } else { duration })
    }

    /// Damages stored data, and usually ends the process, so that the data is read again.
    fn harm(&mut self, target: u64, fault: u64, harm: Harm, rng: &mut Rng) -> Result<(), String> {
        let end = match rng.below(4) {
            0 => None,
            1 => Some(End::PowerCut(StoreLoss::Unsealed)),
            _ => Some(End::Kill(StoreLoss::Unsealed)),
        };
        if let Some(how) = end
            && self.nodes[&target].process.is_some()
        {
            self.stop(target, how)?;
        }
        let now = self.now;
        let machine = &mut self.node(target).machine;
        if let Some(damage) = damage::harm(&machine.disk, harm, &machine.damages, rng) {
            self.log.event(now, &[53, fault, target], || format!("  fault {fault} at {target}: {damage}"));
            if let Some(trace) = &mut self.trace {
                trace.disk(now, target, damage.to_string());
            }
            self.node(target).machine.damages.push((fault, damage));
            self.chaos.had_effect(fault);
            // It meets the damage, unless it stays down until that is undone.
            if rng.chance(80) {
                let (life, delay) = (self.nodes[&target].life, rng.below(self.options.election_us() / 2));
                self.after(delay, Event::Start { member: target, life });
            }
        }
        Ok(())
    }
}
