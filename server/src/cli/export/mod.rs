//! `mechi export`: writes a snapshot in etcd's format from the data directory of a stopped member, which it only reads.
//!
//! It copies the member's checkpoint into a scratch database, and replays the WAL there. If they are damaged, it
//! salvages what is intact.

mod arguments;
mod losses;
mod state;

pub(super) use arguments::Arguments;

use super::output;
use crate::etcd_files::Exports;
use crate::limits::EXPORT_PROGRESS_INTERVAL;
use crate::read::Reads;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::{LOCK, folder};
use crate::storage::store::{Database, SledStore};
use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use mechi_core::apply::state::State;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

/// Runs the export; `args` are those after `export`.
///
/// The exit code is 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    output::finish("export", export(&Arguments::parse_from(args)))
}

fn export(arguments: &Arguments) -> Result<String> {
    let Arguments { file, data_dir, .. } = arguments;
    check_data_dir(data_dir)?;
    let _lock = lock(data_dir)?;
    let scratch = Scratch::beside(arguments)?;

    eprintln!("reading {}", data_dir.display());
    let store = SledStore::new(RealDisk::new(&scratch.path).with_syncs(false), "store");
    let mut notes = Vec::new();
    let (state, catalog) = state::read(arguments, &store, &mut notes)?;
    if !state.quotas.is_empty() {
        notes.push("the file has the quota rules: Mechi restores them, and etcd does not enforce them".to_owned());
    }

    let mut lines = vec![
        format!("exported {} keys at revision {} to {}", state.mvcc.live_keys(), state.mvcc.revision(), file.display()),
        format!(
            "it is the state of cluster {:x} at term {} and index {}",
            state.cluster_id, state.applied_term, state.applied_index
        ),
    ];
    lines.extend(notes);

    save(state, Database { catalog: catalog.into(), store }, file)?;
    Ok(lines.join("\n") + "\n")
}

fn check_data_dir(data_dir: &Path) -> Result<()> {
    let shown = data_dir.display();
    ensure!(
        data_dir.join("member").is_dir(),
        "{shown} is no data directory of a member: it has no folder member/. Name it with --data-dir"
    );
    ensure!(
        folder::is_own(&RealDisk::new(data_dir))? || !data_dir.join("member/snap/db").exists(),
        "{shown} is a data directory of etcd: `mechi import` reads it"
    );
    Ok(())
}

/// Writes the snapshot `file`, and closes the scratch database.
fn save(state: State, database: Database, file: &Path) -> Result<()> {
    let database = Arc::new(database);
    // The failure callback is empty, because the export itself returns any error of the scratch database.
    let reads = Reads::new(Arc::new(state.into()), database.clone(), Arc::default(), 0, Arc::new(|_| ()));

    let mut reported_at = Instant::now();
    Exports::new(reads).make()?.save(file, |written, total| {
        if reported_at.elapsed() >= EXPORT_PROGRESS_INTERVAL {
            reported_at = Instant::now();
            eprintln!("wrote {} of {} MiB", written >> 20, total >> 20);
        }
    })?;

    // An error of the close does not matter: the database's files are removed next.
    let _ = database.store.close();
    Ok(())
}

/// Keeps a member from starting on the directory until the result is dropped.
fn lock(data_dir: &Path) -> Result<Option<File>> {
    let path = data_dir.join(LOCK);
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.with_context(|| format!("open {}", path.display()))?,
    };

    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(Errno::WOULDBLOCK) => {
            bail!("a member runs on {}: use `mechictl snapshot save`, or stop it first", data_dir.display())
        }
        locked => locked.map(|()| Some(file)).with_context(|| format!("lock {}", path.display())),
    }
}

/// A folder beside the new file; removed when dropped.
struct Scratch {
    path: PathBuf,
}

impl Scratch {
    /// Makes the folder.
    ///
    /// # Errors
    ///
    /// The new file exists already, or would be among the member's files.
    fn beside(arguments: &Arguments) -> Result<Self> {
        let Arguments { file, data_dir, wal_dir, .. } = arguments;
        let shown = file.display();
        ensure!(fs::symlink_metadata(file).is_err(), "{shown} exists: name a new file");

        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let parent = parent.canonicalize().with_context(|| format!("find the folder of {shown}"))?;
        let is_within = |own: &PathBuf| own.canonicalize().is_ok_and(|own| parent.starts_with(own));
        let is_in_member_folders = is_within(data_dir) || wal_dir.iter().any(is_within);
        ensure!(
            !is_in_member_folders,
            "{shown} is within the member's folders, which an export only reads: name another place"
        );

        let path = parent.join(format!("mechi-export-{}", folder::unique_name()));
        fs::DirBuilder::new().mode(0o700).create(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self { path })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}
