//! Faults of processes and of their clocks.

use super::schedule::Injection;
use crate::hardware::clock::TRUE_RATE_PPM;
use crate::hardware::machine::StoreLoss;
use crate::tested_core::input::Input;
use crate::tested_core::types::MemberId;
use crate::violation::Checked;
use crate::world::{Exit, World};
use mechi_harness::rng::Rng;
use std::rc::Rc;

/// The largest jump of a wall clock: about 28 hours in either direction.
const WALL_JUMP_MS_MAX: u64 = 100_000_000;

/// As the target of a transfer, this id lets the leader choose its successor.
const ANY_SUCCESSOR: MemberId = MemberId(0);

impl World {
    /// Ends a member's process, if it has one, as the effect of a fault.
    pub(super) fn stop_by_fault(&mut self, member: u64, fault: u64, exit: Exit) -> Checked {
        if !self.nodes[&member].is_up() {
            return Ok(());
        }

        self.stop(member, exit)?;
        if exit == Exit::Kill(StoreLoss::Foreign) {
            self.plant_foreign_store(member);
        }
        self.faults.mark_effective(fault);
        Ok(())
    }

    /// Replaces a stopped member's database with a copy from the running member that is furthest ahead. That copy is
    /// the likeliest to be ahead of the stopped member's WAL.
    fn plant_foreign_store(&mut self, member: u64) {
        let most_advanced = self.processes().max_by_key(|(_, process)| process.state.mvcc.flushed());
        let Some(store) = most_advanced.map(|(_, process)| process.store.crashed()) else { return };

        let machine = &mut self.node_mut(member).machine;
        machine.store = Some(Rc::new(store));
    }

    pub(super) fn inject_power_cut_everywhere(&mut self, fault: &mut Injection) -> Checked {
        fault.duration /= 2;
        fault.victims = self.member_ids().collect();

        for member in self.member_ids() {
            self.stop_by_fault(member, fault.number, Exit::POWER_CUT)?;
        }
        Ok(())
    }

    pub(super) fn inject_store_loss(&mut self, fault: &Injection) -> Checked {
        let losses = [StoreLoss::Gone, StoreLoss::Empty, StoreLoss::Damaged, StoreLoss::Foreign];
        let loss = *Rng::new(fault.seed).pick(&losses);
        self.stop_by_fault(fault.target, fault.number, Exit::Kill(loss))
    }

    pub(super) fn inject_restart(&mut self, fault: &mut Injection) -> Checked {
        fault.duration /= 4;

        // A paused process cannot shut down cleanly.
        let exit = if self.nodes[&fault.target].is_responsive() { Exit::Close } else { Exit::KILL };
        self.stop_by_fault(fault.target, fault.number, exit)
    }

    pub(super) fn inject_pause(&mut self, fault: &Injection) {
        if self.nodes[&fault.target].is_up() {
            self.pause(fault.target);
            self.faults.mark_effective(fault.number);
        }
    }

    pub(super) fn inject_leader_transfer(&mut self, fault: &mut Injection) {
        fault.duration /= 4;
        fault.victims.clear();

        let local_now = self.nodes[&fault.target].clock.monotonic(self.now);
        let node = self.node_mut(fault.target);
        if node.is_responsive() {
            node.expect_process_mut().core.feed(local_now, Input::Transfer(ANY_SUCCESSOR));
            self.faults.mark_effective(fault.number);
        }
    }

    /// Gives a clock a new rate, which outlasts the fault.
    pub(super) fn inject_clock_drift(&mut self, fault: &mut Injection) {
        fault.victims.clear();

        let now = self.now;
        let skew_ppm = self.options.skew_ppm_max();
        let rate_ppm = TRUE_RATE_PPM - skew_ppm + fault.seed % (2 * skew_ppm + 1);
        self.node_mut(fault.target).clock.set_rate(now, rate_ppm);
        self.faults.mark_effective(fault.number);
    }

    pub(super) fn inject_wall_clock_jump(&mut self, fault: &mut Injection) {
        fault.victims.clear();

        let jump_ms = Rng::new(fault.seed).below(2 * WALL_JUMP_MS_MAX) as i64 - WALL_JUMP_MS_MAX as i64;
        let node = self.node_mut(fault.target);
        node.clock.jump(jump_ms);
        node.clock_jumps_ms.insert(fault.number, jump_ms);
        if node.is_up() {
            self.faults.mark_effective(fault.number);
        }
    }
}
