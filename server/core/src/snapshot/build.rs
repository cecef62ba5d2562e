//! Makes a snapshot from records in revision order, chunk by chunk.
//!
//! Writing all data for each snapshot would take long, and most of it has not changed. Records never change; a range of
//! revisions only loses records to compaction. So an *old* chunk, one from the previous snapshot, is up to date if its
//! revision range still has the same tally. The new snapshot then *shares* that chunk instead of writing it again. To
//! make the ranges comparable, the builder ends its own chunks where old chunks begin.
//!
//! The WAL is trimmed as soon as the manifest exists. Hence these invariants:
//!
//! - A new chunk is synced before it gets its final name, and is then read back.
//! - A shared chunk is checked against the disk, however long ago it was written.
//! - The manifest is written last, and only if the total tally of the chunks matches the checkpoint's.

use super::chunk::{self, Chunk};
use super::manifest::{self, Manifest};
use super::{Damage, Error, scrub_chunk};
use crate::disk::own_files::{self, Folder};
use crate::disk::{self, Disk, File, join};
use crate::feature_level;
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::checkpoint::{Checkpoint, Scan};
use crate::store::entry::Entry;
use crate::store::generation::Generation;
use crate::store::tally::Tally;
use crate::types::Revision;
use crate::types::stamp::Stamp;
use mechi_proto::mechipb::StateMeta;
use std::collections::VecDeque;
use std::io::ErrorKind;

/// When the builder reaches the start of an old chunk, it ends its current chunk only if at least this many bytes are
/// pending. Otherwise it does not share the old chunk, which avoids writing a tiny file.
const OWN_CHUNK_BYTES_MIN: usize = SNAPSHOT_CHUNK_BYTES / 4;

/// A snapshot in the making. It takes records in the order of their revisions.
#[derive(Debug)]
pub struct Builder<D> {
    disk: D,
    dir: String,
    meta: StateMeta,
    author: u64,

    /// The tally that the records must have, if they come from a checkpoint.
    wanted_tally: Option<Tally>,
    /// The generations to read, if the records come from a checkpoint.
    generations: Vec<Generation>,
    scan: Scan,
    has_all_records: bool,

    /// The previous snapshot's chunks that may still be shared, ascending.
    old_chunks: VecDeque<Chunk>,
    /// The records that are in no chunk yet.
    pending: Vec<Entry>,
    pending_bytes: usize,

    /// The chunks of the new snapshot so far, shared or written.
    chunks: Vec<Chunk>,
    /// The subset of `chunks` that this builder has written.
    written: Vec<Chunk>,
    /// The subset of `written` whose files did not exist before. Only these may be removed if the snapshot is
    /// abandoned, since an existing file may belong to another snapshot.
    created: Vec<Chunk>,
    /// The old chunks that have failed their check.
    damaged: Vec<Damage>,
}

impl<D: Disk> Builder<D> {
    /// Starts a snapshot of a checkpoint, for [`Builder::step`]. No merge may run until the snapshot is finished.
    pub fn of_checkpoint(disk: D, dir: &str, author: u64, checkpoint: Checkpoint, previous: Option<&Manifest>) -> Self {
        let Checkpoint { meta, tally, generations, .. } = checkpoint;
        Self { wanted_tally: Some(tally), generations, ..Self::new(disk, dir, author, meta, previous) }
    }

    /// Starts a snapshot whose records the caller passes to [`Builder::add`].
    ///
    /// `meta` is the replicated state other than keys and values. `previous` is a snapshot whose files are in `dir`.
    pub fn new(disk: D, dir: &str, author: u64, meta: StateMeta, previous: Option<&Manifest>) -> Self {
        let old_chunks = match previous {
            Some(previous) if previous.meta.feature_level <= meta.feature_level => {
                previous.chunks.iter().copied().collect()
            }
            // After a downgrade, the old chunks may have a format that the older version cannot read.
            _ => VecDeque::new(),
        };

        Self {
            disk,
            dir: dir.to_string(),
            meta,
            author,
            wanted_tally: None,
            generations: Vec::new(),
            scan: Scan::default(),
            has_all_records: false,
            old_chunks,
            pending: Vec::new(),
            pending_bytes: 0,
            chunks: Vec::new(),
            written: Vec::new(),
            created: Vec::new(),
            damaged: Vec::new(),
        }
    }

    /// Reads a slice of the store, and writes the chunks that become full. Returns whether there is more to read.
    pub fn step(&mut self, store: &impl Store) -> Result<bool, Error> {
        if self.has_all_records {
            return Ok(false);
        }

        match self.scan.next_slice(&self.generations, store)? {
            Some(slice) => self.add(slice)?,
            None => self.end()?,
        }
        self.skip_unchanged();
        Ok(!self.has_all_records)
    }

    /// Takes the next records, and writes the chunks that become full.
    pub fn add(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        for entry in entries {
            self.add_entry(entry)?;
        }
        Ok(())
    }

    /// Shares or writes the last chunk.
    pub fn end(&mut self) -> Result<(), Error> {
        self.has_all_records = true;
        while let Some(old) = self.old_chunks.pop_front() {
            self.share_if_unchanged(old)?;
        }
        self.write_pending()
    }

    /// Writes the manifest, after [`Builder::end`] or once [`Builder::step`] has returned false.
    ///
    /// The returned manifest is durable and has been read back. The WAL up to its index may now be trimmed.
    ///
    /// # Errors
    ///
    /// Any I/O error, or [`Fatal::EngineLost`] if the store's records do not match the checkpoint's tally.
    ///
    /// # Panics
    ///
    /// If not all records have been read.
    pub fn finish(self) -> Result<Manifest, Error> {
        assert!(self.has_all_records, "a snapshot ends when all records are read");

        let mut tally = Tally::default();
        for chunk in &self.chunks {
            tally.merge(&chunk.tally);
        }
        if let Some(wanted) = self.wanted_tally
            && wanted != tally
        {
            return Err(Fatal::EngineLost(format!("the store holds {tally:?}, {wanted:?} were put into it")).into());
        }

        // The names of the chunks must be durable before that of the manifest.
        self.disk.sync_dir(&self.dir)?;
        chunk::check_lengths(&self.written, &self.disk, &self.dir)?;

        let manifest = Manifest { meta: self.meta, tally, author: self.author, chunks: self.chunks };
        let path = join(&self.dir, &manifest.name());
        disk::write_atomic(&self.disk, &path, &manifest.encode())?;

        let read_back = disk::read(&self.disk, &path)?;
        if Manifest::decode(&read_back, &path)? != manifest {
            return Err(manifest::corrupt(&path, 0, "what was read back is not what was written".into()).into());
        }
        Ok(manifest)
    }

    /// Gives the snapshot up, and removes the chunks that it has created.
    pub fn abandon(self) {
        for chunk in &self.created {
            own_files::remove(&self.disk, Folder::Snapshots, &self.dir, &chunk.name());
        }
    }

    /// Bytes of the chunks that the builder has written so far.
    pub fn written_bytes(&self) -> u64 {
        self.written.iter().map(|chunk| u64::from(chunk.file_bytes)).sum()
    }

    /// Returns the previous snapshot's chunks that were found damaged since the last call. The builder has rewritten
    /// their records.
    pub fn take_damaged(&mut self) -> Vec<Damage> {
        std::mem::take(&mut self.damaged)
    }

    fn add_entry(&mut self, mut entry: Entry) -> Result<(), Error> {
        // The version that the cluster was downgraded to may not be able to read stamps.
        if self.meta.downgraded_at != 0 && self.meta.feature_level < feature_level::STAMPS {
            entry.stamp = Stamp::default();
        }

        // An old chunk that ends below this entry can be compared now, since all its remaining records have been seen.
        while let Some(&old) = self.old_chunks.front()
            && old.last < entry.revision
        {
            self.old_chunks.pop_front();
            self.share_if_unchanged(old)?;
        }

        let begins_old_chunk = self.old_chunks.front().is_some_and(|old| old.first == entry.revision);
        if begins_old_chunk && self.pending_bytes >= OWN_CHUNK_BYTES_MIN {
            self.write_pending()?;
        }

        self.pending_bytes += entry.record.wire().len();
        self.pending.push(entry);

        // If the pending records may still turn out to match an old chunk, do not write them yet. They cannot grow
        // beyond the size of that chunk.
        if self.pending_bytes >= SNAPSHOT_CHUNK_BYTES && self.sharing_candidate().is_none() {
            self.write_pending()?;
        }
        Ok(())
    }

    /// The next old chunk, if it begins with the first pending record.
    fn sharing_candidate(&self) -> Option<Chunk> {
        let first_pending = self.pending.first()?;
        self.old_chunks.front().copied().filter(|old| old.first == first_pending.revision)
    }

    /// Shares the `old` chunk if it contains exactly the pending records.
    fn share_if_unchanged(&mut self, old: Chunk) -> Result<(), Error> {
        let has_same_first = self.pending.first().is_some_and(|entry| entry.revision == old.first);
        let has_same_count = self.pending.len() as u64 == old.tally.records;
        let is_unchanged = has_same_first && has_same_count && self.pending_tally() == old.tally;
        if !is_unchanged {
            return Ok(());
        }

        match scrub_chunk(&self.disk, &self.dir, &old) {
            Ok(()) => self.share(old),
            Err(error) => {
                self.damaged.push(Damage { path: join(&self.dir, &old.name()), error });
                // The same records yield the same file name, so this also repairs the previous snapshot.
                self.write_pending()?;
            }
        }
        Ok(())
    }

    /// If the pending records are the beginning of an unchanged old chunk, shares that chunk without reading the rest
    /// of its records from the store.
    ///
    /// Records never change, so the chunk is unchanged if compaction has removed none of its records.
    /// [`Builder::finish`] still checks the total tally.
    fn skip_unchanged(&mut self) {
        let Some(old) = self.sharing_candidate() else { return };
        let end = Revision::new(old.last.main, old.last.sub + 1);
        let live_count: u64 = self.generations.iter().map(|generation| generation.count_live(old.first..end)).sum();

        // If the chunk is damaged, its records are read after all, and `share_if_unchanged` repairs it.
        if live_count == old.tally.records && scrub_chunk(&self.disk, &self.dir, &old).is_ok() {
            self.old_chunks.pop_front();
            self.share(old);
            self.scan.skip_to(end);
        }
    }

    /// Takes an old chunk in place of the pending records.
    fn share(&mut self, old: Chunk) {
        self.clear_pending();
        self.chunks.push(old);
    }

    /// Writes the pending records as one chunk, and reads it back. [`Builder::finish`] makes its name durable.
    fn write_pending(&mut self) -> Result<(), Error> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let (chunk, bytes) = chunk::encode_with(std::mem::take(&mut self.pending), || self.disk.give_way());
        self.clear_pending();

        let path = join(&self.dir, &chunk.name());
        let temporary = format!("{path}.tmp");
        disk::remove(&self.disk, &temporary)?;
        let handle = self.disk.create(&temporary)?;
        handle.write_at(&bytes, 0)?;
        handle.sync()?;

        let is_new_name = self.disk.open(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_new_name {
            self.created.push(chunk);
        }
        self.disk.rename(&temporary, &path)?;
        self.chunks.push(chunk);
        self.written.push(chunk);

        chunk::check_file(&chunk, &self.disk, &path)?;
        Ok(())
    }

    fn pending_tally(&self) -> Tally {
        let mut tally = Tally::default();
        for entry in &self.pending {
            self.disk.give_way();
            tally.add(entry.summary());
        }
        tally
    }

    fn clear_pending(&mut self) {
        self.pending.clear();
        self.pending_bytes = 0;
    }
}

/// Makes a whole snapshot at once.
pub fn build<D: Disk>(
    disk: &D,
    dir: &str,
    author: u64,
    store: &impl Store,
    checkpoint: Checkpoint,
    previous: Option<&Manifest>,
) -> Result<Manifest, Error> {
    let mut builder = Builder::of_checkpoint(disk.clone(), dir, author, checkpoint, previous);
    while builder.step(store)? {}
    builder.finish()
}
