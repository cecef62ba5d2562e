//! The disks of a running member: their budget, their free space, and what the member lacks on them.
//!
//! This module only measures and frees space; the core's keeper decides when to delay or refuse writes. A failure to
//! measure or free space is logged, and never counts as a full disk.

pub use super::disk_size::{DiskSize, disk_bytes, lacks_room, segment_bytes, size_of, two_segments_bytes};

use super::disk::RealDisk;
use super::layout::{MEMBER_DIR, WAL_DIR};
use super::no_space::{Cause, Volume};
use super::recovery::free_space;
use crate::limits::PEER_FULL_DISK_PAUSE;
use crate::telemetry::status::Want;
use mechi_core::keeper::{Budget, FreeSpace, Lack, Shortage, bytes_to_grow};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The minimum time between two log lines about a failure to measure or free space.
const FAILURE_LOG_PAUSE: Duration = Duration::from_secs(60);

/// With this many units of the budget free, the keeper behaves as on an empty disk.
const AMPLE_UNITS: u64 = 16;

/// The disks of an open member.
pub struct Space {
    disk: RealDisk,
    data: Volume,
    /// The WAL's disk, if it has one of its own.
    wal: Option<Volume>,
    /// The operator's quota.
    quota: Option<u64>,
    /// The budget as of the last measurement, since a disk may be resized.
    budget: Mutex<Budget>,

    /// The keeper's last reports.
    want: Mutex<Option<Want>>,
    is_short: AtomicBool,
    stored_bytes: AtomicU64,
    /// What a snapshot that was declined has lacked, and when.
    declined: Mutex<Option<(Want, Instant)>>,

    /// Held while files are deleted or resized, which the keeper, the WAL and the fetch of a snapshot may all do.
    freeing: Mutex<()>,
    /// When a failure was logged last.
    failure_logged: Mutex<Option<Instant>>,
}

impl Space {
    /// Watches the disks of a data directory, for a member with this `quota`.
    pub fn new(disk: RealDisk, quota: Option<u64>) -> Self {
        let space = Self {
            data: Volume::new(disk.resolve(MEMBER_DIR)),
            wal: disk.has_separate_wal_dir().then(|| Volume::new(disk.resolve(WAL_DIR))),
            disk,
            quota,
            budget: Mutex::default(),
            want: Mutex::default(),
            is_short: AtomicBool::new(false),
            stored_bytes: AtomicU64::new(0),
            declined: Mutex::default(),
            freeing: Mutex::default(),
            failure_logged: Mutex::default(),
        };

        if free_space::is_ballast_hollow(&space.disk) {
            space.resize_ballast(0);
        }
        space.measure();
        space
    }

    /// Stops believing the reported free space until a trial has confirmed it.
    pub fn doubt(&self) {
        self.data.doubt(Cause::Blocks);
    }

    /// The budget for the disks' sizes at the last measurement.
    pub fn budget(&self) -> Budget {
        *self.budget.lock()
    }

    /// Measures the disks.
    pub fn measure(&self) -> FreeSpace {
        let (data_size, wal_size) = (self.data.size(), self.wal.as_ref().and_then(Volume::size));
        let budget = Budget::new(data_size.map(|size| size.total), wal_size.map(|size| size.total), self.quota);
        *self.budget.lock() = budget;

        let ample_bytes = AMPLE_UNITS * budget.unit;
        FreeSpace {
            data: self.data.free_bytes(data_size, ample_bytes),
            wal: self.wal.as_ref().and_then(|wal| wal.free_bytes(wal_size, ample_bytes)),
            ballast: self.ballast_bytes(),
        }
    }

    fn ballast_bytes(&self) -> u64 {
        free_space::ballast_bytes(&self.disk).inspect_err(|error| self.log_failure(error)).ok().flatten().unwrap_or(0)
    }

    /// What the live data takes in the database's files, as the keeper has last measured.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Relaxed)
    }

    /// Records that measurement.
    pub fn set_stored_bytes(&self, bytes: u64) {
        self.stored_bytes.store(bytes, Relaxed);
    }

    /// Whether this member refuses growth for lack of room.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    /// Why it does, or why it cannot catch up. The snapshot counts first, since it replaces the member's own data.
    pub fn want(&self) -> Option<Want> {
        // The leader repeats its offer, and the member tries again after a pause, for as long as it needs a snapshot.
        let declined = self.declined.lock().clone().filter(|(_, at)| at.elapsed() < 2 * PEER_FULL_DISK_PAUSE);
        declined.map(|(want, _)| want).or_else(|| self.want.lock().clone())
    }

    /// Records that a snapshot of `file_bytes` was declined for lack of room, or that one was not.
    pub fn set_declined_snapshot(&self, file_bytes: Option<u64>) {
        let budget = self.budget();
        let shortage = file_bytes.map(|file_bytes| {
            if !budget.holds_snapshot(file_bytes) {
                return Shortage { lack: Lack::Capacity, bytes: budget.lacking_disk_bytes(file_bytes) };
            }
            let needed_bytes = file_bytes + bytes_to_grow(&budget, file_bytes);
            Shortage { lack: Lack::Space, bytes: needed_bytes.saturating_sub(self.measure().data.unwrap_or(0)) }
        });
        *self.declined.lock() = shortage.map(|shortage| (self.explain(shortage), Instant::now()));
    }

    /// Records the keeper's decision to refuse growth, or to allow it again. Logs it unless only the amount has
    /// changed.
    pub fn set_shortage(&self, shortage: Option<Shortage>) {
        let want = shortage.map(|shortage| self.explain(shortage));
        self.is_short.store(want.is_some(), Relaxed);
        let before = std::mem::replace(&mut *self.want.lock(), want.clone());

        match want {
            None => tracing::info!("the disk has enough free space again: growth is allowed"),
            Some(want) if before.is_some_and(|before| before.label == want.label) => {}
            Some(Want { text, bytes, .. }) => {
                tracing::warn!(lacking_bytes = bytes, "{text}: growth is refused, deletes and compactions continue");
            }
        }
    }

    fn explain(&self, Shortage { lack, bytes }: Shortage) -> Want {
        let on = |volume: &Volume, disk| {
            let cause = volume.cause();
            let label = match cause {
                Cause::Blocks => "space",
                Cause::Inodes => "inodes",
                Cause::Quota => "file-system-quota",
            };
            (label, cause.describe(disk))
        };

        let (label, text) = match lack {
            Lack::Space => on(&self.data, "the disk"),
            Lack::WalSpace => on(self.wal_volume(), "the disk of --wal-dir"),
            Lack::Capacity => ("capacity", "the data has reached the most that the disk holds".into()),
            Lack::RoomForReaders => ("readers", "unfinished reads or backups keep too much compacted data".into()),
        };
        Want { label, text, bytes }
    }

    fn wal_volume(&self) -> &Volume {
        self.wal.as_ref().unwrap_or(&self.data)
    }

    /// Grows or shrinks the ballast, if the disk allows it.
    pub fn resize_ballast(&self, bytes: u64) {
        let _exclusive = self.freeing.lock();
        match free_space::resize_ballast(&self.disk, bytes) {
            Ok(()) => self.data.forget_trial(),
            Err(error) if self.data.note(&error).is_some() => {}
            Err(error) => self.log_failure(&error),
        }
    }

    /// Deletes the databases that were set aside, and the files that are kept only for operators to inspect. Returns
    /// whether there were any.
    pub fn delete_evidence(&self) -> bool {
        let _exclusive = self.freeing.lock();
        let bytes = free_space::free_spare(&self.disk).inspect_err(|error| self.log_failure(error)).unwrap_or(0);
        if bytes > 0 {
            self.data.forget_trial();
            tracing::info!(bytes, "deleted files that are not needed, since the disk is almost full");
        }
        bytes > 0
    }

    /// Notes that a write of the WAL has failed with `error` for lack of space, and describes the cause.
    pub fn note_wal_refusal(&self, error: &io::Error) -> String {
        let disk = if self.wal.is_some() { "the disk of --wal-dir" } else { "the disk" };
        self.wal_volume().note(error).unwrap_or(Cause::Blocks).describe(disk)
    }

    /// Frees space on the WAL's disk. Returns whether any was freed.
    pub fn free_for_wal(&self) -> bool {
        if self.wal.is_some() {
            return false;
        }
        if self.delete_evidence() {
            return true;
        }

        let before = self.ballast_bytes();
        self.resize_ballast(0);
        self.ballast_bytes() < before
    }

    fn log_failure(&self, error: &dyn std::fmt::Display) {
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

    const MIB: u64 = 1 << 20;

    fn member() -> (tempfile::TempDir, Space) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("member")).unwrap();
        let space = Space::new(RealDisk::new(dir.path()), None);
        (dir, space)
    }

    #[test]
    fn a_ballast_that_cannot_be_made_is_no_sign_of_a_full_disk() {
        let (dir, space) = member();
        // With its folder gone, nothing can be opened or made, not even by root.
        std::fs::remove_dir_all(dir.path().join("member")).unwrap();
        std::fs::write(dir.path().join("member"), "").unwrap();
        space.resize_ballast(MIB);
        assert!(matches!(space.measure(), FreeSpace { ballast: 0, data: Some(1..), .. }));
    }

    #[test]
    fn a_waiting_wal_gets_the_whole_ballast() {
        let (_dir, space) = member();
        space.resize_ballast(3 * MIB);
        assert_eq!(space.measure().ballast, 3 * MIB);

        assert!(space.free_for_wal() && !space.free_for_wal());
        assert_eq!(space.measure().ballast, 0);
    }

    #[test]
    fn a_ballast_without_blocks_does_not_count() {
        let (dir, _) = member();
        std::fs::File::create(dir.path().join("member/ballast")).unwrap().set_len(MIB).unwrap();
        assert_eq!(Space::new(RealDisk::new(dir.path()), None).measure().ballast, 0);
    }
}
