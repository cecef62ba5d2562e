//! A flush appends all changes since the previous flush to the database, and may end with a checkpoint.
//!
//! Writes continue during a flush. So the flush determines its last revision when it begins, and then takes the changes
//! from memory in slices, each of which holds the state's lock only briefly.
//!
//! Invariant: nothing is swept during a flush, since its checkpoint describes the state at its beginning.

use crate::limits::{FLUSH_SLICE_CHANGES, SLICE_KEYS_MAX, STORE_SLICE_BYTES};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::catalog::Catalog;
use crate::store::checkpoint::Checkpoint;
use crate::store::entry::Entry;
use crate::store::tally::Tally;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;

/// A flush in progress.
///
/// Append each [slice](Flush::slice) to the catalog. Then [finish](Flush::finish) the flush, commit its checkpoint, and
/// pass its revision to [`Mvcc::set_flushed`].
#[derive(Debug)]
pub struct Flush {
    /// The changes below this revision have been taken.
    next: Revision,
    /// The last main revision to take.
    revision: i64,
    checkpoint: Option<PlannedCheckpoint>,
}

/// The state at the beginning of a flush.
#[derive(Debug)]
struct PlannedCheckpoint {
    meta: StateMeta,
    tally: Tally,
}

impl Flush {
    /// Begins a flush of all changes so far. If `meta` is given, the flush ends with a checkpoint. The caller must read
    /// `meta` and call this without releasing the state's lock in between.
    pub fn begin(mvcc: &Mvcc, meta: Option<StateMeta>) -> Self {
        Self {
            next: Revision::new(mvcc.flushed() + 1, 0),
            revision: mvcc.revision(),
            checkpoint: meta.map(|meta| PlannedCheckpoint { meta, tally: mvcc.tally() }),
        }
    }

    /// The newest revision that the flush writes.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Lets the flush end early, and without a checkpoint. A transaction that is partly flushed is still completed.
    pub fn cut_short(&mut self) {
        let last_begun = if self.next.sub == 0 { self.next.main - 1 } else { self.next.main };
        self.revision = self.revision.min(last_begun);
        self.checkpoint = None;
    }

    /// Takes a bounded number of the next changes from memory; `None` at the end.
    ///
    /// A slice is empty if all its changes were swept before the flush.
    pub fn slice(&mut self, mvcc: &Mvcc) -> Option<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut change_count = 0;
        for (revision, entry) in mvcc.unflushed(self.next) {
            let is_full = bytes >= STORE_SLICE_BYTES || change_count == FLUSH_SLICE_CHANGES;
            if is_full || revision.main > self.revision {
                break;
            }

            self.next = Revision::new(revision.main, revision.sub + 1);
            change_count += 1;
            if let Some(entry) = entry {
                bytes += entry.record.wire().len();
                entries.push(entry);
            }
        }
        (change_count > 0).then_some(entries)
    }

    /// Writes the last run, after the last slice. Returns the checkpoint to commit.
    pub fn finish(self, catalog: &mut Catalog, store: &impl Store) -> Result<Option<Checkpoint>, Fatal> {
        catalog.end_run(store)?;
        let Some(PlannedCheckpoint { meta, tally }) = self.checkpoint else { return Ok(None) };
        catalog.checkpoint(store, meta, tally).map(Some)
    }
}

/// Makes a whole flush at once, for a thread that owns the state. Returns the committed checkpoint.
pub fn flush_all(
    mvcc: &mut Mvcc,
    meta: Option<StateMeta>,
    catalog: &mut Catalog,
    store: &impl Store,
) -> Result<Option<Checkpoint>, Fatal> {
    let mut flush = Flush::begin(mvcc, meta);
    while let Some(entries) = flush.slice(mvcc) {
        catalog.append(store, &entries)?;
    }

    let checkpoint = flush.finish(catalog, store)?;
    if let Some(checkpoint) = &checkpoint {
        checkpoint.commit(store)?;
    }
    mvcc.set_flushed(mvcc.revision());
    Ok(checkpoint)
}

/// Evicts all flushed history, and then the oldest values until `target` bytes are resident or none can be evicted.
///
/// Like [`flush_all`], this is for a thread that owns the state.
pub fn evict_all(mvcc: &mut Mvcc, target: u64, catalog: &Catalog, store: &impl Store) -> Result<(), Fatal> {
    let mut is_history_evicted = false;
    while !is_history_evicted {
        is_history_evicted = mvcc.evict_history(i64::MAX, SLICE_KEYS_MAX);
    }

    while mvcc.resident_bytes() > target {
        let heads = catalog.heads_from(store, mvcc.cached_from())?;
        let has_progressed = mvcc.evict(&heads, target);
        if !has_progressed {
            break;
        }
    }
    Ok(())
}
