//! Reads the blocks of a generation from sled's log by their offsets, without sled's cache.
//!
//! Filling and emptying sled's cache costs more than the read itself. A sealed generation has the offsets in the page
//! table that sled saves when it opens a database. A growing one gets them from a [`LogScan`]. Each read checks the
//! message's CRC. If the check fails, the caller reads through sled instead.

use super::log_scan::LogScan;
use super::message::{Extent, LeafOf, Message, decode};
use crate::limits::SLED_MESSAGE_BYTES_MAX;
use crate::platform;
use mechi_core::disk::own_files;
use parking_lot::{Mutex, RwLock};
use sled::DiskPtr;
use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Bytes of a page table's length and CRC, at the end of its file.
const TRAILER_BYTES: usize = 12;

/// Two messages of a page: the one with its node, and the newest one. The newest always contains the block, either as
/// the only update of the leaf, or as part of the whole leaf if sled has rewritten it.
#[derive(Clone, Copy, Default)]
struct Page {
    node: Extent,
    newest: Extent,
}

/// The log, and the place of each block in it.
#[derive(Debug)]
pub(super) struct Extents {
    log: File,
    /// The position of each leaf's newest message, indexed by the leaf's number.
    leaves: RwLock<Vec<Extent>>,
    /// `None` if the generation is sealed.
    scan: Option<Mutex<LogScan>>,
}

impl Extents {
    /// Finds the leaves of the database in `folder`.
    ///
    /// # Panics
    ///
    /// If the files are malformed although their CRCs are right. sled panics in that case too.
    pub(super) fn of_sealed(folder: &Path, log: File, leaf_of: LeafOf) -> Self {
        let pages = read_page_table(folder).unwrap_or_default();
        let mut leaves = vec![Extent::default(); pages.len()];
        locate_leaves(&log, &pages, leaf_of, &mut leaves);
        Self { log, leaves: leaves.into(), scan: None }
    }

    /// Knows no leaf of a new log until [`Extents::follow_log`] is called.
    pub(super) fn of_growing(log: File, leaf_of: LeafOf) -> Self {
        Self { log, leaves: RwLock::default(), scan: Some(LogScan::new(leaf_of).into()) }
    }

    /// Finds the blocks that sled has written or moved since the last call.
    pub(super) fn follow_log(&self) -> io::Result<()> {
        let Some(scan) = &self.scan else { return Ok(()) };
        let mut scan = scan.lock();
        let found = scan.advance(&self.log)?;

        let mut leaves = self.leaves.write();
        for (leaf, extent) in found {
            let count = leaves.len().max(leaf as usize + 1);
            leaves.resize(count, Extent::default());
            leaves[leaf as usize] = extent;
        }
        Ok(())
    }

    /// Appends a leaf's block to `bytes`. Returns false if it has none, or its message is unknown or damaged. What it
    /// has appended then is no block.
    pub(super) fn read(&self, leaf: u32, bytes: &mut Vec<u8>) -> bool {
        let start = bytes.len();
        let Some(block) = read_message(&self.log, self.extent(leaf), bytes).and_then(|message| message.block()) else {
            return false;
        };
        bytes.copy_within(start + block.start..start + block.end, start);
        bytes.truncate(start + block.len());
        true
    }

    /// Asks the operating system to fetch a leaf's message, if its place is known.
    pub(super) fn read_ahead(&self, leaf: u32) {
        let extent = self.extent(leaf);
        if let Some(bytes) = NonZeroU64::new(extent.bytes.into()) {
            platform::read_ahead(&self.log, extent.offset, bytes);
        }
    }

    /// Where the message with a leaf's block begins.
    #[cfg(test)]
    pub(super) fn offset(&self, leaf: u32) -> usize {
        self.extent(leaf).offset as usize
    }

    fn extent(&self, leaf: u32) -> Extent {
        self.leaves.read().get(leaf as usize).copied().unwrap_or_default()
    }
}

/// Appends a message to `bytes`, and checks it.
fn read_message<'a>(log: &File, extent: Extent, bytes: &'a mut Vec<u8>) -> Option<Message<'a>> {
    let start = bytes.len();
    bytes.resize(start + extent.bytes as usize, 0);
    log.read_exact_at(&mut bytes[start..], extent.offset).ok()?;
    Message::decode(&bytes[start..]).filter(|message| message.page == u64::from(extent.page))
}

/// Records the extents of the leaves among `pages` in `leaves`.
///
/// Leaves were created in order, with only a few other pages between them. So it is enough to read the first and the
/// last page: if their leaf numbers are as far apart as the pages, all pages in between are consecutive leaves.
/// Otherwise, each half is searched in the same way.
fn locate_leaves(log: &File, pages: &[Page], leaf_of: LeafOf, leaves: &mut [Extent]) {
    let leaf_number = |page: &Page| read_message(log, page.node, &mut Vec::new())?.leaf(leaf_of);

    if let Some(first) = pages.first().and_then(leaf_number)
        && let Some(last) = pages.last().and_then(leaf_number)
        && let Some(run) = leaves.get_mut(first as usize..=last as usize)
        && run.len() == pages.len()
    {
        for (leaf, page) in run.iter_mut().zip(pages) {
            *leaf = page.newest;
        }
    } else if pages.len() > 1 {
        for half in pages.chunks(pages.len().div_ceil(2)) {
            locate_leaves(log, half, leaf_of, leaves);
        }
    }
}

/// Reads the newest page table; `None` if it is missing or damaged.
fn read_page_table(folder: &Path) -> Option<Vec<Page>> {
    let names = fs::read_dir(folder).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    let is_finished = |name: &String| own_files::is_page_table(name) && !name.ends_with(".generating");
    let newest = names.filter(is_finished).max()?;

    let table = fs::read(folder.join(newest)).ok()?;
    let (mut body, trailer) = table.split_last_chunk::<TRAILER_BYTES>()?;
    if !trailer.ends_with(&crc32fast::hash(body).to_le_bytes()) {
        return None;
    }

    let _stable_and_active: (Option<i64>, Option<u64>) = decode(&mut body)?;
    let mut pages = Vec::new();
    while !body.is_empty() {
        pages.push(decode_page(&mut body, pages.len() as u32)?);
    }
    Some(pages)
}

/// Decodes one entry of the page table: the places of the page's messages, oldest first.
fn decode_page(rest: &mut &[u8], page: u32) -> Option<Page> {
    let message_count: u8 = decode(rest)?;
    if message_count == 0 {
        let _freed: (i64, DiskPtr) = decode(rest)?;
        return Some(Page::default());
    }

    let node = decode_extent(rest, page)?;
    let mut newest = node;
    for _ in 1..message_count {
        newest = decode_extent(rest, page)?;
    }
    Some(Page { node, newest })
}

fn decode_extent(rest: &mut &[u8], page: u32) -> Option<Extent> {
    let (_sequence_number, pointer, bytes): (i64, DiskPtr, u64) = decode(rest)?;
    match pointer {
        DiskPtr::Inline(offset) if bytes <= SLED_MESSAGE_BYTES_MAX => {
            Some(Extent { offset, bytes: bytes as u32, page })
        }
        _ => Some(Extent::default()),
    }
}
