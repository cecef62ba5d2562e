//! A flush writes changes to the store: first records, then the applied record. Removals follow later.
//!
//! This order makes every process crash harmless:
//! - Records without an applied record are dropped at the next open, so they may be written early.
//! - The applied record is written after the state's parts and all records up to its revision.
//! - A compacted record is removed only after an applied record that knows of the compaction. Otherwise a crash could leave an
//!   older state in the store, in which the removed version is still the newest one.
//! - During a flush nothing is swept from the state in memory, since the flush writes the state at its beginning.

use crate::limits::{BLOCK_BYTES_MAX, FLUSH_SLICE_CHANGES, REMOVALS_MAX, STORE_BATCH_BYTES};
use crate::mvcc::{Change, Export, Mvcc};
use crate::outcome::Fatal;
use crate::store::applied::{Applied, Tally, state_batches};
use crate::store::block::{Builder, Entry};
use crate::store::{Batch, Store, applied, keys};
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::collections::{BTreeSet, VecDeque};

/// Knows which records are in the store, and which must be removed from it.
#[derive(Debug, Default)]
pub struct Flusher {
    applied: Option<Applied>,
    removals: VecDeque<Removal>,
    waiting: usize,
}

#[derive(Debug)]
struct Removal {
    /// The compaction that freed the revisions.
    compact_revision: i64,
    revisions: BTreeSet<Revision>,
}

/// An unfinished flush: call [`Flush::slice`] and [`Flush::batch`] in turns, then [`Flush::finish`].
#[derive(Debug)]
pub struct Flush {
    meta: StateMeta,
    source: Source,
    /// The records that it has added. Others may be removed from the store meanwhile.
    added: Tally,
    builder: Builder,
    read_all: bool,
    /// Tombstones that were compacted before they were ever in the store. They must be written anyway: the store may still
    /// contain the version that they deleted, which would otherwise reappear.
    freed: BTreeSet<Revision>,
}

/// The source of the records that the store lacks.
#[derive(Debug)]
enum Source {
    /// The changes since the last flush, from this revision on.
    Log(Revision),
    /// All records in memory, for the first flush, since the oldest changes may already be forgotten. `None` before the first
    /// slice.
    Memory(Option<Box<Export>>),
}

impl Flusher {
    /// Starts with a store that has this applied record, or with an empty one.
    pub fn new(applied: Option<Applied>) -> Self {
        Self { applied, ..Self::default() }
    }

    /// The store's applied record.
    pub fn applied(&self) -> Option<&Applied> {
        self.applied.as_ref()
    }

    /// The newest revision up to which the store is complete.
    pub fn flushed(&self) -> i64 {
        self.applied.map_or(0, |applied| applied.revision)
    }

    /// Begins a flush of the state `meta`; `None` if the store has that state already.
    ///
    /// The caller must read `meta` and the revision under one lock. Until [`Flush::finish`], the state must not be swept.
    pub fn begin(&self, meta: StateMeta) -> Option<Flush> {
        if self.applied.is_some_and(|applied| applied.index >= meta.applied_index) {
            return None;
        }
        let source = match self.applied {
            Some(applied) => Source::Log(Revision::new(applied.revision + 1, 0)),
            None => Source::Memory(None),
        };
        let (added, builder) = (Tally::default(), Builder::default());
        Some(Flush { meta, source, added, builder, read_all: false, freed: BTreeSet::new() })
    }

    /// Notes the revisions that a sweep removed from memory after the compaction at `compact_revision`.
    ///
    /// Revisions that were never flushed are ignored, since the next flush does not find them in memory.
    pub fn removed(&mut self, compact_revision: i64, revisions: impl IntoIterator<Item = Revision>) {
        let flushed = self.flushed();
        let revisions: BTreeSet<_> = revisions.into_iter().filter(|revision| revision.main <= flushed).collect();
        if !revisions.is_empty() {
            self.waiting += revisions.len();
            self.removals.push_back(Removal { compact_revision, revisions });
        }
    }

    /// Whether too many removals are waiting, so that the sweep must wait.
    pub fn is_full(&self) -> bool {
        self.waiting >= REMOVALS_MAX
    }

    /// The number of revisions that must still be removed from the store.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Removes some revisions that the store's applied record allows to remove; returns whether there were any.
    ///
    /// It commits one bounded batch with the rewritten blocks and an applied record with the new tally.
    /// - Errors: [`Fatal::EngineLost`] if the store lacks a record that it must contain.
    pub fn remove_some(&mut self, store: &impl Store) -> Result<bool, Fatal> {
        let Some(applied) = &mut self.applied else { return Ok(false) };
        let Some(removal) = self.removals.front_mut() else { return Ok(false) };
        if removal.compact_revision > applied.compact_revision {
            return Ok(false);
        }
        let before = removal.revisions.len();
        let mut batch = rewrite(store, &mut removal.revisions, &mut applied.tally)?;
        applied.put(&mut batch);
        store.commit(batch)?;
        self.waiting -= before - removal.revisions.len();
        if removal.revisions.is_empty() {
            self.removals.pop_front();
        }
        Ok(true)
    }
}

impl Flush {
    /// The revision of the state that this flush writes.
    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// Copies the next changes from memory: a bounded number, perhaps none; `None` at the end. The caller holds the state's
    /// read lock.
    ///
    /// - Errors: [`Fatal::Bug`] if a value that was never flushed is not in memory.
    pub fn slice(&mut self, mvcc: &Mvcc) -> Result<Option<Vec<Entry>>, Fatal> {
        if self.read_all {
            return Ok(None);
        }
        let next = match &mut self.source {
            Source::Log(next) => next,
            Source::Memory(export) => {
                let begin = || Box::new(Export::of_all(mvcc, self.meta.revision));
                let slice = export.get_or_insert_with(begin).slice(mvcc)?;
                self.read_all = slice.is_none();
                return Ok(slice);
            }
        };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        self.read_all = true;
        for change in mvcc.changes(next.main) {
            let Change { revision, tombstone, head, resident } = &change;
            if *revision < *next {
                continue;
            }
            if revision.main > self.meta.revision {
                break;
            }
            if bytes >= STORE_BATCH_BYTES || entries.len() >= FLUSH_SLICE_CHANGES {
                self.read_all = false;
                *next = *revision;
                break;
            }
            // Tombstones above the bound stay in the store until the next open.
            if *tombstone && self.freed.len() < REMOVALS_MAX && !mvcc.holds(head.key(), *revision) {
                self.freed.insert(*revision);
            }
            if !resident && !tombstone {
                if !mvcc.holds(head.key(), *revision) {
                    // It was compacted and swept before this flush began, so the store does not need it.
                    continue;
                }
                return Err(Fatal::Bug(format!("value of revision {revision} left memory before it was flushed")));
            }
            bytes += head.wire().len();
            let stamp = mvcc.stamp(head.key(), *revision);
            entries.push(Entry { revision: *revision, tombstone: *tombstone, record: head.clone(), stamp });
        }
        Ok(Some(entries))
    }

    /// Makes the batch that writes `entries`; needs no lock. The batch may be empty, since the last block waits until it is
    /// full.
    pub fn batch(&mut self, entries: &[Entry]) -> Batch {
        let mut batch = Batch::default();
        for entry in entries {
            self.added.add(entry);
            self.builder.push(entry, &mut batch.puts);
        }
        batch
    }

    /// Returns the batches that end the flush. They must be committed in order, without other writes between them. The last one
    /// has the applied record.
    ///
    /// - Shape: `flusher` has begun this flush, and may have removed records meanwhile.
    pub fn finish(mut self, flusher: &Flusher) -> Result<Finished, Fatal> {
        assert!(self.read_all, "a flush ends when all its changes are read");
        let mut records = Batch::default();
        self.builder.finish(&mut records.puts);
        let (applied, mut batches) = state_batches(&self.meta)?;
        let mut tally = flusher.applied.map_or(Tally::default(), |applied| applied.tally);
        tally.merge(&self.added);
        let applied = Applied { tally, ..applied };
        batches.insert(0, records);
        let mut last = Batch::default();
        applied.put(&mut last);
        batches.push(last);
        batches.retain(|batch| !batch.is_empty());
        Ok(Finished { batches, ended: Ended { applied, freed: self.freed } })
    }
}

/// A flush whose records are in the store, but not its applied record.
#[derive(Debug)]
pub struct Finished {
    /// The batches to commit, in this order.
    pub batches: Vec<Batch>,
    /// The argument of [`Flusher::flushed_with`], after that.
    pub ended: Ended,
}

/// The result of a flush.
#[derive(Debug)]
pub struct Ended {
    /// The new applied record.
    pub applied: Applied,
    freed: BTreeSet<Revision>,
}

impl Flusher {
    /// Notes that all batches of a flush are committed, and removes the older state from the store.
    pub fn flushed_with(&mut self, store: &impl Store, Ended { applied, freed }: Ended) -> Result<(), Fatal> {
        self.applied = Some(applied);
        // Queue the tombstones after the waiting removals: these include the versions that the tombstones deleted,
        // which must be removed first.
        self.removed(applied.compact_revision, freed);
        let (from, to) = keys::states();
        applied::remove_range(store, &from, &to, Some(applied.index))
    }

    /// Flushes the whole state at once; for a thread that owns both, as at an orderly stop.
    ///
    /// Returns whether anything was written.
    pub fn flush_all(&mut self, store: &impl Store, mvcc: &Mvcc, meta: StateMeta) -> Result<bool, Fatal> {
        let Some(mut flush) = self.begin(meta) else { return Ok(false) };
        while let Some(entries) = flush.slice(mvcc)? {
            let batch = flush.batch(&entries);
            if !batch.is_empty() {
                store.commit(batch)?;
            }
        }
        let finished = flush.finish(self)?;
        for batch in finished.batches {
            store.commit(batch)?;
        }
        self.flushed_with(store, finished.ended)?;
        Ok(true)
    }
}

/// Makes a batch that removes the first of `revisions` from their blocks, and removes them from `revisions`.
///
/// It rewrites a window of neighbouring blocks: small remaining blocks are merged, and unaffected ones stay.
fn rewrite(store: &impl Store, revisions: &mut BTreeSet<Revision>, tally: &mut Tally) -> Result<Batch, Fatal> {
    let first = *revisions.first().expect("a removal without revisions is dropped");
    let missing = |revision| Fatal::EngineLost(format!("record {revision} is missing"));
    let (start, _) =
        store.last(&keys::record(Revision::new(0, 0)), &keys::record(first))?.ok_or_else(|| missing(first))?;
    let end = keys::record_end(*revisions.last().expect("not empty"));
    let mut window: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    let mut bytes = 0;
    store.scan(&start, &end, &mut |key, value| {
        if bytes >= STORE_BATCH_BYTES && key.len() == keys::RECORD_BYTES {
            return false;
        }
        bytes += value.len();
        window.push((key.to_vec(), value.to_vec()));
        true
    })?;
    let (mut batch, mut builder) = (Batch::default(), Builder::default());
    let mut at = 0;
    let mut old: BTreeSet<Vec<u8>> = BTreeSet::new();
    while at < window.len() {
        // All parts of a record are kept or removed together.
        let parts = window[at + 1..].iter().take_while(|(key, _)| key.len() > keys::RECORD_BYTES).count();
        let group = &window[at..=at + parts];
        at += 1 + parts;
        let entries = crate::store::scan::entries(group)?;
        let leaving = entries.iter().filter(|entry| revisions.contains(&entry.revision)).count();
        let small = group.iter().map(|(_, value)| value.len()).sum::<usize>() + builder.bytes() <= BLOCK_BYTES_MAX;
        if leaving == 0 && !(small && builder.bytes() < BLOCK_BYTES_MAX / 2 && !builder.is_empty()) {
            builder.finish(&mut batch.puts);
            continue;
        }
        old.extend(group.iter().map(|(key, _)| key.clone()));
        for entry in entries {
            if revisions.remove(&entry.revision) {
                tally.remove(&entry);
            } else {
                builder.push(&entry, &mut batch.puts);
            }
        }
    }
    builder.finish(&mut batch.puts);
    if revisions.contains(&first) {
        return Err(missing(first));
    }
    for (key, _) in &batch.puts {
        old.remove(key);
    }
    batch.removes.extend(old);
    // Revisions before the window's end that were not found were never in the store.
    if let (Some((key, _)), Some(next)) = (window.last(), revisions.first())
        && keys::record(*next)[..] <= key[..]
    {
        return Err(missing(*next));
    }
    Ok(batch)
}
