//! A process and its disk: writes, fsyncs, and what must follow from their errors.

use super::*;
use crate::machine::StoreLoss;
use crate::process::{DISK, REFUSED};
use crate::tested_core::limits::DISK_FULL_RETRY_MS;

impl World {
    /// The result of a process's step; `None` if the process ended, as it must after a failed fsync.
    ///
    /// - Errors: a broken rule, by the process or because it continued.
    pub(crate) fn survives<T>(&mut self, member: u64, result: Result<T, String>) -> Result<Option<T>, String> {
        match result {
            Ok(value) => {
                if self.nodes[&member].process.as_ref().is_some_and(Process::missed_an_error) {
                    return Err(format!("D5: {member} goes on after a sync of its disk failed"));
                }
                Ok(Some(value))
            }
            Err(text) => {
                self.excused(member, &text)?;
                self.log.event(self.now, &[34, member], || format!("  {member} cannot go on: {text}"));
                if let Some(trace) = &mut self.trace {
                    trace.disk(self.now, member, text);
                }
                self.stop(member, End::Broken)?;
                self.start_again(member);
                Ok(None)
            }
        }
    }

    /// Whether faults of a member's disk explain an error; these faults then count as effective.
    pub(super) fn excused(&mut self, member: u64, text: &str) -> Result<(), String> {
        let machine = &mut self.nodes.get_mut(&member).expect("a member").machine;
        let plain = text.trim_start_matches(DISK).trim_start_matches(REFUSED).to_owned();
        let by: Vec<u64> = if text.starts_with(REFUSED) {
            machine.damages.iter().map(|(fault, _)| *fault).collect()
        } else if text.starts_with(DISK) && text.contains("injected") {
            machine.sync_error.take().into_iter().collect()
        } else if text.starts_with(DISK) {
            machine.full.iter().copied().collect()
        } else {
            Vec::new()
        };
        by.iter().for_each(|fault| self.chaos.had_effect(*fault));
        if by.is_empty() { Err(plain) } else { Ok(()) }
    }

    /// The process is started again after some time.
    pub(super) fn start_again(&mut self, member: u64) {
        let life = self.nodes[&member].life;
        let delay = DISK_FULL_RETRY_MS * 1_000 + self.network.delay();
        self.after(delay, Event::Start { member, life });
    }

    /// Handles a failed start.
    ///
    /// A member with damaged data must name the damage, and asks the others for a repair. After an error because of a
    /// full disk or a failed fsync, it is started again.
    pub(super) fn stays_down(&mut self, member: u64, text: &str) -> Result<(), String> {
        self.excused(member, text).map_err(|plain| format!("{member} does not open: {plain}"))?;
        self.log.event(self.now, &[35, member], || format!("  {member} does not open: {text}"));
        if let Some(trace) = &mut self.trace {
            trace.disk(self.now, member, format!("does not open: {text}"));
        }
        if text.starts_with(REFUSED) {
            return self.begin_repair(member);
        }
        // What an interrupted start leaves behind may or may not have been written.
        self.node(member).killed = false;
        self.start_again(member);
        Ok(())
    }

    pub(super) fn begin_write(&mut self, member: u64, life: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&member).expect("a member");
        let waits = |process: &&mut Process| process.wants_write() && !node.queued.room;
        let Some(process) = node.process.as_mut().filter(waits) else { return Ok(()) };
        let written = process.begin_write();
        let Some(written) = self.survives(member, written)? else { return Ok(()) };
        let Some((sync, records)) = written else {
            let node = self.node(member);
            node.queued.room = true;
            for fault in node.machine.full.clone() {
                self.chaos.had_effect(fault);
            }
            self.after(DISK_FULL_RETRY_MS * 1_000, Event::Room { member, life });
            return Ok(());
        };
        self.node(member).machine.shadow.write(&records);
        if !sync {
            return Ok(());
        }
        let mut delay = self.options.fsync.draw(&mut self.disk);
        for (fault, slow) in &self.nodes[&member].slow {
            delay += slow.draw(&mut self.disk);
            self.chaos.had_effect(*fault);
        }
        if let Some(trace) = &mut self.trace {
            trace.sync(self.now, self.now + delay, member);
        }
        self.after(delay, Event::Synced { member, life });
        Ok(())
    }

    /// The log checks again whether there is space.
    pub(super) fn room(&mut self, member: u64, life: u64) -> Result<(), String> {
        if !self.is_alive(member, life) {
            return Ok(());
        }
        self.node(member).queued.room = false;
        self.begin_write(member, life)
    }

    pub(super) fn synced(&mut self, member: u64, life: u64) -> Result<(), String> {
        if !self.is_alive(member, life) {
            return Ok(());
        }
        // Nothing may rely on what an fsync that will fail has written.
        let machine = &mut self.node(member).machine;
        if machine.sync_error.is_none() {
            // The log is synced before its shadow: what a mutant skips must not be recorded.
            machine.shadow.sync();
        }
        self.inside(member, life, |process, clock, _, _| process.end_write(clock))
    }

    /// Stops a process in order, as far as its disk allows.
    pub(super) fn close(&mut self, member: u64, process: Process) -> Result<(), String> {
        let node = self.nodes.get_mut(&member).expect("a member");
        let Err(text) = process.close(&mut node.machine) else { return Ok(()) };
        self.excused(member, &text)?;
        let rng = &mut self.disk;
        let node = self.nodes.get_mut(&member).expect("a member");
        node.machine.kill(StoreLoss::Unsealed, rng);
        node.killed = false;
        Ok(())
    }
}
