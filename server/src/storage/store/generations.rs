//! The database's folder: a folder for each generation, and the checkpoint.
//!
//! sled panics, and may hang, where other libraries return errors. So workers make all calls, and each caller waits for a
//! limited time. After a hang or a failed write every call fails. Only a failure is evidence of damage.

use super::sled::{LOG, Sled, wait_until_closed};
use super::timeouts;
use super::workers::Workers;
use crate::failpoint::failpoint;
use crate::fatal::guarded;
use crate::limits::{
    STORE_CACHE_BYTES_MIN, STORE_CACHE_IDLE_TIME, STORE_CACHE_SCAN_BYTES_MAX, STORE_CACHE_TRIM_BYTES_MIN,
    STORE_CACHE_TRIM_INTERVAL, STORE_OPEN_TIMEOUT, STORE_TIMEOUT,
};
use crate::storage::disk::RealDisk;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, join};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::store::Store;
use mechi_core::store::entry::Entry;
use mechi_core::types::Revision;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const CHECKPOINT: &str = "checkpoint";

/// The store in one folder, which the first write creates.
#[derive(Debug)]
pub struct SledStore {
    disk: RealDisk,
    dir: String,
    snapshots: String,
    generations: Mutex<BTreeMap<u64, Arc<Generation>>>,
    workers: Workers,
    /// The bound on the blocks in sled's caches.
    cache_bytes: AtomicU64,
    trimmed: Mutex<Instant>,
    /// The time at which a block last entered a cache.
    used: Mutex<Instant>,
    reads: AtomicU64,
    /// The generations in which a read has met damage since the last [`SledStore::take_damaged`].
    damaged: Mutex<BTreeSet<u64>>,
    /// The checkpoint that was last read or written.
    checkpoint: Mutex<Option<Vec<u8>>>,
    lost: OnceLock<String>,
    /// Whether it was lost because a call did not return.
    has_hung: AtomicBool,
    /// Whether sled may be used, which writes even to read.
    may_write: AtomicBool,
}

#[derive(Debug, Default)]
struct Generation {
    /// `None` until its first use. Calls hold the read lock, so that a seal waits for them.
    sled: RwLock<Option<Sled>>,
    /// Bytes that were read or written since its cache was emptied.
    cached: AtomicU64,
}

impl SledStore {
    /// The store in the folder `dir` of `disk`. Damaged records are taken from the folder `snapshots`.
    pub fn new(disk: RealDisk, dir: &str, snapshots: &str) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            snapshots: snapshots.to_owned(),
            generations: Mutex::default(),
            workers: Workers::default(),
            cache_bytes: STORE_CACHE_BYTES_MIN.into(),
            trimmed: Mutex::new(Instant::now()),
            used: Mutex::new(Instant::now()),
            reads: AtomicU64::new(0),
            damaged: Mutex::default(),
            checkpoint: Mutex::default(),
            lost: OnceLock::new(),
            has_hung: AtomicBool::new(false),
            may_write: AtomicBool::new(true),
        }
    }

    /// Sets whether reads may change the files. If not, they find only the intact blocks of sealed generations.
    pub fn set_may_write(&self, may_write: bool) {
        self.may_write.store(may_write, Relaxed);
    }

    /// Whether the store was lost because a call did not return, which says nothing about its files.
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

    /// The path of the checkpoint and the bytes that it must hold; `None` before the first.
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

    /// Sets the bound on the blocks in sled's caches, and trims them towards their minimum. Call it regularly.
    pub fn tend_caches(&self, bytes: u64) {
        self.cache_bytes.store(bytes.max(STORE_CACHE_BYTES_MIN), Relaxed);
        let mut trimmed = self.trimmed.lock();
        if trimmed.elapsed() >= STORE_CACHE_TRIM_INTERVAL {
            *trimmed = Instant::now();
            let is_idle = self.used.lock().elapsed() >= STORE_CACHE_IDLE_TIME;
            self.trim_caches(if is_idle { 0 } else { STORE_CACHE_BYTES_MIN });
        }
    }

    /// Bytes of the blocks in sled's caches.
    pub fn cached_bytes(&self) -> u64 {
        self.generations.lock().values().map(|generation| generation.cached.load(Relaxed)).sum()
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
        let ids: Vec<u64> = self.generations.lock().keys().copied().collect();
        ids.into_iter().try_for_each(|id| self.close_generation(id))?;
        self.lose("the database is closed".into());
        Ok(())
    }

    /// Whether the store still works; errors: [`Fatal::EngineLost`].
    pub fn check(&self) -> Result<(), Fatal> {
        self.lost.get().map_or(Ok(()), |why| Err(Fatal::EngineLost(why.clone())))
    }

    /// Marks the store as failed; every later call fails with the first reason given.
    pub fn lose(&self, why: String) -> Fatal {
        Fatal::EngineLost(self.lost.get_or_init(|| why).clone())
    }

    fn failed(&self, verb: &str, id: u64, error: &io::Error) -> Fatal {
        self.lose(format!("{verb} {}: {error}", self.folder(id).display()))
    }

    fn folder(&self, id: u64) -> PathBuf {
        self.disk.resolve(&join(&self.dir, &format!("{id:08}")))
    }

    fn generation(&self, id: u64) -> Arc<Generation> {
        self.generations.lock().entry(id).or_default().clone()
    }

    /// Lets a worker run `call`. The outer error is a hang; a panic is an inner one.
    fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<io::Result<T>, Fatal> {
        self.check()?;
        let call = || guarded(call).unwrap_or_else(|_| Err(io::Error::other("sled panicked")));
        let result = self.workers.start(call);
        let poll = |time| match result.recv_timeout(time) {
            Err(RecvTimeoutError::Timeout) => None,
            received => Some(received.ok()),
        };
        let disk_responds = || timeouts::disk_responds(&self.disk.resolve(&self.dir));

        timeouts::wait(timeout, poll, disk_responds).flatten().ok_or_else(|| {
            self.has_hung.fetch_or(self.lost.get().is_none(), Relaxed);
            self.lose(format!("sled took over {} s", timeout.as_secs()))
        })
    }

    /// Runs `call` on a generation, which is opened first if need be.
    fn with<T: Send + 'static>(
        &self,
        id: u64,
        call: impl FnOnce(&Sled) -> io::Result<T> + Send + 'static,
    ) -> Result<io::Result<T>, Fatal> {
        let generation = self.generation(id);
        let open = match generation.sled.read() {
            open if open.is_some() => open,
            closed => {
                drop(closed);
                let open = if self.may_write.load(Relaxed) { Sled::open } else { Sled::open_by_offsets };
                self.open(id, generation.sled.write(), open)?
            }
        };
        let sled = open.clone().expect("it was opened above");
        self.run(STORE_TIMEOUT, move || call(&sled))
    }

    fn open<'a>(
        &self,
        id: u64,
        mut sled: RwLockWriteGuard<'a, Option<Sled>>,
        open: fn(&Path) -> io::Result<Sled>,
    ) -> Result<RwLockReadGuard<'a, Option<Sled>>, Fatal> {
        if sled.is_none() {
            let folder = self.folder(id);
            let opened = self.run(STORE_OPEN_TIMEOUT, move || open(&folder))?;
            *sled = Some(opened.map_err(|error| self.failed("open", id, &error))?);
        }
        Ok(RwLockWriteGuard::downgrade(sled))
    }

    fn close_generation(&self, id: u64) -> Result<(), Fatal> {
        let sled = self.generations.lock().remove(&id);
        let (Some(sled), folder) = (sled.and_then(|generation| generation.sled.write().take()), self.folder(id)) else {
            return Ok(());
        };
        let close = move || {
            drop(sled);
            wait_until_closed(&folder)
        };
        match self.run(STORE_OPEN_TIMEOUT, close)? {
            // Its files were deleted, which a merge has repaired.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            closed => closed.map_err(|error| self.failed("close", id, &error)),
        }
    }

    /// Counts `bytes` for a generation's cache.
    fn cached(&self, id: u64, bytes: usize) {
        *self.used.lock() = Instant::now();
        self.generations.lock().get(&id).map(|generation| generation.cached.fetch_add(bytes as u64, Relaxed));
        self.trim_caches(self.cache_bytes.load(Relaxed));
    }

    /// Lets a worker empty the fullest cache, if all together have more than `bytes`, or less if that frees much.
    fn trim_caches(&self, bytes: u64) {
        let generations = self.generations.lock();
        let cached = |generation: &&Arc<Generation>| generation.cached.load(Relaxed);
        let Some(fullest) = generations.values().max_by_key(cached) else { return };
        let pays = cached(&fullest) >= STORE_CACHE_TRIM_BYTES_MIN;
        let bytes = if pays { bytes.min(STORE_CACHE_SCAN_BYTES_MAX) } else { bytes };
        if generations.values().map(|generation| cached(&generation)).sum::<u64>() > bytes {
            fullest.cached.store(0, Relaxed);
            // A generation that is being sealed gets an empty cache anyway.
            if let Some(sled) = fullest.sled.try_read().and_then(|sled| sled.clone()) {
                // After an error the next read or write fails, too.
                self.workers.spawn(move || drop(guarded(move || sled.empty_cache())));
            }
        }
    }
}

impl Drop for SledStore {
    /// Closes sled on another thread, since that may hang.
    fn drop(&mut self) {
        let generations = std::mem::take(self.generations.get_mut());
        if !generations.is_empty() {
            self.workers.spawn(move || drop(guarded(move || drop(generations))));
        }
    }
}

impl Store for SledStore {
    fn append(&self, id: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        if first == 0 {
            disk::ensure_dir(&self.disk, &self.dir).map_err(|error| self.failed("create", id, &error))?;
            drop(self.open(id, self.generation(id).sled.write(), Sled::create)?);
        }
        failpoint!("engine_before_commit", |why| Err(self.lose(why)));
        let bytes = blocks.iter().map(Vec::len).sum();
        let append = move |sled: &Sled| {
            failpoint!("engine_write");
            sled.append(first, blocks)
        };
        self.with(id, append)?.map_err(|error| self.failed("write", id, &error))?;
        failpoint!("engine_after_commit", |why| Err(self.lose(why)));
        self.cached(id, bytes);
        Ok(())
    }

    fn read(&self, id: u64, blocks: Range<u32>) -> Result<Option<Vec<u8>>, Fatal> {
        let may_write = self.may_write.load(Relaxed);
        let read = move |sled: &Sled| {
            failpoint!("engine_read");
            if may_write { sled.read(blocks) } else { Ok((sled.read_by_offsets(blocks)?, 0)) }
        };
        let (bytes, cached) = self.with(id, read)?.ok().unzip();
        self.reads.fetch_add(1, Relaxed);
        cached.into_iter().filter(|cached| *cached > 0).for_each(|cached| self.cached(id, cached));
        Ok(bytes)
    }

    fn flush(&self, id: u64) -> Result<(), Fatal> {
        self.with(id, |sled| sled.flush())?.map_err(|error| self.failed("write", id, &error))
    }

    /// sled saves its page table only when it opens. Without that, the next start would read all values.
    fn seal(&self, id: u64) -> Result<(), Fatal> {
        self.flush(id)?;
        let (generation, folder, disk) = (self.generation(id), self.folder(id), self.disk.clone());
        let mut sled = generation.sled.write();
        let written = sled.take();
        let reopen = move || {
            drop(written);
            failpoint!("store_before_seal");
            let opened = Sled::open(&folder)?;
            failpoint!("ckpt_after_flush_before_fsync");
            let names = RealDisk::new(&folder).list("")?;
            for name in names.iter().filter(|name| Folder::Generation.owns(name)) {
                disk.sync_path(&folder.join(name))?;
            }
            for path in folder.ancestors().take(2) {
                disk.sync_path(path)?;
            }
            Ok(opened)
        };
        *sled = Some(self.run(STORE_OPEN_TIMEOUT, reopen)?.map_err(|error| self.failed("seal", id, &error))?);
        generation.cached.store(0, Relaxed);
        Ok(())
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        let mut known = self.list()?;
        known.extend(self.generations.lock().keys());
        for id in known.into_iter().filter(|id| !kept.contains(id)) {
            self.close_generation(id)?;
            own_files::remove(&self.disk, Folder::Database, &self.dir, &format!("{id:08}"));
        }
        Ok(())
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        match disk::read(&self.disk, &join(&self.dir, CHECKPOINT)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.lose(error.to_string())),
            Ok(bytes) => Ok(Some(self.checkpoint.lock().insert(bytes).clone())),
        }
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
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
