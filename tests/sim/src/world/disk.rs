//! Schedules the appends and fsyncs of a WAL, and decides whether a process reacts correctly to the errors of its disk.
//!
//! D5: a process exits after a failed fsync. Conversely, it may fail only with an error that a current fault explains.

use super::event::Event;
use super::{Exit, World};
use crate::process::{Append, Process};
use crate::recording::event_log::Note;
use crate::recording::trace::{DiskEvent, Fsync};
use crate::tested_core::limits::DISK_FULL_RETRY_MS;
use crate::violation::{CORRUPTION_PREFIX, Checked, DISK_ERROR_PREFIX, INJECTED};

impl World {
    /// Lets a member's WAL append, unless it waits for an fsync or for space.
    pub(super) fn append_if_ready(&mut self, member: u64) -> Checked {
        let node = self.node_mut(member);
        let life = node.life;
        let Some(process) = &mut node.process else { return Ok(()) };
        if !process.is_ready_to_append() || node.scheduled.append_retry {
            return Ok(());
        }

        let result = process.append();
        let Some(append) = self.exit_on_disk_error(member, result)? else { return Ok(()) };

        match append {
            Append::Written { records, needs_sync } => {
                self.node_mut(member).machine.wal_model.on_append(&records);
                if needs_sync {
                    self.begin_fsync(member, life);
                }
            }
            Append::DiskFull => {
                self.mark_full_disk_effective(member);
                self.node_mut(member).scheduled.append_retry = true;
                self.schedule(DISK_FULL_RETRY_MS * 1_000, Event::Room { member, life });
            }
        }
        Ok(())
    }

    pub(super) fn retry_append(&mut self, member: u64) -> Checked {
        self.node_mut(member).scheduled.append_retry = false;
        self.append_if_ready(member)
    }

    fn begin_fsync(&mut self, member: u64, life: u64) {
        let mut duration = self.options.fsync.draw(&mut self.rngs.disk);
        for (fault, delay) in &self.nodes[&member].fsync_delays {
            duration += delay.draw(&mut self.rngs.disk);
            self.faults.mark_effective(*fault);
        }

        if let Some(trace) = &mut self.trace {
            trace.fsyncs.push(Fsync { member, from: self.now, to: self.now + duration });
        }
        self.schedule(duration, Event::Synced { member, life });
    }

    pub(super) fn on_synced(&mut self, member: u64) -> Checked {
        // Mark the appends as durable in the model, whether or not the real WAL syncs. If the WAL skips its fsync, the
        // next power cut then exposes the difference. The exception is an fsync that is about to fail because of a
        // fault.
        let machine = &mut self.node_mut(member).machine;
        if machine.sync_fault.is_none() {
            machine.wal_model.on_sync();
        }

        self.step_process(member, |process, ctx| process.finish_sync(ctx.now))
    }

    /// Returns the value of a successful step. After an error that a fault explains, ends the process and returns
    /// `None`.
    ///
    /// # Errors
    ///
    /// Fails if no fault explains the step's error, or the step has ignored a failed fsync.
    pub(super) fn exit_on_disk_error<T>(&mut self, member: u64, result: Checked<T>) -> Checked<Option<T>> {
        match result {
            Ok(_) if self.nodes[&member].process.as_ref().is_some_and(Process::has_met_disk_error) => {
                Err(format!("D5: {member} goes on after a sync of its disk failed"))
            }
            Ok(value) => Ok(Some(value)),
            Err(error) => {
                self.attribute_to_faults(member, &error)?;
                self.log.note(self.now, Note::DiskFailed, &[member], || format!("{member} cannot go on: {error}"));
                self.trace_disk_event(member, error);

                self.stop(member, Exit::Broken)?;
                self.schedule_start_after_failure(member);
                Ok(None)
            }
        }
    }

    /// Finds the faults of a member's disk that explain an error, and marks them as effective.
    ///
    /// # Errors
    ///
    /// Returns the error as a violation if no fault explains it.
    pub(super) fn attribute_to_faults(&mut self, member: u64, error: &str) -> Checked {
        let machine = &mut self.node_mut(member).machine;
        if error.starts_with(CORRUPTION_PREFIX) && machine.untampered_store.is_some() {
            return Ok(());
        }

        let causes: Vec<u64> = if error.starts_with(CORRUPTION_PREFIX) {
            machine.damages.keys().copied().collect()
        } else if error.starts_with(DISK_ERROR_PREFIX) && error.contains(INJECTED) {
            machine.sync_fault.take().into_iter().collect()
        } else if error.starts_with(DISK_ERROR_PREFIX) {
            machine.full_disk_faults.iter().copied().collect()
        } else {
            Vec::new()
        };
        if causes.is_empty() {
            return Err(error.trim_start_matches(DISK_ERROR_PREFIX).trim_start_matches(CORRUPTION_PREFIX).to_owned());
        }

        for fault in causes {
            self.faults.mark_effective(fault);
        }
        Ok(())
    }

    pub(super) fn mark_full_disk_effective(&mut self, member: u64) {
        for fault in &self.nodes[&member].machine.full_disk_faults {
            self.faults.mark_effective(*fault);
        }
    }

    pub(super) fn trace_disk_event(&mut self, member: u64, text: String) {
        if let Some(trace) = &mut self.trace {
            trace.disk_events.push(DiskEvent { at: self.now, member, text });
        }
    }
}
