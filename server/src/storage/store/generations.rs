//! The database's folder: a folder for each generation, and the checkpoint.
//!
//! sled may panic or hang where other libraries return an error. So all calls to sled run on worker threads, and the
//! caller waits for the result with a timeout. A read normally needs no call: it reads sled's file on its own thread.
//!
//! After a hang or a failed write, the store is *lost*: every later call fails with the reason of the first failure. A
//! hang does not mean that the files are damaged. A failed read does not mark the store as lost, because the records
//! may still be found in a snapshot.
//!
//! sled never calls fsync. A generation is durable only once it is sealed.

use super::open_generations::{Generation, OpenGenerations};
use super::sled::{LOG, Sled, wait_until_closed};
use super::timeouts;
use super::workers::Workers;
use crate::failpoint::failpoint;
use crate::fatal::guarded;
use crate::limits::{STORE_OPEN_TIMEOUT, STORE_TIMEOUT};
use crate::storage::disk::RealDisk;
use crate::storage::layout::generation_name;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, join};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::store::Store;
use mechi_core::store::entry::Entry;
use mechi_core::types::Revision;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

const CHECKPOINT: &str = "checkpoint";

/// The store in one folder, which the first write creates.
#[derive(Debug)]
pub struct SledStore {
    disk: RealDisk,
    dir: String,
    snapshots: String,
    generations: OpenGenerations,
    workers: Workers,
    /// The number of reads since the last [`SledStore::take_reads`].
    reads: AtomicU64,
    /// The generations in which a read has met damage since the last [`SledStore::take_damaged`].
    damaged: Mutex<BTreeSet<u64>>,
    /// The checkpoint that was last read or written.
    checkpoint: Mutex<Option<Vec<u8>>>,
    /// Why the store is lost, if it is.
    lost: OnceLock<String>,
    /// Whether the store was lost because a call did not return.
    has_hung: AtomicBool,
    /// Whether the files may be changed. If not, reads must bypass sled, which writes to its files when it opens them.
    may_write: AtomicBool,
}

/// Why a call to sled has no result.
enum CallError {
    /// sled has returned an error or panicked. The caller decides whether to mark the store as lost.
    Failed(io::Error),
    /// The store is lost.
    Lost(Fatal),
}

impl SledStore {
    /// Uses the store in the folder `dir` of `disk`. If records are damaged, their copies are read from the folder
    /// `snapshots`.
    pub fn new(disk: RealDisk, dir: &str, snapshots: &str) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            snapshots: snapshots.to_owned(),
            generations: OpenGenerations::new(),
            workers: Workers::default(),
            reads: AtomicU64::new(0),
            damaged: Mutex::default(),
            checkpoint: Mutex::default(),
            lost: OnceLock::new(),
            has_hung: AtomicBool::new(false),
            may_write: AtomicBool::new(true),
        }
    }

    /// Sets whether the files may be changed. A read-only store bypasses sled, and so can read only the intact blocks
    /// of sealed generations.
    pub fn set_may_write(&self, may_write: bool) {
        self.may_write.store(may_write, Relaxed);
    }

    /// Whether the store was lost because a call did not return. Its files may still be intact.
    pub fn has_hung(&self) -> bool {
        self.has_hung.load(Relaxed)
    }

    /// The store's folder, relative to the disk.
    pub fn dir(&self) -> &str {
        &self.dir
    }

    /// The generations that have a folder.
    pub fn list(&self) -> Result<Vec<u64>, Fatal> {
        match self.disk.list(&self.dir) {
            Ok(names) => Ok(names.iter().filter_map(|name| own_files::generation(name)).collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(self.lose(error.to_string())),
        }
    }

    /// Returns the path and the expected content of the checkpoint; `None` if no checkpoint was read or written yet.
    pub fn checkpoint_file(&self) -> Option<(String, Vec<u8>)> {
        Some((join(&self.dir, CHECKPOINT), self.checkpoint.lock().clone()?))
    }

    /// Whether the file of a generation was deleted. sled does not notice that, since it keeps the file open.
    pub fn is_deleted(&self, id: u64) -> bool {
        self.file_of(id).try_exists().is_ok_and(|exists| !exists)
    }

    /// The file with a generation's frames.
    pub fn file_of(&self, id: u64) -> PathBuf {
        self.folder(id).join(LOG)
    }

    /// Sets the size limit of sled's caches, and shrinks them towards their minimum size. Call it regularly.
    pub fn tend_caches(&self, bytes: u64) {
        self.generations.tend_caches(bytes, &self.workers);
    }

    /// Bytes of the blocks in sled's caches.
    pub fn cached_bytes(&self) -> u64 {
        self.generations.cached_bytes()
    }

    /// Returns the number of reads since the last call.
    pub fn take_reads(&self) -> u64 {
        self.reads.swap(0, Relaxed)
    }

    /// Returns the generations in which reads have met damage since the last call.
    pub fn take_damaged(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.damaged.lock())
    }

    /// Closes all generations; after this every call fails.
    pub fn close(&self) -> Result<(), Fatal> {
        self.check()?;
        for id in self.generations.ids() {
            self.close_generation(id)?;
        }

        self.lose("the database is closed".into());
        Ok(())
    }

    /// Fails with [`Fatal::EngineLost`] if the store is lost.
    pub fn check(&self) -> Result<(), Fatal> {
        match self.lost.get() {
            Some(why) => Err(Fatal::EngineLost(why.clone())),
            None => Ok(()),
        }
    }

    /// Marks the store as lost. Every later call fails with the first reason given.
    pub fn lose(&self, why: String) -> Fatal {
        Fatal::EngineLost(self.lost.get_or_init(|| why).clone())
    }

    /// Marks the store as lost after an operation on generation `id` has failed. `verb` names the operation in the
    /// message.
    fn fail(&self, verb: &str, id: u64, error: CallError) -> Fatal {
        match error {
            CallError::Failed(error) => self.lose(format!("{verb} {}: {error}", self.folder(id).display())),
            CallError::Lost(fatal) => fatal,
        }
    }

    /// Panics if the store is read-only. A start must not change the database before it has compared it with the WAL.
    fn assert_writable(&self) {
        assert!(self.may_write.load(Relaxed), "a read-only database is never changed");
    }

    fn folder(&self, id: u64) -> PathBuf {
        self.disk.resolve(&join(&self.dir, &generation_name(id)))
    }

    /// Runs `call` on a worker thread, and waits for its result. A timeout marks the store as lost.
    fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, CallError> {
        self.check().map_err(CallError::Lost)?;
        let call = || guarded(call).unwrap_or_else(|_| Err(io::Error::other("sled panicked")));
        let result_rx = self.workers.start(call);

        let poll = |time| match result_rx.recv_timeout(time) {
            Err(RecvTimeoutError::Timeout) => None,
            received => Some(received),
        };
        let disk_responds = || timeouts::disk_responds(&self.disk.resolve(&self.dir));
        if let Some(Ok(result)) = timeouts::wait(timeout, poll, disk_responds) {
            return result.map_err(CallError::Failed);
        }

        // Either this call hangs, or it was refused because all workers hang.
        let is_first_failure = self.lost.get().is_none();
        self.has_hung.fetch_or(is_first_failure, Relaxed);
        Err(CallError::Lost(self.lose(format!("sled took over {} s", timeout.as_secs()))))
    }

    /// Runs `call` on a generation, which is opened first if need be.
    fn run_on<T: Send + 'static>(
        &self,
        id: u64,
        call: impl FnOnce(&Sled) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CallError> {
        let generation = self.generations.get_or_insert(id);
        let sled = self.opened(id, &generation).map_err(CallError::Lost)?;
        let shared = sled.clone();
        self.run(STORE_TIMEOUT, move || call(&shared))
    }

    /// Opens a generation if need be. It is not sealed or closed while the result exists.
    fn opened<'a>(&self, id: u64, generation: &'a Generation) -> Result<MappedRwLockReadGuard<'a, Sled>, Fatal> {
        let mut guard = generation.sled.read();
        if guard.is_none() {
            drop(guard);
            let open = if self.may_write.load(Relaxed) { Sled::open } else { Sled::open_by_offsets };
            guard = self.ensure_open(id, generation.sled.write(), open)?;
        }
        Ok(RwLockReadGuard::map(guard, |sled| sled.as_ref().expect("the generation was opened above")))
    }

    /// Opens a generation with `open`, unless another thread has opened it first.
    fn ensure_open<'a>(
        &self,
        id: u64,
        mut sled: RwLockWriteGuard<'a, Option<Sled>>,
        open: fn(&Path) -> io::Result<Sled>,
    ) -> Result<RwLockReadGuard<'a, Option<Sled>>, Fatal> {
        if sled.is_none() {
            let folder = self.folder(id);
            let opened = self.run(STORE_OPEN_TIMEOUT, move || open(&folder));
            *sled = Some(opened.map_err(|error| self.fail("open", id, error))?);
        }
        Ok(RwLockWriteGuard::downgrade(sled))
    }

    fn create_generation(&self, id: u64) -> Result<(), Fatal> {
        disk::ensure_dir(&self.disk, &self.dir).map_err(|error| self.fail("create", id, CallError::Failed(error)))?;

        let generation = self.generations.get_or_insert(id);
        self.ensure_open(id, generation.sled.write(), Sled::create).map(drop)
    }

    fn close_generation(&self, id: u64) -> Result<(), Fatal> {
        let Some(sled) = self.generations.remove(id) else { return Ok(()) };
        let folder = self.folder(id);
        let close = move || {
            drop(sled);
            wait_until_closed(&folder)
        };

        match self.run(STORE_OPEN_TIMEOUT, close) {
            // Missing files are not an error here. If another program deletes them, a merge replaces the generation and
            // then closes it.
            Err(CallError::Failed(error)) if error.kind() == ErrorKind::NotFound => Ok(()),
            closed => closed.map_err(|error| self.fail("close", id, error)),
        }
    }
}

impl Drop for SledStore {
    fn drop(&mut self) {
        self.generations.close_in_background(&self.workers);
    }
}

impl Store for SledStore {
    fn append(&self, id: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        self.assert_writable();
        if first == 0 {
            self.create_generation(id)?;
        }

        failpoint!("engine_before_commit", |why| Err(self.lose(why)));
        let bytes = blocks.iter().map(Vec::len).sum();
        let append = move |sled: &Sled| {
            failpoint!("engine_write");
            sled.append(first, blocks)
        };
        self.run_on(id, append).map_err(|error| self.fail("write", id, error))?;
        failpoint!("engine_after_commit", |why| Err(self.lose(why)));

        self.generations.count_cached(id, bytes, &self.workers);
        Ok(())
    }

    fn read_into(&self, id: u64, blocks: Range<u32>, bytes: &mut Vec<u8>) -> Result<bool, Fatal> {
        self.check()?;
        failpoint!("engine_read");
        self.reads.fetch_add(1, Relaxed);

        let generation = self.generations.get_or_insert(id);
        let sled = self.opened(id, &generation)?;
        let is_found = guarded(|| sled.read_by_offsets(blocks.clone(), bytes)).unwrap_or(false);
        drop(sled);
        if is_found || !self.may_write.load(Relaxed) {
            return Ok(is_found);
        }

        // The blocks are damaged, or are still in sled's buffer.
        *bytes = match self.run_on(id, move |sled| sled.read(blocks)) {
            Ok(found) => found,
            Err(CallError::Failed(_)) => return Ok(false),
            Err(CallError::Lost(fatal)) => return Err(fatal),
        };
        self.generations.count_cached(id, bytes.len(), &self.workers);
        Ok(true)
    }

    fn read_ahead(&self, id: u64, blocks: Range<u32>) {
        // The hint does not call sled, and so needs no worker. It is skipped while the generation is opened or sealed.
        if let Some(sled) = self.generations.get_or_insert(id).sled.try_read().as_deref().and_then(Option::as_ref) {
            sled.read_ahead(blocks);
        }
    }

    fn flush(&self, id: u64) -> Result<(), Fatal> {
        self.run_on(id, Sled::flush).map_err(|error| self.fail("write", id, error))
    }

    fn seal(&self, id: u64) -> Result<(), Fatal> {
        self.assert_writable();
        self.flush(id)?;

        let generation = self.generations.get_or_insert(id);
        let folder = self.folder(id);
        let disk = self.disk.clone();
        let mut sled = generation.sled.write();
        let written = sled.take();

        // Close and reopen the generation, because sled saves its page table only when it opens a database. Without
        // that table, the next start would have to read all values.
        let reopen = move || {
            drop(written);
            failpoint!("store_before_seal");
            let opened = Sled::open(&folder)?;
            failpoint!("ckpt_after_flush_before_fsync");
            sync_generation(&disk, &folder)?;
            Ok(opened)
        };
        let sealed = self.run(STORE_OPEN_TIMEOUT, reopen).map_err(|error| self.fail("seal", id, error))?;

        *sled = Some(sealed);
        generation.reset_cached_bytes();
        Ok(())
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.assert_writable();
        let mut known = self.list()?;
        known.extend(self.generations.ids());

        for id in known.into_iter().filter(|id| !kept.contains(id)) {
            self.close_generation(id)?;
            own_files::remove(&self.disk, Folder::Database, &self.dir, &generation_name(id));
        }
        Ok(())
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        match disk::read(&self.disk, &join(&self.dir, CHECKPOINT)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.lose(error.to_string())),
            Ok(bytes) => {
                *self.checkpoint.lock() = Some(bytes.clone());
                Ok(Some(bytes))
            }
        }
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.assert_writable();
        self.check()?;

        failpoint!("store_before_checkpoint");
        let written = disk::ensure_dir(&self.disk, &self.dir)
            .and_then(|()| disk::write_atomic(&self.disk, &join(&self.dir, CHECKPOINT), bytes));
        failpoint!("store_after_checkpoint");

        *self.checkpoint.lock() = Some(bytes.to_vec());
        written.map_err(|error| self.lose(error.to_string()))
    }

    fn salvage(&self, id: u64, revisions: RangeInclusive<Revision>) -> Vec<Entry> {
        self.damaged.lock().insert(id);
        snapshot::salvage(&self.disk, &self.snapshots, revisions)
    }
}

/// Makes a generation durable: its files, their names, and the name of its `folder`.
fn sync_generation(disk: &RealDisk, folder: &Path) -> io::Result<()> {
    let names = RealDisk::new(folder).list("")?;
    for name in names.iter().filter(|name| Folder::Generation.owns(name)) {
        disk.sync_path(&folder.join(name))?;
    }

    let folder_and_parent = folder.ancestors().take(2);
    for path in folder_and_parent {
        disk.sync_path(path)?;
    }
    Ok(())
}
