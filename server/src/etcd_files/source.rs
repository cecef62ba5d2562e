//! Finds, locks and opens etcd's files: a snapshot, a copied database, or the data directory of a stopped member.

use super::database;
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
    /// A snapshot that was downloaded from a member. It has a checksum.
    Snapshot,
    /// A database without a checksum, which comes from a data directory.
    Database {
        /// That directory, if the file is still in it.
        data_dir: Option<PathBuf>,
    },
    /// A data directory.
    Directory {
        /// The applied index of `member/snap/db`, which the WAL must reach. The opened database may be ahead of this
        /// index, if it is a snapshot that etcd had received but not yet installed.
        installed: Index,
    },
}

impl Source {
    /// Opens a snapshot or a database, and does not change it.
    ///
    /// # Errors
    ///
    /// The file cannot be used. The message has the path, and says what to do.
    pub(super) fn file(path: &Path, may_lack_sum: bool) -> Result<Self> {
        let shown = path.display();

        // A database that is still in its data directory may belong to an etcd that runs.
        let real_path = fs::canonicalize(path).with_context(|| format!("read {shown}"))?;
        let data_dir = real_path.ancestors().find(|folder| folder.join(directory::DATABASE) == real_path);
        let lock = data_dir.map(lock).transpose()?;

        let (database, has_sum) = snapshot::open(path).with_context(|| format!("read snapshot {shown}"))?;
        if !has_sum && !may_lack_sum {
            bail!(
                "{shown} has no checksum, so damage would go unnoticed: save it with `mechictl snapshot save`, or add \
                 --skip-hash-check if it was copied from a data directory"
            );
        }

        let kind = if has_sum { Kind::Snapshot } else { Kind::Database { data_dir: data_dir.map(Path::to_owned) } };
        Ok(Self { database, kind, lock })
    }

    /// Opens a data directory, and does not change it.
    pub(super) fn directory(data_dir: &Path) -> Result<Self> {
        let lock = Some(lock(data_dir)?);
        let (mut database, installed) = open_database(&data_dir.join(directory::DATABASE))?;

        // etcd may have stopped between receiving a snapshot and installing it.
        let received = directory::received(data_dir).with_context(|| format!("list {}", data_dir.display()))?;
        if let Some((index, path)) = received
            && index > installed
        {
            (database, _) = open_database(&path)?;
        }

        ensure!(
            database.bucket(schema::KEY)?.is_some(),
            "{} holds no data: etcd failed at its first start there. Import the directory of a member that has run; a \
             member without data needs an empty --data-dir",
            data_dir.display()
        );
        Ok(Self { database, kind: Kind::Directory { installed }, lock })
    }
}

/// Opens a database, and also returns the index of its last request.
fn open_database(path: &Path) -> Result<(Database, Index)> {
    let reading = || format!("read {}", path.display());
    let (database, _) = snapshot::open(path).with_context(reading)?;
    let index = database::applied_index(&database).with_context(reading)?;
    Ok((database, index))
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
            "it is not known whether an etcd uses {shown}, since its {} cannot be opened and locked ({error}): stop \
             all members of its cluster, and import a copy of the directory that this user can read, on a local disk",
            directory::DATABASE
        ),
    }
}
