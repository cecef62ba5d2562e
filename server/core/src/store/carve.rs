//! Finds the frames of a damaged generation in raw bytes, without the engine and without a checkpoint.
//!
//! A frame's CRC covers its block number, which the bytes do not have. So the numbers near the last one are tried.

use super::entry::{Entry, Head, decode_entries, decode_head};
use super::frame::{self, HEADER_BYTES, Kind};
use super::generation::Generation;
use crate::disk::File;
use crate::disk::sectors::{self, Holes};
use crate::limits::{BLOCK_BYTES_MAX, CARVE_SEARCH_BLOCKS_MAX, CARVE_SEARCH_BYTES_MAX, EVIDENCE_WINDOW_BYTES};
use crate::types::Revision;
use std::collections::BTreeMap;
use std::io;

/// What is left of a generation.
#[derive(Default)]
pub(crate) struct Carved {
    /// The records of intact value frames.
    pub(crate) entries: Vec<Entry>,
    /// The heads of intact key frames.
    pub(crate) heads: Vec<Head>,
    /// What damaged value frames seem to hold. Only a head can confirm such a record.
    pub(crate) doubtful: Vec<Entry>,
    /// The revisions in each intact frame, by its first block.
    pub(crate) frames: BTreeMap<u32, Vec<Revision>>,
    /// Whether a frame of several blocks was skipped.
    pub(crate) has_skipped: bool,
}

impl Carved {
    /// Adds the frames in `bytes` of generation `id`. Frames of several blocks are found only if the blocks
    /// `are_adjacent`.
    pub(crate) fn scan(&mut self, id: u64, bytes: &[u8], are_adjacent: bool) {
        let (mut at, mut next) = (0, 0u32);
        while at < bytes.len() {
            let Some((kind, length)) = frame::sniff(&bytes[at..]) else {
                at += 1;
                continue;
            };
            let is_split = length > BLOCK_BYTES_MAX && !are_adjacent;
            self.has_skipped |= is_split;
            let Some(found) = bytes.get(at..at + length).filter(|_| !is_split) else {
                at += 1;
                continue;
            };
            let Some(block) = find_block(kind, id, found, next) else {
                if kind == Kind::Values {
                    self.doubtful.extend(decode_entries(Revision::default(), &frame::unpack_unchecked(found), true));
                }
                at += HEADER_BYTES;
                continue;
            };
            if !self.frames.contains_key(&block) {
                self.add(kind, block, &frame::unpack_unchecked(found));
            }
            (at, next) = (at + length, block.saturating_add(length.div_ceil(BLOCK_BYTES_MAX) as u32));
        }
    }

    /// The highest main revision in an intact frame; 0 without one.
    pub(crate) fn newest_revision(&self) -> i64 {
        self.frames.values().flatten().map(|revision| revision.main).max().unwrap_or(0)
    }

    fn add(&mut self, kind: Kind, block: u32, raw: &[u8]) {
        let revisions = self.frames.entry(block).or_default();
        if kind == Kind::Values {
            let entries = decode_entries(Revision::default(), raw, true);
            revisions.extend(entries.iter().map(|entry| entry.revision));
            return self.entries.extend(entries);
        }
        let mut at = 0;
        while let Some((head, next)) = decode_head(raw, at) {
            revisions.push(head.summary.revision);
            self.heads.push(head);
            at = next;
        }
    }
}

/// The block at which a frame of generation `id` is intact, if it is one near `next`.
fn find_block(kind: Kind, id: u64, frame: &[u8], next: u32) -> Option<u32> {
    let tries = (CARVE_SEARCH_BYTES_MAX / frame.len()).clamp(1, CARVE_SEARCH_BLOCKS_MAX);
    let mut numbers = (next..u32::MAX).take(tries).chain((0..next).rev().take(tries));
    numbers.find(|block| frame::is_intact(kind, (id, *block), frame))
}

/// The newest record in the file of a generation.
#[derive(Default)]
pub(crate) struct Newest {
    /// Its main revision; 0 if the file has no intact frame.
    pub(crate) revision: i64,
    /// The bytes of its frame.
    pub(crate) frame: Vec<u8>,
    /// Whether the search has passed through a frame of several blocks. A client's value in it can look like a frame.
    pub(crate) has_searched_values: bool,
}

impl Newest {
    /// Searches the `file` of generation `id`, one window at a time. It decodes only the last frame of each kind.
    pub(crate) fn find(id: u64, file: &impl File) -> io::Result<Self> {
        let mut newest = Self::default();
        let mut last_values: Option<(u32, Vec<u8>)> = None;
        let mut last_keys = None;
        let mut window = vec![0; EVIDENCE_WINDOW_BYTES + BLOCK_BYTES_MAX];
        let mut holes = Holes::default();
        let mut offset = 0;
        let mut next = 0u32;

        loop {
            let read = sectors::read_at(file, &mut window, offset, &mut holes)?;
            if read == 0 {
                break;
            }

            let bytes = &window[..read];
            let mut at = 0;
            while at < read.min(EVIDENCE_WINDOW_BYTES) {
                let Some((kind, length)) = frame::sniff(&bytes[at..]) else {
                    at += 1;
                    continue;
                };
                let found = bytes.get(at..at + length).filter(|_| length <= BLOCK_BYTES_MAX);
                let Some((found, block)) = found.and_then(|found| Some((found, find_block(kind, id, found, next)?)))
                else {
                    newest.has_searched_values = true;
                    at += 1;
                    continue;
                };

                let last = if kind == Kind::Values { &mut last_values } else { &mut last_keys };
                if last.as_ref().is_none_or(|(known, _)| *known < block) {
                    *last = Some((block, found.to_vec()));
                }
                at += length;
                next = block.saturating_add(1);
            }
            offset += at as u64;
        }

        for (kind, last) in [(Kind::Values, last_values), (Kind::Keys, last_keys)] {
            let Some((block, bytes)) = last else { continue };
            let mut carved = Carved::default();
            carved.add(kind, block, &frame::unpack_unchecked(&bytes));
            if carved.newest_revision() > newest.revision {
                newest.revision = carved.newest_revision();
                newest.frame = bytes;
            }
        }
        Ok(newest)
    }
}

impl Generation {
    /// For each record of a generation in a loaded checkpoint: its revision, if one of the intact `frames` has it, and
    /// whether it is live.
    pub(crate) fn slots(&self, frames: Option<&BTreeMap<u32, Vec<Revision>>>) -> Vec<(Option<Revision>, bool)> {
        let count = self.values.last().map_or(0, |frame| frame.records.end);
        let mut slots: Vec<_> = (0..count).map(|number| (None, !self.is_dead(number))).collect();
        for frame in self.values.iter().chain(&self.keys) {
            let found = frames.and_then(|frames| frames.get(&frame.blocks.start));
            let revisions = found.filter(|found| found.len() == frame.records.len()).into_iter().flatten();
            frame.records.clone().zip(revisions).for_each(|(number, at)| slots[number as usize].0 = Some(*at));
        }
        slots
    }
}
