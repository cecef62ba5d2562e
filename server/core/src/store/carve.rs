//! *Carves* a generation: finds its frames in raw bytes, without the storage engine (sled) and without a checkpoint.
//!
//! The engine may refuse a damaged file, though most frames in it are intact. So the search looks for a plausible
//! header at every offset. A frame's CRC covers its block number, but the frame does not contain that number. The
//! search therefore tries the numbers near the previous frame's. A matching CRC proves both that the frame is intact
//! and where it belongs.
//!
//! [`Carved`] collects all records, to salvage a damaged member. [`Newest`] finds only the newest record, with bounded
//! memory, for the checks when a member starts.

use super::entry::{Entry, Head, Stamps, decode_entries, decode_entry, decode_head};
use super::frame::{self, HEADER_BYTES, Kind, Place};
use super::generation::{Generation, records_in};
use crate::disk::File;
use crate::disk::sectors::{self, Holes};
use crate::limits::{BLOCK_BYTES_MAX, CARVE_SEARCH_BLOCKS_MAX, CARVE_SEARCH_BYTES_MAX, EVIDENCE_WINDOW_BYTES};
use crate::types::Revision;
use std::collections::BTreeMap;
use std::io;

/// The revisions in each intact frame of a generation, by the frame's first block.
pub(crate) type FrameRevisions = BTreeMap<u32, Vec<Revision>>;

/// How the blocks of a generation lie in the bytes that are searched.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// The blocks are separated by other bytes, as in the engine's file. Only single-block frames can be found.
    Scattered,
    /// The blocks follow each other directly.
    Adjacent,
}

/// What is left of a generation.
#[derive(Default)]
pub(crate) struct Carved {
    /// The records of intact value frames.
    pub(crate) entries: Vec<Entry>,
    /// The heads in intact key frames. A head describes a record, and includes its checksum but not its value.
    pub(crate) heads: Vec<Head>,
    /// The records that were decoded from damaged value frames. Each can be trusted only if it matches an intact head.
    pub(crate) doubtful: Vec<Entry>,
    pub(crate) frames: FrameRevisions,
    /// Whether a multi-block frame was skipped because the blocks were [`Layout::Scattered`].
    pub(crate) has_skipped_long_frame: bool,
}

impl Carved {
    /// Adds the frames in `bytes`, which are of generation `id`.
    pub(crate) fn scan(&mut self, id: u64, bytes: &[u8], layout: Layout) {
        let mut at = 0;
        let mut next_block = 0;
        while at < bytes.len() {
            let Some((kind, frame)) = self.candidate(&bytes[at..], layout) else {
                at += 1;
                continue;
            };

            match find_block(kind, id, frame, next_block) {
                Some(block) => {
                    self.add_intact(kind, block, frame);
                    next_block = block.saturating_add(frame.len().div_ceil(BLOCK_BYTES_MAX) as u32);
                    at += frame.len();
                }
                None => {
                    if kind == Kind::Values {
                        self.doubtful.extend(unpack_values(frame));
                    }
                    // The length in a damaged header may be wrong, so the search continues right after the header.
                    at += HEADER_BYTES;
                }
            }
        }
    }

    /// The highest main revision in an intact frame; 0 without one.
    pub(crate) fn newest_revision(&self) -> i64 {
        self.frames.values().flatten().map(|revision| revision.main).max().unwrap_or(0)
    }

    /// The kind and the bytes of the frame that `bytes` seem to begin with.
    fn candidate<'a>(&mut self, bytes: &'a [u8], layout: Layout) -> Option<(Kind, &'a [u8])> {
        let (kind, length) = frame::sniff(bytes)?;
        if length > BLOCK_BYTES_MAX && layout == Layout::Scattered {
            self.has_skipped_long_frame = true;
            return None;
        }
        Some((kind, bytes.get(..length)?))
    }

    /// Adds an intact frame, unless one has been found at this `block` before.
    fn add_intact(&mut self, kind: Kind, block: u32, frame: &[u8]) {
        if self.frames.contains_key(&block) {
            return;
        }

        let mut revisions = Vec::new();
        if kind == Kind::Values {
            for entry in unpack_values(frame) {
                revisions.push(entry.revision);
                self.entries.push(entry);
            }
        } else {
            let raw = frame::unpack_unchecked(frame);
            let mut at = 0;
            while let Some((head, _, next)) = decode_head(&raw, at) {
                revisions.push(head.summary.revision);
                self.heads.push(head);
                at = next;
            }
        }
        self.frames.insert(block, revisions);
    }
}

/// The records of a value frame, as far as they can be decoded.
fn unpack_values(frame: &[u8]) -> Vec<Entry> {
    decode_entries(Revision::default(), &frame::unpack_unchecked(frame), Stamps::Included)
}

/// Finds the block number, near `expected`, for which a frame of generation `id` has the right CRC.
fn find_block(kind: Kind, id: u64, frame: &[u8], expected: u32) -> Option<u32> {
    let tries = (CARVE_SEARCH_BYTES_MAX / frame.len()).clamp(1, CARVE_SEARCH_BLOCKS_MAX);
    let upwards = (expected..u32::MAX).take(tries);
    let downwards = (0..expected).rev().take(tries);
    upwards.chain(downwards).find(|&block| frame::is_intact(kind, Place { generation: id, block }, frame))
}

/// The newest record in the file of a generation.
#[derive(Default)]
pub(crate) struct Newest {
    /// The record's main revision; 0 if the file has no intact frame.
    pub(crate) revision: i64,
    /// The bytes of the record's frame.
    pub(crate) frame: Vec<u8>,
    /// Whether the search has scanned the inside of a damaged or multi-block frame. If so, the result may be false,
    /// because a client's value in that frame can itself look like a frame.
    pub(crate) has_searched_values: bool,
}

impl Newest {
    /// Searches the `file` of generation `id`, one window at a time.
    pub(crate) fn find(id: u64, file: &impl File) -> io::Result<Self> {
        // The buffer is one block longer than a window, so that it contains all of a frame that begins in the window.
        let mut buffer = vec![0; EVIDENCE_WINDOW_BYTES + BLOCK_BYTES_MAX];
        let mut holes = Holes::default();
        let mut search = Search { id, next_block: 0, newest: Self::default() };
        let mut offset = 0;
        loop {
            let read_bytes = sectors::read_at(file, &mut buffer, offset, &mut holes)?;
            if read_bytes == 0 {
                return Ok(search.newest);
            }
            offset += search.search_window(&buffer[..read_bytes]) as u64;
        }
    }
}

/// A search for the newest record in the intact frames.
struct Search {
    /// The generation.
    id: u64,
    next_block: u32,
    newest: Newest,
}

impl Search {
    /// Searches the frames that begin in the first window of `bytes`. Returns the offset at which to go on.
    fn search_window(&mut self, bytes: &[u8]) -> usize {
        let mut at = 0;
        while at < bytes.len().min(EVIDENCE_WINDOW_BYTES) {
            at += self.take_frame(&bytes[at..]).unwrap_or(1);
        }
        at
    }

    /// If `bytes` begin with an intact frame of one block, notes its newest record and returns its length.
    fn take_frame(&mut self, bytes: &[u8]) -> Option<usize> {
        let (kind, length) = frame::sniff(bytes)?;
        let fits_one_block = length <= BLOCK_BYTES_MAX && length <= bytes.len();
        let block = if fits_one_block { find_block(kind, self.id, &bytes[..length], self.next_block) } else { None };
        let Some(block) = block else {
            self.newest.has_searched_values = true;
            return None;
        };

        let revision = newest_in(kind, &bytes[..length]);
        if revision > self.newest.revision {
            (self.newest.revision, self.newest.frame) = (revision, bytes[..length].to_vec());
        }
        self.next_block = block.saturating_add(1);
        Some(length)
    }
}

/// The highest main revision in an intact `frame`.
fn newest_in(kind: Kind, frame: &[u8]) -> i64 {
    let raw = frame::unpack_unchecked(frame);
    let decode = |at| match kind {
        Kind::Values => {
            decode_entry(Revision::default(), &raw, at, Stamps::Included).map(|(it, next)| (it.revision, next))
        }
        _ => decode_head(&raw, at).map(|(head, _, next)| (head.summary.revision, next)),
    };
    std::iter::successors(decode(0), |(_, next)| decode(*next)).map(|(revision, _)| revision.main).max().unwrap_or(0)
}

/// One of the records that a checkpoint or a manifest counts.
#[derive(Clone, Copy)]
pub(crate) struct Slot {
    /// `None` if the revision could not be found in any intact frame or chunk.
    pub(crate) revision: Option<Revision>,
    pub(crate) is_live: bool,
}

impl Generation {
    /// Returns a slot for each record of this generation, which must have been loaded from a checkpoint. The revisions
    /// come from the intact frames in `carved`.
    pub(crate) fn slots(&self, carved: Option<&FrameRevisions>) -> Vec<Slot> {
        let numbers = 0..records_in(&self.values);
        let mut slots: Vec<Slot> =
            numbers.map(|number| Slot { revision: None, is_live: !self.is_dead(number) }).collect();
        let Some(carved) = carved else { return slots };

        // The frames of a run tell the revisions of its slots only together.
        let runs = self.values.chunk_by(|one, next| one.records == next.records);
        for frames in runs.chain(self.keys.chunks(1)) {
            let intact = frames.iter().filter_map(|frame| carved.get(&frame.blocks.start));
            let mut revisions: Vec<Revision> = intact.flatten().copied().collect();
            revisions.sort_unstable();
            if revisions.len() == frames[0].records.len() {
                for (number, revision) in frames[0].records.clone().zip(revisions) {
                    slots[number as usize].revision = Some(revision);
                }
            }
        }
        slots
    }
}
