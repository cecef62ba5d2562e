//! The store over sled 0.34.7; no other file uses sled's types.
//!
//! sled panics, and may hang, where other libraries return errors. So one thread makes all its writes, a few others read, and
//! every caller waits for a limited time. After the first failure of any kind every call fails, and the next start restores the
//! state from snapshot and WAL.

use super::readers::Readers;
use crate::failpoint::failpoint;
use crate::fatal::guarded;
use crate::limits::{STORE_CACHE_BYTES_MAX, STORE_LOAD_RECORDS, STORE_WALK_BYTES};
use bytes::Bytes;
use mechi_core::outcome::Fatal;
use mechi_core::record::Record;
use mechi_core::store::{Batch, Blocks, Store, Values};
use mechi_core::types::Revision;
use parking_lot::{Mutex, RwLock};
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

/// A read or write that takes longer counts as a hang.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A store in one folder.
#[derive(Debug)]
pub struct SledStore {
    folder: PathBuf,
    cache_bytes: u64,
    db: RwLock<Handle>,
    writer: Mutex<Option<SyncSender<Job>>>,
    readers: Readers,
    lost: OnceLock<String>,
}

/// The state of the database.
#[derive(Debug)]
enum Handle {
    /// Nothing was ever written, so there is no folder.
    Absent,
    Open(Arc<sled::Db>),
    Closed,
}

type Done = SyncSender<Result<(), String>>;

enum Job {
    Commit(Box<Batch>, Done),
    Close(Done),
}

impl SledStore {
    /// Opens or creates the store in `folder`, on a thread of its own; gives up after `timeout`.
    ///
    /// - Units: `cache_bytes` bounds sled's page cache.
    /// - Errors: [`Fatal::EngineLost`] for an error, a panic or a hang.
    pub fn open(folder: &Path, cache_bytes: u64, timeout: Duration) -> Result<Self, Fatal> {
        let store = Self::when_needed(folder, cache_bytes);
        store.open_now(&mut store.writer.lock(), timeout)?;
        Ok(store)
    }

    /// An empty store; the first commit creates its folder.
    pub fn when_needed(folder: &Path, cache_bytes: u64) -> Self {
        Self {
            folder: folder.to_owned(),
            cache_bytes,
            db: RwLock::new(Handle::Absent),
            writer: Mutex::new(None),
            readers: Readers::default(),
            lost: OnceLock::new(),
        }
    }

    /// Whether values may have left memory for this store. Never waits.
    pub fn is_in_use(&self) -> bool {
        self.db.try_read().is_none_or(|db| !matches!(*db, Handle::Absent))
    }

    fn open_now(&self, writer: &mut Option<SyncSender<Job>>, timeout: Duration) -> Result<(), Fatal> {
        let (folder, cache_bytes) = (&self.folder, self.cache_bytes);
        let config = sled::Config::default()
            .path(folder)
            .cache_capacity(cache_bytes)
            // The keeper decides when something is written. sled's own flushing would also ignore I/O errors.
            .flush_every_ms(None);
        let (opened, result) = sync_channel(1);
        let (jobs, queue) = sync_channel(1);
        let files = folder.clone();
        let spawned = thread::Builder::new().name("store".into()).spawn(move || {
            let db = guarded(|| config.open()).map_err(|_| "it panicked".to_string());
            match db.and_then(|db| db.map_err(|error| error.to_string())) {
                Ok(db) => {
                    let db = Arc::new(db);
                    // If this fails, the caller has stopped waiting.
                    if opened.send(Ok(db.clone())).is_ok() {
                        write(db, &queue, &files);
                    }
                }
                Err(error) => drop(opened.send(Err(error))),
            }
        });
        spawned.map_err(|source| Fatal::Io { context: "spawn sled's thread".into(), source })?;
        let lost = |detail: String| Fatal::EngineLost(format!("open {}: {detail}", folder.display()));
        match result.recv_timeout(timeout) {
            Ok(Ok(db)) => {
                *self.db.write() = Handle::Open(db);
                *writer = Some(jobs);
                Ok(())
            }
            Ok(Err(error)) => Err(lost(error)),
            Err(RecvTimeoutError::Timeout) => Err(lost(format!("no response in {} s", timeout.as_secs()))),
            Err(RecvTimeoutError::Disconnected) => Err(lost("its thread died".into())),
        }
    }

    /// The store's folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Writes everything to the operating system and closes the store; then the caller syncs the files.
    ///
    /// After this every call fails. Errors: [`Fatal::EngineLost`], also if closing takes too long.
    pub fn close(&self) -> Result<(), Fatal> {
        self.check()?;
        let writer = self.writer.lock().take();
        // Then the writer has the last handle; it waits until sled's own threads have closed the files too.
        drop(std::mem::replace(&mut *self.db.write(), Handle::Closed));
        let Some(jobs) = writer else { return Ok(()) };
        let (done, result) = sync_channel(1);
        self.wait(jobs.send(Job::Close(done)).is_ok(), &result, CLOSE_TIMEOUT)
    }

    /// Whether the store still works; errors: [`Fatal::EngineLost`].
    pub fn check(&self) -> Result<(), Fatal> {
        self.lost.get().map_or(Ok(()), |why| Err(Fatal::EngineLost(why.clone())))
    }

    /// Marks the store as failed; every later call fails with the first reason given.
    pub fn lose(&self, why: String) -> Fatal {
        Fatal::EngineLost(self.lost.get_or_init(|| why).clone())
    }

    fn wait(&self, sent: bool, result: &Receiver<Result<(), String>>, timeout: Duration) -> Result<(), Fatal> {
        if !sent {
            return Err(self.lose("sled's thread died".into()));
        }
        match result.recv_timeout(timeout) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(self.lose(error)),
            Err(RecvTimeoutError::Timeout) => Err(self.lose(format!("a write took over {} s", timeout.as_secs()))),
            Err(RecvTimeoutError::Disconnected) => Err(self.lose("sled's thread died".into())),
        }
    }

    /// Runs `read` on a reader's thread. An error, a panic or a hang marks the store as failed. `None` if nothing was ever
    /// written.
    fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Direct) -> Result<T, Fatal> + Send + 'static,
    ) -> Result<Option<T>, Fatal> {
        self.check()?;
        let db = match &*self.db.read() {
            Handle::Absent => return Ok(None),
            Handle::Open(db) => Direct { db: db.clone(), saves_memory: self.cache_bytes < STORE_CACHE_BYTES_MAX },
            Handle::Closed => return Err(closed()),
        };
        let read = move || {
            guarded(move || {
                failpoint!("engine_read");
                read(&db)
            })
        };
        match self.readers.run(ANSWER_TIMEOUT, read) {
            Some(Ok(Ok(found))) => Ok(Some(found)),
            Some(Ok(Err(Fatal::EngineLost(why)))) => Err(self.lose(why)),
            Some(Ok(Err(error))) => Err(error),
            Some(Err(_)) => Err(self.lose("a read panicked".into())),
            None => Err(self.lose(format!("a read took over {} s", ANSWER_TIMEOUT.as_secs()))),
        }
    }
}

impl Drop for SledStore {
    /// If sled hangs, dropping it may hang too.
    fn drop(&mut self) {
        if self.lost.get().is_some() {
            let db = std::mem::replace(self.db.get_mut(), Handle::Closed);
            let _ = thread::Builder::new().name("store-drop".into()).spawn(move || drop(db));
        }
    }
}

fn closed() -> Fatal {
    Fatal::EngineLost("the database is closed".into())
}

/// How long an empty store may take to open.
const FIRST_OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for closing, which writes what is in sled's cache.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Milliseconds between two checks whether sled has closed its files.
const CLOSE_POLL_MS: u64 = 1;

/// sled holds a lock on this file as long as any of its threads uses it.
const LOCKED: &str = "db";

/// Makes all writes, in order, until the store is closed or dropped. A panic ends it too, which callers notice.
fn write(db: Arc<sled::Db>, queue: &Receiver<Job>, folder: &Path) {
    while let Ok(job) = queue.recv() {
        match job {
            Job::Commit(batch, done) => {
                failpoint!("engine_write");
                let mut writes = sled::Batch::default();
                batch.removes.into_iter().for_each(|key| writes.remove(key));
                batch.puts.into_iter().for_each(|(key, value)| writes.insert(key, value));
                let result = db.apply_batch(writes).map_err(|error| error.to_string());
                // If this fails, the caller has given up and marked the store as failed.
                let _ = done.send(result);
            }
            Job::Close(done) => {
                let flushed = db.flush().map(|_| ()).map_err(|error| error.to_string());
                drop(db);
                let _ = done.send(flushed.and_then(|()| released(folder)));
                return;
            }
        }
    }
}

/// Waits until no thread of sled has the files open. Dropping the last handle does not wait for them, and they could write
/// after the caller's fsync, while the WAL says that the store was closed.
pub(crate) fn released(folder: &Path) -> Result<(), String> {
    let path = folder.join(LOCKED);
    // On NFS only a writable file can be locked.
    let file = File::options().read(true).write(true).open(&path);
    let file = file.map_err(|error| format!("open {}: {error}", path.display()))?;
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        match retry_on_intr(|| flock(&file, FlockOperation::NonBlockingLockExclusive)) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK) if Instant::now() < deadline => {
                thread::sleep(Duration::from_millis(CLOSE_POLL_MS));
            }
            Err(error) => return Err(format!("lock {}: {error}", path.display())),
        }
    }
}

impl Store for SledStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let key = key.to_vec();
        Ok(self.read(move |db| db.get(&key))?.flatten())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fatal> {
        let (from, to) = (from.to_vec(), to.to_vec());
        Ok(self.read(move |db| db.last(&from, &to))?.flatten())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), Fatal> {
        let mut next = Some(from.to_vec());
        while let Some(from) = next {
            let to = to.to_vec();
            let walked = self.read(move |db| db.walk(from, &to))?;
            let (pairs, behind) = walked.unwrap_or_default();
            let goes_on = pairs.iter().all(|(key, value)| visit(key, value));
            next = behind.filter(|_| goes_on);
        }
        Ok(())
    }

    fn commit(&self, batch: Batch) -> Result<(), Fatal> {
        self.check()?;
        let mut writer = self.writer.lock();
        if writer.is_none() && matches!(*self.db.read(), Handle::Absent) {
            self.open_now(&mut writer, FIRST_OPEN_TIMEOUT)?;
        }
        let jobs = writer.as_ref().ok_or_else(closed)?;
        failpoint!("engine_before_commit", |why| Err(self.lose(why)));
        let (done, result) = sync_channel(1);
        self.wait(jobs.send(Job::Commit(Box::new(batch), done)).is_ok(), &result, ANSWER_TIMEOUT)?;
        failpoint!("engine_after_commit", |why| Err(self.lose(why)));
        Ok(())
    }
}

impl Values for SledStore {
    fn load(&self, revision: Revision) -> Result<Record, Fatal> {
        let mut found = self.load_all(&[revision])?;
        Ok(found.pop().expect("as many as asked for"))
    }

    fn load_all(&self, revisions: &[Revision]) -> Result<Vec<Record>, Fatal> {
        let mut records = Vec::with_capacity(revisions.len());
        for revisions in revisions.chunks(STORE_LOAD_RECORDS) {
            let revisions = revisions.to_vec();
            // A missing record is no failure: compaction may have removed it.
            let load = move |db: &Direct| Ok(revisions.iter().map(|at| Blocks(db).load(*at)).collect());
            let loaded: Option<Result<Vec<_>, _>> = self.read(load)?;
            records.extend(loaded.ok_or_else(|| Fatal::EngineLost("nothing was ever written".into()))??);
        }
        Ok(records)
    }
}

/// What a reader's thread needs to read.
struct Direct {
    db: Arc<sled::Db>,
    /// Memory is short: see [`ACCESSES`].
    saves_memory: bool,
}

type Pair = (Bytes, Bytes);

impl Direct {
    /// Tells sled that a key's page was used, if memory is short; see [`ACCESSES`].
    fn access(&self, key: &[u8], times: usize) -> Result<(), Fatal> {
        let times = if self.saves_memory { times } else { 0 };
        (0..times).try_for_each(|_| self.db.contains_key(key).map(drop)).map_err(lost)
    }

    /// Reads the pairs from `from` up to `to`, at most [`STORE_WALK_BYTES`]; if it stops early, it returns where to go on.
    fn walk(&self, from: Vec<u8>, to: &[u8]) -> Result<(Vec<Pair>, Option<Vec<u8>>), Fatal> {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        self.scan(&from, to, &mut |key, value| {
            bytes += key.len() + value.len();
            pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            bytes < STORE_WALK_BYTES
        })?;
        // The smallest key after the last one.
        let behind = pairs.last().filter(|_| bytes >= STORE_WALK_BYTES).map(|(key, _)| [key, &[0][..]].concat());
        Ok((pairs, behind))
    }
}

/// How often a page is marked as used after a read, where memory is short.
///
/// sled evicts a page only after 64 such marks in its queue, one of 256, whatever the size of its cache. With one mark for each
/// read, 16,000 pages of up to 64 KiB would stay in memory. Where there is room for them, they make reads faster.
const ACCESSES: usize = 8;

fn lost(error: sled::Error) -> Fatal {
    Fatal::EngineLost(error.to_string())
}

impl Store for Direct {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.access(key, ACCESSES)?;
        Ok(self.db.get(key).map_err(lost)?.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, Fatal> {
        if from > to {
            return Ok(None);
        }
        let last = self.db.range(from..=to).next_back().transpose().map_err(lost)?;
        if let Some((key, _)) = &last {
            self.access(key, ACCESSES)?;
        }
        Ok(last.map(|(key, value)| (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), Fatal> {
        if from >= to {
            return Ok(());
        }
        for found in self.db.range(from..to) {
            let (key, value) = found.map_err(lost)?;
            // A page holds up to 16 such keys.
            self.access(&key, 1)?;
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    fn commit(&self, _: Batch) -> Result<(), Fatal> {
        Err(Fatal::Bug("a reader writes".into()))
    }
}
