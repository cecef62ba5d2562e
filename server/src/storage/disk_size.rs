//! The size of a file system as the operating system reports it, and the sizes that follow from it.
//!
//! A file system that reports no size, or cannot be asked, sets no limit: only a write can then tell that it is full.

use crate::limits::{DISK_PART_BYTES_MAX, DISK_PART_BYTES_MIN};
use mechi_core::limits::DISK_DATA_SIXTEENTHS;
use rustix::fs::StatVfs;
use std::path::Path;

const MIB: u64 = 1 << 20;

/// On a small disk, two segments of the WAL take this part (1/n).
const DISK_PART: u64 = 64;

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSize {
    /// The used and the free bytes together.
    pub total: u64,
    /// The bytes that this process may still write.
    pub free: u64,
}

/// The size of the file system that has `path`, or will have it; `None` if it reports none, as ramfs does.
pub fn size_of(path: &Path) -> Option<DiskSize> {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let reported = rustix::fs::statvfs(existing).ok()?;

    let has_reserved_blocks = reported.f_bfree > reported.f_bavail;
    DiskSize::from_statvfs(&reported, has_reserved_blocks && may_use_reserved_blocks(existing))
}

/// Whether the file system that has `path` reports fewer than `bytes` as free.
pub(super) fn lacks_room(path: &Path, bytes: u64) -> bool {
    size_of(path).is_some_and(|size| size.free < bytes)
}

/// The total and the free bytes of the file system that has `path`. Without a size, these are 0 and `u64::MAX`.
pub fn disk_bytes(path: &Path) -> std::io::Result<(u64, u64)> {
    Ok(size_of(path).map_or((0, u64::MAX), |size| (size.total, size.free)))
}

impl DiskSize {
    fn from_statvfs(reported: &StatVfs, may_use_reserved: bool) -> Option<Self> {
        let mut free_blocks = reported.f_bavail;
        if may_use_reserved {
            // ext4 keeps a fiftieth, and at most 4,096 blocks, even from root.
            let internal_blocks = (reported.f_blocks / 50).min(4_096);
            free_blocks = free_blocks.max(reported.f_bfree.saturating_sub(internal_blocks));
        }

        let total = reported.f_blocks.saturating_mul(reported.f_frsize);
        let free = free_blocks.saturating_mul(reported.f_frsize);
        (total > 0).then_some(Self { total, free })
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

    // All three file systems have this magic number.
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

/// The size of two WAL segments on a disk of `total` bytes. So much stays free while a member is made from other files.
pub fn part_bytes(total: u64) -> u64 {
    let whole_mib = total / DISK_PART / MIB;
    (whole_mib * MIB).clamp(DISK_PART_BYTES_MIN, DISK_PART_BYTES_MAX)
}

/// The largest WAL segment on a disk of `total` bytes. The WAL is trimmed by whole segments, and keeps some in reserve.
pub fn segment_bytes(total: Option<u64>) -> u64 {
    total.map_or(DISK_PART_BYTES_MAX, part_bytes) / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::limits::WAL_SEGMENT_BYTES;

    #[test]
    fn a_file_system_without_a_size_has_none_and_root_may_use_the_reserved_blocks() {
        let size = |(blocks, free, available, block_bytes), may_use_reserved| {
            let mut reported = rustix::fs::statvfs("/").unwrap();
            reported.f_blocks = blocks;
            reported.f_bfree = free;
            reported.f_bavail = available;
            reported.f_frsize = block_bytes;
            DiskSize::from_statvfs(&reported, may_use_reserved).map(|size| size.free)
        };
        assert_eq!(size((0, 0, 0, 4_096), false), None);
        assert_eq!(size((1_000, 500, 500, 0), false), None);
        assert_eq!(size((1_000_000, 50_000, 0, 1), false), Some(0));
        assert_eq!(size((1_000_000, 50_000, 0, 1), true), Some(50_000 - 4_096));
        assert_eq!(size((1_000_000, 4_000, 0, 1), true), Some(0));
    }

    #[test]
    fn only_small_disks_get_small_segments() {
        let sizes = [None, Some(100 << 30), Some(320 * MIB), Some(MIB)].map(segment_bytes);
        assert_eq!(sizes, [WAL_SEGMENT_BYTES, WAL_SEGMENT_BYTES, 5 * MIB / 2, MIB / 2]);
    }
}
