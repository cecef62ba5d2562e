//! The default quota: a part of the file system that does not depend on how much of it the member itself has filled.

use super::limits::OWN_FILES_MAX;
use crate::storage::space;
use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The part of its disk that a member's live data may take by default (1/n): the log and two snapshots need room as well.
const DISK_SHARE_DIVISOR: u64 = 3;

/// The disk space that other files use is rounded up to a multiple of this part (1/n), so that a few more or fewer of
/// them do not change the default quota.
const DISK_STEPS: u64 = 16;

/// The smallest default quota.
const FROM_DISK_MIN: u64 = 64 << 20;

/// Size of the blocks in which the operating system counts a file's space.
const BLOCK_BYTES: u64 = 512;

/// The default quota on a file system of `total` bytes: a third of what others do not use.
///
/// The files in the data directory do not count as used, so that a member that has filled half of its disk gets the same quota
/// at its next start. All other files do, those of other members included.
pub fn from_disk(total: u64, free: u64, data_dir: &Path) -> u64 {
    // Free bytes and own files have to be read at the same time: this start has written files since the caller asked.
    let free = space::disk_bytes(data_dir).map_or(free, |(_, free)| free);
    quota_of(total, free, own_bytes(data_dir))
}

fn quota_of(total: u64, free: u64, own: u64) -> u64 {
    let others = total.saturating_sub(free).saturating_sub(own);
    let step = total / DISK_STEPS + 1;
    let taken = (others / step + 1) * step;
    (total.saturating_sub(taken) / DISK_SHARE_DIVISOR).max(FROM_DISK_MIN)
}

/// Bytes that the files below a folder take on its file system. A file that is removed meanwhile counts 0.
fn own_bytes(folder: &Path) -> u64 {
    let Ok(root) = std::fs::metadata(folder) else { return 0 };
    let (mut folders, mut linked) = (vec![folder.to_owned()], HashSet::new());
    let (mut bytes, mut files) = (0, 0);
    while let Some(folder) = folders.pop() {
        let Ok(entries) = std::fs::read_dir(&folder) else { continue };
        for entry in entries.flatten() {
            if files == OWN_FILES_MAX {
                return bytes;
            }
            files += 1;
            let Ok(found) = entry.metadata() else { continue };
            let is_counted = found.is_file() && found.nlink() > 1 && !linked.insert(found.ino());
            if found.dev() != root.dev() || is_counted {
                continue;
            }
            bytes += found.blocks() * BLOCK_BYTES;
            if found.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_default_quota_does_not_change_with_the_members_own_data() {
        let total = 1_536 * MIB;
        let first = quota_of(total, total - 30 * MIB, 30 * MIB);
        assert_eq!(first / MIB, 479);
        assert_eq!(quota_of(total, total - 500 * MIB, 500 * MIB), first);
        // The log grows while it is measured, and the file system needs some space itself.
        assert_eq!(quota_of(total, total - 500 * MIB, 501 * MIB), first);
        assert_eq!(quota_of(total, total - 550 * MIB, 500 * MIB), first);
    }

    #[test]
    fn the_default_quota_leaves_out_what_others_use() {
        let total = 1_600 * MIB;
        assert_eq!(quota_of(total, total, 0) / MIB, 499);
        assert_eq!(quota_of(total, total - 900 * MIB, 50 * MIB) / MIB, 233, "others have more than half of it");
        assert_eq!(quota_of(total, 0, 0), FROM_DISK_MIN);
        assert_eq!(quota_of(0, 0, 0), FROM_DISK_MIN);
    }

    #[test]
    fn own_bytes_are_those_of_all_files_each_counted_once() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("member/wal");
        std::fs::create_dir_all(&inner).unwrap();
        let before = own_bytes(dir.path());
        std::fs::write(inner.join("a"), vec![1; MIB as usize]).unwrap();
        std::fs::hard_link(inner.join("a"), dir.path().join("b")).unwrap();
        std::os::unix::fs::symlink("/", dir.path().join("elsewhere")).unwrap();
        let grown = own_bytes(dir.path()) - before;
        assert!((MIB..MIB + 64 * 1024).contains(&grown), "{grown}");
        assert_eq!(own_bytes(&dir.path().join("missing")), 0);
    }
}
