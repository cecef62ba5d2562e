//! Disk space as the operating system reports it, and the files that a member gives up on a full disk.
//!
//! The core's keeper decides what follows from the numbers. A file system that reports no size, or cannot be asked,
//! sets no limit: only a write can then tell that it is full.

use crate::limits::{DISK_PART_BYTES_MAX, DISK_PART_BYTES_MIN};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::free_space::{self, Freed};
use crate::storage::recovery::{SNAP_DIR, WAL_DIR, folder};
use anyhow::Result;
use mechi_core::keeper::FreeSpace;
use mechi_core::limits::{DISK_DATA_SIXTEENTHS, STORE_SPARE_BYTES};
use parking_lot::Mutex;
use rustix::fs::StatVfs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// On a small disk, two segments of the WAL take this part (1/n).
const DISK_PART: u64 = 64;

/// Failures to look at the disk or to free space are logged at most once in this time.
const FAILURE_LOG_PAUSE: Duration = Duration::from_secs(60);

/// How long the ballast stays small after a part was given up for a peer's snapshot, which arrives meanwhile.
const FETCH_TIME: Duration = Duration::from_secs(30);

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSize {
    /// All of it.
    pub total: u64,
    /// What this process may still write.
    pub free: u64,
}

/// The size of the file system that has `path`, or will have it; `None` if it reports none, as ramfs does.
pub fn size_of(path: &Path) -> Option<DiskSize> {
    let found = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let reported = rustix::fs::statvfs(found).ok()?;
    DiskSize::of(&reported, reported.f_bfree > reported.f_bavail && may_use_reserved_blocks(found))
}

/// The same as total and free bytes. Without a size, the total is 0 and everything fits.
pub fn disk_bytes(path: &Path) -> std::io::Result<(u64, u64)> {
    Ok(size_of(path).map_or((0, u64::MAX), |size| (size.total, size.free)))
}

impl DiskSize {
    fn of(reported: &StatVfs, may_use_reserved: bool) -> Option<Self> {
        let mut free_blocks = reported.f_bavail;
        if may_use_reserved {
            // ext4 keeps a fiftieth, and at most 4,096 blocks, even from root.
            let for_itself = (reported.f_blocks / 50).min(4_096);
            free_blocks = free_blocks.max(reported.f_bfree.saturating_sub(for_itself));
        }

        let total = reported.f_blocks.saturating_mul(reported.f_frsize);
        (total > 0).then_some(Self { total, free: free_blocks.saturating_mul(reported.f_frsize) })
    }
}

/// Whether `path` is on ext2, ext3 or ext4, and this process is the machine's root, for which these reserve blocks.
#[cfg(target_os = "linux")]
fn may_use_reserved_blocks(path: &Path) -> bool {
    static IS_ROOT: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        // The root of a user namespace may be another user outside.
        let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        rustix::process::geteuid().is_root() && map.split_whitespace().take(2).all(|id| id == "0")
    });
    *IS_ROOT && rustix::fs::statfs(path).is_ok_and(|reported| reported.f_type == 0xEF53)
}

#[cfg(not(target_os = "linux"))]
fn may_use_reserved_blocks(_: &Path) -> bool {
    false
}

/// The live data that a disk of `total` bytes holds, if the data does not compress and no other program writes there.
pub fn capacity(total: u64) -> u64 {
    total / 16 * DISK_DATA_SIXTEENTHS
}

/// Two segments of the WAL on a disk of `total` bytes: what stays free while a member is made from other files.
pub fn part_bytes(total: u64) -> u64 {
    // Rounded down to whole MiB.
    ((total / DISK_PART) >> 20 << 20).clamp(DISK_PART_BYTES_MIN, DISK_PART_BYTES_MAX)
}

/// The largest WAL segment on a disk of `total` bytes. The WAL is trimmed by whole segments, and keeps some in reserve.
pub fn segment_bytes(total: Option<u64>) -> u64 {
    total.map_or(DISK_PART_BYTES_MAX, part_bytes) / 2
}

/// The disks of an open member.
pub struct Space {
    disk: RealDisk,
    /// The size of the data directory's file system when it last reported one; 0 if it never has.
    total: AtomicU64,
    /// The keeper refuses growth.
    is_short: AtomicBool,
    /// The WAL has found its disk full, whatever that reports: a quota of the file system may be used up.
    is_wal_waiting: AtomicBool,
    /// Older snapshots may have been deleted to free space.
    has_deleted: AtomicBool,
    has_warned_of_size: AtomicBool,
    /// Held while files are deleted or the ballast changes. It has the time before which the ballast must not grow.
    changing: Mutex<Instant>,
    /// When a failure was logged last.
    failure_logged: Mutex<Option<Instant>>,
}

impl Space {
    /// Watches the disks of a data directory.
    pub fn new(disk: RealDisk) -> Self {
        Self {
            total: size_of(disk.root()).map_or(0, |size| size.total).into(),
            disk,
            is_short: AtomicBool::new(false),
            is_wal_waiting: AtomicBool::new(false),
            has_deleted: AtomicBool::new(false),
            has_warned_of_size: AtomicBool::new(false),
            changing: Mutex::new(Instant::now()),
            failure_logged: Mutex::new(None),
        }
    }

    /// The size of the data directory's file system, if it has one.
    pub fn total_bytes(&self) -> Option<u64> {
        Some(self.total.load(Relaxed)).filter(|total| *total > 0)
    }

    /// Follows a file system that is resized, and warns once if `live` bytes of data are too much for it.
    pub fn look(&self, live: u64) {
        let Some(DiskSize { total, .. }) = size_of(self.disk.root()) else { return };
        self.total.store(total, Relaxed);
        if live > capacity(total) && !self.has_warned_of_size.swap(true, Relaxed) {
            tracing::warn!(
                live,
                disk_bytes = total,
                "unless it compresses, the data is more than the disk can rewrite"
            );
        }
    }

    /// Measures the free space for the keeper.
    pub fn measure(&self) -> FreeSpace {
        let free = |path: &Path| size_of(path).map(|size| size.free);
        let full_for_wal = self.is_wal_waiting.load(Relaxed).then_some(0);
        let (data, wal) = match self.disk.has_log_elsewhere() {
            true => (free(self.disk.root()), full_for_wal.or_else(|| free(&self.disk.resolve(WAL_DIR)))),
            false => (full_for_wal.or_else(|| free(self.disk.root())), None),
        };
        FreeSpace { data, wal, ballast: self.ballast_bytes() }
    }

    fn ballast_bytes(&self) -> u64 {
        self.logged(free_space::held(&self.disk)).flatten().unwrap_or(0)
    }

    /// Whether this member refuses growth for lack of space.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    /// Takes the keeper's decision on that.
    pub fn set_short(&self, is_short: bool, FreeSpace { data, wal, .. }: FreeSpace) {
        self.is_short.store(is_short, Relaxed);
        if !is_short {
            tracing::info!(free = data, "the disk has enough free space again: growth is allowed");
        } else if wal.is_some_and(|wal| wal < data.unwrap_or(u64::MAX)) {
            tracing::warn!(
                free = wal,
                free_in_data_dir = data,
                "the disk of --wal-dir is almost full: growth is refused, deletes and compactions continue"
            );
        } else {
            tracing::warn!(free = data, "the disk is almost full: growth is refused, deletes and compactions continue");
        }
    }

    /// Grows or shrinks the ballast. Returns false only if the disk says that it is full.
    pub fn resize_ballast(&self, bytes: u64) -> bool {
        let may_grow_from = self.changing.lock();
        if Instant::now() < *may_grow_from && bytes > self.ballast_bytes() {
            return true;
        }
        self.logged(free_space::resize_ballast(&self.disk, bytes)).unwrap_or(true)
    }

    /// Deletes the files that are kept only for operators.
    pub fn delete_evidence(&self) {
        let _one = self.changing.lock();
        let aside = folder::remove_aside(&self.disk.resolve("member"));
        let bytes = aside + self.logged(free_space::free_evidence(&self.disk)).unwrap_or(0);
        if bytes > 0 {
            log_deletion(Freed::Aside(bytes));
        }
    }

    /// Frees something for a WAL that has found the disk full; returns whether there was anything.
    pub fn free_for_wal(&self) -> bool {
        self.is_wal_waiting.store(true, Relaxed);
        let _one = self.changing.lock();
        // In small parts, since the WAL would take all of it for its reserve.
        self.delete_spare() || self.shrink_ballast(self.ballast_bytes().min(STORE_SPARE_BYTES))
    }

    /// Call this when the WAL goes on after [`Space::free_for_wal`].
    pub fn wal_has_room(&self) {
        self.is_wal_waiting.store(false, Relaxed);
    }

    /// Frees something for a peer's snapshot that lacks so many bytes; returns whether it has. The ballast is used only
    /// if it suffices.
    pub fn free_spare(&self, missing: u64) -> bool {
        let mut may_grow_from = self.changing.lock();
        if self.delete_spare() {
            return true;
        }
        let has_shrunk = self.shrink_ballast(missing);
        if has_shrunk {
            *may_grow_from = Instant::now() + FETCH_TIME;
        }
        has_shrunk
    }

    /// Frees so many `bytes` of the ballast, if it has them; returns whether it has freed any.
    fn shrink_ballast(&self, bytes: u64) -> bool {
        let rest = self.ballast_bytes().checked_sub(bytes).filter(|_| bytes > 0);
        rest.is_some_and(|rest| self.logged(free_space::resize_ballast(&self.disk, rest)).is_some())
    }

    fn delete_spare(&self) -> bool {
        self.has_deleted.store(true, SeqCst);
        let freed = self.logged(free_space::free_spare(&self.disk, SNAP_DIR)).unwrap_or(Freed::Nothing);
        if freed != Freed::Nothing {
            log_deletion(freed);
        }
        freed != Freed::Nothing
    }

    /// Whether older snapshots may have been deleted to free space.
    pub fn has_deleted_files(&self) -> bool {
        self.has_deleted.load(SeqCst)
    }

    /// The value of a `result`, or `None` after its error was logged.
    fn logged<T>(&self, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            let mut failure_logged = self.failure_logged.lock();
            if failure_logged.is_none_or(|at| at.elapsed() >= FAILURE_LOG_PAUSE) {
                *failure_logged = Some(Instant::now());
                tracing::warn!(error = format!("{error:#}"), "cannot query or free disk space");
            }
        }
        result.ok()
    }
}

fn log_deletion(freed: Freed) {
    tracing::info!(%freed, "deleted files that are not needed, since the disk is almost full");
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::limits::WAL_SEGMENT_BYTES;

    const MIB: u64 = 1 << 20;

    fn member() -> (tempfile::TempDir, Space) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        let space = Space::new(RealDisk::new(dir.path()));
        (dir, space)
    }

    #[test]
    fn a_file_system_without_a_size_has_none_and_root_may_use_the_reserved_blocks() {
        let size = |(blocks, free, available, block_bytes), may_use_reserved| {
            let mut reported = rustix::fs::statvfs("/").unwrap();
            reported.f_blocks = blocks;
            reported.f_bfree = free;
            reported.f_bavail = available;
            reported.f_frsize = block_bytes;
            DiskSize::of(&reported, may_use_reserved).map(|size| size.free)
        };
        assert_eq!(size((0, 0, 0, 4_096), false), None);
        assert_eq!(size((1_000, 500, 500, 0), false), None);
        assert_eq!(size((1_000_000, 50_000, 0, 1), false), Some(0));
        assert_eq!(size((1_000_000, 50_000, 0, 1), true), Some(50_000 - 4_096));
        assert_eq!(size((1_000_000, 4_000, 0, 1), true), Some(0));
    }

    #[test]
    fn a_ballast_that_cannot_be_made_is_no_sign_of_a_full_disk() {
        let (dir, space) = member();
        // With its folder gone, nothing can be opened or made, not even by root.
        std::fs::remove_dir_all(dir.path().join("member")).unwrap();
        std::fs::write(dir.path().join("member"), "").unwrap();
        assert!(space.resize_ballast(MIB));
        assert_eq!(space.measure().ballast, 0);
    }

    #[test]
    fn a_waiting_wal_gets_the_ballast_in_parts_and_the_disk_counts_as_full_meanwhile() {
        let (_dir, space) = member();
        assert!(space.resize_ballast(3 * MIB));

        assert!(space.free_for_wal());
        assert_eq!((space.measure().data, space.measure().ballast), (Some(0), MIB));
        assert!(space.free_for_wal() && !space.free_for_wal());

        space.wal_has_room();
        assert_ne!(space.measure().data, Some(0));
    }

    #[test]
    fn a_peers_snapshot_gets_the_ballast_only_if_that_suffices_and_keeps_it_for_a_while() {
        let (_dir, space) = member();
        assert!(space.resize_ballast(3 * MIB));
        assert!(!space.free_spare(4 * MIB));
        assert_eq!(space.measure().ballast, 3 * MIB);

        assert!(space.free_spare(MIB) && space.resize_ballast(3 * MIB));
        assert_eq!(space.measure().ballast, 2 * MIB);
    }

    #[test]
    fn only_small_disks_get_small_segments() {
        let sizes = [None, Some(100 << 30), Some(320 * MIB), Some(MIB)].map(segment_bytes);
        assert_eq!(sizes, [WAL_SEGMENT_BYTES, WAL_SEGMENT_BYTES, 5 * MIB / 2, MIB / 2]);
    }
}
