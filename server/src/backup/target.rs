//! The place where backups are kept: a directory or a bucket.
//!
//! Both only store bytes, through the trait `Objects`. A [`Target`] adds the shared logic. It *seals* objects
//! (compresses them, and encrypts or checksums them), limits the transfer rate, fetches ahead, and repeats a request
//! where a single wrong response would do harm. All calls block.

use super::directory::Directory;
use super::key::Key;
use super::limits::{READ_AHEAD_COMMAND_MAX, READ_AHEAD_MEMBER_MAX, ReadAhead};
use super::s3::Bucket;
use super::{Damage, REREAD_PAUSE, envelope};
use crate::config::backup::Location;
use anyhow::{Context, Result, anyhow};
use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

thread_local! {
    /// When this thread may transfer its next object. The rate limit applies to each thread separately, so that writing
    /// a full copy never delays the writing of changes.
    static NEXT_TRANSFER_AT: Cell<Instant> = Cell::new(Instant::now());
}

/// The program that uses a target. This determines how long requests are retried while the target throttles them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// A member that makes backups.
    Member,
    /// `mechi backup`.
    Command,
}

/// The names in a folder.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) folders: Vec<String>,
    pub(super) objects: Vec<ObjectInfo>,
}

/// The name or path of an object, with its length on the target.
#[derive(Debug)]
pub(super) struct ObjectInfo {
    pub(super) name: String,
    pub(super) bytes: u64,
}

/// Stores bytes under slash-separated paths. If the store is unreachable, calls must fail rather than report it as
/// empty.
pub(super) trait Objects: Send + Sync {
    /// Writes an object, atomically and durably.
    fn put(&self, path: &str, bytes: Vec<u8>) -> Result<()>;

    /// Reads an object from the medium, not from a cache; `None` if it is missing.
    fn get(&self, path: &str) -> Result<Option<Vec<u8>>>;

    /// Lists a folder; a missing one is empty.
    fn list(&self, folder: &str) -> Result<Listing>;

    /// Lists a folder in the smallest pages that the store has.
    fn list_name_by_name(&self, folder: &str) -> Result<Listing> {
        self.list(folder)
    }

    /// Removes objects, and folders that become empty; missing ones are no error.
    fn remove(&self, paths: &[String]) -> Result<()>;
}

/// A backup location, together with the encryption key for its objects.
#[derive(Clone)]
pub struct Target {
    objects: Arc<dyn Objects>,
    key: Option<Key>,
    bytes_per_second: u64,
    read_ahead: ReadAhead,
}

/// An object that is being fetched ahead of its reader.
struct Fetch {
    path: String,
    bytes: u64,
    /// `None` if the system had no thread to spare.
    thread: Option<JoinHandle<Result<Option<Vec<u8>>>>>,
}

impl Target {
    /// Reads the key and the credentials, and does not touch the target.
    ///
    /// `mount_note` is the file in which a member remembers the mount of a directory target.
    pub fn open(location: &Location, key_file: Option<&Path>, user: User, mount_note: Option<PathBuf>) -> Result<Self> {
        let objects: Arc<dyn Objects> = match location {
            Location::Directory(root) => Arc::new(Directory::new(root.clone(), mount_note)),
            Location::Bucket { bucket, prefix } => Arc::new(Bucket::from_environment(bucket, prefix, user)?),
        };
        let key = key_file.map(Key::read).transpose()?;

        Ok(Self { objects, key, bytes_per_second: u64::MAX, read_ahead: READ_AHEAD_COMMAND_MAX })
    }

    /// Returns a copy of this target for use in a member, with a rate limit and a smaller read-ahead.
    pub(super) fn paced(&self, bytes_per_second: u64) -> Self {
        Self { bytes_per_second, read_ahead: READ_AHEAD_MEMBER_MAX, ..self.clone() }
    }

    /// The id of the key, if there is one.
    pub fn key_id(&self) -> Option<u32> {
        self.key.as_ref().map(Key::id)
    }

    /// Seals and writes an object. Returns its length on the target.
    pub(super) fn put(&self, path: &str, raw: &[u8]) -> Result<u64> {
        let sealed = envelope::seal(path, raw, self.key.as_ref())?;
        let bytes = sealed.len() as u64;

        self.wait_for_rate_limit(bytes);
        self.objects.put(path, sealed).with_context(|| format!("write {path}"))?;
        Ok(bytes)
    }

    /// Reads and unseals an object.
    ///
    /// # Errors
    ///
    /// A [`Damage`] if the object is missing or damaged, or the error of the store.
    pub(super) fn get(&self, path: &str) -> Result<Vec<u8>> {
        self.unseal_or_reread(path, self.objects.get(path))
    }

    /// Reads the objects at the `wanted` paths in order, as [`Target::get`] does, while threads fetch the next ones.
    pub(super) fn get_all(
        &self,
        mut wanted: impl Iterator<Item = ObjectInfo>,
    ) -> impl Iterator<Item = Result<Vec<u8>>> {
        let mut fetches: VecDeque<Fetch> = VecDeque::new();
        let mut fetching_bytes: u64 = 0;

        std::iter::from_fn(move || {
            while fetches.len() < self.read_ahead.objects && fetching_bytes < self.read_ahead.bytes {
                let Some(object) = wanted.next() else { break };
                fetching_bytes += object.bytes;
                fetches.push_back(self.start_fetch(object));
            }

            let fetch = fetches.pop_front()?;
            fetching_bytes -= fetch.bytes;
            Some(self.finish_fetch(fetch))
        })
    }

    fn start_fetch(&self, ObjectInfo { name: path, bytes }: ObjectInfo) -> Fetch {
        let objects = self.objects.clone();
        let thread_path = path.clone();
        let thread = thread::Builder::new().name("backup-read".into()).spawn(move || objects.get(&thread_path));
        Fetch { path, bytes, thread: thread.ok() }
    }

    fn finish_fetch(&self, fetch: Fetch) -> Result<Vec<u8>> {
        let fetched = match fetch.thread {
            Some(thread) => thread.join().unwrap_or_else(|_| Err(anyhow!("a panic, which the log shows"))),
            None => self.objects.get(&fetch.path),
        };
        self.unseal_or_reread(&fetch.path, fetched)
    }

    /// Reads an object again if it seems missing or damaged, so that one wrong response does not fail a restore or a
    /// proof.
    fn unseal_or_reread(&self, path: &str, fetched: Result<Option<Vec<u8>>>) -> Result<Vec<u8>> {
        match self.unseal(path, fetched) {
            Err(error) if error.is::<Damage>() => {
                thread::sleep(REREAD_PAUSE);
                self.unseal(path, self.objects.get(path))
            }
            unsealed => unsealed,
        }
    }

    fn unseal(&self, path: &str, fetched: Result<Option<Vec<u8>>>) -> Result<Vec<u8>> {
        let sealed = fetched.with_context(|| format!("read {path}"))?;
        let sealed = sealed.ok_or_else(|| Damage(format!("{path} is missing")))?;
        let raw = envelope::open(path, sealed, self.key.as_ref()).map_err(|why| Damage(format!("{path} {why}")))?;

        // Charge the unpacked size to the rate limit, since it determines how much work a replay does.
        self.wait_for_rate_limit(raw.len() as u64);
        Ok(raw)
    }

    pub(super) fn list(&self, folder: &str) -> Result<Listing> {
        self.objects.list(folder).context("list the backups")
    }

    pub(super) fn list_name_by_name(&self, folder: &str) -> Result<Listing> {
        self.objects.list_name_by_name(folder)
    }

    /// Lists the folders twice, and returns the union. If a wrong response omitted a folder, a restore would mistake an
    /// older backup for the newest, and a leader would give its next backup too low a number.
    pub(super) fn folders(&self, parent: &str) -> Result<BTreeSet<String>> {
        let mut folders = BTreeSet::from_iter(self.list(parent)?.folders);
        folders.extend(self.list(parent)?.folders);
        Ok(folders)
    }

    pub(super) fn remove(&self, paths: &[String]) -> Result<()> {
        self.objects.remove(paths).context("remove objects")
    }

    /// Sleeps until the rate limit allows this transfer, and then delays the thread's next transfer according to
    /// `bytes`.
    fn wait_for_rate_limit(&self, bytes: u64) {
        thread::sleep(NEXT_TRANSFER_AT.get().saturating_duration_since(Instant::now()));

        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        NEXT_TRANSFER_AT.set(Instant::now() + cost);
    }
}
