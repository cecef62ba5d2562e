//! The database's folder: a folder for each generation, and the checkpoint.
//!
//! sled may panic or hang where other libraries return an error. So all calls to sled run on worker threads, and the
//! caller waits for the result with a timeout. A read normally needs no call: it reads sled's file on its own thread.
//!
//! After a hang or a failed write, the store is *lost*: every later call fails with the reason of the first failure. A
//! hang does not mean that the files are damaged. A failed read does not mark the store as lost, because parity may
//! still restore the records.
//!
//! sled never calls fsync. A generation is durable only once it is [sealed](super::sealed).

use super::checkpoint_files::{self, Stored};
use super::open_generations::{Files, OpenGenerations};
use super::sealed::{Checked, SEAL, Sealed};
use super::sled::{LOG, Sled, wait_until_closed};
use super::timeouts;
use super::workers::Workers;
use crate::failpoint::failpoint;
use crate::fatal::guarded;
use crate::limits::{STORE_OPEN_TIMEOUT, STORE_TIMEOUT};
use crate::storage::disk::{RealDisk, is_lost};
use crate::storage::layout::generation_name;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, join};
use mechi_core::outcome::Fatal;
use mechi_core::store::Store;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The store in one folder, which the first write creates.
#[derive(Debug)]
pub struct SledStore {
    disk: RealDisk,
    dir: String,
    generations: OpenGenerations,
    workers: Workers,
    /// The number of reads since the last [`SledStore::take_reads`].
    reads: AtomicU64,
    /// The generations in which a read has met damage since the last [`SledStore::take_damaged`].
    damaged: Mutex<BTreeSet<u64>>,
    /// The checkpoint that was last read or written.
    checkpoint: Mutex<Option<Stored>>,
    /// Why the store is lost, if it is.
    lost: OnceLock<Loss>,
    /// Whether the files may be changed.
    may_write: AtomicBool,
}

/// Why the store takes no more calls.
#[derive(Debug)]
enum Loss {
    /// It has failed, hangs or is closed.
    Engine(String),
    /// A write has met a full disk, which says nothing about the files.
    Full { context: String, kind: ErrorKind, text: String },
}

impl Loss {
    fn to_fatal(&self) -> Fatal {
        match self {
            Self::Engine(why) => Fatal::EngineLost(why.clone()),
            Self::Full { context, kind, text } => {
                Fatal::Io { context: context.clone(), source: io::Error::new(*kind, text.clone()) }
            }
        }
    }
}

/// Why a call to sled has no result.
enum CallError {
    /// sled has returned an error or panicked. The caller decides whether to mark the store as lost.
    Failed(io::Error),
    /// The store is lost.
    Lost(Fatal),
}

impl SledStore {
    /// Uses the store in the folder `dir` of `disk`.
    pub fn new(disk: RealDisk, dir: &str) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            generations: OpenGenerations::new(),
            workers: Workers::default(),
            reads: AtomicU64::new(0),
            damaged: Mutex::default(),
            checkpoint: Mutex::default(),
            lost: OnceLock::new(),
            may_write: AtomicBool::new(true),
        }
    }

    /// Sets whether the files may be changed. A read-only store heals its generations only in memory.
    pub fn set_may_write(&self, may_write: bool) {
        self.may_write.store(may_write, Relaxed);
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

    /// Returns the paths of the checkpoint's files and their expected content, once a checkpoint was read or written.
    pub fn checkpoint_files(&self) -> Option<([String; 2], Vec<u8>)> {
        Some((checkpoint_files::paths(&self.dir), self.checkpoint.lock().as_ref()?.bytes.clone()))
    }

    /// The file of the checkpoint that was damaged when the checkpoint was read.
    pub fn damaged_checkpoint(&self) -> Option<String> {
        self.checkpoint.lock().as_ref()?.damaged.clone()
    }

    /// The files of a generation: its log and its seal.
    pub fn files_of(&self, id: u64) -> [PathBuf; 2] {
        [LOG, SEAL].map(|name| self.folder(id).join(name))
    }

    /// Compares the part with this `number` of a sealed generation with its seal, as both are on the disk.
    ///
    /// # Errors
    ///
    /// A file is damaged or cannot be read.
    pub fn check_sealed(&self, id: u64, number: usize) -> io::Result<Checked> {
        Sealed::check(&self.disk, &self.dir_of(id), number)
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

    /// Fails if the store is lost: with [`Fatal::Io`] if to a full disk, and otherwise with [`Fatal::EngineLost`].
    pub fn check(&self) -> Result<(), Fatal> {
        self.lost.get().map_or(Ok(()), |loss| Err(loss.to_fatal()))
    }

    /// Marks the store as lost. Every later call fails with the first reason given.
    pub fn lose(&self, why: String) -> Fatal {
        self.lost.get_or_init(|| Loss::Engine(why)).to_fatal()
    }

    /// Marks the store as lost after the call that `context` names has failed.
    fn lose_to(&self, context: String, error: &io::Error) -> Fatal {
        if !disk::is_full(error) {
            return self.lose(format!("{context}: {error}"));
        }
        self.lost.get_or_init(|| Loss::Full { context, kind: error.kind(), text: error.to_string() }).to_fatal()
    }

    /// Marks the store as lost after an operation on generation `id` has failed. `verb` names the operation in the
    /// message.
    fn fail(&self, verb: &str, id: u64, error: CallError) -> Fatal {
        match error {
            CallError::Failed(error) => self.lose_to(format!("{verb} {}", self.folder(id).display()), &error),
            CallError::Lost(fatal) => fatal,
        }
    }

    /// Panics if the store is read-only. A start must not change the database before it has compared it with the WAL.
    fn assert_writable(&self) {
        assert!(self.may_write.load(Relaxed), "a read-only database is never changed");
    }

    /// A generation's folder, relative to the disk.
    fn dir_of(&self, id: u64) -> String {
        join(&self.dir, &generation_name(id))
    }

    fn folder(&self, id: u64) -> PathBuf {
        self.disk.resolve(&self.dir_of(id))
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
        Err(CallError::Lost(self.lose(format!("sled took over {} s", timeout.as_secs()))))
    }

    /// Runs `call` on a generation that is not sealed.
    fn run_on<T: Send + 'static>(
        &self,
        id: u64,
        timeout: Duration,
        call: impl FnOnce(&Sled) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CallError> {
        let sled = self.generations.get_or_insert(id).sled();
        self.run(timeout, move || call(&sled.ok_or_else(|| io::Error::other("it is sealed"))?))
    }

    /// The files of a generation, which are opened if need be.
    fn files(&self, id: u64) -> Result<Files, Fatal> {
        let generation = self.generations.get_or_insert(id);
        if let Some(files) = generation.files() {
            return Ok(files);
        }

        let _opening = generation.is_beyond_healing.lock();
        if generation.files().is_none() {
            let sealed = Sealed::open(&self.disk, &self.dir_of(id));
            // A file that is only out of reach, such as for lack of permission, must not pass for a damaged one.
            let sealed = sealed.map_err(|error| {
                if is_lost(&error) {
                    return self.fail("open", id, CallError::Failed(error));
                }
                disk::fatal(format!("read {}", self.folder(id).display()))(error)
            })?;
            generation.set_files(Files::Sealed(Arc::new(sealed)));
        }
        Ok(generation.files().expect("they were set above"))
    }

    fn create_generation(&self, id: u64) -> Result<(), Fatal> {
        let prepared = disk::ensure_dir(&self.disk, &self.dir);
        let folder = self.folder(id);
        let created = self.run(STORE_OPEN_TIMEOUT, move || prepared.and_then(|()| Sled::create(&folder)));

        let sled = created.map_err(|error| self.fail("create", id, error))?;
        self.generations.get_or_insert(id).set_files(Files::Growing(sled));
        Ok(())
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
        self.run_on(id, STORE_TIMEOUT, append).map_err(|error| self.fail("write", id, error))?;
        failpoint!("engine_after_commit", |why| Err(self.lose(why)));

        self.generations.count_cached(id, bytes, &self.workers);
        Ok(())
    }

    fn read_into(&self, id: u64, blocks: Range<u32>, bytes: &mut Vec<u8>) -> Result<bool, Fatal> {
        self.check()?;
        failpoint!("engine_read");
        self.reads.fetch_add(1, Relaxed);

        let sled = match self.files(id)? {
            Files::Sealed(sealed) => return Ok(sealed.read(blocks, bytes)),
            Files::Growing(sled) => sled,
        };
        if guarded(|| sled.read_by_offsets(blocks.clone(), bytes)).unwrap_or(false) {
            return Ok(true);
        }

        // The blocks are damaged, or are still in sled's buffer.
        *bytes = match self.run(STORE_TIMEOUT, move || sled.read(blocks)) {
            Ok(found) => found,
            Err(CallError::Failed(_)) => return Ok(false),
            Err(CallError::Lost(fatal)) => return Err(fatal),
        };
        self.generations.count_cached(id, bytes.len(), &self.workers);
        Ok(true)
    }

    fn read_ahead(&self, id: u64, blocks: Range<u32>) {
        match self.files(id) {
            Ok(Files::Sealed(sealed)) => sealed.read_ahead(blocks),
            Ok(Files::Growing(sled)) => sled.read_ahead(blocks),
            // The read itself reports this.
            Err(_) => {}
        }
    }

    fn flush(&self, id: u64) -> Result<(), Fatal> {
        if self.generations.get_or_insert(id).sled().is_none() {
            return self.check();
        }
        self.run_on(id, STORE_TIMEOUT, Sled::flush).map_err(|error| self.fail("write", id, error))
    }

    fn seal(&self, id: u64) -> Result<(), Fatal> {
        self.assert_writable();
        let (disk, dir) = (self.disk.clone(), self.dir_of(id));
        let seal = move |sled: &Sled| {
            failpoint!("store_before_seal");
            let blocks = sled.close()?;
            failpoint!("ckpt_after_flush_before_fsync");
            Sealed::create(&disk, &dir, blocks)
        };

        let sealed = self.run_on(id, STORE_OPEN_TIMEOUT, seal).map_err(|error| self.fail("seal", id, error))?;
        self.generations.get_or_insert(id).set_files(Files::Sealed(Arc::new(sealed)));
        Ok(())
    }

    fn heal(&self, id: u64, block_count: u32) -> bool {
        let generation = self.generations.get_or_insert(id);
        let mut is_beyond_healing = generation.is_beyond_healing.lock();
        if *is_beyond_healing || generation.sled().is_some() {
            return false;
        }

        // The path may lead to another file by now, or to none. The file that is open then stays in use.
        let Ok(mut sealed) = Sealed::open(&self.disk, &self.dir_of(id)) else { return false };
        let is_whole = sealed.heal(block_count);
        let is_better = is_whole || sealed.has_patches();
        let stored = if is_whole && self.may_write.load(Relaxed) { sealed.store_healed() } else { Ok(()) };
        if let Err(error) = &stored {
            tracing::warn!(folder = %self.folder(id).display(), %error, "a generation cannot be healed in place");
        }
        if is_better {
            generation.set_files(Files::Sealed(Arc::new(sealed)));
        }

        let is_healed = is_whole && stored.is_ok();
        *is_beyond_healing = !is_healed;
        is_healed
    }

    fn note_damage(&self, id: u64) {
        self.damaged.lock().insert(id);
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.assert_writable();
        // After a crash, the copy of the checkpoint may be the older one, which lists other generations.
        if let Some(stored) = self.checkpoint.lock().as_mut().filter(|stored| !stored.is_in_both) {
            checkpoint_files::write(&self.disk, &self.dir, &stored.bytes)
                .map_err(|error| self.lose_to("write the checkpoint".into(), &error))?;
            stored.is_in_both = true;
        }

        let mut known = self.list()?;
        known.extend(self.generations.ids());

        for id in known.into_iter().filter(|id| !kept.contains(id)) {
            self.close_generation(id)?;
            own_files::remove(&self.disk, Folder::Database, &self.dir, &generation_name(id));
        }
        Ok(())
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        let stored = checkpoint_files::read(&self.disk, &self.dir).map_err(|error| self.lose(error.to_string()))?;
        self.checkpoint.lock().clone_from(&stored);
        Ok(stored.map(|stored| stored.bytes))
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.assert_writable();
        self.check()?;

        failpoint!("store_before_checkpoint");
        let written = checkpoint_files::write(&self.disk, &self.dir, bytes);
        failpoint!("store_after_checkpoint");

        *self.checkpoint.lock() = Some(Stored { bytes: bytes.to_vec(), is_in_both: true, damaged: None });
        written.map_err(|error| self.lose_to("write the checkpoint".into(), &error))
    }
}
