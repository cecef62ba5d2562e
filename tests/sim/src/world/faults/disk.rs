//! Faults of disks: slow and failing fsyncs, lack of space, and damage to stored data.
//!
//! A member must either detect damage or be unaffected by it. Either it starts with all the data that it has
//! acknowledged, or it refuses to start and is repaired from another member. The end of the fault undoes remaining
//! damage, as a mirrored disk would, so no member has to recover data that only its own disk held.

use super::schedule::Injection;
use crate::config::options::DelayRange;
use crate::hardware::damage::{self, DamageKind};
use crate::recording::event_log::Note;
use crate::tested_core::disk::sim::Fault as SyncFault;
use crate::violation::Checked;
use crate::world::{Exit, World};
use mechi_harness::rng::Rng;

impl World {
    pub(super) fn inject_slow_disk(&mut self, fault: &mut Injection) {
        let max = Rng::new(fault.seed).below(2 * self.options.election_us());
        self.node_mut(fault.target).fsync_delays.insert(fault.number, DelayRange { min: 0, max });

        self.shorten_if_unrepairable(fault);
    }

    pub(super) fn inject_disk_stall(&mut self, fault: &mut Injection) {
        let election_timeout = self.options.election_us();
        let stall = (2 + Rng::new(fault.seed).below(3)) * election_timeout;
        self.node_mut(fault.target).fsync_delays.insert(fault.number, DelayRange { min: stall, max: stall });

        // Keep the fault short. An fsync that begins during the fault takes the full stall anyway.
        fault.duration = election_timeout / 8 + fault.duration / 8;
    }

    pub(super) fn inject_sync_error(&mut self, fault: &mut Injection) {
        let failure = *Rng::new(fault.seed).pick(&[SyncFault::SyncKeepsPages, SyncFault::SyncDropsPages]);
        let machine = &mut self.node_mut(fault.target).machine;
        machine.disk.fail_next_sync(failure);
        machine.sync_fault = Some(fault.number);

        self.shorten_if_unrepairable(fault);
    }

    pub(super) fn inject_full_disk(&mut self, fault: &mut Injection) {
        let room = Rng::new(fault.seed).below(2 * self.options.segment_bytes);
        let machine = &mut self.node_mut(fault.target).machine;
        machine.fill_disk(room);
        machine.full_disk_faults.insert(fault.number);

        self.shorten_if_unrepairable(fault);
    }

    /// Damages stored data. The process usually crashes first, so that its next start reads the data again.
    pub(super) fn inject_damage(&mut self, fault: &mut Injection, kind: DamageKind) -> Checked {
        let Injection { number, target, .. } = *fault;
        let mut rng = Rng::new(fault.seed);
        match rng.below(4) {
            0 => {}
            1 => self.stop(target, Exit::POWER_CUT)?,
            _ => self.stop(target, Exit::KILL)?,
        }

        let machine = &self.nodes[&target].machine;
        if let Some(damage) = damage::inflict(&machine.disk, kind, &machine.damages, &mut rng) {
            self.log
                .note(self.now, Note::Damaged, &[number, target], || format!("fault {number} at {target}: {damage}"));
            self.trace_disk_event(target, damage.to_string());
            self.node_mut(target).machine.damages.insert(number, damage);
            self.faults.mark_effective(number);

            // Usually restart the member soon, so that it encounters the damage. Otherwise a stopped member stays down
            // until the end of the fault undoes the damage.
            if rng.chance(80) {
                self.schedule_start(rng.below(self.options.election_us() / 2), target);
            }
        }

        self.shorten_if_unrepairable(fault);
        Ok(())
    }

    /// Shortens a fault in a single-member cluster with a damaged disk. No peer can repair the member, so it may be
    /// unable to serve until the fault ends.
    fn shorten_if_unrepairable(&self, fault: &mut Injection) {
        if self.options.members == 1 && !self.nodes[&fault.target].machine.damages.is_empty() {
            fault.duration /= 4;
        }
    }
}
