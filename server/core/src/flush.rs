//! A flush appends the changes since the last one to the database, and may end with a checkpoint.
//!
//! Nothing may be swept during a flush, since its checkpoint describes the state at its beginning.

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

/// A flush in progress. Append each [slice](Flush::slice) to the catalog, then [finish](Flush::finish) it, commit its
/// checkpoint, and pass its revision to [`Mvcc::set_flushed`].
#[derive(Debug)]
pub struct Flush {
    next: Revision,
    revision: i64,
    checkpoint: Option<(StateMeta, Tally)>,
}

impl Flush {
    /// Begins a flush of all changes so far. With `meta`, read under the same lock, it ends with a checkpoint.
    pub fn begin(mvcc: &Mvcc, meta: Option<StateMeta>) -> Self {
        let (next, checkpoint) = (Revision::new(mvcc.flushed() + 1, 0), meta.map(|meta| (meta, mvcc.tally())));
        Self { next, revision: mvcc.revision(), checkpoint }
    }

    /// The newest revision that it writes.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Takes a bounded number of the next changes from memory, perhaps none; `None` at the end.
    pub fn slice(&mut self, mvcc: &Mvcc) -> Option<Vec<Entry>> {
        let (mut entries, mut bytes, mut seen) = (Vec::new(), 0, 0);
        for (revision, entry) in mvcc.unflushed(self.next) {
            if revision.main > self.revision || bytes >= STORE_SLICE_BYTES || seen == FLUSH_SLICE_CHANGES {
                break;
            }
            (self.next, seen) = (Revision::new(revision.main, revision.sub + 1), seen + 1);
            bytes += entry.as_ref().map_or(0, |entry| entry.record.wire().len());
            entries.extend(entry);
        }
        (seen > 0).then_some(entries)
    }

    /// Writes the last frames, after the last slice; returns the checkpoint to commit.
    pub fn finish(self, catalog: &mut Catalog, store: &impl Store) -> Result<Option<Checkpoint>, Fatal> {
        catalog.end_frames(store)?;
        self.checkpoint.map(|(meta, tally)| catalog.checkpoint(store, meta, tally)).transpose()
    }
}

/// Makes a whole flush at once, for a thread that owns the state; returns its committed checkpoint.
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
    checkpoint.iter().try_for_each(|checkpoint| checkpoint.commit(store))?;
    mvcc.set_flushed(mvcc.revision());
    Ok(checkpoint)
}

/// Evicts all flushed history, and then the oldest values until `target` bytes are resident; for the same thread.
pub fn evict_all(mvcc: &mut Mvcc, target: u64, catalog: &Catalog, store: &impl Store) -> Result<(), Fatal> {
    while !mvcc.evict_history(i64::MAX, SLICE_KEYS_MAX) {}
    while mvcc.resident_bytes() > target && mvcc.evict(&catalog.heads_from(store, mvcc.cached_from())?, target) {}
    Ok(())
}
