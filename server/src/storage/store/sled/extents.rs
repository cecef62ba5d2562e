//! Reads the blocks of a sealed generation from sled's log by their offsets, without sled's cache.
//!
//! Filling and emptying sled's cache costs more than the read itself. sled's log is a sequence of *messages*, each of
//! which contains a node of its tree or an update of a node. Their offsets come from the page table that sled saves
//! when it opens a database. Each read checks the message's CRC. If the check fails, the caller reads through sled
//! instead.

use crate::limits::SLED_MESSAGE_BYTES_MAX;
use crate::platform;
use mechi_core::disk::own_files;
use sled::{DiskPtr, IVec, Serialize};
use std::fs::{self, File};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Bytes of a page table's length and CRC, at the end of its file.
const TRAILER_BYTES: usize = 12;

/// The kind of a message with a whole node.
const NODE: u8 = 8;

/// The kind of a message with an update of a node.
const LINK: u8 = 10;

/// The tag of an update that sets a key.
const LINK_SET: u8 = 0;

/// The tag of a node that is a leaf.
const NODE_LEAF: u8 = 0;

/// Maps the lowest key of a leaf to the leaf's number.
type LeafOf = fn(&[u8]) -> Option<u32>;

/// The position of a message in the log. Its length is 0 if the position is unknown.
#[derive(Clone, Copy, Debug, Default)]
struct Extent {
    offset: u64,
    bytes: u32,
}

/// Two messages of a page: the one with its node, and the newest one. The newest always contains the block, either as
/// the only update of the leaf, or as part of the whole leaf if sled has rewritten it.
#[derive(Clone, Copy, Default)]
struct Page {
    node: Extent,
    newest: Extent,
}

/// A message of the log whose CRC is right.
struct Message {
    /// The header and the body.
    bytes: Vec<u8>,
    kind: u8,
    header_bytes: usize,
}

impl Message {
    fn body(&self) -> &[u8] {
        &self.bytes[self.header_bytes..]
    }
}

/// The log, and the place of each block in it.
#[derive(Debug)]
pub(super) struct Extents {
    log: File,
    /// The position of each leaf's newest message, indexed by the leaf's number.
    leaves: Vec<Extent>,
}

impl Extents {
    /// Finds the leaves of the database in `folder`.
    ///
    /// # Panics
    ///
    /// If the files are malformed although their CRCs are right. sled panics in that case too.
    pub(super) fn find(folder: &Path, log: File, leaf_of: LeafOf) -> Self {
        let pages = read_page_table(folder).unwrap_or_default();
        let mut extents = Self { log, leaves: vec![Extent::default(); pages.len()] };
        extents.locate_leaves(&pages, leaf_of);
        extents
    }

    /// Records the extents of the leaves among `pages`.
    ///
    /// Leaves were created in order, with only a few other pages between them. So it is enough to read the first and
    /// the last page: if their leaf numbers are as far apart as the pages, all pages in between are consecutive leaves.
    /// Otherwise, each half is searched in the same way.
    fn locate_leaves(&mut self, pages: &[Page], leaf_of: LeafOf) {
        let first = pages.first().and_then(|page| self.leaf_number(page, leaf_of));
        let last = pages.last().and_then(|page| self.leaf_number(page, leaf_of));

        if let (Some(first), Some(last)) = (first, last)
            && let Some(run) = self.leaves.get_mut(first..=last)
            && run.len() == pages.len()
        {
            for (leaf, page) in run.iter_mut().zip(pages) {
                *leaf = page.newest;
            }
        } else if pages.len() > 1 {
            for half in pages.chunks(pages.len().div_ceil(2)) {
                self.locate_leaves(half, leaf_of);
            }
        }
    }

    /// Reads the leaf number of a page; `None` if the page is not a leaf, or cannot be read.
    fn leaf_number(&self, page: &Page, leaf_of: LeafOf) -> Option<usize> {
        let message = self.read_message(page.node).filter(|message| message.kind == NODE)?;
        let lowest_key = decode_leaf_header(&mut message.body())?;
        leaf_of(&lowest_key).map(|leaf| leaf as usize)
    }

    /// Reads a leaf's block; `None` if it has none, or its message is unknown or damaged.
    pub(super) fn read(&self, leaf: u32) -> Option<Vec<u8>> {
        let extent = *self.leaves.get(leaf as usize)?;
        let message = self.read_message(extent)?;

        // The block is the first value, which follows all keys.
        let mut rest = message.body();
        skip_keys(message.kind, &mut rest)?;
        let block_bytes = usize::try_from(decode::<u64>(&mut rest)?).ok()?;
        if block_bytes == 0 || block_bytes > rest.len() {
            return None;
        }

        // Reuse the message's buffer for the block, which saves an allocation.
        let block_start = message.bytes.len() - rest.len();
        let mut block = message.bytes;
        block.truncate(block_start + block_bytes);
        block.drain(..block_start);
        Some(block)
    }

    /// Asks the operating system to fetch a leaf's message, if its place is known.
    pub(super) fn read_ahead(&self, leaf: u32) {
        let Some(extent) = self.leaves.get(leaf as usize) else { return };
        if let Some(bytes) = NonZeroU64::new(extent.bytes.into()) {
            platform::read_ahead(&self.log, extent.offset, bytes);
        }
    }

    /// Where the message with a leaf's block begins.
    #[cfg(test)]
    pub(super) fn offset(&self, leaf: u32) -> usize {
        self.leaves[leaf as usize].offset as usize
    }

    /// Reads a message, and checks its CRC.
    fn read_message(&self, extent: Extent) -> Option<Message> {
        let mut bytes = vec![0; extent.bytes as usize];
        self.log.read_exact_at(&mut bytes, extent.offset).ok()?;

        // sled's decoders panic at the end of their input, so they get a padded copy of the header.
        let mut header = [0; sled::MAX_MSG_HEADER_LEN];
        let copied_bytes = header.len().min(bytes.len());
        header[..copied_bytes].copy_from_slice(&bytes[..copied_bytes]);
        let mut rest = &header[..];
        let (crc, kind, _length_segment_page): (u32, u8, (u64, u64, u64)) = decode(&mut rest)?;
        let header_bytes = header.len() - rest.len();

        // sled hashes the body before the header, and inverts the result.
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(bytes.get(header_bytes..)?);
        hasher.update(&header[size_of_val(&crc)..header_bytes]);
        let computed_crc = !hasher.finalize();
        (computed_crc == crc).then_some(Message { bytes, kind, header_bytes })
    }
}

/// Advances `rest` past the keys in a message's body, to its values. Returns `None` if the message contains no values.
fn skip_keys(kind: u8, rest: &mut &[u8]) -> Option<()> {
    let key_count: u64 = match kind {
        LINK if decode::<u8>(rest)? == LINK_SET => 1,
        NODE => {
            decode_leaf_header(rest)?;
            decode(rest)?
        }
        _ => return None,
    };

    for _ in 0..key_count {
        decode::<IVec>(rest)?;
    }
    Some(())
}

/// Decodes a node up to its number of keys; returns its lower bound if it is a leaf.
fn decode_leaf_header(rest: &mut &[u8]) -> Option<IVec> {
    let _next_child_merging: (u64, u64, bool) = decode(rest)?;
    let (_prefix_bytes, lowest, _highest): (u8, IVec, IVec) = decode(rest)?;
    (decode::<u8>(rest)? == NODE_LEAF).then_some(lowest)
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
        pages.push(decode_page(&mut body)?);
    }
    Some(pages)
}

/// Decodes one entry of the page table: the places of the page's messages, oldest first.
fn decode_page(rest: &mut &[u8]) -> Option<Page> {
    let message_count: u8 = decode(rest)?;
    if message_count == 0 {
        let _freed: (i64, DiskPtr) = decode(rest)?;
        return Some(Page::default());
    }

    let node = decode_extent(rest)?;
    let mut newest = node;
    for _ in 1..message_count {
        newest = decode_extent(rest)?;
    }
    Some(Page { node, newest })
}

fn decode_extent(rest: &mut &[u8]) -> Option<Extent> {
    let (_sequence_number, pointer, bytes): (i64, DiskPtr, u64) = decode(rest)?;
    match pointer {
        DiskPtr::Inline(offset) if bytes <= SLED_MESSAGE_BYTES_MAX => Some(Extent { offset, bytes: bytes as u32 }),
        _ => Some(Extent::default()),
    }
}

/// Decodes one value in sled's format, and advances `rest`.
fn decode<T: Serialize>(rest: &mut &[u8]) -> Option<T> {
    T::deserialize(rest).ok()
}
