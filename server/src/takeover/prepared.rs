//! A preparation: etcd's records up to some revision, as a snapshot's chunks and as a database.
//!
//! A later state is these records and the newer ones. Those that etcd has compacted since stay in the files as garbage,
//! which the member drops like any other. So the switch writes only what has changed.

use super::directory::{EVIDENCE, STATES, retained_file, state_file};
use super::limits::GARBAGE_BYTES_MAX;
use crate::backup::anchor::{Anchor, Mark};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder;
use crate::storage::store::SledStore;
use anyhow::{Context, Result, ensure};
use mechi_core::disk::own::{self, Folder};
use mechi_core::disk::{self, join};
use mechi_core::record::Record;
use mechi_core::snapshot::build::Builder;
use mechi_core::snapshot::chunk::{self, Chunk};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, read_chunk};
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::entry::{Entry, Head, Summary};
use mechi_core::store::tally::Tally;
use mechi_core::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::collections::{BTreeSet, HashSet};

/// The manifest of the chunks, and the database, in [`STATES`].
const MANIFEST: &str = "prepared";
pub(super) const STORE: &str = "store";

/// Bytes of a record's summary in the file of a state's records.
const SUMMARY_BYTES: usize = 21;

/// A state of etcd.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) meta: &'a StateMeta,
    /// All its records, ascending.
    pub(super) retained: &'a [Summary],
}

/// Takes records in the order of their revisions.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Vec<Entry>) -> Result<()>;

/// The chunks that [`Prepared::open`] reads. Each value also has a copy in the database, and the member's scrubber
/// checks both after the switch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verify {
    All,
    /// Those that were written after the manifest, or have another length than it says.
    Changed,
}

/// The open files of a preparation.
pub(super) struct Prepared {
    disk: RealDisk,
    chunks: Vec<Chunk>,
    store: SledStore,
    catalog: Catalog,
    /// Of all records, ascending.
    heads: Vec<Head>,
}

impl Prepared {
    /// Begins an empty one, in place of any other.
    pub(super) fn begin(disk: &RealDisk) -> Result<Self> {
        Self::discard(disk)?;
        folder::ensure(disk, &disk.resolve(STATES), "the folder")?;
        let (chunks, heads, catalog) = (Vec::new(), Vec::new(), Catalog::new(Sizes::default()));
        let empty = Self { disk: disk.clone(), chunks, store: store(disk), catalog, heads };
        empty.remove_other_files().map(|()| empty)
    }

    /// Opens the one on this disk, and checks its chunks and all keys.
    ///
    /// - Errors: it is damaged or incomplete.
    pub(super) fn open(disk: &RealDisk, verify: Verify) -> Result<Option<Self>> {
        if !folder::is_there(&disk.resolve(&join(STATES, MANIFEST)))? {
            return Ok(None);
        }
        let (manifest, store) = (snapshot::read_manifest(disk, &join(STATES, MANIFEST))?, store(disk));
        let read = || {
            check_chunks(disk, &manifest, verify)?;
            let (mut checkpoint, mut heads) = (Checkpoint::load(&store)?.context("it has no database")?, Vec::new());
            ensure!(checkpoint.tally == manifest.tally, "its database has other records than its chunks");
            checkpoint.remove_others(&store)?;
            checkpoint.read_keys(&store, &mut |head| {
                heads.push(head);
                Ok(())
            })?;
            Ok((Catalog::of(Sizes::default(), checkpoint.generations), heads))
        };
        // Only the first error is reported.
        let (catalog, heads) = read().inspect_err(|_| drop(store.close()))?;
        Ok(Some(Self { disk: disk.clone(), chunks: manifest.chunks, store, catalog, heads }))
    }

    /// Removes the one on this disk, which must be closed. Its chunks stay, since a state may have them, too.
    pub(super) fn discard(disk: &RealDisk) -> Result<()> {
        for name in [MANIFEST, STORE] {
            let removal = own::remove(disk, Folder::Takeover, STATES, name);
            ensure!(!removal.has_failed, "{} cannot be removed", disk.resolve(&join(STATES, name)).display());
        }
        Ok(())
    }

    /// Removes the states of earlier processes. Never after the fence.
    pub(super) fn remove_other_files(&self) -> Result<()> {
        let others = [MANIFEST, STORE, EVIDENCE].map(String::from);
        let kept = BTreeSet::from_iter(self.chunks.iter().map(Chunk::name).chain(others));
        let removal = own::remove_all(&self.disk, Folder::Takeover, STATES, |name| !kept.contains(name));
        ensure!(!removal.has_failed, "files in {} cannot be removed", self.disk.resolve(STATES).display());
        Ok(())
    }

    /// The heads of all records, ascending.
    pub(super) fn heads(&self) -> &[Head] {
        &self.heads
    }

    /// Closes the database; returns the heads of its records.
    pub(super) fn close(self) -> Result<Vec<Head>> {
        self.store.close()?;
        Ok(self.heads)
    }

    /// The revision of the last record.
    pub(super) fn last(&self) -> Revision {
        self.heads.last().map(|head| head.summary.revision).unwrap_or_default()
    }

    /// Compares each record with the state's. Returns the tombstones that make all others garbage: where etcd has
    /// compacted a key's deletion, its old record would come back to life.
    ///
    /// - Errors: these records cannot begin that state, or are of little use.
    pub(super) fn fit(&self, wanted: Wanted<'_>) -> Result<Vec<Entry>> {
        let (compact, last) = (wanted.meta.compact_revision, self.last());
        let mut retained = wanted.retained.iter().take_while(|record| record.revision <= last).peekable();
        let (mut compacted_keys, mut kept_bytes, mut garbage_bytes) = (HashSet::new(), 0, 0);
        let mut kept_keys = HashSet::new();
        let has_garbage = wanted.retained.partition_point(|record| record.revision <= last) != self.heads.len();
        for Head { summary, record, .. } in &self.heads {
            let (at, key) = (summary.revision, record.key());
            // Only a successor at or below the compaction makes a record garbage.
            let has_garbage_before = !compacted_keys.is_empty() && compacted_keys.remove(key);
            ensure!(!has_garbage_before || at.main <= compact, "etcd lacks the version that revision {at} replaces");
            if retained.next_if_eq(&summary).is_some() {
                kept_bytes += u64::from(summary.wire_len);
                if has_garbage && at.main <= compact {
                    kept_keys.insert(key);
                }
                continue;
            }
            // A compaction removes no version of a key while it keeps an earlier one.
            ensure!(at.main <= compact && !kept_keys.contains(key), "its revision {at} is not etcd's");
            garbage_bytes += u64::from(summary.wire_len);
            compacted_keys.extend((!summary.tombstone).then_some(key));
        }
        ensure!(retained.peek().is_none(), "it lacks records that etcd has");
        ensure!(compacted_keys.is_empty() || last.main < compact, "it has keys that etcd lacks");
        ensure!(garbage_bytes <= GARBAGE_BYTES_MAX.max(3 * kept_bytes), "etcd has compacted most of it since");
        // The tombstones extend the last revision.
        let is_whole = wanted.retained.iter().all(|next| next.revision <= last || { next.revision.main } > last.main);
        ensure!(compacted_keys.is_empty() || is_whole, "it has only a part of revision {last}");
        let tombstone = |(key, sub)| Entry::new(Revision::new(last.main, sub), true, Record::key_only(key));
        Ok(BTreeSet::from_iter(compacted_keys).into_iter().zip(last.sub + 1..).map(tombstone).collect())
    }

    /// Adds the state's records up to revision `through`, which must be committed. `source` has those after a revision.
    pub(super) fn extend(
        &mut self,
        wanted: Wanted<'_>,
        tombstones: Vec<Entry>,
        through: i64,
        source: impl FnOnce(Revision, Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        let retained = &wanted.retained[..wanted.retained.partition_point(|record| record.revision.main <= through)];
        let Self { disk, chunks, store, catalog, heads } = self;
        let last = heads.last().map(|head| head.summary.revision).unwrap_or_default();
        let manifest = write(disk, (chunks, last), Wanted { retained, ..wanted }, tombstones, source, |entries| {
            heads.extend(entries.iter().map(|entry| Head::from(entry.clone()).without_value()));
            catalog.append(store, entries)?;
            Ok(catalog.seal_closed(store)?)
        })?;
        catalog.checkpoint(store, manifest.meta.clone(), manifest.tally)?.commit(store)?;
        disk::write_atomic(disk, &join(STATES, MANIFEST), &manifest.encode())?;
        *chunks = manifest.chunks;
        Ok(())
    }

    /// Writes the files of a state: new chunks for what this lacks, the list of its records, and last its manifest.
    pub(super) fn convert(
        &self,
        (state, wanted): (u64, Wanted<'_>),
        tombstones: Vec<Entry>,
        source: impl FnOnce(Revision, Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        let manifest = write(&self.disk, (&self.chunks, self.last()), wanted, tombstones, source, |_| Ok(()))?;
        disk::write_atomic(&self.disk, &join(STATES, &retained_file(state)), &encode(wanted.retained))?;
        Ok(disk::write_atomic(&self.disk, &join(STATES, &state_file(state)), &manifest.encode())?)
    }

    /// Brings the database to a state, and closes it. Returns whether that state was made from this preparation.
    pub(super) fn finish(mut self, state: &Manifest) -> Result<bool> {
        let later = state.chunks.strip_prefix(&self.chunks[..]);
        if let Some(later) = later {
            for chunk in later {
                self.catalog.append(&self.store, &read_chunk(&self.disk, STATES, chunk)?)?;
            }
            self.catalog.checkpoint(&self.store, state.meta.clone(), state.tally)?.commit(&self.store)?;
        }
        self.close().map(|_| later.is_some())
    }
}

/// The anchor of the preparation on this disk; `None` if there is none, or if it cannot be read.
pub(super) fn anchor(disk: &RealDisk) -> Option<Anchor> {
    Anchor::of(&snapshot::read_manifest(disk, &join(STATES, MANIFEST)).ok()?)
}

/// Records that the preparation on this disk is known to have this `member`'s records, up to its WAL's `entry`.
pub(super) fn set_anchor(disk: &RealDisk, member: u64, entry: Mark) -> Result<()> {
    let path = join(STATES, MANIFEST);
    let mut manifest = snapshot::read_manifest(disk, &path)?;
    Anchor::set(&mut manifest, member, entry);
    Ok(disk::write_atomic(disk, &path, &manifest.encode())?)
}

fn check_chunks(disk: &RealDisk, manifest: &Manifest, verify: Verify) -> Result<()> {
    let stat = |path: &str| disk.resolve(path).metadata().with_context(|| format!("stat {path}"));
    let finished = stat(&join(STATES, MANIFEST))?.modified()?;

    for chunk in &manifest.chunks {
        let path = join(STATES, &chunk.name());
        let file = stat(&path)?;
        let has_changed = file.modified()? >= finished || file.len() != u64::from(chunk.file_bytes);
        if has_changed || verify == Verify::All {
            chunk::check_file(chunk, disk, &path)?;
        }
    }
    Ok(())
}

fn store(disk: &RealDisk) -> SledStore {
    SledStore::new(disk.clone(), &join(STATES, STORE), STATES)
}

/// Writes chunks after the `earlier` ones, which end at `last`, and shows their records to `written`.
fn write(
    disk: &RealDisk,
    (earlier, last): (&[Chunk], Revision),
    wanted: Wanted<'_>,
    tombstones: Vec<Entry>,
    source: impl FnOnce(Revision, Sink<'_>) -> Result<()>,
    mut written: impl FnMut(&[Entry]) -> Result<()>,
) -> Result<Manifest> {
    let mut builder = Builder::new(disk.clone(), STATES, 0, wanted.meta.clone(), None);
    let mut missing = &wanted.retained[wanted.retained.partition_point(|record| record.revision <= last)..];
    written(&tombstones)?;
    builder.add(tombstones)?;
    source(last, &mut |mut entries| {
        // A source may also have earlier records, and garbage.
        entries.retain(|entry| {
            let is_next =
                missing.first().is_some_and(|next| next.revision == entry.revision && *next == entry.summary());
            missing = &missing[usize::from(is_next)..];
            is_next
        });
        written(&entries)?;
        Ok(builder.add(entries)?)
    })?;
    ensure!(missing.is_empty(), "{} records have changed since they were read", missing.len());
    builder.end()?;
    let mut manifest = builder.finish()?;
    disk::remove(disk, &join(STATES, &manifest.name()))?;
    earlier.iter().for_each(|chunk| manifest.tally.merge(&chunk.tally));
    manifest.chunks.splice(..0, earlier.iter().copied());
    Ok(manifest)
}

/// The tally of these records.
pub(super) fn tally(records: &[Summary]) -> Tally {
    let mut tally = Tally::default();
    records.iter().for_each(|record| tally.add(*record));
    tally
}

/// The file of a state's records. It needs no checksum: the state's id covers their tally.
fn encode(records: &[Summary]) -> Vec<u8> {
    let mut file = Vec::with_capacity(records.len() * SUMMARY_BYTES);
    for Summary { revision, tombstone, crc, wire_len } in records.iter().copied() {
        file.extend({ revision.main }.to_le_bytes());
        file.extend([revision.sub, crc, wire_len].map(u32::to_le_bytes).as_flattened());
        file.push(tombstone.into());
    }
    file
}

/// Reads the file of a state's records.
pub(super) fn decode(file: &[u8]) -> Vec<Summary> {
    let summary = |bytes: &[u8; SUMMARY_BYTES]| {
        let [sub, crc, wire_len] = [8, 12, 16].map(|at| u32::from_le_bytes(std::array::from_fn(|n| bytes[at + n])));
        let revision = Revision::new(i64::from_le_bytes(std::array::from_fn(|n| bytes[n])), sub);
        Summary { revision, tombstone: bytes[20] != 0, crc, wire_len }
    };
    file.as_chunks().0.iter().map(summary).collect()
}

#[cfg(test)]
mod tests;
