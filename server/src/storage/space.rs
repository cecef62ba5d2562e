//! Disk space: what is reserved, what is deleted on a full disk, and when requests that need more space are refused.

use crate::limits::{DISK_PART_BYTES_MAX, DISK_PART_BYTES_MIN, STORE_SPARE_BYTES};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::space::{self, Freed};
use crate::storage::recovery::{SNAP_DIR, WAL_DIR};
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// On a small disk, the WAL's segments and the ballast each take this part (1/n).
const DISK_PART: u64 = 64;

/// Smallest size of the ballast, if the disk allows it: room for the WAL of deletes and compactions. The ballast grows with the
/// data, because a snapshot of what is left has to fit into it.
const BALLAST_BYTES_MIN: u64 = 4 << 20;

/// The ballast's size is a multiple of this.
const BALLAST_STEP_BYTES: u64 = 1 << 20;

/// Failures to look at the disk or to free space are logged at most once in this time.
const FAILURE_LOG_PAUSE: Duration = Duration::from_secs(60);

/// Free space, in ballasts, that has to be left beside a snapshot: for the WAL of deletes, compactions and revokes, and for the
/// flush that follows them.
const UPKEEP_BALLASTS: u64 = 5;

/// A new snapshot shares unchanged parts with the one before. At least this part of the live data (1/n) is kept free for what
/// is not shared, so that a client that deletes as much gets the member out of a full disk.
const SNAPSHOT_FRACTION: u64 = 2;

/// The largest ballast on a disk of `total` bytes.
pub fn part_bytes(total: u64) -> u64 {
    // Rounded down to whole MiB.
    ((total / DISK_PART) >> 20 << 20).clamp(DISK_PART_BYTES_MIN, DISK_PART_BYTES_MAX)
}

/// The largest WAL segment on a disk of `total` bytes: half a ballast, since the WAL is trimmed by whole segments and some are
/// kept in reserve.
pub fn segment_bytes(total: u64) -> u64 {
    part_bytes(total) / 2
}

/// The size of the file system below `path` and the bytes of it that are free for this process.
///
/// - Errors: the operating system's.
pub fn disk_bytes(path: &Path) -> std::io::Result<(u64, u64)> {
    let found = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let found = if found.as_os_str().is_empty() { Path::new(".") } else { found };
    let fs = rustix::fs::statvfs(found)?;
    Ok((fs.f_blocks.saturating_mul(fs.f_frsize), fs.f_bavail.saturating_mul(fs.f_frsize)))
}

/// The size in the database of `bytes` of records that do not compress.
fn stored(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

/// Watches the free space of the data directory's disk.
pub struct Space {
    disk: RealDisk,
    /// The size of the file system at the last check.
    total: AtomicU64,
    ballast_bytes: u64,
    /// After this many admitted bytes, [`Space::look`] is due.
    look_bytes: u64,
    /// Requests that need more space are refused; deletes, compactions and revokes go on.
    tight: AtomicBool,
    /// Files may have been deleted to free space.
    has_deleted: AtomicBool,
    /// Bytes of the records in the newest snapshot.
    snapshotted: AtomicU64,
    /// Bytes admitted since the start: now, when the last flush began, and when the last finished flush began.
    admitted: AtomicU64,
    flushing: AtomicU64,
    flushed: AtomicU64,
    /// Held while files are deleted or the ballast is written again.
    changing: Mutex<()>,
    /// When a failure was logged last.
    failure_logged: Mutex<Option<Instant>>,
}

impl Space {
    /// Watches the disk of a data directory that holds `live` bytes of data, of which `snapshotted` are in a snapshot, and
    /// writes its ballast. The disk has `total` bytes.
    pub fn new(disk: RealDisk, total: u64, live: u64, snapshotted: u64) -> Self {
        let ballast_bytes = part_bytes(total);
        // A small disk for the WAL alone fills sooner than the data directory's.
        let log_part = disk_bytes(&disk.resolve(WAL_DIR)).map_or(ballast_bytes, |(total, _)| part_bytes(total));
        let space = Self {
            disk,
            total: total.into(),
            ballast_bytes,
            look_bytes: ballast_bytes.min(log_part) / 2,
            tight: AtomicBool::new(false),
            has_deleted: AtomicBool::new(false),
            snapshotted: snapshotted.into(),
            admitted: AtomicU64::new(0),
            flushing: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            changing: Mutex::new(()),
            failure_logged: Mutex::new(None),
        };
        space.look(live);
        space
    }

    /// Bytes that are free.
    fn free_bytes(&self) -> Result<u64> {
        let (total, free) = disk_bytes(self.disk.root()).context("query the disk's free space")?;
        self.total.store(total, Relaxed);
        Ok(free)
    }

    /// The size of the file system.
    pub fn total_bytes(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Whether requests that need more space are refused.
    pub fn is_tight(&self) -> bool {
        self.tight.load(Relaxed)
    }

    /// Call this after a new snapshot with `bytes` of records.
    pub fn snapshot_made(&self, bytes: u64) {
        self.snapshotted.store(bytes, Relaxed);
    }

    /// Call this before `bytes` are written; returns whether [`Space::look`] is due.
    pub fn admitted(&self, bytes: u64) -> bool {
        let before = self.admitted.fetch_add(bytes, Relaxed);
        before / self.look_bytes != (before + bytes) / self.look_bytes
    }

    /// Whether the disk has room for `bytes` more of records in the database.
    pub fn has_room(&self, bytes: u64) -> bool {
        let needed = stored(bytes).saturating_add(STORE_SPARE_BYTES);
        match self.free_bytes() {
            Ok(free) => free >= needed,
            // A failed check does not count as a full disk.
            Err(error) => {
                self.log_failure(&error);
                true
            }
        }
    }

    /// Call this when a flush begins.
    pub fn flush_begins(&self) {
        self.flushing.store(self.admitted.load(Relaxed), Relaxed);
    }

    /// Call this when the flush that began last is in the store.
    pub fn flushed(&self) {
        self.flushed.store(self.flushing.load(Relaxed), Relaxed);
    }

    /// Call this when no change waits for a flush.
    pub fn nothing_to_flush(&self) {
        self.flushed.store(self.admitted.load(Relaxed), Relaxed);
    }

    /// Looks at the free space, with `live` bytes of data in use, and starts or ends the refusal of requests that need more. It
    /// starts while there is still room for the deletes, the compaction and the snapshot that free space again. Call it
    /// regularly.
    ///
    /// A check that fails changes nothing, as when the process has no file descriptor left.
    pub fn look(&self, live: u64) {
        let _one = self.changing.lock();
        if let Err(error) = self.judge(live) {
            self.log_failure(&error);
        }
    }

    fn judge(&self, live: u64) -> Result<()> {
        let snapshot = live - self.snapshotted.load(Relaxed).min(live - live / SNAPSHOT_FRACTION);
        let unflushed = self.admitted.load(Relaxed) - self.flushed.load(Relaxed);
        let needed = self.ballast_bytes * UPKEEP_BALLASTS + snapshot + stored(unflushed);
        let stands = space::hold_ballast(&self.disk, self.ballast_for(live))?;
        let free = self.free_bytes()?;
        if self.tight.load(Relaxed) {
            // Resume only an eighth above the threshold; otherwise every write would toggle the refusal.
            if stands && free > needed + needed / 8 && self.log_has_room(true)? {
                self.tight.store(false, Relaxed);
                tracing::info!(needed, "the disk has enough free space again: growth is allowed");
            }
            return Ok(());
        }
        if !self.log_has_room(false)? {
            self.tight.store(true, Relaxed);
            tracing::warn!("the disk of --wal-dir is almost full: growth is refused, deletes and compactions continue");
            return Ok(());
        }
        if stands && free >= needed || self.delete_spare() {
            return Ok(());
        }
        self.tight.store(true, Relaxed);
        tracing::warn!(free, needed, "the disk is almost full: growth is refused, deletes and compactions continue");
        Ok(())
    }

    /// Whether a WAL on a disk of its own has enough free space for deletes and compactions. With `to_grow_again` it needs an
    /// eighth more.
    fn log_has_room(&self, to_grow_again: bool) -> Result<bool> {
        if !self.disk.has_log_elsewhere() {
            return Ok(true);
        }
        let (total, free) =
            disk_bytes(&self.disk.resolve(WAL_DIR)).context("query the free space of the WAL's disk")?;
        let needed = part_bytes(total) * UPKEEP_BALLASTS;
        Ok(free >= if to_grow_again { needed + needed / 8 } else { needed })
    }

    /// Deletes one thing that the member can do without; call it again if the disk is still full. The keeper trims the WAL.
    pub fn give_up(&self) {
        let _one = self.changing.lock();
        self.tight.store(true, Relaxed);
        self.has_deleted.store(true, SeqCst);
        match space::free_space(&self.disk, SNAP_DIR) {
            Ok(Freed::Nothing) => {}
            Ok(freed) => tracing::warn!(%freed, "deleted files that are not needed, since the disk is full"),
            Err(error) => self.log_failure(&error),
        }
    }

    /// Deletes one thing that the member can do without, but not the ballast; returns whether there was one.
    pub fn free_spare(&self) -> bool {
        let _one = self.changing.lock();
        self.delete_spare()
    }

    fn delete_spare(&self) -> bool {
        self.has_deleted.store(true, SeqCst);
        let freed = space::free_spare(&self.disk, SNAP_DIR).inspect_err(|error| self.log_failure(error));
        let freed = freed.ok().filter(|freed| *freed != Freed::Nothing);
        freed
            .inspect(|freed| tracing::info!(%freed, "deleted files that are not needed, since the disk is almost full"))
            .is_some()
    }

    /// Whether older snapshots may have been deleted to free space.
    pub fn has_deleted_files(&self) -> bool {
        self.has_deleted.load(SeqCst)
    }

    /// The ballast's size with `live` bytes of data.
    fn ballast_for(&self, live: u64) -> u64 {
        let wanted = live.saturating_add(BALLAST_BYTES_MIN).min(self.ballast_bytes);
        wanted.next_multiple_of(BALLAST_STEP_BYTES)
    }

    fn log_failure(&self, error: &anyhow::Error) {
        let mut failure_logged = self.failure_logged.lock();
        if failure_logged.is_none_or(|at| at.elapsed() >= FAILURE_LOG_PAUSE) {
            *failure_logged = Some(Instant::now());
            tracing::warn!(error = format!("{error:#}"), "cannot query or free disk space");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::limits::WAL_SEGMENT_BYTES;

    fn member() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        dir
    }

    #[test]
    fn a_failed_disk_check_changes_nothing() {
        let dir = member();
        let space = Space::new(RealDisk::new(dir.path()), 64 << 20, 0, 0);
        let ballast = dir.path().join("member/ballast");
        // With its directory gone, nothing can be opened, made or listed, not even by root.
        std::fs::rename(dir.path().join("member"), dir.path().join("away")).unwrap();
        std::fs::write(dir.path().join("member"), "").unwrap();
        space.look(0);
        assert!(!space.is_tight(), "the disk did not say that it is full");
        assert!(space.has_room(0));
        // A disk that was full counts as full until a look succeeds.
        space.give_up();
        space.look(0);
        assert!(space.is_tight());
        std::fs::remove_file(dir.path().join("member")).unwrap();
        std::fs::rename(dir.path().join("away"), dir.path().join("member")).unwrap();
        space.look(0);
        assert!(!space.is_tight() && ballast.exists());
    }

    #[test]
    fn the_ballast_grows_with_the_data_up_to_its_bound() {
        let dir = member();
        let space = Space::new(RealDisk::new(dir.path()), 1 << 30, 0, 0);
        let bytes = || std::fs::metadata(dir.path().join("member/ballast")).unwrap().len();
        assert_eq!(bytes(), BALLAST_BYTES_MIN);
        for (live, wanted) in [(1, 5 << 20), (3 << 20, 7 << 20), (1 << 20, 7 << 20), (1 << 30, 16 << 20)] {
            space.look(live);
            assert_eq!(bytes(), wanted, "{live} bytes of data");
        }
    }

    #[test]
    fn a_flush_needs_room_for_admitted_bytes_and_each_half_ballast_triggers_a_disk_check() {
        let dir = member();
        let space = Space::new(RealDisk::new(dir.path()), 64 << 20, 0, 0);
        assert!(!space.is_tight());
        assert!(!space.admitted(1 << 18));
        assert!(space.admitted(1 << 18), "half a ballast");
        // More waits to be flushed than the disk has room for.
        space.admitted(space.free_bytes().unwrap());
        space.look(0);
        assert!(space.is_tight());
        space.flush_begins();
        space.flushed();
        space.look(0);
        assert!(!space.is_tight());
        // A snapshot of much more data than the last one would not fit.
        let live = space.free_bytes().unwrap();
        space.look(live);
        assert!(space.is_tight());
        space.snapshot_made(live);
        space.look(live / 2);
        assert!(!space.is_tight());
    }

    #[test]
    fn small_disks_get_a_small_ballast_and_small_segments() {
        assert_eq!((part_bytes(100 << 30), segment_bytes(100 << 30)), (64 << 20, WAL_SEGMENT_BYTES));
        assert_eq!(part_bytes(320 << 20), 5 << 20);
        assert_eq!((part_bytes(0), segment_bytes(0)), (1 << 20, 512 << 10));
    }
}
