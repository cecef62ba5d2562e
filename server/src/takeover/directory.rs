//! The files of a takeover: the fence, etcd's files that are moved aside, and the *states* (snapshots that were
//! converted from etcd's data).
//!
//! The *fence* is a file whose mere presence keeps etcd from starting. It contains a [`Record`] with the member's
//! *standing*: the summary of its log and its votes that it publishes to the others. The directory goes through these
//! stages:
//!
//! | stage | the record | `member/` |
//! | --- | --- | --- |
//! | before the fence | none | etcd's |
//! | [`Directory::fence`] is under way | without a standing | etcd's, or already moved to [`KEPT`] |
//! | fenced | with a standing | missing, or partly written by [`Directory::install`] |
//! | installed | with a standing, and `is_installed` | Mechi's |
//!
//! A kill between any two operations leaves a directory that the next start continues with. A start undoes an
//! unfinished fence, and repeats an unfinished installation.

use super::decide::{Log, Standing};
use crate::config::{Config, data_dir};
use crate::etcd_files::create;
use crate::failpoint::failpoint;
use crate::member::bootstrap::Bootstrap;
use crate::platform;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder::{self, is_there};
use crate::storage::recovery::small_files::ADVERTISED;
use crate::storage::recovery::{LOCK, SNAP_DIR, WAL_DIR, identity, wal_pair};
use anyhow::{Context, Result, bail, ensure};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, join};
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::types::Index;
use mechi_etcd::directory::{DATABASE, WAL};
use mechi_etcd::wal::{self, Ending};
use rustix::fs::{Access, FlockOperation, access, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The name of the folder to which etcd's files are moved. There is one in the data directory, and one in a separate
/// `--wal-dir`.
pub(super) const KEPT: &str = data_dir::ETCD_BACKUP_DIR;

/// The folder of the states. It contains their chunks, a manifest and a list of records for each state, and the
/// *preparation*: the records that were converted in advance.
pub(super) const STATES: &str = data_dir::UNFINISHED_TAKEOVER_DIR;

/// The file in [`STATES`] that says which members had equal keys under etcd.
pub(super) const EVIDENCE: &str = "evidence";

const MEMBER: &str = "member";

/// The first line of the fence.
const NOTICE: &str = "Mechi takes this member over from etcd. This file keeps etcd from starting: do not delete it.";

/// The name of the fence. etcd 3.4 to 3.7 exit before they open a file if their data directory has it.
pub(super) fn fence_file() -> &'static str {
    "proxy"
}

/// The content of the fence.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    /// `None` while etcd's files are being moved.
    pub(super) standing: Option<Standing>,
    /// Whether the installation of Mechi's own files has finished. They may have been removed since.
    pub(super) is_installed: bool,
}

impl Record {
    /// The record of a fenced member, before Mechi's files are installed.
    pub(super) fn unfinished(standing: &Standing) -> Self {
        Self { standing: Some(standing.clone()), is_installed: false }
    }

    fn encode(&self) -> Result<String> {
        encode(NOTICE, self)
    }
}

/// The three lines of a small file: a notice for operators, the `content` as JSON, and its CRC.
pub(super) fn encode(notice: &str, content: &impl Serialize) -> Result<String> {
    let json = serde_json::to_string(content)?;
    Ok(format!("{notice}\n{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes())))
}

/// Reads the content of a file that [`encode`] has made.
pub(super) fn decode<T: DeserializeOwned>(text: &str) -> Result<T> {
    let [_, json, crc] = text.lines().collect::<Vec<_>>()[..] else { bail!("it is damaged") };
    ensure!(u32::from_str_radix(crc, 16) == Ok(crc32c::crc32c(json.as_bytes())), "it is damaged");
    serde_json::from_str(json).context("another version wrote it")
}

/// The name of the manifest of a state.
pub(super) fn state_file(state: u64) -> String {
    format!("{state:016x}.state")
}

/// The name of the file that lists a state's records. The chunks may also contain compacted records, which it omits.
pub(super) fn retained_file(state: u64) -> String {
    format!("{state:016x}.records")
}

/// A data directory with its `--wal-dir`.
#[derive(Clone)]
pub(super) struct Directory {
    pub(super) disk: RealDisk,
}

impl Directory {
    pub(super) fn new(config: &Config) -> Self {
        Self { disk: RealDisk::new(&config.data_dir).with_wal_dir(config.wal_dir.clone()) }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.disk.root().join(name)
    }

    pub(super) fn has(&self, name: &str) -> Result<bool> {
        is_there(&self.path(name))
    }

    /// Whether `member/` is etcd's.
    pub(super) fn is_etcds(&self) -> Result<bool> {
        Ok(self.has(DATABASE)? && !folder::is_own(&self.disk)?)
    }

    /// The folder of `--wal-dir`; `None` if the WAL is in its default place, where it moves together with `member/`.
    fn separate_wal(&self) -> Option<PathBuf> {
        let folder = self.disk.resolve(WAL_DIR);
        if wal_pair::real_path(&folder) == wal_pair::real_path(&self.path(WAL)) { None } else { Some(folder) }
    }

    /// The folder of etcd's WAL, before or after the fence.
    pub(super) fn etcd_wal(&self, is_fenced: bool) -> PathBuf {
        if !is_fenced {
            return self.disk.resolve(WAL_DIR);
        }
        match self.separate_wal() {
            Some(folder) => folder.join(KEPT),
            None => self.path(KEPT).join(WAL),
        }
    }

    /// The folders in which a [`KEPT`] subfolder is created: the data directory, and a separate `--wal-dir`.
    fn kept_parents(&self) -> impl Iterator<Item = PathBuf> {
        [self.disk.root().to_owned()].into_iter().chain(self.separate_wal())
    }

    /// Locks the data directory against a second takeover. It locks the folder itself, so it creates no file.
    pub(super) fn lock(&self) -> Result<File> {
        let shown = self.disk.root().display();
        let folder = File::open(self.disk.root()).with_context(|| format!("open data directory {shown}"))?;
        match flock(&folder, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                bail!(
                    "data directory {shown} is in use by another process. If that is `mechi prepare`, let it end. If \
                     it is a member that waits for the others, it prepares itself: leave it running"
                )
            }
            locked => locked.map(|()| folder).with_context(|| format!("lock data directory {shown}")),
        }
    }

    /// Checks that etcd's files are where the flags say, and can be moved aside.
    pub(super) fn check(&self) -> Result<()> {
        let wal = self.disk.resolve(WAL_DIR);
        ensure!(
            folder::has_etcd_wal(&wal)?,
            "{} holds no WAL of etcd: give the --wal-dir that etcd has. After a restore without that flag, repeat \
             the restore with it",
            wal.display()
        );

        self.check_movable()?;
        self.check_writable()?;

        // The fence may overwrite the record of an earlier takeover, but nothing else that has its name.
        let fence = self.path(fence_file());
        let is_free = !is_there(&fence)? || self.record()?.is_some();
        ensure!(is_free, "a takeover needs the name {}: move that away", fence.display());
        Ok(())
    }

    /// Checks that a rename of `member/` moves all of etcd's files.
    fn check_movable(&self) -> Result<()> {
        let member = self.path(MEMBER);
        ensure!(
            !is_link_or_mount(&member)?,
            "{} is a link or a mount point, and cannot be moved aside: make it a folder of the data directory",
            member.display()
        );

        // A mount inside `member/` would return at the next reboot, and hide the files that Mechi has put there.
        let inside = fs::read_dir(&member)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        for path in inside.into_iter().chain([self.path(DATABASE)]) {
            ensure!(
                !is_link_or_mount(&path)?,
                "{} is a link or a mount point, and cannot be moved aside with etcd's files. For a WAL on a disk of \
                 its own, stop etcd, mount that disk outside of {}, remove the link or the empty folder, and name the \
                 new place with --wal-dir, which etcd takes too",
                path.display(),
                member.display()
            );
        }
        Ok(())
    }

    /// Checks that this user may write to every path that the takeover will change.
    fn check_writable(&self) -> Result<()> {
        let mut paths: Vec<PathBuf> = self.kept_parents().collect();
        paths.push(self.path(MEMBER));
        if self.has(LOCK)? {
            paths.push(self.path(LOCK));
        }

        for path in paths {
            access(&path, Access::WRITE_OK).with_context(|| format!("write to {}", path.display()))?;
        }
        Ok(())
    }

    /// Reads the fence's record. Returns `None` if the record is obsolete, because its takeover has finished and
    /// `member/` has since been replaced with a restored etcd snapshot.
    pub(super) fn current_record(&self) -> Result<Option<Record>> {
        let Some(record) = self.record()? else { return Ok(None) };
        let is_replaced = record.is_installed && self.is_etcds()? && self.is_restored_after(&record);
        Ok(if is_replaced { None } else { Some(record) })
    }

    /// Whether etcd's WAL was created by a snapshot restore after the takeover that `record` describes.
    fn is_restored_after(&self, record: &Record) -> bool {
        let read = wal::read_as(&self.disk.resolve(WAL_DIR), Index::MAX, Ending::AnyRecord, &mut |_| {});
        let Ok(found) = read else { return false };

        let has_run = found.term > wal::RESTORE_TERM;
        let end = (found.term_at(found.last).unwrap_or(0), found.last);
        let has_same_end = record.standing.as_ref().is_some_and(|standing| standing.log.last == end);
        let is_recorded_wal = has_run && has_same_end;
        found.is_restored && !is_recorded_wal
    }

    /// Renames a file or folder to `NAME.1`, `NAME.2` or the next unused number, and returns the new path.
    fn set_aside(&self, path: &Path) -> Result<PathBuf> {
        let mut number = 1;
        while is_there(&path.with_extension(number.to_string()))? {
            number += 1;
        }

        let aside = path.with_extension(number.to_string());
        fs::rename(path, &aside).with_context(|| format!("move {} to {}", path.display(), aside.display()))?;
        self.disk.sync_path(path.parent().unwrap_or(path))?;
        Ok(aside)
    }

    /// Sets the folder of the states aside if this user can neither use nor delete it, as after a preparation by root.
    pub(super) fn evict_foreign_states(&self) -> Result<()> {
        let folder = self.path(STATES);
        if self.has(STATES)? && access(&folder, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).is_err() {
            let folder = self.set_aside(&folder)?.display().to_string();
            tracing::warn!(folder, "the preparation is set aside, since it is another user's: delete it");
        }
        Ok(())
    }

    /// Reads the fence; `None` if there is none.
    pub(super) fn record(&self) -> Result<Option<Record>> {
        use ErrorKind::{IsADirectory, NotADirectory, NotFound};
        let path = self.path(fence_file());
        let record = match fs::read_to_string(&path) {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | IsADirectory) => return Ok(None),
            text => text.map_err(anyhow::Error::from).and_then(|text| decode::<Record>(&text)),
        };
        record.map(Some).with_context(|| format!("read {}, the record of a takeover from etcd", path.display()))
    }

    /// Replaces the record; durable when it returns.
    pub(super) fn store(&self, record: &Record) -> Result<()> {
        let text = record.encode()?;
        disk::write_atomic(&self.disk, fence_file(), text.as_bytes()).context("write the record of the takeover")
    }

    /// Makes the directory unusable for etcd, and records `standing`.
    ///
    /// The caller must have held the lock of etcd's database since before it read the log.
    pub(super) fn fence(&self, standing: &Standing) -> Result<()> {
        for earlier in self.kept_parents().map(|folder| folder.join(KEPT)) {
            if is_there(&earlier)? {
                let folder = self.set_aside(&earlier)?.display().to_string();
                tracing::warn!(folder, "etcd's files of an earlier takeover were renamed, and can be deleted");
            }
        }

        self.store(&Record::default())?;

        // An etcd that is already waiting for its database lock has passed its check for the fence file. Move the WAL
        // away, so that such an etcd cannot continue the log.
        if let Some(wal) = self.separate_wal() {
            folder::ensure(&self.disk, &wal.join(KEPT), "the folder")?;
            self.move_wal(&wal, &wal.join(KEPT))?;
        }
        folder::ensure(&self.disk, &self.path(KEPT), "the folder")?;
        self.move_names(self.disk.root(), &self.path(KEPT), [MEMBER.to_owned()])?;
        failpoint!("takeover_mid_fence");

        self.store(&Record::unfinished(standing))
    }

    /// Undoes an interrupted [`Self::fence`]. This is safe, because a member publishes its fence only once it is
    /// complete.
    pub(super) fn unfence(&self) -> Result<()> {
        if self.has(&join(KEPT, MEMBER))? {
            self.move_names(&self.path(KEPT), self.disk.root(), [MEMBER.to_owned()])?;
        }
        let wal = self.disk.resolve(WAL_DIR);
        if is_there(&wal.join(KEPT))? {
            self.move_wal(&wal.join(KEPT), &wal)?;
            remove_empty_folder(&wal.join(KEPT))?;
        }

        // Keep the fence unless etcd's files are back. Without them, etcd or Mechi would start as an empty member.
        ensure!(
            self.has(DATABASE)? && folder::has_etcd_wal(&wal)?,
            "an interrupted takeover has moved etcd's files to {KEPT}, and they are not found: start with the \
             --data-dir and --wal-dir that etcd had"
        );

        // The fence goes last, when the moves are durable.
        remove_empty_folder(&self.path(KEPT))?;
        self.disk.sync_path(&wal)?;
        self.disk.sync_dir("")?;
        disk::remove(&self.disk, fence_file())?;
        Ok(self.disk.sync_dir("")?)
    }

    /// Moves the files of etcd's WAL. Their folder stays, since it may be a mount point.
    fn move_wal(&self, from: &Path, to: &Path) -> Result<()> {
        let mut names = RealDisk::new(from).list("")?;
        let is_spare = |name: &str| name == "0.tmp" || name == "1.tmp";
        names.retain(|name| name.ends_with(".wal") || name.ends_with(".wal.broken") || is_spare(name));
        self.move_names(from, to, names)
    }

    /// Durably moves files or folders from one folder to another.
    fn move_names(&self, from: &Path, to: &Path, names: impl IntoIterator<Item = String>) -> Result<()> {
        for name in names {
            let old = from.join(&name);
            let new = to.join(&name);
            fs::rename(&old, &new).with_context(|| format!("move {} to {}", old.display(), new.display()))?;
        }
        self.disk.sync_path(to)?;
        Ok(self.disk.sync_path(from)?)
    }

    /// Whether a state is complete on this disk.
    pub(super) fn holds(&self, state: u64) -> Result<bool> {
        self.has(&join(STATES, &state_file(state)))
    }

    /// Removes the folder of the states, with the preparation and the evidence.
    pub(super) fn remove_states(&self) -> Result<()> {
        self.remove_evidence()?;
        let removal = own_files::remove(&self.disk, Folder::Data, "", STATES);
        ensure!(!removal.has_failed, "{} cannot be removed", self.path(STATES).display());
        Ok(())
    }

    fn remove_evidence(&self) -> Result<()> {
        for name in [EVIDENCE.to_owned(), format!("{EVIDENCE}.tmp")] {
            disk::remove(&self.disk, &join(STATES, &name)).with_context(|| format!("remove {name} in {STATES}"))?;
        }
        Ok(())
    }

    /// Makes the member's own files, and completes the record. It can be repeated after a kill.
    ///
    /// The member begins with the state of `log` if its `standing` holds that state, and otherwise without data.
    /// `install_database` gets the id of that state, or `None`.
    pub(super) fn install(
        &self,
        config: &Config,
        standing: &Standing,
        log: &Log,
        ids: &Bootstrap,
        install_database: impl FnOnce(Option<u64>) -> Result<()>,
    ) -> Result<()> {
        self.remove_evidence()?;

        // The identity file is written last, so if it exists, all other files are complete.
        if !self.has(identity::PATH)? {
            self.make_member_folders()?;
            let base = if standing.holds(log.state) {
                install_database(Some(log.state))?;
                self.install_state(log)?;
                let (term, index) = log.last;
                Some((index, term))
            } else {
                install_database(None)?;
                disk::ensure_dir(&self.disk, SNAP_DIR)?;
                None
            };
            create::begin(&self.disk, &ids.identity, &ids.members, base, log.term)?;
        }

        // etcd ignores --initial-advertise-peer-urls after its first start, so the flag may be outdated. Record its
        // URLs as already advertised. Otherwise the member would conclude that it has moved, and publish them.
        let urls: String = config.advertise_peer_urls.iter().map(|url| format!("{url}\n")).collect();
        disk::write_atomic(&self.disk, ADVERTISED, urls.as_bytes())?;

        own_files::remove(&self.disk, Folder::Data, "", STATES);
        self.store(&Record { standing: Some(standing.clone()), is_installed: true })
    }

    /// Creates `member/` and the WAL's folder. Fails if that folder holds another member's WAL.
    fn make_member_folders(&self) -> Result<()> {
        let wal = self.disk.resolve(WAL_DIR);
        let tie = wal_pair::Tie::read(&self.disk, WAL_DIR)?;
        let is_own = tie.is_none_or(|tie| tie.other == wal_pair::real_path(self.disk.root()));
        ensure!(
            is_own && !folder::has_etcd_wal(&wal)?,
            "{} holds another member's WAL: correct --wal-dir",
            wal.display()
        );

        folder::ensure(&self.disk, &self.path(MEMBER), "the folder")?;
        folder::ensure(&self.disk, &wal, "the WAL's directory")?;
        Ok(())
    }

    /// Deletes all states except that of `log`, and renames their folder to become the member's snapshot folder.
    fn install_state(&self, log: &Log) -> Result<()> {
        let name = state_file(log.state);
        if self.holds(log.state)? {
            let manifest = Manifest::decode(&disk::read(&self.disk, &join(STATES, &name))?, &name)?;
            let needed: BTreeSet<_> = manifest.chunks.iter().map(|chunk| chunk.name()).chain([name.clone()]).collect();
            own_files::remove_all(&self.disk, Folder::Takeover, STATES, |other| !needed.contains(other));
            self.disk.sync_dir(STATES)?;
            fs::rename(self.path(STATES), self.path(SNAP_DIR))?;
        }

        // The manifest gets the name of a snapshot.
        let (term, index) = log.last;
        let old = join(SNAP_DIR, &name);
        let new = join(SNAP_DIR, &manifest::name(index, term));
        if self.has(&old)? {
            fs::rename(self.path(&old), self.path(&new))?;
        }
        ensure!(self.has(&new)?, "{}", self.lost_files_message());

        for folder in [SNAP_DIR, MEMBER, ""] {
            self.disk.sync_dir(folder)?;
        }
        Ok(())
    }

    /// The refusal of a directory that has lost files in the middle of a takeover.
    pub(super) fn lost_files_message(&self) -> String {
        format!(
            "data directory {} has lost {} or files in {STATES} during its takeover from etcd: put them back. \
             {REPLACE}. If no cluster serves, stop all members, and follow `mechi import --help` with the folders \
             {KEPT}",
            self.disk.root().display(),
            fence_file()
        )
    }
}

/// Removes a folder that must be empty or missing.
fn remove_empty_folder(folder: &Path) -> Result<()> {
    match fs::remove_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", folder.display())),
    }
}

/// Whether a path is a symbolic link or a mount point, including a bind mount within one file system.
fn is_link_or_mount(path: &Path) -> Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let parent = fs::metadata(path.parent().unwrap_or(path))?;

    // Compare devices only for folders. In an overlay file system, a file's device can differ without any mount.
    let is_on_other_device = metadata.is_dir() && metadata.dev() != parent.dev();
    Ok(metadata.is_symlink() || platform::is_mount_root(path) || is_on_other_device)
}

/// The advice for a member whose files are of no use.
pub(super) const REPLACE: &str = "If the other members serve as mechi, run `mechictl member replace` for this one, \
    move its data directory aside, and start it as that command prints";

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"{"standing":{"cluster":9,"log":{"member":1,"members":[{"id":1,"name":"a","peer_urls":[],
        "is_learner":false}],"removed":[4],"last":[2,7],"commit":6,"term":3,"keys":[5,8],"state":77},"stage":"Fenced",
        "promised":{"round":1,"owner":1},"accepted":null,"decided":null},"is_installed":false}"#;

    #[test]
    fn a_record_of_the_first_format_is_read_and_a_changed_digit_is_detected() {
        let json: String = SAMPLE.split_whitespace().collect();
        let text = format!("{NOTICE}\n{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes()));
        assert_eq!(decode::<Record>(&text).unwrap().encode().unwrap(), text);
        assert!(decode::<Record>(&text.replace("77", "78")).is_err());
        assert!(decode::<Record>("").is_err());
    }

    #[test]
    fn a_fence_that_was_interrupted_after_any_move_is_undone() {
        let files = ["wal/0-0.wal", "wal/1-9.wal", "data/member"];
        for moved in 0..=files.len() {
            let home = tempfile::tempdir().unwrap();
            let at = |name: &str| home.path().join(name);
            let disk = RealDisk::new(at("data")).with_wal_dir(Some(at("wal")));
            let directory = Directory { disk };
            ["wal", "data/member/snap"].iter().for_each(|folder| fs::create_dir_all(at(folder)).unwrap());
            [files[0], files[1], "data/member/snap/db"].iter().for_each(|file| fs::write(at(file), "").unwrap());
            directory.store(&Record::default()).unwrap();
            for file in &files[..moved] {
                let (folder, name) = file.split_once('/').unwrap();
                fs::create_dir_all(at(folder).join(KEPT)).unwrap();
                fs::rename(at(file), at(folder).join(KEPT).join(name)).unwrap();
            }
            directory.unfence().unwrap();
            directory.check().unwrap();
            assert!(files.iter().all(|file| at(file).exists()), "{moved}");
        }
    }
}
