//! Decides when to flush changes to the database, and writes the flush slice by slice.
//!
//! The WAL already makes a change durable. Flushing it allows its value to be evicted from memory. A flush may end with
//! a checkpoint, which lets the WAL be trimmed, and frees merged generations.
//!
//! The database does not survive a full disk. So a flush begins only if all of it fits, and it ends early if another
//! program takes the space meanwhile.

use super::usage::Usage;
use super::{Event, Host, Keeper};
use crate::disk::Disk;
use crate::flush::Flush;
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::generation::Generation;
use crate::types::Index;
use std::time::Duration;

/// The state of flushes between two steps.
#[derive(Default)]
pub(super) struct Flushing {
    /// The flush in progress.
    flush: Option<Flush>,
    /// When the keeper first saw the oldest unflushed change.
    dirty_since: Option<Duration>,
    /// Whether any flush has begun, or any sweep has ended, since the member started.
    pub(super) has_flushed_or_swept: bool,
}

/// How a flush ends, and which space it may use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlushKind {
    /// It only appends the changes.
    Plain,
    /// It ends with a checkpoint.
    Checkpoint,
    /// It ends with a checkpoint, and may use the ballast's space.
    CheckpointWithBallast,
}

impl<D: Disk> Keeper<D> {
    /// Whether a flush is in progress.
    pub fn is_flushing(&self) -> bool {
        self.flushing.flush.is_some()
    }

    /// Begins a flush if one is due, and writes one slice. Returns whether it has written one.
    pub(super) fn step_flush(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        if usage.flush_awaits_sweep {
            return Ok(false);
        }

        if !self.is_flushing() {
            let kind = self.next_flush_kind(host, usage);
            let is_due = self.are_changes_due(host, usage) || kind != FlushKind::Plain;
            if !is_due || !self.begin_flush(host, kind) {
                return Ok(false);
            }
        }

        self.flush_slice(host)?;
        Ok(true)
    }

    /// Whether the first flush after the start must wait for the sweep.
    ///
    /// A replay does not sweep, so it may leave far more compacted revisions than live ones. If they were flushed, they
    /// would fill the database, and delay writes.
    pub(super) fn flush_awaits_sweep(&self, host: &impl Host, usage: &Usage) -> bool {
        let avoidable_bytes = usage.unflushed_bytes.min(usage.unreclaimed_bytes);
        if self.flushing.has_flushed_or_swept || avoidable_bytes < self.policy.flush_bytes {
            return false;
        }

        let mvcc = &host.state().mvcc;
        mvcc.compact_revision() > mvcc.flushed()
    }

    /// Makes a checkpoint of all applied changes, as [`Keeper::close`] describes.
    pub(super) fn write_final_checkpoint(&mut self, host: &impl Host) -> Result<Option<Index>, Fatal> {
        let has_backlog = host.state().mvcc.unflushed_bytes() > self.policy.backlog_bytes;
        let deadline = if has_backlog { host.now() + self.policy.close_time } else { Duration::MAX };

        // A flush in progress began with an older state, so another one must follow it.
        self.flush_until(host, deadline)?;
        if self.is_flushing() || !self.begin_flush(host, FlushKind::Checkpoint) {
            return Ok(None);
        }

        self.flush_until(host, deadline)
    }

    fn next_flush_kind(&self, host: &impl Host, usage: &Usage) -> FlushKind {
        if !self.is_checkpoint_due(host, usage) {
            return FlushKind::Plain;
        }

        // A checkpoint frees space, so its flush may use the ballast. But it must wait for the sweep first, or it would
        // spend the ballast on records that are about to be removed.
        let is_swept = usage.unreclaimed_bytes == 0 || self.sweeping.is_held_back;
        if is_swept { FlushKind::CheckpointWithBallast } else { FlushKind::Checkpoint }
    }

    /// Whether the unflushed changes are old or large enough for a flush, or must leave memory.
    fn are_changes_due(&mut self, host: &impl Host, usage: &Usage) -> bool {
        if !usage.is_dirty {
            return false;
        }

        let now = host.now();
        let dirty_since = *self.flushing.dirty_since.get_or_insert(now);
        let is_old = now >= dirty_since + self.policy.flush_age;
        is_old || usage.unflushed_bytes >= self.policy.flush_bytes || self.exceeds_budget(usage)
    }

    /// Begins a flush. Returns false if the disk has no room for it.
    fn begin_flush(&mut self, host: &impl Host, kind: FlushKind) -> bool {
        assert!(!self.is_flushing(), "one flush runs at a time");

        let bytes = self.policy.flush_file_bytes(host.state().mvcc.unflushed_bytes());
        let has_room = match kind {
            FlushKind::Plain | FlushKind::Checkpoint => self.fits(host, bytes),
            FlushKind::CheckpointWithBallast => self.claim_space(host, bytes),
        };
        self.lacks_room = !has_room;
        if !has_room {
            return false;
        }

        let state = host.state();
        let meta = (kind != FlushKind::Plain).then(|| state.to_meta());
        self.flushing.flush = Some(Flush::begin(&state.mvcc, meta));
        self.flushing.dirty_since = None;
        self.flushing.has_flushed_or_swept = true;
        true
    }

    /// Writes slices until the flush ends or the `deadline` passes. Returns the index of its checkpoint, if any.
    fn flush_until(&mut self, host: &impl Host, deadline: Duration) -> Result<Option<Index>, Fatal> {
        let mut checkpoint = None;
        while self.is_flushing() && host.now() < deadline {
            checkpoint = self.flush_slice(host)?;
        }
        Ok(checkpoint)
    }

    /// Writes one slice of the flush in progress. Returns the index of its checkpoint once that is committed.
    fn flush_slice(&mut self, host: &impl Host) -> Result<Option<Index>, Fatal> {
        let mut flush = self.flushing.flush.take().expect("a flush is in progress");

        // If another program has taken the space, end the flush early. It cannot wait for space, because the sweep,
        // which helps to free space, cannot run during a flush.
        let bytes = self.policy.flush_file_bytes(host.catalog().unwritten_bytes());
        let is_disk_full = host.free_space().data.is_some_and(|free| free < bytes + self.policy.store_spare_bytes / 2);
        if is_disk_full {
            flush.cut_short();
            host.resize_ballast(0);
        }

        let began = host.now();
        let slice = flush.slice(&host.state().mvcc);
        let Some(entries) = slice else { return self.commit_flush(host, flush, began) };
        host.catalog_mut().append(host.store(), &entries)?;
        host.report(Event::Written(host.now() - began));

        self.flushing.flush = Some(flush);
        self.files.disk.give_way();
        Ok(None)
    }

    /// Ends a flush after its last slice, and commits its checkpoint if it has one.
    fn commit_flush(&mut self, host: &impl Host, flush: Flush, began: Duration) -> Result<Option<Index>, Fatal> {
        let store = host.store();
        let revision = flush.revision();
        let checkpoint = flush.finish(&mut host.catalog_mut(), store)?;
        let index = checkpoint.as_ref().map(|checkpoint| checkpoint.index());

        let newest_generation = host.catalog().generations().next_back().map(Generation::id);
        if let Some(checkpoint) = checkpoint {
            self.commit_checkpoint(host, checkpoint)?;
        } else if let Some(id) = newest_generation {
            store.flush(id)?;
        }
        host.report(Event::Written(host.now() - began));

        // Only now can the database serve the values, so only now may they be evicted.
        host.with_mvcc(|mvcc| mvcc.set_flushed(revision));
        Ok(index)
    }
}
