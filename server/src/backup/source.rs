//! Finds and opens etcd's files: a snapshot, or the data directory of a stopped member with the log that its database lacks.

use super::requests;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::effect::Entry;
use mechi_core::types::Index;
use mechi_etcd::database::Database;
use mechi_etcd::{log, snapshot};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The files of etcd's data directory.
const DATABASE: &str = "member/snap/db";
const LOG: &str = "member/wal";

/// The suffix of a received snapshot that has not replaced the database yet; the stem is its index in hexadecimal.
const RECEIVED: &str = ".snap.db";

/// What to read.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// A snapshot file, or a data directory.
    pub path: PathBuf,
    /// The log's folder, if it is not in the data directory.
    pub log: Option<PathBuf>,
    /// Whether the database is enough: requests that are only in the log are lost.
    pub without_log: bool,
    /// Whether a file may lack its checksum.
    pub without_sum: bool,
}

/// Open files of etcd.
pub struct Source {
    /// The database.
    pub database: Database,
    /// The log and the lock.
    pub files: Files,
}

/// The log beside a database, and the lock on both.
pub struct Files {
    log: Option<PathBuf>,
    without_log: bool,
    /// Prevents etcd from starting on these files.
    _lock: Option<File>,
}

/// What the log adds to the database.
#[derive(Debug, Default)]
pub struct Behind {
    /// The requests, as entries of this program's log.
    pub entries: Vec<Entry>,
    /// A message that describes the data lost by skipping the log.
    pub lost: Option<String>,
}

impl Source {
    /// Opens the files; none of them is changed.
    ///
    /// - Errors: a sentence with the path and what to do.
    pub fn open(wanted: &Wanted) -> Result<Self> {
        let shown = wanted.path.display();
        let found = fs::metadata(&wanted.path).with_context(|| format!("read {shown}"))?;
        if found.is_dir() {
            return Self::directory(wanted);
        }
        ensure!(wanted.log.is_none(), "{shown} is a file: only a data directory has a log beside it");
        let (database, has_sum) = snapshot::open(&wanted.path).with_context(|| format!("read snapshot {shown}"))?;
        if !has_sum && !wanted.without_sum {
            bail!(
                "{shown} has no checksum, so damage would go unnoticed: save it with `mechictl snapshot save`, or add \
                 --skip-hash-check if it was copied from a data directory"
            );
        }
        Ok(Self { database, files: Files { log: None, without_log: wanted.without_log, _lock: None } })
    }

    fn directory(wanted: &Wanted) -> Result<Self> {
        let folder = &wanted.path;
        let shown = folder.display();
        if folder.join(crate::storage::recovery::identity::PATH).exists() {
            bail!("{shown} is a data directory of mechi: start a member with --data-dir={shown}");
        }
        let database = folder.join(DATABASE);
        ensure!(database.exists(), "{shown} is no data directory of etcd: it has no file {DATABASE}");
        // As long as it runs, etcd holds a lock on its database.
        let lock = File::open(&database).with_context(|| format!("read {}", database.display()))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            bail!("an etcd runs on {shown}: stop it first, or import a snapshot of it");
        }
        let database = newest(&database)?;
        let (opened, _) = snapshot::open(&database).with_context(|| format!("read {}", database.display()))?;
        let log = wanted.log.clone().unwrap_or_else(|| folder.join(LOG));
        let files = Files { log: Some(log), without_log: wanted.without_log, _lock: Some(lock) };
        Ok(Self { database: opened, files })
    }
}

impl Files {
    /// Reads the requests above the database's last `index`. With `author`, they count as proposed by this member.
    ///
    /// - Errors: the log is damaged or incomplete, and may not be left out.
    pub fn behind(&self, index: Index, author: u64) -> Result<Behind> {
        let Some(folder) = &self.log else { return Ok(Behind::default()) };
        let read = log::read(folder, index).with_context(|| format!("read the log in {}", folder.display()));
        let entries = read.and_then(|log| requests::entries(&log.entries, author));
        match entries {
            Ok(entries) if !self.without_log => Ok(Behind { entries, lost: None }),
            Ok(entries) => {
                let lost = (!entries.is_empty()).then(|| format!("the last {} requests in the log", entries.len()));
                Ok(Behind { entries: Vec::new(), lost })
            }
            Err(why) if self.without_log => {
                let lost = format!("all requests behind index {index}, and how many is not known: {why:#}");
                Ok(Behind { entries: Vec::new(), lost: Some(lost) })
            }
            Err(why) => Err(why.context(
                "the log may hold acknowledged writes that the database lacks: import another member's data directory, or \
                 accept their loss with --without-log",
            )),
        }
    }
}

/// Returns the newest received snapshot if etcd stopped before installing it; else the database.
fn newest(database: &Path) -> Result<PathBuf> {
    let folder = database.parent().context("it has a folder")?;
    let mut newest = (super::content::index(&snapshot::open(database)?.0)?, database.to_owned());
    for entry in fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some(index) = name.strip_suffix(RECEIVED).and_then(|index| u64::from_str_radix(index, 16).ok())
            && index > newest.0
        {
            newest = (index, path);
        }
    }
    Ok(newest.1)
}
