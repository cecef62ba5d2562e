//! Begins a fault: decides whether the drawn fault happens, and injects it by its kind.

use super::schedule::{Fault, Injection};
use crate::config::fault_kind::FaultKind;
use crate::hardware::damage::DamageKind;
use crate::recording::event_log::Note;
use crate::violation::Checked;
use crate::world::event::Event;
use crate::world::{Exit, World};

impl World {
    /// Draws the next fault, begins it unless the plan omits it, and schedules the next draw.
    pub(in crate::world) fn draw_fault(&mut self) -> Checked {
        if self.faults.has_enough() || self.plan.is_over(self.now) {
            return Ok(());
        }

        let leader = self.leader();
        let fault = self.faults.draw(&self.options, leader);

        // A cluster without a quorum tests little, so only one fault in four may break the quorum.
        let must_keep_quorum = self.options.members > 1 && !fault.seed.is_multiple_of(4);
        if must_keep_quorum && !self.has_quorum_without(fault.target) {
            self.schedule(self.options.election_us() / 2, Event::Fault);
            return Ok(());
        }

        self.faults.remaining = self.faults.remaining.saturating_sub(1);
        self.schedule(fault.next_after, Event::Fault);
        if self.plan.has_fault(fault.number, fault.kind, self.now) {
            self.begin_fault(fault)?;
        }
        Ok(())
    }

    /// Whether a quorum remains without `target` and the victims of the active faults.
    fn has_quorum_without(&self, target: u64) -> bool {
        let is_victim = |member: u64| self.faults.active.values().any(|fault| fault.victims.contains(&member));
        self.raft.configuration().has_quorum(|member| member.0 != target && !is_victim(member.0))
    }

    fn begin_fault(&mut self, mut fault: Injection) -> Checked {
        let Injection { number, kind, target, .. } = fault;
        self.faults.begun.push(Fault { number, kind: kind.name(), at_us: self.now });
        self.log.note(self.now, Note::FaultBegan, &[number, kind as u64, target], || {
            format!("fault {number}: {kind:?} at {target} for about {} ms", fault.duration / 1_000)
        });

        self.inject(&mut fault)?;

        if let Some(trace) = &mut self.trace {
            trace.fault_began(self.now, number, kind.name(), &fault.victims, target);
        }
        self.schedule(fault.duration, Event::FaultEnds { fault: number });
        self.faults.active.insert(number, fault);
        Ok(())
    }

    fn inject(&mut self, fault: &mut Injection) -> Checked {
        match fault.kind {
            FaultKind::Kill => self.stop_by_fault(fault.target, fault.number, Exit::KILL)?,
            FaultKind::PowerCut => self.stop_by_fault(fault.target, fault.number, Exit::POWER_CUT)?,
            FaultKind::PowerCutAll => self.inject_power_cut_everywhere(fault)?,
            FaultKind::StoreLost => self.inject_store_loss(fault)?,
            FaultKind::Restart => self.inject_restart(fault)?,
            FaultKind::Pause => self.inject_pause(fault),
            FaultKind::Transfer => self.inject_leader_transfer(fault),
            FaultKind::Clock => self.inject_clock_drift(fault),
            FaultKind::WallClock => self.inject_wall_clock_jump(fault),

            FaultKind::Isolate => self.inject_isolation(fault),
            FaultKind::Lag => self.inject_lag(fault),
            FaultKind::Split => self.inject_split(fault),
            FaultKind::Holes => self.inject_holes(fault),
            FaultKind::BadLinks => self.inject_bad_links(fault),
            FaultKind::Late => self.inject_late_messages(fault),
            FaultKind::Ambush => self.inject_ambush(fault),

            FaultKind::SlowDisk => self.inject_slow_disk(fault),
            FaultKind::Stall => self.inject_disk_stall(fault),
            FaultKind::SyncError => self.inject_sync_error(fault),
            FaultKind::DiskFull => self.inject_full_disk(fault),
            FaultKind::BitFlip => self.inject_damage(fault, DamageKind::Flip)?,
            FaultKind::StaleBlock => self.inject_damage(fault, DamageKind::Stale)?,
            FaultKind::Misdirected => self.inject_damage(fault, DamageKind::Misdirected)?,
        }
        Ok(())
    }
}
