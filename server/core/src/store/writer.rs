//! Appends records to a generation.

use super::Store;
use super::entry::{Entry, encode_entry, encode_head};
use super::frame::{self, Kind};
use super::generation::{Frame, Generation};
use crate::limits::{BLOCK_BYTES_MAX, ENTRY_HEAD_BYTES_MAX};
use crate::outcome::Fatal;
use crate::types::Revision;

/// A generation that is being filled.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) generation: Generation,
    frame_bytes: usize,
    /// The raw bytes of the unfinished frames.
    values: Vec<u8>,
    keys: Vec<u8>,
}

impl Writer {
    /// Begins a generation. The store creates it with the first frame.
    pub(super) fn new(id: u64, frame_bytes: usize) -> Self {
        Self { generation: Generation::new(id), frame_bytes, values: Vec::new(), keys: Vec::new() }
    }

    /// Adds records above all earlier ones, and writes the frames that become full.
    pub(super) fn append(&mut self, store: &impl Store, entries: &[Entry]) -> Result<(), Fatal> {
        let (first, mut blocks) = (self.generation.blocks(), Vec::new());
        for entry in entries {
            let fits = |raw: &[u8], more: usize| {
                frame::HEADER_BYTES + raw.len() + 2 * ENTRY_HEAD_BYTES_MAX + more <= self.frame_bytes
            };
            let (wire, key) = (entry.record.wire(), entry.record.key());
            for (kind, fits) in
                [(Kind::Values, fits(&self.values, wire.len())), (Kind::Keys, fits(&self.keys, key.len()))]
            {
                if !fits {
                    self.end_frame(kind, &mut blocks);
                }
            }
            encode_entry(Revision::default(), entry, true, &mut self.values);
            encode_head(entry, &mut self.keys);
            self.generation.push(entry.revision, wire.len() as u32);
        }
        self.write(store, first, blocks)
    }

    /// Writes the unfinished frames, so that every record can be read.
    pub(super) fn end_frames(&mut self, store: &impl Store) -> Result<(), Fatal> {
        let (first, mut blocks) = (self.generation.blocks(), Vec::new());
        self.end_frame(Kind::Values, &mut blocks);
        self.end_frame(Kind::Keys, &mut blocks);
        self.write(store, first, blocks)
    }

    fn end_frame(&mut self, kind: Kind, blocks: &mut Vec<Vec<u8>>) {
        let generation = &mut self.generation;
        let (start, end_record) = (generation.blocks(), generation.records());
        let (raw, frames) = match kind {
            Kind::Values => (&mut self.values, &mut generation.values),
            _ => (&mut self.keys, &mut generation.keys),
        };
        if raw.is_empty() {
            return;
        }
        let bytes = frame::encode(kind, (generation.id, start), raw);
        raw.clear();
        raw.shrink_to(BLOCK_BYTES_MAX);
        let records = frames.last().map_or(0, |frame| frame.records.end)..end_record;
        frames.push(Frame { records, blocks: start..start + bytes.len().div_ceil(BLOCK_BYTES_MAX) as u32 });
        generation.stored_bytes += bytes.len() as u64;
        match bytes.len() <= BLOCK_BYTES_MAX {
            true => blocks.push(bytes),
            false => blocks.extend(bytes.chunks(BLOCK_BYTES_MAX).map(<[u8]>::to_vec)),
        }
    }

    fn write(&self, store: &impl Store, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        if blocks.is_empty() { Ok(()) } else { store.append(self.generation.id, first, blocks) }
    }
}
