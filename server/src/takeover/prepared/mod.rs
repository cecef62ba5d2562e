//! A preparation: etcd's records up to some revision, as a snapshot's chunks and as a database.
//!
//! Converting all data during the switch from etcd to Mechi would pause writes for a long time. But records never
//! change, and a compaction only removes some. So any later state of etcd consists of prepared records followed by
//! newer records, and the switch has to write only the newer ones. Prepared records that etcd has since compacted stay
//! in the files as *garbage*, which the member drops when it loads its index.
//!
//! Invariants: a preparation has only committed records. Its manifest is written after its chunks and its database, and
//! [`Prepared::open`] checks that all three agree. A preparation is used for a state only after [`Prepared::fit`] has
//! compared each record.

use super::directory::{EVIDENCE, STATES, retained_file, state_file};
use super::limits::GARBAGE_BYTES_MAX;
use crate::etcd_files::anchor::{Anchor, Mark};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder;
use crate::storage::store::SledStore;
use anyhow::{Context, Result, ensure};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, join};
use mechi_core::snapshot::build::Builder;
use mechi_core::snapshot::chunk::{self, Chunk};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, read_chunk};
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::entry::{Entry, Head, Summary};
use mechi_core::store::tally::Tally;
use mechi_core::types::Revision;
use mechi_core::types::record::Record;
use mechi_proto::mechipb::StateMeta;
use std::collections::{BTreeSet, HashSet};
use std::thread;

/// The manifest of the chunks, in [`STATES`].
const MANIFEST: &str = "prepared";

/// The folder of the database, in [`STATES`].
pub(super) const STORE: &str = "store";

/// The size of one entry in the file that lists a state's records.
const SUMMARY_BYTES: usize = 21;

/// The state of etcd that a conversion must reproduce.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) meta: &'a StateMeta,
    /// All its records, ascending.
    pub(super) retained: &'a [Summary],
}

impl<'a> Wanted<'a> {
    /// The records after a revision.
    pub(super) fn after(self, revision: Revision) -> &'a [Summary] {
        &self.retained[self.up_to(revision).len()..]
    }

    fn up_to(self, revision: Revision) -> &'a [Summary] {
        &self.retained[..self.retained.partition_point(|record| record.revision <= revision)]
    }
}

/// Takes records in the order of their revisions.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Vec<Entry>) -> Result<()>;

/// Which chunks [`Prepared::open`] verifies. Skipping some is safe, because the database has a second copy of each
/// value, and the member's scrubber checks both copies after the switch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verify {
    All,
    /// Only chunks that were modified after the manifest, or whose length differs from the manifest's.
    Changed,
}

/// The open files of a preparation.
pub(super) struct Prepared {
    disk: RealDisk,
    chunks: Vec<Chunk>,
    store: SledStore,
    catalog: Catalog,
    /// The heads (keys and metadata, without values) of all records, in revision order.
    heads: Vec<Head>,
}

impl Prepared {
    /// Begins an empty preparation, in place of any other.
    pub(super) fn begin(disk: &RealDisk) -> Result<Self> {
        Self::discard(disk)?;
        folder::ensure(disk, &disk.resolve(STATES), "the folder")?;

        let catalog = Catalog::new(Sizes::default());
        let empty = Self { disk: disk.clone(), chunks: Vec::new(), store: store(disk), catalog, heads: Vec::new() };
        empty.remove_other_files()?;
        Ok(empty)
    }

    /// Opens the preparation on this disk, if there is one, and checks its chunks and all keys.
    ///
    /// # Errors
    ///
    /// The preparation is damaged or incomplete.
    pub(super) fn open(disk: &RealDisk, verify: Verify) -> Result<Option<Self>> {
        let path = join(STATES, MANIFEST);
        if !folder::is_there(&disk.resolve(&path))? {
            return Ok(None);
        }
        let manifest = snapshot::read_manifest(disk, &path)?;

        let store = store(disk);
        let loaded = check_chunks(disk, &manifest, verify).and_then(|()| load_database(&store, &manifest));
        match loaded {
            Ok((catalog, heads)) => {
                Ok(Some(Self { disk: disk.clone(), chunks: manifest.chunks, store, catalog, heads }))
            }
            Err(why) => {
                // Only the first error is reported.
                drop(store.close());
                Err(why)
            }
        }
    }

    /// Removes the preparation on this disk, which must be closed. Its chunks stay, since a converted state may share
    /// them.
    pub(super) fn discard(disk: &RealDisk) -> Result<()> {
        for name in [MANIFEST, STORE] {
            let removal = own_files::remove(disk, Folder::Takeover, STATES, name);
            ensure!(!removal.has_failed, "{} cannot be removed", disk.resolve(&join(STATES, name)).display());
        }
        Ok(())
    }

    /// Removes the states that earlier processes have converted. Must not be called once etcd is locked out of the
    /// directory, because other members may then ask for these states.
    pub(super) fn remove_other_files(&self) -> Result<()> {
        let others = [MANIFEST, STORE, EVIDENCE].map(String::from);
        let kept = BTreeSet::from_iter(self.chunks.iter().map(Chunk::name).chain(others));
        let removal = own_files::remove_all(&self.disk, Folder::Takeover, STATES, |name| !kept.contains(name));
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

    /// Checks that the prepared records are a prefix of the `wanted` state, apart from garbage.
    ///
    /// Returns the tombstones that must be appended to them. If etcd has deleted a prepared key and then compacted the
    /// deletion, no record of the state supersedes the prepared one. Without a tombstone, the key would reappear.
    ///
    /// # Errors
    ///
    /// The prepared records are not a prefix of that state, or are mostly garbage.
    pub(super) fn fit(&self, wanted: Wanted<'_>) -> Result<Vec<Entry>> {
        let last = self.last();
        let Comparison { orphaned_keys, kept_bytes, garbage_bytes } = self.compare(wanted)?;

        // The added tombstones get the last prepared revision. It must be below the compaction revision, so that the
        // member drops them as garbage.
        ensure!(orphaned_keys.is_empty() || last.main < wanted.meta.compact_revision, "it has keys that etcd lacks");
        ensure!(garbage_bytes <= GARBAGE_BYTES_MAX.max(3 * kept_bytes), "etcd has compacted most of it since");

        // The tombstones take the next sub-revisions of that revision, so no later record may use those.
        let is_last_revision_complete = wanted.after(last).iter().all(|later| later.revision.main > last.main);
        ensure!(orphaned_keys.is_empty() || is_last_revision_complete, "it has only a part of revision {last}");

        let mut tombstones = Vec::new();
        for (key, sub) in BTreeSet::from_iter(orphaned_keys).into_iter().zip(last.sub + 1..) {
            tombstones.push(Entry::new(Revision::new(last.main, sub), true, Record::key_only(key)));
        }
        Ok(tombstones)
    }

    /// Compares the prepared records with those of the `wanted` state, in order. Each prepared record must either match
    /// the state's next record, or have been removed by etcd's compaction.
    fn compare(&self, wanted: Wanted<'_>) -> Result<Comparison<'_>> {
        let compact_revision = wanted.meta.compact_revision;
        let expected = wanted.up_to(self.last());
        let has_garbage = expected.len() != self.heads.len();

        let mut retained = expected.iter().peekable();
        let mut found = Comparison::default();
        // The keys of which the compaction has kept a version.
        let mut kept_keys = HashSet::new();
        for Head { summary, record, .. } in &self.heads {
            let at = summary.revision;
            let key = record.key();
            let is_within_compaction = at.main <= compact_revision;

            // If the state lacks this key's previous version, a compaction must have removed it. That is possible only
            // if this record, which superseded it, is at or below the compaction revision.
            let replaces_garbage = !found.orphaned_keys.is_empty() && found.orphaned_keys.remove(key);
            ensure!(!replaces_garbage || is_within_compaction, "etcd lacks the version that revision {at} replaces");

            if retained.next_if_eq(&summary).is_some() {
                found.kept_bytes += u64::from(summary.wire_len);
                if has_garbage && is_within_compaction {
                    kept_keys.insert(key);
                }
                continue;
            }

            // The state lacks this record, so it must have been compacted. That is impossible if an earlier version of
            // the key was kept.
            ensure!(is_within_compaction && !kept_keys.contains(key), "its revision {at} is not etcd's");
            found.garbage_bytes += u64::from(summary.wire_len);
            if !summary.tombstone {
                found.orphaned_keys.insert(key);
            }
        }

        ensure!(retained.peek().is_none(), "it lacks records that etcd has");
        Ok(found)
    }

    /// Adds the state's records up to revision `through`, which must be committed. `source` passes the records after a
    /// given revision to a sink.
    pub(super) fn extend(
        &mut self,
        wanted: Wanted<'_>,
        tombstones: Vec<Entry>,
        through: i64,
        source: impl FnOnce(Revision, Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        let count = wanted.retained.partition_point(|record| record.revision.main <= through);
        let wanted = Wanted { retained: &wanted.retained[..count], ..wanted };
        let last = self.last();

        let Self { disk, chunks, store, catalog, heads } = self;
        let manifest = write_chunks(disk, chunks, last, wanted, tombstones, source, |entries| {
            heads.extend(entries.iter().map(|entry| Head::from(entry.clone()).without_value()));
            catalog.append(store, entries)?;
            Ok(catalog.seal_full(store)?)
        })?;

        catalog.checkpoint(store, manifest.meta.clone(), manifest.tally)?.commit(store)?;
        disk::write_atomic(disk, &join(STATES, MANIFEST), &manifest.encode())?;
        *chunks = manifest.chunks;
        Ok(())
    }

    /// Writes the files of a state: chunks with the records that the preparation lacks, the list of all its records,
    /// and last its manifest.
    pub(super) fn convert(
        &self,
        state: u64,
        wanted: Wanted<'_>,
        tombstones: Vec<Entry>,
        source: impl FnOnce(Revision, Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        let manifest = write_chunks(&self.disk, &self.chunks, self.last(), wanted, tombstones, source, |_| Ok(()))?;
        disk::write_atomic(&self.disk, &join(STATES, &retained_file(state)), &encode(wanted.retained))?;
        Ok(disk::write_atomic(&self.disk, &join(STATES, &state_file(state)), &manifest.encode())?)
    }

    /// Updates the database to `state`, and closes it. If `state` was not built on this preparation, closes the
    /// database unchanged and returns `false`.
    pub(super) fn finish(mut self, state: &Manifest) -> Result<bool> {
        let Some(later) = state.chunks.strip_prefix(&self.chunks[..]) else {
            self.close()?;
            return Ok(false);
        };

        for chunk in later {
            self.catalog.append(&self.store, &read_chunk(&self.disk, STATES, chunk)?)?;
        }
        self.catalog.checkpoint(&self.store, state.meta.clone(), state.tally)?.commit(&self.store)?;

        // Writes are paused, and freeing a million heads takes a noticeable fraction of a second. If no thread can be
        // started, `spawn` frees them here.
        let heads = self.close()?;
        drop(thread::Builder::new().name("takeover-free".into()).spawn(move || drop(heads)));
        Ok(true)
    }
}

/// How the prepared records relate to those of a state.
#[derive(Default)]
struct Comparison<'a> {
    /// The keys whose last prepared record is a put that the state lacks.
    orphaned_keys: HashSet<&'a [u8]>,
    /// Bytes of the records that the state has.
    kept_bytes: u64,
    /// Bytes of the other records.
    garbage_bytes: u64,
}

/// The anchor of the preparation on this disk; `None` if there is none, or if it cannot be read.
pub(super) fn anchor(disk: &RealDisk) -> Option<Anchor> {
    Anchor::of(&snapshot::read_manifest(disk, &join(STATES, MANIFEST)).ok()?)
}

/// Records that the preparation on this disk contains all of `member`'s changes up to `entry` of etcd's WAL.
pub(super) fn set_anchor(disk: &RealDisk, member: u64, entry: Mark) -> Result<()> {
    let path = join(STATES, MANIFEST);
    let mut manifest = snapshot::read_manifest(disk, &path)?;
    Anchor::set(&mut manifest, member, entry);
    Ok(disk::write_atomic(disk, &path, &manifest.encode())?)
}

fn check_chunks(disk: &RealDisk, manifest: &Manifest, verify: Verify) -> Result<()> {
    let stat = |path: &str| disk.resolve(path).metadata().with_context(|| format!("stat {path}"));
    let manifest_time = stat(&join(STATES, MANIFEST))?.modified()?;

    for chunk in &manifest.chunks {
        let path = join(STATES, &chunk.name());
        let file = stat(&path)?;
        let has_changed = file.modified()? >= manifest_time || file.len() != u64::from(chunk.file_bytes);
        if has_changed || verify == Verify::All {
            chunk::check_file(chunk, disk, &path)?;
        }
    }
    Ok(())
}

/// Checks that the database has the records of the `manifest`, and reads their heads.
fn load_database(store: &SledStore, manifest: &Manifest) -> Result<(Catalog, Vec<Head>)> {
    let mut checkpoint = Checkpoint::load(store)?.context("it has no database")?;
    ensure!(checkpoint.tally == manifest.tally, "its database has other records than its chunks");
    checkpoint.remove_others(store)?;

    let mut heads = Vec::with_capacity(checkpoint.expected_records());
    checkpoint.read_keys(store, &mut |head| {
        heads.push(head);
        Ok(())
    })?;
    Ok((Catalog::of(Sizes::default(), checkpoint.generations), heads))
}

fn store(disk: &RealDisk) -> SledStore {
    SledStore::new(disk.clone(), &join(STATES, STORE))
}

/// Writes the `tombstones`, and the `wanted` records after revision `last`, as chunks that follow the `earlier` ones.
/// `on_written` sees each of these records too. Returns a manifest of all chunks; the caller must store it.
fn write_chunks(
    disk: &RealDisk,
    earlier: &[Chunk],
    last: Revision,
    wanted: Wanted<'_>,
    tombstones: Vec<Entry>,
    source: impl FnOnce(Revision, Sink<'_>) -> Result<()>,
    mut on_written: impl FnMut(&[Entry]) -> Result<()>,
) -> Result<Manifest> {
    let mut builder = Builder::new(disk.clone(), STATES);
    on_written(&tombstones)?;
    builder.add(tombstones)?;

    let mut missing = wanted.after(last);
    source(last, &mut |mut entries| {
        // A source may also have earlier records, and garbage.
        entries.retain(|entry| {
            let is_next =
                missing.first().is_some_and(|next| next.revision == entry.revision && *next == entry.summary());
            if is_next {
                missing = &missing[1..];
            }
            is_next
        });
        on_written(&entries)?;
        Ok(builder.add(entries)?)
    })?;
    ensure!(missing.is_empty(), "{} records have changed since they were read", missing.len());

    let chunks = [earlier, &builder.into_chunks()?].concat();
    let mut tally = Tally::default();
    for chunk in &chunks {
        tally.merge(&chunk.tally);
    }

    let no_author = 0;
    Ok(Manifest { meta: wanted.meta.clone(), tally, author: no_author, chunks })
}

/// The tally of these records.
pub(super) fn tally(records: &[Summary]) -> Tally {
    let mut tally = Tally::default();
    for record in records {
        tally.add(*record);
    }
    tally
}

/// Encodes the list of a state's records. It needs no checksum: the state's id covers their tally.
///
/// Each record has, in little endian: main revision (8 bytes), sub revision (4), CRC (4), length (4), and 1 for a
/// tombstone or 0 for a put (1).
fn encode(records: &[Summary]) -> Vec<u8> {
    let mut file = Vec::with_capacity(records.len() * SUMMARY_BYTES);
    for Summary { revision, tombstone, crc, wire_len } in records.iter().copied() {
        file.extend(i64::to_le_bytes(revision.main));
        file.extend([revision.sub, crc, wire_len].map(u32::to_le_bytes).as_flattened());
        file.push(tombstone.into());
    }
    file
}

/// Reads the result of [`encode`].
pub(super) fn decode(file: &[u8]) -> Vec<Summary> {
    let (records, _incomplete) = file.as_chunks::<SUMMARY_BYTES>();
    records.iter().map(decode_summary).collect()
}

fn decode_summary(bytes: &[u8; SUMMARY_BYTES]) -> Summary {
    let u32_at = |offset: usize| u32::from_le_bytes(std::array::from_fn(|n| bytes[offset + n]));
    let main = i64::from_le_bytes(std::array::from_fn(|n| bytes[n]));
    Summary {
        revision: Revision::new(main, u32_at(8)),
        crc: u32_at(12),
        wire_len: u32_at(16),
        tombstone: bytes[20] != 0,
    }
}

#[cfg(test)]
mod tests;
