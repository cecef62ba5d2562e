//! Tells a member's own WAL from that of any other member, wherever it is.
//!
//! Equal flags give two clusters equal ids, and the WAL names no member at all. So `member/` and the WAL's folder each
//! hold a file with the same random tag. Only two intact tags that differ refuse a start. A lost one is written again,
//! since a WAL of an earlier release has none, and the other files are [evidence](mechi_core::recovery::salvage::Evidence), too.

use super::{WAL_DIR, folder};
use crate::storage::disk::RealDisk;
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::wal::inspect::VOUCHED;
use std::io;

/// The file's name in both folders: the tag, then the CRC-32C over it.
pub const FILE: &str = "member-tag";

/// Whether the folders `member` and `wal` are of different members.
pub fn differ(disk: &impl Disk, member: &str, wal: &str) -> bool {
    read(disk, member).zip(read(disk, wal)).is_some_and(|(own, other)| own != other)
}

/// Whether `dir` has an intact tag. The WAL's file `vouched` was durable before it was written.
pub fn is_in(disk: &impl Disk, dir: &str) -> bool {
    read(disk, dir).is_some()
}

/// Gives both folders of an open WAL the same tag: a new one if the WAL `is_new`, or if neither has one.
pub(super) fn write(disk: &RealDisk, is_new: bool) -> io::Result<()> {
    let known = read(disk, "member").or_else(|| read(disk, WAL_DIR)).filter(|_| !is_new);
    let tag = known.unwrap_or_else(|| folder::unique_name().into_bytes());
    let bytes = [&tag[..], &crc32c::crc32c(&tag).to_le_bytes()].concat();

    disk.open(&join(WAL_DIR, VOUCHED))?.sync()?;
    for dir in [WAL_DIR, "member"] {
        if read(disk, dir).as_ref() != Some(&tag) {
            disk::write_atomic(disk, &join(dir, FILE), &bytes)?;
        }
    }
    Ok(())
}

fn read(disk: &impl Disk, dir: &str) -> Option<Vec<u8>> {
    let bytes = disk::read(disk, &join(dir, FILE)).ok()?;
    let (tag, crc) = bytes.split_last_chunk::<4>()?;
    (!tag.is_empty() && u32::from_le_bytes(*crc) == crc32c::crc32c(tag)).then(|| tag.to_vec())
}
