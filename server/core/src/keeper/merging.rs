//! Decides when to merge generations of the database, which frees disk space and replaces damaged generations.
//!
//! The catalog chooses the generations. The keeper lets the sweep go first, and finds the space for the copy. After
//! each slice it pauses as long as the slice took, unless its work is overdue.

use super::usage::Usage;
use super::{Event, Host, Keeper, Pause};
use crate::disk::Disk;
use crate::outcome::Fatal;

/// The state of merges between two steps. The catalog holds the merge in progress.
#[derive(Default)]
pub(super) struct Merging {
    pub(super) pause: Pause,
}

impl<D: Disk> Keeper<D> {
    /// Begins a merge if one is due, and copies one slice. Returns whether it has copied one.
    pub(super) fn step_merge(&mut self, host: &impl Host, usage: &Usage, is_swept: bool) -> Result<bool, Fatal> {
        if self.merging.pause.is_active(host.now()) && !usage.is_overdue {
            return Ok(false);
        }
        self.merging.pause.end();

        // A new merge waits for the sweep, so that it does not copy records that are about to be removed.
        let may_begin = is_swept || self.may_merge_before_sweep(host, usage);
        if !host.catalog().wants_merge(may_begin, &self.repairs.generations) {
            return Ok(false);
        }
        self.merge_slice(host, usage)
    }

    /// Whether a merge should stop waiting for the sweep: work is overdue, or another compaction has extended the
    /// sweep. That is useless while no checkpoint can follow, since only a checkpoint frees the merged generations.
    fn may_merge_before_sweep(&self, host: &impl Host, usage: &Usage) -> bool {
        let can_checkpoint = !self.is_flushing() && !usage.flush_awaits_sweep;
        can_checkpoint && (usage.is_overdue || self.is_sweep_overtaken(host))
    }

    /// Copies one slice. Returns false, and gives the merge up, if the rest of it does not fit on the disk.
    fn merge_slice(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        let mut catalog = host.catalog_mut();
        let began = host.now();

        // Only the checkpoint after the merge frees space, so the flush of that checkpoint must fit too.
        let file_bytes = |bytes| self.policy.flush_file_bytes(bytes + usage.unflushed_bytes);
        let has_room = |bytes| bytes == 0 || self.claim_space(host, file_bytes(bytes));
        let may_copy = catalog.begin_merge(&self.repairs.generations, has_room);
        if !may_copy {
            // Do not wait for space: this merge would block smaller merges, which might fit and free some.
            catalog.abandon_merge();
            return Ok(false);
        }

        catalog.step_merge(host.store())?;
        host.report(Event::Merged);

        let now = host.now();
        self.merging.pause.begin(now, now - began);
        Ok(true)
    }
}
