//! The free space of a running member, and the files that it deletes when the disk is full.
//!
//! Three parties compete for the last free bytes: the keeper, the WAL, and the fetch of a peer's snapshot. They all go
//! through [`Space`], whose lock lets only one of them delete files or resize the ballast at a time. This module only
//! measures and frees space; the core's keeper decides when to throttle or refuse writes.
//!
//! A failure to measure or free space is logged, and never counts as a full disk.

pub use super::disk_size::{DiskSize, capacity, disk_bytes, lacks_room, segment_bytes, size_of, two_segments_bytes};

use super::disk::RealDisk;
use super::layout::WAL_DIR;
use super::recovery::free_space;
use anyhow::Result;
use mechi_core::keeper::FreeSpace;
use mechi_core::limits::STORE_SPARE_BYTES;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The minimum time between two log lines about a failure to measure or free space.
const FAILURE_LOG_PAUSE: Duration = Duration::from_secs(60);

/// How long the ballast must not grow after it was shrunk for a peer's snapshot. Otherwise it would take the space back
/// before the snapshot has arrived.
const BALLAST_REGROWTH_PAUSE: Duration = Duration::from_secs(30);

/// The disks of an open member.
pub struct Space {
    disk: RealDisk,
    /// The last known size of the data directory's file system, or 0 if it has never reported a size.
    total: AtomicU64,
    /// Whether space is so short that the keeper refuses writes that grow the data.
    is_short: AtomicBool,
    /// Whether a write of the WAL has failed for lack of space. The disk may still report free space then, for example
    /// if a file system quota is used up.
    is_wal_waiting: AtomicBool,
    has_warned_of_size: AtomicBool,
    /// The time before which the ballast must not grow. The lock is held while files are deleted or resized.
    ballast_grows_from: Mutex<Instant>,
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
            has_warned_of_size: AtomicBool::new(false),
            ballast_grows_from: Mutex::new(Instant::now()),
            failure_logged: Mutex::new(None),
        }
    }

    /// The size of the data directory's file system, if it has one.
    pub fn total_bytes(&self) -> Option<u64> {
        Some(self.total.load(Relaxed)).filter(|total| *total > 0)
    }

    /// Reads the file system's size again, since it may have been resized. Warns once if it is too small for `live`
    /// bytes of data.
    pub fn refresh_size(&self, live: u64) {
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
        let free_bytes = |path: &Path| size_of(path).map(|size| size.free);
        let is_wal_waiting = self.is_wal_waiting.load(Relaxed);
        let free_bytes_for_wal = |path: &Path| if is_wal_waiting { Some(0) } else { free_bytes(path) };

        let (data, wal) = if self.disk.has_separate_wal_dir() {
            (free_bytes(self.disk.root()), free_bytes_for_wal(&self.disk.resolve(WAL_DIR)))
        } else {
            (free_bytes_for_wal(self.disk.root()), None)
        };
        FreeSpace { data, wal, ballast: self.ballast_bytes() }
    }

    fn ballast_bytes(&self) -> u64 {
        self.ok_or_log(free_space::ballast_bytes(&self.disk)).flatten().unwrap_or(0)
    }

    /// Whether this member refuses growth for lack of space.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    /// Records and logs the keeper's decision to refuse growth, or to allow it again.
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
        let grows_from = self.ballast_grows_from.lock();
        if Instant::now() < *grows_from && bytes > self.ballast_bytes() {
            return true;
        }

        self.ok_or_log(free_space::resize_ballast(&self.disk, bytes)).unwrap_or(true)
    }

    /// Deletes the databases that were set aside, and the files that are kept only for operators to inspect.
    pub fn delete_evidence(&self) {
        let _exclusive = self.ballast_grows_from.lock();
        self.delete_spare();
    }

    /// Frees space for a WAL that has found the disk full. Returns whether any was freed.
    pub fn free_for_wal(&self) -> bool {
        self.is_wal_waiting.store(true, Relaxed);
        let _exclusive = self.ballast_grows_from.lock();
        if self.delete_spare() {
            return true;
        }

        // Release only a small part of the ballast at a time. Otherwise the WAL would use all of the space for spare
        // segments.
        self.shrink_ballast(self.ballast_bytes().min(STORE_SPARE_BYTES))
    }

    /// Records that the WAL writes again after [`Space::free_for_wal`].
    pub fn wal_has_room(&self) {
        self.is_wal_waiting.store(false, Relaxed);
    }

    /// Frees space for a peer's snapshot, and returns whether any was freed. The ballast is shrunk only if there is
    /// no expendable file, and if it can provide all of the `missing_bytes`.
    pub fn free_spare(&self, missing_bytes: u64) -> bool {
        let mut grows_from = self.ballast_grows_from.lock();
        if self.delete_spare() {
            return true;
        }

        let has_shrunk = self.shrink_ballast(missing_bytes);
        if has_shrunk {
            *grows_from = Instant::now() + BALLAST_REGROWTH_PAUSE;
        }
        has_shrunk
    }

    /// Shrinks the ballast by `bytes`, unless it is smaller than that. Returns whether it has shrunk.
    fn shrink_ballast(&self, bytes: u64) -> bool {
        let Some(remaining_bytes) = self.ballast_bytes().checked_sub(bytes) else { return false };
        if bytes == 0 {
            return false;
        }

        self.ok_or_log(free_space::resize_ballast(&self.disk, remaining_bytes)).is_some()
    }

    /// Deletes the files that the member does not need. Returns whether there were any.
    fn delete_spare(&self) -> bool {
        let bytes = self.ok_or_log(free_space::free_spare(&self.disk)).unwrap_or(0);
        if bytes > 0 {
            tracing::info!(bytes, "deleted files that are not needed, since the disk is almost full");
        }
        bytes > 0
    }

    /// The value of a `result`, or `None` after its error was logged.
    fn ok_or_log<T>(&self, result: Result<T>) -> Option<T> {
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

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn member() -> (tempfile::TempDir, Space) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        let space = Space::new(RealDisk::new(dir.path()));
        (dir, space)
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
}
