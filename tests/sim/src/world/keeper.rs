//! When a member's keeper gets the CPU, and the bound on disk space that it must keep.

use super::*;

/// The files of a member may take a fixed part and this multiple of the peak of the live data.
const LIVE_MULTIPLE: u64 = 7;

impl World {
    pub(super) fn keep(&mut self, member: u64, life: u64) -> Result<(), String> {
        if !self.is_alive(member, life) {
            return Ok(());
        }
        self.check_disk(member)?;
        let tick = self.options.tick_ms * 1_000;
        // A process that starts has the CPU.
        let has_stepped = self.node(member).has_kept;
        if self.busy
            && has_stepped
            && member == 1
            && self.options.starved.contains(&(self.now / self.options.election_us()))
        {
            self.after(tick, Event::Keep { member, life });
            return Ok(());
        }
        self.node(member).has_kept = true;
        let mut stepped = None;
        self.inside(member, life, |process, clock, _, _| process.keep(clock).map(|step| stepped = Some(step)))?;
        let Some(step) = stepped else { return Ok(()) };
        // Work that waits for space, or refused growth, is an effect of a full disk.
        let waits = step.is_stuck || self.nodes[&member].process.as_ref().is_some_and(Process::is_short);
        for fault in self.node(member).machine.full.clone().into_iter().filter(|_| waits) {
            self.chaos.had_effect(fault);
        }
        let cpu_wait = match (self.busy && self.options.is_busy, step.yields) {
            (false, _) => tick / 4,
            (true, false) => 2 * tick,
            (true, true) => 6 * tick,
        };
        let pause = step.pause.map_or(2 * tick, |pause| (pause.as_micros() as u64).min(2 * tick));
        let delay = self.disk.below(cpu_wait) + if step.has_more { 0 } else { pause };
        self.after(delay, Event::Keep { member, life });
        Ok(())
    }

    /// D6: the files stay within their bound. A transfer, damage and a full disk may exceed it for a while.
    fn check_disk(&mut self, member: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&member).expect("a member");
        let Some((used, live)) = node.process.as_ref().map(Process::disk_use) else { return Ok(()) };
        self.live_max = self.live_max.max(live);
        let bound = self.options.policy().disk_fixed_bytes + LIVE_MULTIPLE * self.live_max;
        let is_excused = node.fetch.is_some() || !node.machine.full.is_empty() || !node.machine.damages.is_empty();
        if used > bound && node.is_within_bound && !is_excused {
            return Err(format!("D6: the files of {member} take {used} bytes, their bound is {bound}"));
        }
        node.is_within_bound = used <= bound && !is_excused;
        Ok(())
    }
}
