//! Makes a member's data directory with a first snapshot.
//!
//! Everything is written to a temporary folder and renamed at the end, so a data directory holds a complete member or
//! none.

use super::content::Content;
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{LOCK, SNAP_DIR, WAL_DIR, folder, founders, pair};
use anyhow::{Context, Result, bail};
use mechi_core::disk::{self, Disk};
use mechi_core::entry::HardState;
use mechi_core::snapshot::build::Builder;
use mechi_core::types::{Index, Term};
use mechi_core::wal::record::Record;
use mechi_core::wal::{Wal, WalOptions};
use mechi_proto::etcdserverpb::Member;
use mechi_proto::mechipb::StateMeta;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// What a new file system has in its root.
const LOST_AND_FOUND: &str = "lost+found";

/// Where a new member's files go.
#[derive(Clone, Debug)]
pub struct Place {
    /// The data directory; it may be missing.
    pub data_dir: PathBuf,
    /// The log's folder, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
}

impl Place {
    /// Checks that nothing would be replaced.
    ///
    /// - Errors: a folder holds files; the sentence names it.
    pub fn check(&self) -> Result<()> {
        for (folder, flag) in [(Some(&self.data_dir), "data-dir"), (self.wal_dir.as_ref(), "wal-dir")] {
            let Some(folder) = folder else { continue };
            let names = match fs::read_dir(folder) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                names => names.with_context(|| format!("read --{flag}={}", folder.display()))?,
            };
            for name in names {
                let name = name?.file_name();
                // The last two are left by an import that was interrupted.
                if name != LOST_AND_FOUND && name != LOCK && name != folder::UNFINISHED {
                    bail!("--{flag}={} is not empty: name a new folder", folder.display());
                }
            }
        }
        Ok(())
    }

    /// Makes the data directory of a member, with the keys of `content`, the rest of `state`, and an empty WAL.
    ///
    /// - Errors: a sentence with the cause; the data directory then has no member.
    pub fn fill(&self, identity: &Identity, content: &Content, state: &StateMeta) -> Result<()> {
        let whole = RealDisk::new(&self.data_dir);
        folder::ensure(&whole, &self.data_dir, "data directory")?;
        let shown = self.data_dir.display();
        let _lock = match whole.lock(LOCK) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("data directory {shown} is in use"),
            lock => lock.with_context(|| format!("write to data directory {shown}"))?,
        };
        self.check()?;
        let unfinished = self.data_dir.join(folder::UNFINISHED);
        let filled = remove(&unfinished).and_then(|()| self.write(&unfinished, identity, content, state));
        if filled.is_err() {
            // Report the original error, not that of the cleanup.
            let _ = remove(&unfinished);
        }
        filled.with_context(|| format!("fill data directory {shown}"))?;
        fs::rename(unfinished.join("member"), self.data_dir.join("member")).context("move the member to its place")?;
        whole.sync_dir("").context("sync the data directory")?;
        remove(&unfinished)
    }

    fn write(&self, folder: &Path, identity: &Identity, content: &Content, state: &StateMeta) -> Result<()> {
        let disk = RealDisk::new(folder).with_log_in(self.wal_dir.clone());
        folder::ensure(&disk, folder, "the folder")?;
        if let Some(log) = &self.wal_dir {
            folder::ensure(&disk, log, "the WAL's directory")?;
        }
        for path in ["member", SNAP_DIR] {
            disk::ensure_dir(&disk, path).with_context(|| format!("create {path}"))?;
        }
        let mut builder = Builder::new(disk.clone(), SNAP_DIR, identity.member_id, state.clone(), None);
        content.changes(|entries| Ok(builder.add(entries)?))?;
        builder.end()?;
        let manifest = builder.finish()?;
        begin(&disk, identity, &state.members, Some((manifest.index(), manifest.term())), manifest.term())
    }
}

/// Completes a member's directory whose snapshot, if it has one, ends at `base`. The identity is written last.
pub fn begin(
    disk: &RealDisk,
    identity: &Identity,
    members: &[Member],
    base: Option<(Index, Term)>,
    term: Term,
) -> Result<()> {
    // The WAL of an interrupted attempt already begins at the snapshot.
    let begun = if pair::has_log(disk, WAL_DIR)? { base } else { None };
    let (mut log, _) = Wal::open(disk.clone(), WAL_DIR, WalOptions::default(), begun)?;
    // A new log begins with a record of its base snapshot.
    let mut records = Vec::from_iter(base.map(|(index, term)| Record::Snapshot { index, term }));
    records.push(Record::HardState(HardState { term, vote: 0, commit: base.map_or(0, |(index, _)| index) }));
    log.append(&records)?;
    log.sync()?;
    log.mark()?;
    drop(log);
    pair::tie(disk, true)?;
    founders::store(disk, identity.cluster_id, members)?;
    failpoint!("takeover_mid_install");
    identity.store(disk)
}

fn remove(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}
