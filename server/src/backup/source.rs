//! Finds, locks and opens etcd's files: a snapshot, a database that was copied, or the data directory of a stopped member.

use super::content;
use super::import::Wanted;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::types::Index;
use mechi_etcd::database::Database;
use mechi_etcd::{directory, schema, snapshot};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Open files of etcd.
pub(super) struct Source {
    pub(super) database: Database,
    pub(super) kind: Kind,
    /// Prevents etcd from starting on these files.
    pub(super) lock: Option<File>,
}

/// What a source is.
pub(super) enum Kind {
    /// A file with a checksum, which a member has sent.
    Snapshot,
    /// A database without a checksum, which comes from a data directory.
    Database {
        /// That directory, if the file is still in it.
        data_dir: Option<PathBuf>,
    },
    /// A data directory.
    Directory {
        /// The index of its `member/snap/db`, which the WAL must reach. A received snapshot may be ahead of both.
        installed: Index,
    },
}

impl Source {
    /// Opens the files; none of them is changed.
    ///
    /// - Errors: a sentence with the path and what to do.
    pub(super) fn open(wanted: &Wanted) -> Result<Self> {
        let (path, shown) = (&wanted.path, wanted.path.display());
        if fs::metadata(path).with_context(|| format!("read {shown}"))?.is_dir() {
            return Self::directory(path);
        }
        ensure!(wanted.wal_dir.is_none(), "{shown} is a file: only a data directory has a WAL beside it");
        let real = fs::canonicalize(path).with_context(|| format!("read {shown}"))?;
        let data_dir = real.ancestors().find(|folder| folder.join(directory::DATABASE) == real);
        let lock = data_dir.map(lock).transpose()?;
        let (database, has_sum) = snapshot::open(path).with_context(|| format!("read snapshot {shown}"))?;
        if !has_sum && !wanted.without_sum {
            bail!(
                "{shown} has no checksum, so damage would go unnoticed: save it with `mechictl snapshot save`, or add \
                 --skip-hash-check if it was copied from a data directory"
            );
        }
        let kind = if has_sum { Kind::Snapshot } else { Kind::Database { data_dir: data_dir.map(Path::to_owned) } };
        Ok(Self { database, kind, lock })
    }

    /// Opens a data directory.
    pub(super) fn directory(data_dir: &Path) -> Result<Self> {
        let lock = Some(lock(data_dir)?);
        let open = |path: &Path| {
            let read = || -> Result<_> {
                let (database, _) = snapshot::open(path)?;
                Ok((content::index(&database)?, database))
            };
            read().with_context(|| format!("read {}", path.display()))
        };
        let (installed, mut database) = open(&data_dir.join(directory::DATABASE))?;
        let received = directory::received(data_dir).with_context(|| format!("list {}", data_dir.display()))?;
        if let Some((_, path)) = received.filter(|(index, _)| *index > installed) {
            (_, database) = open(&path)?;
        }
        ensure!(
            database.bucket(schema::KEY)?.is_some(),
            "{} holds no data: etcd failed at its first start there. Import the directory of a member that has run; a member \
             without data needs an empty --data-dir",
            data_dir.display()
        );
        Ok(Self { database, kind: Kind::Directory { installed }, lock })
    }
}

/// Locks the database in a data directory of etcd.
fn lock(data_dir: &Path) -> Result<File> {
    let shown = data_dir.display();
    if folder::is_own(&RealDisk::new(data_dir))? {
        bail!("{shown} is a data directory of mechi: start a member with --data-dir={shown}");
    }
    match directory::lock(&data_dir.join(directory::DATABASE)) {
        Ok(lock) => Ok(lock),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("{shown} is not a data directory of etcd: it has no file {}", directory::DATABASE)
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            bail!("an etcd runs on {shown}: stop all members of its cluster first, and keep them stopped")
        }
        Err(error) => bail!(
            "it is not known whether an etcd uses {shown}, since its {} cannot be opened and locked ({error}): stop all \
             members of its cluster, and import a copy of the directory that this user can read, on a local disk",
            directory::DATABASE
        ),
    }
}
