//! Tells a member's own WAL from that of any other member, wherever it is.
//!
//! Equal flags give two clusters equal ids, and the WAL names no member at all. So `member/` and the WAL's folder each
//! hold a file with the same random tag. A start is refused only if two intact tags differ. A missing tag is written
//! again: the WAL of an earlier release has none, and the start also compares the WAL with all other files.

use super::unique_id::unique_name;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, WAL_DIR};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::wal::inspect::VOUCHED;
use std::io;

/// The file's name in both folders: the tag, then the CRC-32C over it.
pub const FILE: &str = "member-tag";

/// Whether the folders `member` and `wal` are of different members.
pub fn differ(disk: &impl Disk, member: &str, wal: &str) -> bool {
    match (read(disk, member), read(disk, wal)) {
        (Some(member_tag), Some(wal_tag)) => member_tag != wal_tag,
        _ => false,
    }
}

/// Whether `dir` has an intact tag, which proves that the WAL has had a durable file `vouched`.
pub fn is_in(disk: &impl Disk, dir: &str) -> bool {
    read(disk, dir).is_some()
}

/// Gives both folders of an open WAL the same tag: a new one if the WAL `is_new`, or if neither has one.
pub(super) fn write(disk: &RealDisk, is_new: bool) -> io::Result<()> {
    let stored = read(disk, MEMBER_DIR).or_else(|| read(disk, WAL_DIR));
    let tag = match stored {
        Some(tag) if !is_new => tag,
        _ => unique_name().into_bytes(),
    };
    let bytes = [&tag[..], &crc32c::crc32c(&tag).to_le_bytes()].concat();

    // A tag promises that this file exists, so the file becomes durable first.
    disk.open(&join(WAL_DIR, VOUCHED))?.sync()?;
    for dir in [WAL_DIR, MEMBER_DIR] {
        if read(disk, dir).as_ref() != Some(&tag) {
            disk::write_atomic(disk, &join(dir, FILE), &bytes)?;
        }
    }
    Ok(())
}

/// Reads the tag in `dir`; `None` if it is missing, unreadable or damaged.
fn read(disk: &impl Disk, dir: &str) -> Option<Vec<u8>> {
    let bytes = disk::read(disk, &join(dir, FILE)).ok()?;
    let (tag, crc) = bytes.split_last_chunk::<4>()?;
    let is_intact = !tag.is_empty() && u32::from_le_bytes(*crc) == crc32c::crc32c(tag);
    is_intact.then(|| tag.to_vec())
}
