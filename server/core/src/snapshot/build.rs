//! Makes a snapshot from records in revision order, chunk by chunk. Unchanged chunks are shared with its predecessor,
//! if their files pass a check.

use super::chunk::{self, Chunk};
use super::manifest::Manifest;
use super::{Damage, Error, scrub_chunk, verify_lengths};
use crate::disk::own::{self, Folder};
use crate::disk::{self, Disk, File, join};
use crate::feature;
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::outcome::Fatal;
use crate::stamp::Stamp;
use crate::store::Store;
use crate::store::checkpoint::{Checkpoint, Scan};
use crate::store::entry::Entry;
use crate::store::generation::Generation;
use crate::store::tally::Tally;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::collections::VecDeque;
use std::io::ErrorKind;

/// A snapshot in the making; it takes records in the order of their revisions.
#[derive(Debug)]
pub struct Builder<D> {
    disk: D,
    dir: String,
    meta: StateMeta,
    author: u64,
    /// The expected tally of the records, if they come from the store.
    wanted: Option<Tally>,
    /// The checkpoint's generations, and the position in them.
    generations: Vec<Generation>,
    scan: Scan,
    read_all: bool,
    /// The next chunks of the predecessor.
    previous: VecDeque<Chunk>,
    pending: Vec<Entry>,
    pending_bytes: usize,
    chunks: Vec<Chunk>,
    written: Vec<Chunk>,
    /// The written chunks that replaced no file. The others may belong to another snapshot, too.
    created: Vec<Chunk>,
    damaged: Vec<Damage>,
}

impl<D: Disk> Builder<D> {
    /// Starts a snapshot of a checkpoint, for [`Builder::step`]. No merge may go on until it is finished.
    pub fn of_checkpoint(disk: D, dir: &str, author: u64, checkpoint: Checkpoint, previous: Option<&Manifest>) -> Self {
        let Checkpoint { meta, tally, generations, .. } = checkpoint;
        Self { wanted: Some(tally), generations, ..Self::new(disk, dir, author, meta, previous) }
    }

    /// Starts a snapshot of the records that [`Builder::add`] gets. `meta` is the state beside keys and values.
    ///
    /// - Shape: `previous` is a snapshot whose files are in `dir`.
    pub fn new(disk: D, dir: &str, author: u64, meta: StateMeta, previous: Option<&Manifest>) -> Self {
        // After a downgrade, the former chunks may have a format that the older version cannot read.
        let previous = previous.filter(|previous| previous.meta.feature_level <= meta.feature_level);
        Self {
            disk,
            dir: dir.to_string(),
            author,
            wanted: None,
            generations: Vec::new(),
            scan: Scan::default(),
            meta,
            read_all: false,
            previous: previous.map(|manifest| manifest.chunks.iter().copied().collect()).unwrap_or_default(),
            pending: Vec::new(),
            pending_bytes: 0,
            chunks: Vec::new(),
            written: Vec::new(),
            created: Vec::new(),
            damaged: Vec::new(),
        }
    }

    /// Reads a slice of the store and writes the full chunks; returns whether there is more.
    pub fn step(&mut self, store: &impl Store) -> Result<bool, Error> {
        if self.read_all {
            return Ok(false);
        }
        match self.scan.next_slice(&self.generations, store)? {
            Some(slice) => self.add(slice)?,
            None => self.end()?,
        }
        self.skip_unchanged();
        Ok(!self.read_all)
    }

    /// Shares the old chunk that the pending records begin, without reading the rest of its records from the store, if
    /// none of them is dead. Records never change, and [`Builder::finish`] compares the tally.
    fn skip_unchanged(&mut self) {
        let first = self.pending.first().map(|entry| entry.revision);
        let Some(old) = self.previous.front().copied().filter(|old| Some(old.first) == first) else { return };
        let end = Revision::new(old.last.main, old.last.sub + 1);
        let live: u64 = self.generations.iter().map(|generation| generation.count_live(old.first..end)).sum();
        // `pass` repairs a damaged chunk.
        if live == old.tally.records && scrub_chunk(&self.disk, &self.dir, &old).is_ok() {
            self.previous.pop_front();
            self.share(old);
            self.scan.skip_to(end);
        }
    }

    /// Takes an old chunk in place of the pending records.
    fn share(&mut self, old: Chunk) {
        self.pending.clear();
        self.pending_bytes = 0;
        self.chunks.push(old);
    }

    /// Takes the next records and writes the full chunks.
    pub fn add(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        entries.into_iter().try_for_each(|entry| self.take(entry))
    }

    /// Writes the last chunk.
    pub fn end(&mut self) -> Result<(), Error> {
        self.read_all = true;
        while self.pass()? {}
        self.write()
    }

    /// Returns the chunks of the predecessor that have failed their check since the last call. Their records were written again.
    pub fn take_damaged(&mut self) -> Vec<Damage> {
        std::mem::take(&mut self.damaged)
    }

    fn take(&mut self, mut entry: Entry) -> Result<(), Error> {
        if self.meta.downgraded_at != 0 && self.meta.feature_level < feature::STAMPS {
            entry.stamp = Stamp::default();
        }
        while self.previous.front().is_some_and(|old| old.last < entry.revision) {
            self.pass()?;
        }
        let begins_old = self.previous.front().is_some_and(|old| old.first == entry.revision);
        // Few pending records are joined with the next ones instead of getting a file of their own.
        if begins_old && self.pending_bytes >= SNAPSHOT_CHUNK_BYTES / 4 {
            self.write()?;
        }
        self.pending_bytes += entry.record.wire().len();
        self.pending.push(entry);
        // The range of an old chunk is read to its end, since the chunk may be unchanged; it is no longer than a chunk.
        let first = self.pending.first().map(|entry| entry.revision);
        let comparing = self.previous.front().is_some_and(|old| Some(old.first) == first);
        if self.pending_bytes >= SNAPSHOT_CHUNK_BYTES && !comparing { self.write() } else { Ok(()) }
    }

    /// Takes the next old chunk, and shares it if it has exactly the pending records; returns whether there was one.
    fn pass(&mut self) -> Result<bool, Error> {
        let Some(old) = self.previous.pop_front() else { return Ok(false) };
        let same = self.pending.first().is_some_and(|entry| entry.revision == old.first)
            && self.pending.len() as u64 == old.tally.records
            && tally(&self.pending, &self.disk) == old.tally;
        if !same {
            return Ok(true);
        }
        // The log will be trimmed in favour of this chunk, however long ago it was written.
        match scrub_chunk(&self.disk, &self.dir, &old) {
            Ok(()) => self.share(old),
            Err(error) => {
                self.damaged.push(Damage { path: join(&self.dir, &old.name()), error });
                // Equal records give an equal name, so this repairs the predecessor, too.
                self.write()?;
            }
        }
        Ok(true)
    }

    /// Writes the pending records as one chunk: temporary name, sync, rename, read back. The directory is
    /// synced at the end.
    fn write(&mut self) -> Result<(), Error> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let (chunk, file) = chunk::encode_with(&self.pending, || self.disk.give_way());
        self.pending.clear();
        self.pending_bytes = 0;
        let path = join(&self.dir, &chunk.name());
        let temporary = format!("{path}.tmp");
        disk::remove(&self.disk, &temporary)?;
        let handle = self.disk.create(&temporary)?;
        handle.write_at(&file, 0)?;
        handle.sync()?;
        if self.disk.open(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            self.created.push(chunk);
        }
        self.disk.rename(&temporary, &path)?;
        self.chunks.push(chunk);
        self.written.push(chunk);
        Ok(chunk::check_file(&chunk, &self.disk, &path)?)
    }

    /// Finishes the snapshot after [`Builder::end`], or once [`Builder::step`] returned false: syncs the directory,
    /// and writes the manifest.
    ///
    /// - Returns: the manifest, durable and read back; the log below its index may now be trimmed.
    /// - Errors: [`Fatal::EngineLost`] if the records of the store have another tally.
    pub fn finish(self) -> Result<Manifest, Error> {
        assert!(self.read_all, "a snapshot ends when all records are read");
        let mut found = Tally::default();
        self.chunks.iter().for_each(|chunk| found.merge(&chunk.tally));
        if let Some(wanted) = self.wanted.filter(|wanted| *wanted != found) {
            let detail = format!("the store holds {found:?}, {wanted:?} were put into it");
            return Err(Fatal::EngineLost(detail).into());
        }
        self.disk.sync_dir(&self.dir)?;
        let written =
            Manifest { meta: self.meta.clone(), tally: found, author: self.author, chunks: self.written.clone() };
        verify_lengths(&self.disk, &self.dir, &written)?;
        let manifest = Manifest { chunks: self.chunks, ..written };
        let path = join(&self.dir, &manifest.name());
        disk::write_atomic(&self.disk, &path, &manifest.encode())?;
        let back = disk::read(&self.disk, &path)?;
        if Manifest::decode(&back, &path)? != manifest {
            let detail = "what was read back is not what was written".to_string();
            return Err(Fatal::Corrupt { what: "snapshot manifest", file: path, offset: 0, detail }.into());
        }
        Ok(manifest)
    }

    /// Gives the snapshot up and removes the chunks that it has created.
    pub fn abandon(self) {
        for chunk in &self.created {
            own::remove(&self.disk, Folder::Snapshots, &self.dir, &chunk.name());
        }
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

fn tally(entries: &[Entry], disk: &impl Disk) -> Tally {
    let mut tally = Tally::default();
    for entry in entries {
        disk.give_way();
        tally.add(entry.summary());
    }
    tally
}
