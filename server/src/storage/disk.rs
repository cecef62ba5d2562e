//! The real disk: implements the core's [`Disk`] with the operating system's files.
//!
//! Callers name files by their paths in the data directory. Only [`RealDisk::resolve`] knows that `--wal-dir` may put
//! the WAL elsewhere. New files and folders are private to their owner.

pub use super::file::RealFile;

use super::file::PAGE_BYTES;
use super::layout::WAL_DIR;
use crate::platform;
use mechi_bulk::{Steps, give_way};
use mechi_core::disk::sectors;
use mechi_core::disk::{self, Disk};
use rustix::fs::{FlockOperation, flock};
use rustix::io::retry_on_intr;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The prefix of the name under which NFS keeps a removed file until it is closed.
const NFS_REMOVED_PREFIX: &str = ".nfs";

/// The files below one real directory, and those of its WAL. Several threads may use clones of it.
#[derive(Clone, Debug)]
pub struct RealDisk {
    tree: Arc<Tree>,
}

#[derive(Clone, Debug)]
struct Tree {
    root: PathBuf,
    /// The folder of `--wal-dir`, if it is set. Paths under [`WAL_DIR`] then resolve to this folder.
    wal_folder: Option<PathBuf>,
    /// Whether a sync waits for the disk; with `--unsafe-no-fsync` it does nothing.
    syncs: bool,
    /// Splits the writes of large files into small, synced steps.
    steps: Arc<Steps>,
}

/// A locked file; closing it releases the lock.
#[derive(Debug)]
pub struct RealLock {
    _file: File,
}

impl RealDisk {
    /// Uses the existing directory `root` as the root of all paths.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let tree = Tree { root: root.into(), wal_folder: None, syncs: true, steps: Arc::default() };
        Self { tree: Arc::new(tree) }
    }

    /// Puts [`WAL_DIR`] into `folder`; `None` leaves it below the root.
    pub fn with_wal_dir(mut self, folder: Option<PathBuf>) -> Self {
        Arc::make_mut(&mut self.tree).wal_folder = folder;
        self
    }

    /// Sets whether syncs wait for the disk. Without syncs, writes survive a crash of the process, but a power cut may
    /// lose them.
    pub fn with_syncs(mut self, syncs: bool) -> Self {
        Arc::make_mut(&mut self.tree).syncs = syncs;
        self
    }

    /// The root directory.
    pub fn root(&self) -> &Path {
        &self.tree.root
    }

    /// Whether syncs wait for the disk.
    pub fn syncs(&self) -> bool {
        self.tree.syncs
    }

    /// Whether the WAL has a folder of its own outside the root.
    pub fn has_separate_wal_dir(&self) -> bool {
        self.tree.wal_folder.is_some()
    }

    /// The real path of `path`.
    pub fn resolve(&self, path: &str) -> PathBuf {
        let below_wal = path.strip_prefix(WAL_DIR).filter(|rest| rest.is_empty() || rest.starts_with('/'));
        let (folder, path) = match (&self.tree.wal_folder, below_wal) {
            (Some(wal_folder), Some(rest)) => (wal_folder, rest.trim_start_matches('/')),
            _ => (&self.tree.root, path),
        };

        // Joining an empty path would leave a trailing slash in error texts.
        if path.is_empty() { folder.clone() } else { folder.join(path) }
    }

    /// Syncs the file or folder at a real path, which may lie outside the root.
    pub fn sync_path(&self, path: &Path) -> io::Result<()> {
        if self.tree.syncs { File::open(path)?.sync_all() } else { Ok(()) }
    }

    /// Drops the first `bytes` of a file from the page cache. Pages that are not synced yet stay, and errors are
    /// ignored.
    pub fn uncache_beginning(&self, path: &str, bytes: u64) {
        let Ok(file) = File::open(self.resolve(path)) else { return };
        if let Some(bytes) = NonZeroU64::new(bytes.next_multiple_of(PAGE_BYTES as u64)) {
            platform::uncache(&file, 0, Some(bytes));
        }
    }

    /// Opens a file with readahead disabled. Readahead would cache pages after the end of the WAL, which makes the
    /// WAL's small writes slower.
    pub fn open_without_readahead(&self, path: &str) -> io::Result<RealFile> {
        let file = self.open(path)?;
        file.disable_readahead();
        Ok(file)
    }

    /// Opens a file for reading only, which also works on a read-only disk.
    pub fn open_to_read(&self, path: &str) -> io::Result<RealFile> {
        let file = File::open(self.resolve(path)).map_err(|error| disk::context(error, "open", path))?;
        Ok(self.wrap(file, path))
    }

    fn wrap(&self, file: File, path: &str) -> RealFile {
        RealFile::new(file, path, self.tree.syncs, self.tree.steps.clone())
    }
}

impl Disk for RealDisk {
    type File = RealFile;
    type Lock = RealLock;

    fn create(&self, path: &str) -> io::Result<RealFile> {
        let options = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).to_owned();
        let file = options.open(self.resolve(path)).map_err(|error| disk::context(error, "create", path))?;
        Ok(self.wrap(file, path))
    }

    fn open(&self, path: &str) -> io::Result<RealFile> {
        let opened = OpenOptions::new().read(true).write(true).open(self.resolve(path));
        let file = opened.map_err(|error| disk::context(error, "open", path))?;
        Ok(self.wrap(file, path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.resolve(from), self.resolve(to)).map_err(|error| disk::context(error, "rename", from))
    }

    fn unlink(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.resolve(path)).map_err(|error| disk::context(error, "remove", path))
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        let created = DirBuilder::new().mode(0o700).create(self.resolve(path));
        created.map_err(|error| disk::context(error, "create directory", path))
    }

    fn remove_dir(&self, path: &str) -> io::Result<()> {
        fs::remove_dir(self.resolve(path)).map_err(|error| disk::context(error, "remove directory", path))
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.sync_path(&self.resolve(path)).map_err(|error| disk::context(error, "sync directory", path))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.resolve(path)).map_err(|error| disk::context(error, "list", path))? {
            let name = entry.map_err(|error| disk::context(error, "list", path))?.file_name();
            // Mechi's own names are all UTF-8, so any other name belongs to another program.
            let Ok(name) = name.into_string() else { continue };
            if !name.starts_with(NFS_REMOVED_PREFIX) {
                names.push(name);
            }
        }

        names.sort_unstable();
        Ok(names)
    }

    fn give_way(&self) {
        give_way();
    }

    fn uncache(&self, path: &str) {
        if let Ok(file) = File::open(self.resolve(path)) {
            platform::uncache(&file, 0, None);
        }
    }

    fn report_failed_cleanup(&self, error: &io::Error) {
        tracing::warn!(dir = %self.root().display(), %error, "a file that is no longer needed cannot be deleted");
    }

    fn lock(&self, path: &str) -> io::Result<RealLock> {
        // The lock file is the first file that a start opens for writing, so a read-only disk fails here. The error
        // names the real path, so that the operator can tell which disk it is.
        let real_path = self.resolve(path);
        let shown = real_path.display().to_string();
        let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(real_path);
        let file = opened.map_err(|error| disk::context(error, "open", &shown))?;

        retry_on_intr(|| flock(&file, FlockOperation::NonBlockingLockExclusive))
            .map_err(|error| disk::context(error.into(), "lock", &shown))?;
        Ok(RealLock { _file: file })
    }
}

/// Turns the error for a lost file or folder into `None`.
///
/// Any other error, such as a lack of permission or of descriptors, may hide intact data, and so remains an error.
pub(super) fn unless_lost<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if is_lost(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// Whether `error` means that a file or folder is gone, or that the drive cannot read it.
pub(super) fn is_lost(error: &io::Error) -> bool {
    let gone = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory, io::ErrorKind::IsADirectory];
    gone.contains(&error.kind()) || sectors::is_unreadable(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::disk::File as _;
    use mechi_core::types::entry::{Entry, EntryKind};
    use mechi_core::wal::record::Record;
    use mechi_core::wal::{Wal, WalOptions};
    use std::io::ErrorKind;
    use std::os::unix::fs::PermissionsExt;

    fn disk() -> (tempfile::TempDir, RealDisk) {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path());
        (dir, disk)
    }

    #[test]
    fn a_file_that_nfs_holds_until_it_is_closed_is_not_listed() {
        let (dir, disk) = disk();
        for name in [".nfs00000000000c0a1f00000001", "a.chunk"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(disk.list("").unwrap(), ["a.chunk"]);
    }

    #[test]
    fn is_readable_by_its_owner_alone() {
        let (dir, disk) = disk();
        disk.create_dir("member").unwrap();
        disk.create("member/file").unwrap();
        let mode = |path| fs::metadata(dir.path().join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("member"), mode("member/file")), (0o700, 0o600));
    }

    #[test]
    fn keeps_what_is_written_at_any_offset_and_reads_short_only_at_the_end() {
        let (_dir, disk) = disk();
        let file = disk.create("file").unwrap();
        file.allocate(4096).unwrap();
        file.allocate(1024).unwrap();
        assert_eq!(file.len().unwrap(), 4096);
        file.write_at(b"end", 4095).unwrap();
        file.sync().unwrap();
        let mut buffer = [1; 8];
        assert_eq!(disk.open("file").unwrap().read_at(&mut buffer, 4094).unwrap(), 4);
        assert_eq!(&buffer[..4], b"\0end");
        assert_eq!(disk.create("file").unwrap_err().kind(), ErrorKind::AlreadyExists);
    }

    #[test]
    fn a_space_filled_by_writing_reads_as_zeros() {
        let (_dir, disk) = disk();
        let file = disk.create("file").unwrap();
        file.write_at(b"begin", 0).unwrap();
        let plain = fs::File::options().write(true).open(disk.resolve("file")).unwrap();
        crate::storage::file::write_zeros(&plain, 5, 100_000).unwrap();
        let bytes = disk::read(&disk, "file").unwrap();
        assert_eq!((bytes.len(), &bytes[..5]), (100_000, &b"begin"[..]));
        assert!(bytes[5..].iter().all(|&byte| byte == 0));
    }

    #[test]
    fn a_lock_is_exclusive_until_it_is_dropped() {
        let (_dir, disk) = disk();
        let lock = disk.lock("lock").unwrap();
        assert_eq!(disk.lock("lock").unwrap_err().kind(), ErrorKind::WouldBlock);
        drop(lock);
        disk.lock("lock").unwrap();
    }

    #[test]
    fn without_syncs_nothing_waits_for_the_disk() {
        let (dir, disk) = disk();
        // The system refuses to sync these two, so an error shows that it was asked to.
        std::os::unix::fs::symlink("/dev/null", dir.path().join("file")).unwrap();
        std::os::unix::fs::symlink("/proc", dir.path().join("folder")).unwrap();
        let sync = |disk: &RealDisk| [disk.open("file").unwrap().sync().is_ok(), disk.sync_dir("folder").is_ok()];
        assert_eq!(sync(&disk), [false, false]);
        assert_eq!(sync(&disk.with_syncs(false)), [true, true]);
    }

    #[test]
    fn a_log_with_a_folder_of_its_own_is_found_there_and_nothing_else_is() {
        let (dir, _) = disk();
        let log = dir.path().join("log");
        let disk = RealDisk::new(dir.path().join("data")).with_wal_dir(Some(log.clone()));
        let below = |path: &str| dir.path().join("data").join(path);
        for (path, wanted) in [
            (WAL_DIR, log.clone()),
            ("member/wal/0000000000000001.wal", log.join("0000000000000001.wal")),
            ("member/wallet", below("member/wallet")),
            ("member/snap", below("member/snap")),
            ("member", below("member")),
        ] {
            assert_eq!(disk.resolve(path), wanted, "{path}");
        }
    }

    #[test]
    fn carries_the_log_through_a_restart() {
        let (_dir, disk) = disk();
        let options = WalOptions { segment_bytes: 8192, reserve_segments: 1, ..WalOptions::default() };
        let entry = |index| {
            let data = vec![index as u8; 3000].into();
            Record::Entry(Entry { index, term: 1, kind: EntryKind::Normal, data })
        };
        let (mut wal, recovered) = Wal::open(disk.clone(), "wal", options, None).unwrap();
        assert_eq!((recovered.boot, recovered.last_index), (1, 0));
        for index in 1..=10 {
            wal.append(&[entry(index)]).unwrap();
            wal.sync().unwrap();
        }
        // The WAL may be closed by another thread than the one that opened it.
        let closed = std::thread::spawn(move || wal.close_clean(10)).join().unwrap();
        closed.unwrap();
        let (_wal, recovered) = Wal::open(disk, "wal", options, None).unwrap();
        assert_eq!((recovered.boot, recovered.last_index, recovered.clean), (2, 10, Some(10)));
        assert!(recovered.entries.iter().all(|found| Record::Entry(found.clone()) == entry(found.index)));
    }

    #[test]
    fn renames_removes_and_lists() {
        let (_dir, disk) = disk();
        disk::ensure_dir(&disk, "d").unwrap();
        disk::ensure_dir(&disk, "d").unwrap();
        disk::write_atomic(&disk, "d/b", b"1").unwrap();
        disk::write_atomic(&disk, "d/b", b"2").unwrap();
        disk.rename("d/b", "d/a").unwrap();
        disk.create("d/c").unwrap();
        assert_eq!(disk.list("d").unwrap(), ["a", "c"]);
        assert_eq!(disk::read(&disk, "d/a").unwrap(), b"2");
        assert!(disk.remove_dir("d").is_err());
        disk.unlink("d/a").unwrap();
        disk.unlink("d/c").unwrap();
        disk.remove_dir("d").unwrap();
        let error = disk.open("d/a").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        assert!(error.to_string().starts_with("open d/a: "), "{error}");
    }
}
