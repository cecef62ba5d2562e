//! Finds the frames of a damaged generation in raw bytes, without the engine and without a checkpoint.
//!
//! A frame's CRC covers its block number, which the bytes do not have. So the numbers near the last one are tried.

use super::entry::{Entry, Head, decode_entries, decode_head};
use super::frame::{self, HEADER_BYTES, Kind};
use super::generation::Generation;
use crate::limits::{BLOCK_BYTES_MAX, CARVE_SEARCH_BLOCKS_MAX, CARVE_SEARCH_BYTES_MAX};
use crate::types::Revision;
use std::collections::BTreeMap;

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
            let tries = (CARVE_SEARCH_BYTES_MAX / length).clamp(1, CARVE_SEARCH_BLOCKS_MAX);
            let mut numbers = (next..u32::MAX).take(tries).chain((0..next).rev().take(tries));
            let Some(block) = numbers.find(|block| frame::is_intact(kind, (id, *block), found)) else {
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
