//! The size of a file system as the operating system reports it, and the sizes that follow from it.
//!
//! If a file system reports no size, or the query fails, we assume that its space is unlimited. Only a failed write
//! then shows that it is full.

use crate::limits::{FREE_INODES_MIN, TWO_SEGMENTS_BYTES_MAX, TWO_SEGMENTS_BYTES_MIN};
use rustix::fs::StatVfs;
use std::path::Path;

const MIB: u64 = 1 << 20;

/// The part (1/n) of a small disk that two WAL segments take together.
const TWO_SEGMENTS_SHARE: u64 = 64;

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSize {
    /// The used and the free bytes together.
    pub total: u64,
    /// The bytes that this process may still write.
    pub free: u64,
    /// Whether too few inodes are free for the files of a generation and of a checkpoint.
    pub lacks_inodes: bool,
}

/// Returns the size of the file system that contains `path`, which need not exist yet. Returns `None` if the file
/// system reports no size, as ramfs does.
pub fn size_of(path: &Path) -> Option<DiskSize> {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let reported = rustix::fs::statvfs(existing).ok()?;

    let has_reserved_blocks = reported.f_bfree > reported.f_bavail;
    DiskSize::from_statvfs(&reported, has_reserved_blocks && may_use_reserved_blocks(existing))
}

/// Whether the file system that contains `path` reports fewer than `bytes` of free space, or too few inodes.
pub fn lacks_room(path: &Path, bytes: u64) -> bool {
    size_of(path).is_some_and(|size| size.free < bytes || size.lacks_inodes)
}

/// Returns the total and the free bytes of the file system that contains `path`, or `(0, u64::MAX)` if its size is
/// unknown.
pub fn disk_bytes(path: &Path) -> std::io::Result<(u64, u64)> {
    Ok(size_of(path).map_or((0, u64::MAX), |size| (size.total, size.free)))
}

impl DiskSize {
    fn from_statvfs(reported: &StatVfs, may_use_reserved: bool) -> Option<Self> {
        let mut free_blocks = reported.f_bavail;
        if may_use_reserved {
            // ext4 withholds 2% of its blocks, up to 4,096, for internal use. Not even root may write to them.
            let internal_blocks = (reported.f_blocks / 50).min(4_096);
            free_blocks = free_blocks.max(reported.f_bfree.saturating_sub(internal_blocks));
        }

        let total = reported.f_blocks.saturating_mul(reported.f_frsize);
        let free = free_blocks.saturating_mul(reported.f_frsize);
        // A file system that makes its inodes on demand, such as Btrfs, reports none at all.
        let lacks_inodes = reported.f_files > 0 && reported.f_favail < FREE_INODES_MIN;
        (total > 0).then_some(Self { total, free, lacks_inodes })
    }
}

/// Whether this process may write to the reserved blocks of the file system that contains `path`. ext2, ext3 and ext4
/// reserve blocks for the machine's root user.
#[cfg(target_os = "linux")]
fn may_use_reserved_blocks(path: &Path) -> bool {
    static IS_ROOT: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        // Root inside a user namespace may be an ordinary user on the machine, so check that id 0 maps to id 0.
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

/// Returns the size of two WAL segments on a disk of `total` bytes. This much space is also kept free while a data
/// directory is built from other files, as in a repair.
pub fn two_segments_bytes(total: u64) -> u64 {
    let whole_mib = total / TWO_SEGMENTS_SHARE / MIB;
    (whole_mib * MIB).clamp(TWO_SEGMENTS_BYTES_MIN, TWO_SEGMENTS_BYTES_MAX)
}

/// Returns the maximum size of a WAL segment on a disk of `total` bytes. A small disk needs small segments, because the
/// WAL frees only whole segments, and also keeps spare ones.
pub fn segment_bytes(total: Option<u64>) -> u64 {
    total.map_or(TWO_SEGMENTS_BYTES_MAX, two_segments_bytes) / 2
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
