//! Restores the state from the store or from a snapshot, and copies a snapshot into an empty store.

use crate::apply::state::State;
use crate::disk::Disk;
use crate::flush::Flusher;
use crate::limits::{REMOVALS_MAX, SLICE_KEYS_MAX, STORE_BATCH_BYTES};
use crate::mvcc::{Attachment, Mvcc};
use crate::outcome::Fatal;
use crate::snapshot::Reader;
use crate::snapshot::manifest::Manifest;
use crate::store::applied::{self, Applied, Tally};
use crate::store::block::{Builder, Entry};
use crate::store::scan::RecordScan;
use crate::store::{Batch, Store};
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;

/// Restores the state of `applied`, the store's applied record. The newest values stay in memory, up to `resident_bytes`.
///
/// - Errors: [`Fatal::EngineLost`] if a block is damaged, or the records do not have the sums of the applied record. Then only
///   records of an unfinished flush were removed.
pub fn restore(store: &impl Store, applied: &Applied, resident_bytes: u64) -> Result<(State, Flusher), Fatal> {
    applied::drop_unknown(store, Some(applied))?;
    let meta = applied.state(store)?;
    let evicted = applied.tally.bytes.saturating_sub(resident_bytes);
    let mut scan = RecordScan::all();
    let mut records = Records::new(evicted, || scan.next_slice(store, STORE_BATCH_BYTES));
    let mut stored = Vec::new();
    let noted = records.by_ref().inspect(|(entry, _)| stored.push(entry.revision));
    let restored = Mvcc::restore_with_leases(meta.revision, meta.compact_revision, noted);
    // Report a read error first: to the restore it looked like the end of the records.
    let tally = records.end()?;
    if tally != applied.tally {
        let detail = format!("the database holds {tally:?}, its applied record wants {:?}", applied.tally);
        return Err(Fatal::EngineLost(detail));
    }
    let (mut mvcc, attachments) = restored?;
    mvcc.set_flushed(applied.revision);
    let mut flusher = Flusher::new(Some(*applied));
    let garbage = garbage(stored, &mvcc);
    if !garbage.is_empty() {
        flusher.removed(applied.compact_revision, garbage);
    }
    Ok((assemble(meta, mvcc, attachments)?, flusher))
}

/// Restores the state from a snapshot, with all values in memory and without a store.
///
/// - Errors: [`Fatal::Corrupt`] if a chunk is damaged, or the records do not have the sums of the manifest.
pub fn from_snapshot<D: Disk>(disk: &D, dir: &str, manifest: &Manifest) -> Result<State, Fatal> {
    let mut reader = Reader::new(disk, dir, manifest);
    from_chunks(manifest, || reader.next_chunk())
}

/// Like [`from_snapshot`]; `next_chunk` returns the next records.
pub fn from_chunks(
    manifest: &Manifest,
    next_chunk: impl FnMut() -> Result<Option<Vec<Entry>>, Fatal>,
) -> Result<State, Fatal> {
    let meta = manifest.meta.clone();
    let mut records = Records::new(0, next_chunk);
    let restored = Mvcc::restore_with_leases(meta.revision, meta.compact_revision, &mut records);
    let tally = records.end()?;
    if tally != manifest.tally {
        return Err(differs(manifest, &tally));
    }
    let (mvcc, attachments) = restored?;
    assemble(meta, mvcc, attachments)
}

fn differs(manifest: &Manifest, found: &Tally) -> Fatal {
    let detail = format!("{:?} wanted, {found:?} found", manifest.tally);
    Fatal::Corrupt { what: "snapshot", file: manifest.name(), offset: 0, detail }
}

/// Copies a snapshot into an empty store, with the applied record last.
///
/// - Errors: [`Fatal::Corrupt`] if a chunk is damaged, and errors of the store.
pub fn rebuild<D: Disk>(store: &impl Store, disk: &D, dir: &str, manifest: &Manifest) -> Result<Applied, Fatal> {
    let mut reader = Reader::new(disk, dir, manifest);
    let (mut builder, mut batch, mut tally, mut bytes) = (Builder::default(), Batch::default(), Tally::default(), 0);
    while let Some(entries) = reader.next_chunk()? {
        for entry in &entries {
            tally.add(entry);
            builder.push(entry, &mut batch.puts);
            bytes += entry.record.wire().len();
            if bytes >= STORE_BATCH_BYTES {
                bytes = 0;
                store.commit(std::mem::take(&mut batch))?;
            }
        }
    }
    builder.finish(&mut batch.puts);
    store.commit(batch)?;
    let (applied, batches) = applied::state_batches(&manifest.meta)?;
    if tally != manifest.tally {
        return Err(differs(manifest, &tally));
    }
    for batch in batches {
        store.commit(batch)?;
    }
    let applied = Applied { tally, ..applied };
    let mut last = Batch::default();
    applied.put(&mut last);
    store.commit(last)?;
    Ok(applied)
}

/// An iterator over the records that `next_slice` reads. It ends at an error, and keeps it.
struct Records<F> {
    next_slice: F,
    slice: std::vec::IntoIter<Entry>,
    tally: Tally,
    /// Bytes of the first values, which do not stay in memory.
    evicted: u64,
    failed: Option<Fatal>,
}

impl<F: FnMut() -> Result<Option<Vec<Entry>>, Fatal>> Records<F> {
    fn new(evicted: u64, next_slice: F) -> Self {
        Self { next_slice, slice: Vec::new().into_iter(), tally: Tally::default(), evicted, failed: None }
    }

    /// Reads the remaining records; returns the tally of all.
    fn end(mut self) -> Result<Tally, Fatal> {
        while self.next().is_some() {}
        self.failed.map_or(Ok(self.tally), Err)
    }
}

impl<F: FnMut() -> Result<Option<Vec<Entry>>, Fatal>> Iterator for Records<F> {
    type Item = (Entry, bool);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(entry) = self.slice.next() {
                self.tally.add(&entry);
                let resident = self.evicted == 0 || self.tally.bytes > self.evicted;
                return Some((entry, resident));
            }
            if self.failed.is_some() {
                return None;
            }
            match (self.next_slice)() {
                Ok(Some(slice)) => self.slice = slice.into_iter(),
                Ok(None) => return None,
                Err(error) => {
                    self.failed = Some(error);
                    return None;
                }
            }
        }
    }
}

/// Builds the state from `meta` and the keys, and attaches keys to their leases.
fn assemble(meta: StateMeta, mvcc: Mvcc, attachments: Vec<Attachment>) -> Result<State, Fatal> {
    let mut state = State::from_meta(meta, mvcc)?;
    for (key, lease) in attachments {
        state.attach(&key, lease.0);
    }
    Ok(state)
}

/// The compacted records among the ascending `stored` ones, which the last process did not get to remove.
///
/// Records above the bound of waiting removals stay until the next open.
fn garbage(stored: Vec<Revision>, mvcc: &Mvcc) -> Vec<Revision> {
    let (mut is_kept, mut from) = (vec![false; stored.len()], Some(bytes::Bytes::new()));
    while let Some(key) = from {
        from = mvcc.versions_slice(&key, SLICE_KEYS_MAX, &mut |kept| {
            is_kept[stored.binary_search(&kept.revision).expect("the index was made of the stored records")] = true;
        });
    }
    let compacted = stored.into_iter().zip(is_kept).filter(|(_, is_kept)| !is_kept);
    compacted.map(|(revision, _)| revision).take(REMOVALS_MAX).collect()
}
