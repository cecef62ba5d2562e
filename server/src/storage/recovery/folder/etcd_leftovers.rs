//! Keeps a member from starting on etcd's files, or on an interrupted import of them.
//!
//! Mechi accepts etcd's flags and uses the same folders as etcd. A member that ignored etcd's files would serve its
//! clients without the data in those files. This module only reads.

use super::{is_absence, is_there};
use crate::storage::disk::RealDisk;
use crate::storage::layout::WAL_DIR;
use crate::storage::recovery::{identity, wal_pair};
use anyhow::{Context, Result, bail, ensure};
use mechi_etcd::{directory, wal};
use std::path::Path;
use std::sync::Once;

/// The folder in which an import builds a member. It is gone once the member is complete.
pub const UNFINISHED: &str = "unfinished-import";

/// Refuses a directory that contains etcd's data or an interrupted import.
///
/// If etcd was started by mistake on the directory of a Mechi member, it has left its files there. These cause only a
/// warning, as long as no client has written to that etcd.
pub fn refuse_foreign(disk: &RealDisk) -> Result<()> {
    let data_dir = disk.root().display();
    let default_wal = disk.root().join(directory::WAL);
    let configured_wal = disk.resolve(WAL_DIR);

    let context = || format!("look for etcd's files in data directory {data_dir}");
    let has_database = is_there(&disk.resolve(directory::DATABASE)).with_context(context)?;
    let has_default_wal = has_etcd_wal(&default_wal).with_context(context)?;
    let has_separate_wal = configured_wal != default_wal && has_etcd_wal(&configured_wal).with_context(context)?;
    let has_etcd_files = has_database || has_default_wal || has_separate_wal;
    if !has_etcd_files {
        return refuse_interrupted_import(disk);
    }

    let folder = if has_separate_wal { configured_wal.display() } else { default_wal.display() };
    if is_own(disk).with_context(context)? {
        ensure!(
            !has_separate_wal,
            "{folder} holds etcd's own WAL, which is never touched: start without --wal-dir, or with the one that data \
             directory {data_dir} was made with"
        );
        return tolerate_leftovers(disk, has_default_wal.then_some(default_wal.as_path()));
    }

    ensure!(
        has_database,
        "{folder} holds etcd's own WAL, which is never touched, and data directory {data_dir} has no database for it. \
         To use etcd's data, see `mechi import --help`; for a member that has none yet, give an empty --data-dir and \
         --wal-dir"
    );
    bail!(
        "data directory {data_dir} holds etcd's own database (member/snap/db). To take its cluster over, start \
         mechi with etcd's flags on each member in turn: `mechictl migrate check` prints the steps"
    )
}

fn refuse_interrupted_import(disk: &RealDisk) -> Result<()> {
    if is_there(&disk.resolve(UNFINISHED))? && !is_there(&disk.resolve(identity::PATH))? {
        bail!("an import into data directory {} was interrupted: run it again", disk.root().display());
    }
    Ok(())
}

/// Whether the directory contains the identity or the WAL of a Mechi member, with or without etcd's files beside them.
pub fn is_own(disk: &RealDisk) -> Result<bool> {
    if is_there(&disk.resolve(identity::PATH))? {
        return Ok(true);
    }
    Ok(is_there(&disk.resolve(WAL_DIR))? && wal_pair::has_log(disk, WAL_DIR)?)
}

/// Warns of etcd's files in a member's directory. Refuses them if clients may have written to that etcd, since the
/// member lacks those writes.
fn tolerate_leftovers(disk: &RealDisk, etcd_wal: Option<&Path>) -> Result<()> {
    let database = disk.resolve(directory::DATABASE);
    let files = match etcd_wal {
        Some(folder) => format!("{} and {}/*-*.wal", database.display(), folder.display()),
        None => database.display().to_string(),
    };

    let found = match directory::has_writes(&database, etcd_wal) {
        Ok(false) => {
            warn_once_of_leftovers(&files);
            return Ok(());
        }
        Ok(true) => "it took writes that this member does not have".to_owned(),
        Err(why) => format!("it is not known whether it took writes ({why})"),
    };

    let data_dir = disk.root().display();
    bail!(
        "data directory {data_dir} is a member's of mechi, but etcd was started on it, and {found}. Stop that etcd, \
         move {files} out of the directory, and start again: the member then serves its own data, without what etcd \
         took"
    )
}

fn warn_once_of_leftovers(files: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            files,
            "etcd was started on this member's data directory and left files without data, which can be deleted: make \
             sure that it is not started here again"
        );
    });
}

/// Whether a folder holds a WAL of etcd; a missing folder does not.
pub fn has_etcd_wal(folder: &Path) -> Result<bool> {
    match wal::is_in(folder) {
        Err(mechi_etcd::Error::Io(error)) if is_absence(&error) => Ok(false),
        found => found.with_context(|| format!("list {}", folder.display())),
    }
}
