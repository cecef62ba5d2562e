//! Makes a member's data directory with a first snapshot.
//!
//! Everything is written to a temporary folder and renamed at the end, so a data directory holds a complete member or
//! none. The WAL of `--wal-dir` is written in place, so the next attempt removes what an interrupted one has left
//! there.

use super::content::Content;
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{LOCK, SNAP_DIR, WAL_DIR, folder, founders, pair, tag};
use anyhow::{Context, Result, bail, ensure};
use mechi_core::disk::own::{self, Folder};
use mechi_core::disk::{self, Disk};
use mechi_core::entry::HardState;
use mechi_core::snapshot::build::Builder;
use mechi_core::types::{Index, Term};
use mechi_core::wal::record::Record;
use mechi_core::wal::{Wal, WalOptions, inspect};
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
        let leftover_wal = self.leftover_wal()?.map(|wal| pair::place(wal.root()));
        let is_leftover_wal = |path: &Path| leftover_wal.as_ref() == Some(&pair::place(path));

        for (folder, flag) in [(Some(&self.data_dir), "data-dir"), (self.wal_dir.as_ref(), "wal-dir")] {
            let Some(folder) = folder else { continue };
            let names = match fs::read_dir(folder) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                names => names.with_context(|| format!("read --{flag}={}", folder.display()))?,
            };
            for name in names {
                let name = name?.file_name();
                // All but the first are left by an import that was interrupted.
                let is_expected = [LOST_AND_FOUND, LOCK, folder::UNFINISHED].iter().any(|known| name == *known)
                    || is_leftover_wal(folder) && name.to_str().is_some_and(|name| Folder::Wal.owns(name))
                    || is_leftover_wal(&folder.join(&name));
                if !is_expected {
                    bail!("--{flag}={} is not empty: name a new folder", folder.display());
                }
            }
        }
        Ok(())
    }

    /// The folder of `--wal-dir`, if it has no WAL but that of an unfinished import into this data directory.
    fn leftover_wal(&self) -> Result<Option<RealDisk>> {
        let Some(wal) = self.wal_dir.as_ref().filter(|folder| folder.is_dir()).map(RealDisk::new) else {
            return Ok(None);
        };

        // The first start of a finished member writes the path of the data directory itself into the file `pair`.
        let unfinished = Path::new(&pair::place(&self.data_dir)).join(folder::UNFINISHED);
        let is_of_unfinished = match pair::Tie::read(&wal, "") {
            Ok(Some(tie)) => Path::new(&tie.other) == unfinished,
            Ok(None) => folder::is_there(&unfinished)? && !tag::is_in(&wal, ""),
            Err(_) => false,
        };
        if !is_of_unfinished {
            return Ok(None);
        }

        for id in inspect::segments(&wal, "")? {
            let segment = inspect::read(&wal, "", id)?;
            let mut records = segment.batches.iter().flat_map(|batch| batch.records.iter().flatten());
            if records.any(|record| matches!(record, Record::Entry(_))) {
                return Ok(None);
            }
        }
        Ok(Some(wal))
    }

    /// Removes what an unfinished import has written. The files that prove whose the WAL is go last.
    fn remove_leftovers(&self) -> Result<()> {
        if let Some(wal) = self.leftover_wal()? {
            for is_proof in [false, true] {
                let removal = own::remove_all(&wal, Folder::Wal, "", |name| (name == pair::FILE) == is_proof);
                ensure!(!removal.has_failed, "files in {} cannot be removed", wal.root().display());
                wal.sync_dir("")?;
            }
        }

        let removal = own::remove(&RealDisk::new(&self.data_dir), Folder::Data, "", folder::UNFINISHED);
        ensure!(!removal.has_failed, "{} cannot be removed", self.data_dir.join(folder::UNFINISHED).display());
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
        let filled = self.remove_leftovers().and_then(|()| self.write(&unfinished, identity, content, state));
        if filled.is_err() {
            // Report the original error, not that of the cleanup.
            let _ = self.remove_leftovers();
        }
        filled.with_context(|| format!("fill data directory {shown}"))?;
        fs::rename(unfinished.join("member"), self.data_dir.join("member")).context("move the member to its place")?;
        whole.sync_dir("").context("sync the data directory")?;
        own::remove(&whole, Folder::Data, "", folder::UNFINISHED);
        Ok(())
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
