//! The file `member-tag`, in which a member notes the [`Tag`] of its WAL, so that it never starts with another one.
//!
//! A missing or damaged file is written again from the WAL. The start still compares the WAL with all other files.

use crate::storage::disk::{RealDisk, unless_lost};
use crate::storage::layout::{MEMBER_DIR, WAL_DIR};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::wal::inspect::{self, VOUCHED};
use mechi_core::wal::tag::{self, Tag};
use std::hash::{BuildHasher, RandomState};
use std::io;

/// The file's name in `member/`: the tag in decimal digits, then the CRC-32C over them.
pub const FILE: &str = "member-tag";

/// A tag for a new WAL.
pub fn random() -> Tag {
    Tag::new(RandomState::new().hash_one(()) as u32)
}

/// The name of a segment in the folder `wal` that does not belong to the folder `member`, if there is one.
pub fn foreign_segment(disk: &impl Disk, member: &str, wal: &str) -> io::Result<Option<String>> {
    // Version 0.4.0 wrote a name that is no number, and tagged no segment.
    let own = read(disk, member)?.and_then(|text| text.parse().ok()).map(Tag);
    Ok(tag::find_foreign(&inspect::segments(disk, wal)?, own).map(inspect::name))
}

/// Whether `dir` contains an intact file. Fails if the file is inaccessible.
///
/// It is written only after the WAL's file `vouched` is durable, so it proves that `vouched` has existed.
pub fn is_in(disk: &impl Disk, dir: &str) -> io::Result<bool> {
    Ok(read(disk, dir)?.is_some())
}

/// Notes the tag of the WAL, which is open.
pub(super) fn write(disk: &RealDisk) -> io::Result<()> {
    let newest = inspect::segments(disk, WAL_DIR)?.pop();
    let Tag(tag) = newest.and_then(Tag::of_segment).expect("opening a WAL tags it");
    let text = tag.to_string();

    // Version 0.4.0 keeps a copy of the file beside the WAL. After a downgrade, it would refuse one that differs.
    if read(disk, WAL_DIR)?.is_some() {
        disk::remove(disk, &join(WAL_DIR, FILE))?;
        disk.sync_dir(WAL_DIR)?;
    }

    if read(disk, MEMBER_DIR)?.as_ref() != Some(&text) {
        disk.open(&join(WAL_DIR, VOUCHED))?.sync()?;
        let bytes = [text.as_bytes(), &crc32c::crc32c(text.as_bytes()).to_le_bytes()].concat();
        disk::write_atomic(disk, &join(MEMBER_DIR, FILE), &bytes)?;
    }
    Ok(())
}

/// Reads the file in `dir`; `None` if it is missing or damaged. Any other failure may hide an intact tag.
fn read(disk: &impl Disk, dir: &str) -> io::Result<Option<String>> {
    let bytes = unless_lost(disk::read(disk, &join(dir, FILE)))?;
    Ok(bytes.as_deref().and_then(decode))
}

fn decode(bytes: &[u8]) -> Option<String> {
    let (text, crc) = bytes.split_last_chunk::<4>()?;
    let is_intact = !text.is_empty() && u32::from_le_bytes(*crc) == crc32c::crc32c(text);
    is_intact.then(|| String::from_utf8_lossy(text).into_owned())
}
