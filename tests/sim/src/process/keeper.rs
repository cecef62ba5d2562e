//! The thread for store and snapshots in small steps: it flushes, makes snapshots, sweeps, merges, evicts and warms.

use super::*;

/// After the disk was full, no snapshot is tried for this many steps.
const FULL_PAUSE: u64 = 10;

impl Process {
    /// Does one step; returns whether there is more to do at once.
    pub(crate) fn keep(&mut self) -> Result<bool, String> {
        let applied = self.state.applied_index;
        let newest = self.snapshots.last().map_or(0, Manifest::index);
        self.patience = self.patience.saturating_sub(1);
        let is_wanted = applied >= newest + self.snapshot_entries || self.needed_by_peer > newest;
        if self.builder.is_none() && !self.fetching && self.patience == 0 && is_wanted {
            self.wants_snapshot = true;
        }
        let mut more = self.step_flush()?;
        more |= self.step_snapshot()?;
        more |= self.step_sweep()?;
        if self.builder.is_none() && self.catalog.begin_merge(&Default::default(), |_| true) {
            self.catalog.step_merge(&*self.store).map_err(say("merge"))?;
        }
        self.step_cache().map_err(say("cache"))?;
        Ok(more)
    }

    fn step_cache(&mut self) -> Result<(), Fatal> {
        let mvcc = &mut self.state.mvcc;
        self.evictions += 1;
        if self.evictions.is_multiple_of(8) {
            return evict_all(mvcc, 0, &self.catalog, &*self.store);
        }
        mvcc.evict_history(self.hub.cursor(), SLICE_KEYS_MAX);
        mvcc.warm(self.catalog.entries_below(&*self.store, mvcc.cached_from())?);
        Ok(())
    }

    pub(super) fn step_flush(&mut self) -> Result<bool, String> {
        let applied = self.state.applied_index;
        let with_checkpoint = self.wants_snapshot && !self.fetching || self.catalog.wants_checkpoint();
        if self.flush.is_none() && (with_checkpoint || applied >= self.flushed_at + self.flush_entries) {
            self.flush = Some(Flush::begin(&self.state.mvcc, with_checkpoint.then(|| self.state.to_meta())));
            self.flushed_at = applied;
        }
        let Some(mut flush) = self.flush.take() else { return Ok(false) };
        if let Some(entries) = flush.slice(&self.state.mvcc) {
            self.catalog.append(&*self.store, &entries).map_err(say("flush"))?;
            self.flush = Some(flush);
            return Ok(true);
        }
        let revision = flush.revision();
        if let Some(checkpoint) = flush.finish(&mut self.catalog, &*self.store).map_err(say("flush"))? {
            checkpoint.commit(&*self.store).map_err(say("checkpoint"))?;
            self.checkpoint_at = checkpoint.meta.applied_index;
            let previous = self.snapshots.last();
            let is_newer = self.checkpoint_at > previous.map_or(0, Manifest::index);
            if !self.fetching && std::mem::take(&mut self.wants_snapshot) && self.builder.is_none() && is_newer {
                self.builder = Some(Builder::of_checkpoint(self.disk.clone(), SNAP_DIR, self.id, checkpoint, previous));
            }
        }
        self.state.mvcc.set_flushed(revision);
        Ok(true)
    }

    fn step_snapshot(&mut self) -> Result<bool, String> {
        let Some(builder) = &mut self.builder else { return Ok(false) };
        let stepped = builder.step(&*self.store);
        let result = match stepped {
            Ok(true) => return Ok(true),
            Ok(false) => self.builder.take().expect("it was there above").finish(),
            Err(error) => {
                self.builder.take().expect("it was there above").abandon();
                Err(error)
            }
        };
        let manifest = match result {
            Ok(manifest) => manifest,
            Err(snapshot::Error::Fatal(fatal)) => return Err(say("snapshot")(fatal)),
            Err(snapshot::Error::Full(_)) => {
                self.patience = FULL_PAUSE;
                self.collect_garbage()?;
                return Ok(true);
            }
        };
        let (index, term) = (manifest.index(), manifest.term());
        self.snapshots.push(manifest);
        let drop = self.snapshots.len().saturating_sub(self.snapshots_kept);
        self.snapshots.drain(..drop);
        self.collect_garbage()?;
        let trim = self.snapshots.first().map_or(0, Manifest::index);
        self.wal_queue.push(WalAsk::Snapshot { index, term, trim });
        Ok(true)
    }

    fn collect_garbage(&self) -> Result<(), String> {
        if self.fetching {
            return Ok(());
        }
        let kept: Vec<&Manifest> = self.snapshots.iter().collect();
        snapshot::collect_garbage(&self.disk, SNAP_DIR, &kept).map_err(say("garbage"))?;
        Ok(())
    }

    pub(super) fn step_sweep(&mut self) -> Result<bool, String> {
        if let Some(job) = &mut self.hash {
            match job.step(&self.state.mvcc) {
                Ok(true) => {}
                Ok(false) => {
                    let job = self.hash.take().expect("it was there above");
                    let hash = job.finish().map_err(say("hash"))?;
                    self.state.mvcc.remember_hash(hash);
                }
                // Compacted meanwhile, so its hash is not needed any more.
                Err(_) => self.hash = None,
            }
            return Ok(true);
        }
        if self.flush.is_some() {
            return Ok(false);
        }
        let sweep = self.state.mvcc.sweep(self.hub.cursor(), SLICE_KEYS_MAX);
        self.hash = sweep.hash;
        self.catalog.remove(&sweep.removed);
        Ok(!sweep.removed.is_empty() && !sweep.done)
    }
}
