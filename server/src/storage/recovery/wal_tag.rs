//! Distinguishes a member's own WAL from the WAL of any other member, wherever it is stored.
//!
//! Ids cannot do that: two clusters with equal flags have equal ids, and the WAL does not name its member. So `member/`
//! and the WAL's folder each contain a file with the same random tag, and a start is refused if both tags are intact
//! and differ.
//!
//! A missing or damaged tag is simply written again, because the WAL of an earlier release has no tag. The start still
//! compares the WAL with all other files.

use super::unique_id::unique_name;
use crate::storage::disk::{RealDisk, unless_lost};
use crate::storage::layout::{MEMBER_DIR, WAL_DIR};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::wal::inspect::VOUCHED;
use std::io;

/// The file's name in both folders: the tag, then the CRC-32C over it.
pub const FILE: &str = "member-tag";

/// Whether the folders `member` and `wal` belong to different members. Fails if a tag is inaccessible.
pub fn differ(disk: &impl Disk, member: &str, wal: &str) -> io::Result<bool> {
    match (read(disk, member)?, read(disk, wal)?) {
        (Some(member_tag), Some(wal_tag)) => Ok(member_tag != wal_tag),
        _ => Ok(false),
    }
}

/// Whether `dir` contains an intact tag. Fails if the tag is inaccessible.
///
/// A tag is written only after the WAL's file `vouched` is durable, so it proves that `vouched` has existed.
pub fn is_in(disk: &impl Disk, dir: &str) -> io::Result<bool> {
    Ok(read(disk, dir)?.is_some())
}

/// Writes the same tag to the member's folder and the WAL's folder. An existing tag is reused, unless the WAL `is_new`.
pub(super) fn write(disk: &RealDisk, is_new: bool) -> io::Result<()> {
    let stored = read(disk, MEMBER_DIR)?.or(read(disk, WAL_DIR)?);
    let tag = match stored {
        Some(tag) if !is_new => tag,
        _ => unique_name().into_bytes(),
    };
    let bytes = [&tag[..], &crc32c::crc32c(&tag).to_le_bytes()].concat();

    // A later start concludes from a tag that the file `vouched` must exist, so make `vouched` durable first.
    disk.open(&join(WAL_DIR, VOUCHED))?.sync()?;
    for dir in [WAL_DIR, MEMBER_DIR] {
        if read(disk, dir)?.as_ref() != Some(&tag) {
            disk::write_atomic(disk, &join(dir, FILE), &bytes)?;
        }
    }
    Ok(())
}

/// Reads the tag in `dir`; `None` if it is missing or damaged. Any other failure may hide an intact tag.
fn read(disk: &impl Disk, dir: &str) -> io::Result<Option<Vec<u8>>> {
    let bytes = unless_lost(disk::read(disk, &join(dir, FILE)))?;
    Ok(bytes.as_deref().and_then(decode))
}

fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let (tag, crc) = bytes.split_last_chunk::<4>()?;
    let is_intact = !tag.is_empty() && u32::from_le_bytes(*crc) == crc32c::crc32c(tag);
    is_intact.then(|| tag.to_vec())
}
