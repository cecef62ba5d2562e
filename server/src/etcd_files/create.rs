//! Makes a member's data directory with a first checkpoint.
//!
//! Everything is written to a temporary folder that is renamed at the end, so a data directory holds either a complete
//! member or none. A separate `--wal-dir` is the exception: it is written in place, and the next attempt removes what
//! an interrupted attempt has left there.

use super::database::Content;
use super::limits::QUEUED_BATCHES_MAX;
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{LOCK, WAL_DIR, folder, founders, wal_pair, wal_tag};
use crate::storage::store::SledStore;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk};
use mechi_core::recovery::restore::Filling;
use mechi_core::store::catalog::Sizes;
use mechi_core::store::entry::Entry;
use mechi_core::types::entry::HardState;
use mechi_core::types::{Index, Term};
use mechi_core::wal::record::Record;
use mechi_core::wal::{Wal, WalOptions, inspect};
use mechi_proto::etcdserverpb::Member;
use mechi_proto::mechipb::StateMeta;
use std::fs;
use std::io::ErrorKind;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;

/// A newly formatted file system has this folder in its root, and should still count as empty.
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
    /// # Errors
    ///
    /// A folder holds files. The message names its flag.
    pub fn check(&self) -> Result<()> {
        let leftover_wal = self.leftover_wal()?.map(|wal| wal_pair::real_path(wal.root()));
        let is_leftover_wal = |path: &Path| leftover_wal.as_ref() == Some(&wal_pair::real_path(path));

        check_empty(&self.data_dir, "data-dir", is_leftover_wal)?;
        if let Some(wal_dir) = &self.wal_dir {
            check_empty(wal_dir, "wal-dir", is_leftover_wal)?;
        }
        Ok(())
    }

    /// Returns the folder of `--wal-dir` if it was left behind by an unfinished import into this data directory.
    fn leftover_wal(&self) -> Result<Option<RealDisk>> {
        let Some(wal) = self.wal_dir.as_ref().filter(|folder| folder.is_dir()).map(RealDisk::new) else {
            return Ok(None);
        };

        // The WAL's file `pair` names its data directory. An import writes the path of the temporary folder there, and
        // the member's first start replaces it with the real path.
        let unfinished = Path::new(&wal_pair::real_path(&self.data_dir)).join(folder::UNFINISHED);
        let is_from_unfinished_import = match wal_pair::Tie::read(&wal, "") {
            Ok(Some(tie)) => Path::new(&tie.other) == unfinished,
            Ok(None) => folder::is_there(&unfinished)?,
            Err(_) => false,
        };
        if !is_from_unfinished_import {
            return Ok(None);
        }

        // An import writes no entry, so a WAL that has one belongs to a member that has run.
        for id in inspect::segments(&wal, "")? {
            let segment = inspect::read(&wal, "", id)?;
            let mut records = segment.batches.iter().flat_map(|batch| batch.records.iter().flatten());
            if records.any(|record| matches!(record, Record::Entry(_))) {
                return Ok(None);
            }
        }
        Ok(Some(wal))
    }

    /// Removes what an unfinished import has written.
    fn remove_leftovers(&self) -> Result<()> {
        // Remove the file `pair` last. It identifies the WAL as a leftover, which a retry needs if this removal is
        // interrupted.
        if let Some(wal) = self.leftover_wal()? {
            remove_wal_files(&wal, |name| name != wal_pair::FILE)?;
            remove_wal_files(&wal, |name| name == wal_pair::FILE)?;
        }

        let removal = own_files::remove(&RealDisk::new(&self.data_dir), Folder::Data, "", folder::UNFINISHED);
        ensure!(!removal.has_failed, "{} cannot be removed", self.data_dir.join(folder::UNFINISHED).display());
        Ok(())
    }

    /// Makes the data directory of a member, with the keys of `content`, the rest of `state`, and an empty WAL.
    ///
    /// # Errors
    ///
    /// The directory is not empty, is in use, or cannot be written. It then has no new member.
    pub fn fill(&self, identity: &Identity, content: &Content, state: &StateMeta) -> Result<()> {
        let data_disk = RealDisk::new(&self.data_dir);
        folder::ensure(&data_disk, &self.data_dir, "data directory")?;
        let shown = self.data_dir.display();
        let _lock = match data_disk.lock(LOCK) {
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
        data_disk.sync_dir("").context("sync the data directory")?;
        own_files::remove(&data_disk, Folder::Data, "", folder::UNFINISHED);
        Ok(())
    }

    /// Writes a whole member into the temporary `folder`.
    fn write(&self, folder: &Path, identity: &Identity, content: &Content, state: &StateMeta) -> Result<()> {
        let disk = RealDisk::new(folder).with_wal_dir(self.wal_dir.clone());
        folder::ensure(&disk, folder, "the folder")?;
        if let Some(log) = &self.wal_dir {
            folder::ensure(&disk, log, "the WAL's directory")?;
        }
        disk::ensure_dir(&disk, "member").context("create member")?;

        let store = SledStore::new(disk.clone(), folder::STORE_DIR);
        copy_records(content, &store)?.commit(&store, state.clone(), None)?;
        store.close()?;

        begin(&disk, identity, &state.members, Some((state.applied_index, state.applied_term)), state.applied_term)
    }
}

/// Reads the records of `content`, while another thread writes them to the empty `store`.
fn copy_records(content: &Content, store: &SledStore) -> Result<Filling> {
    let (batches_tx, batches) = mpsc::sync_channel::<Vec<Entry>>(QUEUED_BATCHES_MAX);
    let write = move || {
        let mut filling = Filling::new(Sizes::default());
        batches.iter().try_for_each(|entries| filling.add(store, &entries)).map(|()| filling)
    };

    thread::scope(|scope| {
        let writer = thread::Builder::new().name("import".into()).spawn_scoped(scope, write)?;
        let read = content.changes(move |entries| batches_tx.send(entries).context("the writer has failed"));

        // The writer's error comes first, since it also fails the reader.
        let filling = writer.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        read.map(|()| filling)
    })
}

/// Fails if `folder` holds anything but the leftovers of an interrupted import. A missing folder counts as empty. The
/// error names `flag`.
fn check_empty(folder: &Path, flag: &str, is_leftover_wal: impl Fn(&Path) -> bool) -> Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("read --{flag}={}", folder.display()))?,
    };

    for entry in entries {
        let name = entry?.file_name();
        if [LOST_AND_FOUND, LOCK, folder::UNFINISHED].iter().any(|known| name == *known) {
            continue;
        }

        let is_in_leftover_wal = is_leftover_wal(folder) && name.to_str().is_some_and(|name| Folder::Wal.owns(name));
        if !is_in_leftover_wal && !is_leftover_wal(&folder.join(&name)) {
            bail!("--{flag}={} is not empty: name a new folder", folder.display());
        }
    }
    Ok(())
}

/// Durably removes Mechi's own files from a WAL's folder, if `wanted` accepts their names.
fn remove_wal_files(wal: &RealDisk, wanted: impl Fn(&str) -> bool) -> Result<()> {
    let removal = own_files::remove_all(wal, Folder::Wal, "", wanted);
    ensure!(!removal.has_failed, "files in {} cannot be removed", wal.root().display());
    wal.sync_dir("")?;
    Ok(())
}

/// Writes the WAL, the list of founders and finally the identity of a new member. `base` is the last entry in the
/// member's first state, if it has one.
pub fn begin(
    disk: &RealDisk,
    identity: &Identity,
    members: &[Member],
    base: Option<(Index, Term)>,
    term: Term,
) -> Result<()> {
    // If an interrupted attempt has left a WAL, that WAL begins at the snapshot and must be opened from there.
    let existing_base = if wal_pair::has_log(disk, WAL_DIR)? { base } else { None };
    let options = WalOptions { new_tag: Some(wal_tag::random()), ..WalOptions::default() };
    let (mut log, _) = Wal::open(disk.clone(), WAL_DIR, options, existing_base)?;

    // A new log begins with a record of its base snapshot.
    let mut records = Vec::from_iter(base.map(|(index, term)| Record::Snapshot { index, term }));
    records.push(Record::HardState(HardState { term, vote: 0, commit: base.map_or(0, |(index, _)| index) }));
    log.append(&records)?;
    log.sync()?;
    log.mark()?;
    drop(log);

    let is_first_start = true;
    wal_pair::tie(disk, is_first_start)?;
    founders::store(disk, identity.cluster_id, members)?;
    failpoint!("takeover_mid_install");
    identity.store(disk)
}
