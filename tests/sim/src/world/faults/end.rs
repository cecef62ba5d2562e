//! Ends faults: undoes their effects, and starts the members that are down because of them.

use super::schedule::Injection;
use crate::config::fault_kind::FaultKind;
use crate::hardware::machine::StoreLoss;
use crate::recording::event_log::Note;
use crate::violation::Checked;
use crate::world::{Exit, World};

impl World {
    /// Ends all faults for good, and starts all members.
    pub(crate) fn heal(&mut self) -> Checked {
        self.faults.is_healed = true;
        let active: Vec<u64> = self.faults.active.keys().copied().collect();
        for fault in active {
            self.end_fault(fault)?;
        }
        self.network.heal();

        for member in self.member_ids() {
            self.resume(member);
            let node = self.node_mut(member);
            node.fsync_delays.clear();
            node.machine.disk.heal();
            if !node.is_up() {
                self.schedule_start(0, member);
            }
        }
        Ok(())
    }

    /// Ends a fault, unless it has ended already.
    pub(in crate::world) fn end_fault(&mut self, fault: u64) -> Checked {
        let Some(Injection { kind, target, victims, .. }) = self.faults.active.remove(&fault) else { return Ok(()) };
        self.log.note(self.now, Note::FaultEnded, &[fault], || format!("fault {fault} ends: {kind:?}"));
        if let Some(trace) = &mut self.trace {
            trace.fault_ended(self.now, fault);
        }

        // After a `Lag` fault, the member's WAL is far behind, which is a chance to test recovery from a database that
        // is ahead of the WAL. In half of these cases, kill the member and give it a copy of a peer's database.
        if kind == FaultKind::Lag && fault.is_multiple_of(2) {
            self.stop_by_fault(target, fault, Exit::Kill(StoreLoss::Foreign))?;
        }
        self.undo_effects(fault);

        for member in victims {
            if !self.has_active_pause(member) {
                self.resume(member);
            }
            if kind.ends_processes() && !self.nodes[&member].is_up() {
                let delay = self.network.draw_latency() * 4;
                self.schedule_start(delay, member);
            }
        }
        Ok(())
    }

    fn undo_effects(&mut self, fault: u64) {
        self.network.end_fault(fault);
        if self.faults.ambush == Some(fault) {
            self.faults.ambush = None;
        }

        for node in self.nodes.values_mut() {
            node.fsync_delays.remove(&fault);
            node.machine.end_fault(fault);
            if let Some(jump_ms) = node.clock_jumps_ms.remove(&fault) {
                node.clock.jump(-jump_ms);
            }
        }
    }

    fn has_active_pause(&self, member: u64) -> bool {
        self.faults.active.values().any(|fault| fault.kind == FaultKind::Pause && fault.target == member)
    }
}
