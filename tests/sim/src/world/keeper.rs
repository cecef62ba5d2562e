//! Schedules the steps of a member's keeper, and decides whether the member's files stay within their budget (D6).

use super::World;
use super::event::Event;
use crate::process::Process;
use crate::tested_core::keeper::Step;
use crate::violation::Checked;

/// The member whose keeper gets no CPU for a while in some runs.
const STARVED_MEMBER: u64 = 1;

impl World {
    /// Does one step, and schedules the next. `life` identifies the member's current process among its restarts.
    pub(super) fn step_keeper(&mut self, member: u64, life: u64) -> Checked {
        if self.is_keeper_starved(member) {
            self.schedule(self.options.tick_ms * 1_000, Event::Keep { member, life });
            return Ok(());
        }

        self.node_mut(member).has_keeper_stepped = true;
        let are_faults_over = self.faults.is_over();
        let mut completed = None;
        self.step_process(member, |process, ctx| {
            completed = Some(process.step_keeper(ctx.now, are_faults_over)?);
            Ok(())
        })?;
        let Some(step) = completed else { return Ok(()) };
        if let Some(process) = &self.nodes[&member].process {
            self.log.print_detail(self.now, || format!("keeper of {member}: {step:?}; {}", process.describe_disk()));
        }

        if step.is_stuck || self.nodes[&member].process.as_ref().is_some_and(Process::is_short_of_space) {
            self.mark_full_disk_effective(member);
        }

        let delay = self.draw_keeper_delay(&step);
        self.schedule(delay, Event::Keep { member, life });
        Ok(())
    }

    fn is_keeper_starved(&self, member: u64) -> bool {
        let elapsed_timeouts = self.now / self.options.election_us();
        let is_in_starvation_period = self.is_under_load && self.options.starvation_period.contains(&elapsed_timeouts);
        // A new process always gets its first keeper step.
        is_in_starvation_period && member == STARVED_MEMBER && self.nodes[&member].has_keeper_stepped
    }

    /// Draws the time until the next step: the wait for the CPU, and the pause of a keeper without work.
    fn draw_keeper_delay(&mut self, step: &Step) -> u64 {
        let tick = self.options.tick_ms * 1_000;
        let is_cpu_busy = self.options.is_cpu_busy && !self.faults.is_over();
        let busy_wait_max = if step.yields { 6 * tick } else { 2 * tick };
        let cpu_wait = self.rngs.disk.below(if is_cpu_busy { busy_wait_max } else { tick / 4 });
        if step.has_more {
            return cpu_wait;
        }

        let pause_max = 2 * tick;
        cpu_wait + step.pause.map_or(pause_max, |pause| pause_max.min(pause.as_micros() as u64))
    }

    /// D6: a member's files never exceed the formula of its budget.
    pub(super) fn check_budget(&mut self, member: u64) -> Checked {
        let Some(process) = &self.nodes[&member].process else { return Ok(()) };
        self.stored_bytes_max = self.stored_bytes_max.max(process.stored_bytes_max());
        let budget = self.options.budget(self.options.disk_bytes(member), self.stored_bytes_max);

        let (used, bound) = (process.file_bytes(), budget.total_bytes());
        if used > bound {
            return Err(format!("D6: the files of {member} take {used} bytes of {bound}: {}", process.describe_disk()));
        }
        Ok(())
    }
}
