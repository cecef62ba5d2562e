//! Reads the blocks of a sealed generation from sled's log by their offsets, without sled's cache.
//!
//! Filling and emptying that cache costs more than the read. The offsets come from the page table that sled saves when
//! it opens. Each read checks the CRC of sled's message, and the caller asks sled if that fails.

use crate::limits::SLED_MESSAGE_BYTES_MAX;
use mechi_core::disk::own_files;
use sled::{DiskPtr, IVec, Serialize};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Bytes of a page table's length and CRC, at the end of its file.
const TRAILER_BYTES: usize = 12;

/// The kinds of messages with a whole node, and with an update of one.
const NODE: u8 = 8;
const LINK: u8 = 10;

/// A message in the log; empty if it is unknown.
#[derive(Clone, Copy, Debug, Default)]
struct Extent {
    offset: u64,
    bytes: u32,
}

/// A page's node, and its newest message. A block is the only update of its leaf, or part of a rewritten leaf.
#[derive(Clone, Copy, Default)]
struct Page {
    node: Extent,
    newest: Extent,
}

/// The log, and the place of each block in it.
#[derive(Debug)]
pub(super) struct Extents {
    log: File,
    /// By the number of the leaf.
    leaves: Vec<Extent>,
}

impl Extents {
    /// Finds the leaves of the database in `folder`. `number` gives that of the leaf with this lowest key.
    ///
    /// - Panics: as sled does, if its files have the right CRCs and are malformed.
    pub(super) fn find(folder: &Path, log: File, number: fn(&[u8]) -> Option<u32>) -> Self {
        let pages = pages(folder).unwrap_or_default();
        let mut found = Self { log, leaves: vec![Extent::default(); pages.len()] };
        found.place(&pages, number);
        found
    }

    /// Leaves were created in order, with a few other pages between them. So this reads only the ends of each run.
    fn place(&mut self, pages: &[Page], number: fn(&[u8]) -> Option<u32>) {
        let number_of = |page: &Page| {
            let (message, NODE, body_at) = self.message(page.node)? else { return None };
            number(&lowest_key(&mut &message[body_at..])?).map(|leaf| leaf as usize)
        };
        let ends = pages.first().and_then(number_of).zip(pages.last().and_then(number_of));
        match ends.and_then(|(first, last)| self.leaves.get_mut(first..=last)) {
            Some(run) if run.len() == pages.len() => {
                run.iter_mut().zip(pages).for_each(|(leaf, page)| *leaf = page.newest);
            }
            _ if pages.len() > 1 => pages.chunks(pages.len().div_ceil(2)).for_each(|half| self.place(half, number)),
            _ => {}
        }
    }

    /// Reads a leaf's block; `None` if it has none, or its message is unknown or damaged.
    pub(super) fn read(&self, leaf: u32) -> Option<Vec<u8>> {
        let (mut message, kind, body_at) = self.message(*self.leaves.get(leaf as usize)?)?;
        let rest = &mut &message[body_at..];
        let keys: u64 = match kind {
            // An update of type 0 sets a key.
            LINK => (next::<u8>(rest)? == 0).then_some(1)?,
            NODE => lowest_key(rest).and_then(|_| next(rest))?,
            _ => return None,
        };
        (0..keys).try_for_each(|_| next::<IVec>(rest).map(drop))?;
        let bytes = usize::try_from(next::<u64>(rest)?).ok().filter(|bytes| (1..=rest.len()).contains(bytes))?;
        let value_at = message.len() - rest.len();
        message.truncate(value_at + bytes);
        message.drain(..value_at);
        Some(message)
    }

    /// Where the message with a leaf's block begins.
    #[cfg(test)]
    pub(super) fn offset(&self, leaf: u32) -> usize {
        self.leaves[leaf as usize].offset as usize
    }

    /// Reads a message and checks its CRC; returns it with its kind and the offset of its body.
    fn message(&self, extent: Extent) -> Option<(Vec<u8>, u8, usize)> {
        let mut message = vec![0; extent.bytes as usize];
        self.log.read_exact_at(&mut message, extent.offset).ok()?;
        // sled's decoders panic at the end of their input.
        let mut header = [0; sled::MAX_MSG_HEADER_LEN];
        header.iter_mut().zip(&message).for_each(|(to, from)| *to = *from);
        let rest = &mut &header[..];
        let (crc, kind, _length_segment_page): (u32, u8, (u64, u64, u64)) = next(rest)?;
        let body_at = header.len() - rest.len();
        let mut sum = crc32fast::Hasher::new();
        sum.update(message.get(body_at..)?);
        sum.update(&header[size_of_val(&crc)..body_at]);
        (!sum.finalize() == crc).then_some((message, kind, body_at))
    }
}

/// Decodes a node up to its number of keys; returns its lower bound if it is a leaf.
fn lowest_key(rest: &mut &[u8]) -> Option<IVec> {
    let _next_child_merging: (u64, u64, bool) = next(rest)?;
    let (_prefix_bytes, lowest, _highest): (u8, IVec, IVec) = next(rest)?;
    (next::<u8>(rest)? == 0).then_some(lowest)
}

/// Reads the page table; `None` if it is missing or damaged.
fn pages(folder: &Path) -> Option<Vec<Page>> {
    let names = fs::read_dir(folder).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    let is_finished = |name: &String| own_files::is_page_table(name) && !name.ends_with(".generating");
    let table = fs::read(folder.join(names.filter(is_finished).max()?)).ok()?;
    let (mut body, trailer) = table.split_last_chunk::<TRAILER_BYTES>()?;
    if !trailer.ends_with(&crc32fast::hash(body).to_le_bytes()) {
        return None;
    }

    let rest = &mut body;
    let _stable_and_active: (Option<i64>, Option<u64>) = next(rest)?;
    let mut pages = Vec::new();
    while !rest.is_empty() {
        let mut page = Page::default();
        let messages: u8 = next(rest)?;
        if messages == 0 {
            let _freed: (i64, DiskPtr) = next(rest)?;
        }
        for number in 0..messages {
            page.newest = match next::<(i64, DiskPtr, u64)>(rest)? {
                (_, DiskPtr::Inline(offset), bytes @ ..=SLED_MESSAGE_BYTES_MAX) => {
                    Extent { offset, bytes: bytes as u32 }
                }
                _ => Extent::default(),
            };
            page.node = if number == 0 { page.newest } else { page.node };
        }
        pages.push(page);
    }
    Some(pages)
}

fn next<T: Serialize>(rest: &mut &[u8]) -> Option<T> {
    T::deserialize(rest).ok()
}
