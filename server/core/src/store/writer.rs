//! Appends records to a generation.
//!
//! Each record goes into a *value frame*, and a copy without the value goes into a *key frame*. The writer fills one
//! frame of each kind in memory, and writes a frame once the next record does not fit. Frames of both kinds are
//! interleaved in one sequence of blocks.

use super::Store;
use super::entry::{Entry, Stamps, encode_entry, encode_head};
use super::frame::{self, Kind, Place};
use super::generation::{Frame, Generation, records_in};
use crate::limits::{BLOCK_BYTES_MAX, ENTRY_HEAD_BYTES_MAX};
use crate::outcome::Fatal;
use crate::types::Revision;

/// A generation that is being filled.
///
/// Invariant: for each kind of frame, every record of `generation` is in a written frame or in the unfinished frame.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) generation: Generation,
    /// The size at which a frame is full, before compression.
    frame_bytes: usize,
    /// The raw bytes of the unfinished value frame.
    values: Vec<u8>,
    /// The raw bytes of the unfinished key frame.
    keys: Vec<u8>,
}

impl Writer {
    /// Begins a generation. The store creates it with the first frame.
    pub(super) fn new(id: u64, frame_bytes: usize) -> Self {
        Self { generation: Generation::new(id), frame_bytes, values: Vec::new(), keys: Vec::new() }
    }

    /// Appends records, whose revisions must be higher than all earlier ones, and writes the frames that become full.
    pub(super) fn append(&mut self, store: &impl Store, entries: &[Entry]) -> Result<(), Fatal> {
        let first_block = self.generation.blocks();
        let mut blocks = Vec::new();

        for entry in entries {
            let wire_len = entry.record.wire().len();
            if !self.fits(&self.values, wire_len) {
                self.end_frame(Kind::Values, &mut blocks);
            }
            if !self.fits(&self.keys, entry.record.key().len()) {
                self.end_frame(Kind::Keys, &mut blocks);
            }

            encode_entry(Revision::default(), entry, Stamps::Included, &mut self.values);
            let summary = entry.summary();
            encode_head(entry, summary, &mut self.keys);
            self.generation.push(summary);
        }
        self.write(store, first_block, blocks)
    }

    /// Writes the unfinished frames, so that every record can be read.
    pub(super) fn end_frames(&mut self, store: &impl Store) -> Result<(), Fatal> {
        let first_block = self.generation.blocks();
        let mut blocks = Vec::new();

        self.end_frame(Kind::Values, &mut blocks);
        self.end_frame(Kind::Keys, &mut blocks);
        debug_assert_eq!(records_in(&self.generation.values), self.generation.records());
        debug_assert_eq!(records_in(&self.generation.keys), self.generation.records());

        self.write(store, first_block, blocks)
    }

    /// Whether the `unfinished` frame has room for a record or key of `bytes`, plus its revision and other metadata.
    fn fits(&self, unfinished: &[u8], bytes: usize) -> bool {
        frame::HEADER_BYTES + unfinished.len() + 2 * ENTRY_HEAD_BYTES_MAX + bytes <= self.frame_bytes
    }

    /// Encodes the unfinished frame of this `kind`, lists it in the generation, and appends its blocks to `blocks`.
    fn end_frame(&mut self, kind: Kind, blocks: &mut Vec<Vec<u8>>) {
        let generation = &mut self.generation;
        let place = Place { generation: generation.id, block: generation.blocks() };
        let record_count = generation.records();
        let (raw, frames) = match kind {
            Kind::Values => (&mut self.values, &mut generation.values),
            Kind::Keys => (&mut self.keys, &mut generation.keys),
            Kind::Checkpoint => unreachable!("a checkpoint is not part of a generation"),
        };
        if raw.is_empty() {
            return;
        }

        let bytes = frame::encode(kind, place, raw);
        raw.clear();
        raw.shrink_to(BLOCK_BYTES_MAX);

        let block_count = bytes.len().div_ceil(BLOCK_BYTES_MAX) as u32;
        let records = records_in(frames)..record_count;
        frames.push(Frame { records, blocks: place.block..place.block + block_count });
        generation.stored_bytes += bytes.len() as u64;

        // The usual frame is one block, and needs no copy.
        if block_count == 1 {
            blocks.push(bytes);
        } else {
            blocks.extend(bytes.chunks(BLOCK_BYTES_MAX).map(<[u8]>::to_vec));
        }
    }

    fn write(&self, store: &impl Store, first_block: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        if blocks.is_empty() {
            return Ok(());
        }
        store.append(self.generation.id, first_block, blocks)
    }
}
