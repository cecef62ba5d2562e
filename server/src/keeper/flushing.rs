//! Appends changes to the database, and makes checkpoints.

use super::work::{Look, Work};
use crate::limits::FLUSH_BYTES;
use mechi_core::flush::Flush;
use mechi_core::outcome::Fatal;
use mechi_core::store::checkpoint::Checkpoint;
use std::time::Instant;

impl Work {
    /// Begins a flush if one is due, and writes one slice; returns whether it has.
    ///
    /// Snapshots and merges get a slice in each step, too. So they keep pace with writes, which wait for the flush.
    pub(super) fn step_flush(&mut self, look: &Look) -> Result<bool, Fatal> {
        if self.flush.is_none() {
            let catalog = self.database.catalog.read();
            let with_checkpoint = self.wants_snapshot
                || catalog.wants_checkpoint()
                || self.repairs.generations.iter().any(|id| catalog.is_open(*id));
            drop(catalog);
            if !(self.is_flush_due(look) || with_checkpoint) || !self.begin_flush(with_checkpoint) {
                return Ok(false);
            }
        }
        if let Some(checkpoint) = self.flush_slice()?
            && self.wants_snapshot
            && checkpoint.meta.applied_index >= self.snapshot_wanted_at
        {
            self.begin_snapshot(checkpoint, look)?;
        }
        Ok(true)
    }

    fn is_flush_due(&mut self, look: &Look) -> bool {
        if !look.is_dirty {
            self.hooks.space.nothing_to_flush();
            return false;
        }
        let since = *self.dirty_since.get_or_insert_with(Instant::now);
        since.elapsed() >= self.config.flush_age || look.unflushed >= FLUSH_BYTES || look.resident > self.budget().limit
    }

    /// Begins a flush if the disk has room for it; returns whether it has.
    fn begin_flush(&mut self, with_checkpoint: bool) -> bool {
        let unflushed = self.state.read().mvcc.unflushed_bytes();
        self.no_room = !(self.hooks.has_room)(unflushed);
        if self.no_room {
            self.wants_snapshot = false;
            return false;
        }
        self.hooks.space.flush_begins();
        let state = self.state.read();
        self.flush = Some(Flush::begin(&state.mvcc, with_checkpoint.then(|| state.to_meta())));
        self.dirty_since = None;
        true
    }

    /// Writes one slice of the flush in progress. Returns its checkpoint once that is committed.
    fn flush_slice(&mut self) -> Result<Option<Checkpoint>, Fatal> {
        let Some(mut flush) = self.flush.take() else { return Ok(None) };
        let (database, began) = (&*self.database, Instant::now());
        let slice = flush.slice(&self.state.read().mvcc);
        if let Some(entries) = slice {
            database.catalog.write().append(&database.store, &entries)?;
            self.hooks.committed(began.elapsed());
            self.flush = Some(flush);
            mechi_bulk::give_way();
            return Ok(None);
        }
        let revision = flush.revision();
        let checkpoint = flush.finish(&mut database.catalog.write(), &database.store)?;
        let newest = database.catalog.read().generations().next_back().map(|generation| generation.id());
        match &checkpoint {
            Some(checkpoint) => checkpoint.commit(&database.store)?,
            None => newest.into_iter().try_for_each(|id| database.store.flush(id))?,
        }
        self.hooks.committed(began.elapsed());
        self.state.write().mvcc.set_flushed(revision);
        self.hooks.space.flushed();
        Ok(checkpoint)
    }

    /// Makes a checkpoint of all applied changes, and returns its index; `None` if the disk has no room for it.
    pub(super) fn last_checkpoint(&mut self) -> Result<Option<u64>, Fatal> {
        // A flush in progress began with an older state.
        self.finish_flush()?;
        self.begin_flush(true);
        Ok(self.finish_flush()?.map(|checkpoint| checkpoint.meta.applied_index))
    }

    fn finish_flush(&mut self) -> Result<Option<Checkpoint>, Fatal> {
        let mut checkpoint = None;
        while self.flush.is_some() {
            checkpoint = self.flush_slice()?;
        }
        Ok(checkpoint)
    }
}
