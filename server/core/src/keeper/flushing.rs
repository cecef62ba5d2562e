//! Appends changes to the database, and makes checkpoints.

use super::free_space::stored;
use super::{Event, Host, Keeper, Usage};
use crate::disk::Disk;
use crate::flush::Flush;
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::checkpoint::Checkpoint;
use crate::store::generation::Generation;
use crate::types::Index;
use std::time::Duration;

#[derive(Default)]
pub(super) struct Flushing {
    /// The flush in progress.
    pub(super) flush: Option<Flush>,
    /// When the oldest change that waits was first seen.
    dirty_since: Option<Duration>,
    /// The last flush did not begin, since the disk had too little room.
    pub(super) lacks_room: bool,
    /// Since the start, a flush has begun or a sweep has ended.
    pub(super) has_flushed_or_swept: bool,
}

impl<D: Disk> Keeper<D> {
    /// Whether a flush is in progress.
    pub fn is_flushing(&self) -> bool {
        self.flushing.flush.is_some()
    }

    /// Whether the first flush waits for the sweep. A replay does not sweep, so it may leave far more compacted
    /// revisions than live ones. Flushed, they would fill the database and the next snapshot, and throttle writes.
    pub(super) fn sweeps_first(&self, host: &impl Host, usage: &Usage) -> bool {
        !self.flushing.has_flushed_or_swept && usage.unflushed.min(usage.unreclaimed) >= self.policy.flush_bytes && {
            let mvcc = &host.state().mvcc;
            mvcc.compact_revision() > mvcc.flushed()
        }
    }

    /// Begins a flush if one is due, and writes one slice; returns whether it has.
    ///
    /// Snapshots and merges get a slice in each step, too. So they keep pace with writes, which wait for the flush.
    pub(super) fn step_flush(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        if usage.sweeps_first {
            return Ok(false);
        }
        if !self.is_flushing() {
            let with_checkpoint = self.snapshotting.wanted_at.is_some() || {
                let catalog = host.catalog();
                catalog.wants_checkpoint() || self.repairs.generations.iter().any(|id| catalog.is_open(*id))
            };
            // The ballast is for a checkpoint, which frees space, and is not spent on records that a sweep removes.
            let is_swept = usage.unreclaimed == 0 || self.sweeping.is_held_back;
            let may_use_ballast = with_checkpoint && is_swept;
            let is_due = self.is_flush_due(host, usage) || with_checkpoint;
            if !is_due || !self.begin_flush(host, with_checkpoint, may_use_ballast) {
                return Ok(false);
            }
        }
        if let Some(checkpoint) = self.flush_slice(host)?
            && self.snapshotting.wanted_at.is_some_and(|index| checkpoint.meta.applied_index >= index)
        {
            self.begin_snapshot(host, checkpoint, usage)?;
        }
        Ok(true)
    }

    fn is_flush_due(&mut self, host: &impl Host, usage: &Usage) -> bool {
        if !usage.is_dirty {
            return false;
        }
        let now = host.now();
        now >= *self.flushing.dirty_since.get_or_insert(now) + self.policy.flush_age
            || usage.unflushed >= self.policy.flush_bytes
            || usage.resident > self.budget().limit
    }

    /// Begins a flush if the disk has room for it; returns whether it has.
    fn begin_flush(&mut self, host: &impl Host, with_checkpoint: bool, may_use_ballast: bool) -> bool {
        let bytes = stored(host.state().mvcc.unflushed_bytes());
        let has_room = if may_use_ballast { self.make_way(host, bytes) } else { self.fits(host, bytes) };
        self.flushing.lacks_room = !has_room;
        if self.flushing.lacks_room {
            self.snapshotting.wanted_at = None;
            return false;
        }
        let state = host.state();
        self.flushing.flush = Some(Flush::begin(&state.mvcc, with_checkpoint.then(|| state.to_meta())));
        (self.flushing.dirty_since, self.flushing.has_flushed_or_swept) = (None, true);
        true
    }

    /// Writes one slice of the flush in progress. Returns its checkpoint once that is committed.
    fn flush_slice(&mut self, host: &impl Host) -> Result<Option<Checkpoint>, Fatal> {
        let Some(mut flush) = self.flushing.flush.take() else { return Ok(None) };
        // Another program has taken the space. The flush cannot wait for more, since no sweep runs meanwhile.
        if host.free_space().data.is_some_and(|free| free < self.policy.store_spare_bytes / 2) {
            flush.cut_short();
            self.give_up_ballast(host, 0);
        }

        let (store, began) = (host.store(), host.now());
        let slice = flush.slice(&host.state().mvcc);
        if let Some(entries) = slice {
            host.catalog_mut().append(store, &entries)?;
            host.report(Event::Written(host.now() - began));
            self.flushing.flush = Some(flush);
            self.files.disk.give_way();
            return Ok(None);
        }
        let revision = flush.revision();
        let checkpoint = flush.finish(&mut host.catalog_mut(), store)?;
        let newest = host.catalog().generations().next_back().map(Generation::id);
        match &checkpoint {
            Some(checkpoint) => checkpoint.commit(store)?,
            None => newest.into_iter().try_for_each(|id| store.flush(id))?,
        }
        host.report(Event::Written(host.now() - began));
        host.with_mvcc(|mvcc| mvcc.set_flushed(revision));
        Ok(checkpoint)
    }

    /// Makes a checkpoint of all applied changes, as [`Keeper::close`] describes.
    pub(super) fn last_checkpoint(&mut self, host: &impl Host) -> Result<Option<Index>, Fatal> {
        let has_backlog = host.state().mvcc.unflushed_bytes() > self.policy.backlog_bytes;
        let deadline = if has_backlog { host.now() + self.policy.close_time } else { Duration::MAX };
        // A flush in progress began with an older state.
        self.finish_flush(host, deadline)?;
        if self.is_flushing() {
            return Ok(None);
        }
        self.begin_flush(host, true, false);
        Ok(self.finish_flush(host, deadline)?.map(|checkpoint| checkpoint.meta.applied_index))
    }

    fn finish_flush(&mut self, host: &impl Host, deadline: Duration) -> Result<Option<Checkpoint>, Fatal> {
        let mut checkpoint = None;
        while self.is_flushing() && host.now() < deadline {
            checkpoint = self.flush_slice(host)?;
        }
        Ok(checkpoint)
    }
}
