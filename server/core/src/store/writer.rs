//! Appends records to a generation, one *run* at a time.
//!
//! A run consists of records with consecutive numbers. Its *value frames* have these records in the order of their
//! keys, so that a list needs few of them, and similar values are compressed together. Its *key frames* follow, and
//! have the same records without their values, in the order of their revisions.

use super::Store;
use super::catalog::Sizes;
use super::entry::{Entry, Stamps, Summary, encode_entry, encode_head};
use super::frame::{self, Kind, Place};
use super::generation::{Frame, Generation, records_in};
use crate::limits::{BLOCK_BYTES_MAX, ENTRY_HEAD_BYTES_MAX, STORE_WRITE_BLOCKS};
use crate::outcome::Fatal;
use crate::types::Revision;
use std::ops::Range;

/// A generation that is being filled.
///
/// Invariant: every record of `generation` is either in written frames of both kinds, or in `run`.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) generation: Generation,
    sizes: Sizes,
    /// The records that are not written yet.
    run: Vec<(Entry, Summary)>,
    /// The most that they take in value frames.
    run_bytes: usize,
    /// The last blocks of `generation`, which the store does not have yet.
    blocks: Vec<Vec<u8>>,
}

impl Writer {
    /// Begins a generation. The store creates it with the first frame.
    pub(super) fn new(id: u64, sizes: Sizes) -> Self {
        Self { generation: Generation::new(id), sizes, run: Vec::new(), run_bytes: 0, blocks: Vec::new() }
    }

    /// Appends records, whose revisions must be higher than all earlier ones, and writes the runs that become full.
    pub(super) fn append(&mut self, store: &impl Store, entries: &[Entry]) -> Result<(), Fatal> {
        for entry in entries {
            let bytes = ENTRY_HEAD_BYTES_MAX + entry.record.wire().len();
            if self.run_bytes + bytes > self.sizes.run_bytes {
                self.end_run(store)?;
            }

            let summary = entry.summary();
            self.generation.push(summary);
            self.run.push((entry.clone(), summary));
            self.run_bytes += bytes;
        }
        Ok(())
    }

    /// Bytes of the records that [`Writer::end_run`] would write.
    pub(super) fn unwritten_bytes(&self) -> u64 {
        self.run_bytes as u64
    }

    /// Writes the unfinished run, so that every record can be read.
    pub(super) fn end_run(&mut self, store: &impl Store) -> Result<(), Fatal> {
        let run = std::mem::take(&mut self.run);
        self.run_bytes = 0;
        if run.is_empty() {
            return Ok(());
        }

        let frame_numbers = self.add_values(store, &run)?;
        self.add_keys(store, &run, &frame_numbers)?;
        self.generation.add_frame_numbers(&frame_numbers);
        debug_assert_eq!(records_in(&self.generation.values), self.generation.records());
        debug_assert_eq!(records_in(&self.generation.keys), self.generation.records());

        self.write(store)
    }

    /// Adds the value frames of a `run`. Returns the number of each record's frame within the run.
    fn add_values(&mut self, store: &impl Store, run: &[(Entry, Summary)]) -> Result<Vec<u8>, Fatal> {
        let mut by_key: Vec<(&[u8], usize)> = run.iter().map(|(entry, _)| entry.record.key()).zip(0..).collect();
        by_key.sort_unstable();

        let records = records_in(&self.generation.values)..self.generation.records();
        let (mut frame_numbers, mut frame_number) = (vec![0; run.len()], 0u8);
        let mut raw = Vec::new();
        for (_, position) in by_key {
            let (entry, _) = &run[position];
            if !self.fits(&raw, entry.record.wire().len()) {
                self.add_frame(store, Kind::Values, &mut raw, records.clone())?;
                frame_number = frame_number.checked_add(1).expect("a run has few frames");
            }
            encode_entry(Revision::default(), entry, Stamps::Included, &mut raw);
            frame_numbers[position] = frame_number;
        }

        self.add_frame(store, Kind::Values, &mut raw, records)?;
        Ok(frame_numbers)
    }

    fn add_keys(&mut self, store: &impl Store, run: &[(Entry, Summary)], frame_numbers: &[u8]) -> Result<(), Fatal> {
        let first = records_in(&self.generation.keys);
        let mut records = first..first;
        let mut raw = Vec::new();
        for ((entry, summary), frame_number) in run.iter().zip(frame_numbers) {
            if !self.fits(&raw, entry.record.key().len()) {
                self.add_frame(store, Kind::Keys, &mut raw, records.clone())?;
                records.start = records.end;
            }
            encode_head(entry, *summary, *frame_number, &mut raw);
            records.end += 1;
        }
        self.add_frame(store, Kind::Keys, &mut raw, records)
    }

    /// Whether a frame with these `raw` bytes has room for a record or key of `bytes`, with its metadata. An empty
    /// frame has room for any.
    fn fits(&self, raw: &[u8], bytes: usize) -> bool {
        raw.is_empty() || frame::HEADER_BYTES + raw.len() + 2 * ENTRY_HEAD_BYTES_MAX + bytes <= self.sizes.frame_bytes
    }

    /// Moves the `raw` bytes into a frame, and lists that in the generation.
    fn add_frame(
        &mut self,
        store: &impl Store,
        kind: Kind,
        raw: &mut Vec<u8>,
        records: Range<u32>,
    ) -> Result<(), Fatal> {
        let generation = &mut self.generation;
        let block = generation.blocks();
        let bytes = frame::encode(kind, Place { generation: generation.id, block }, raw);
        raw.clear();

        let block_count = bytes.len().div_ceil(BLOCK_BYTES_MAX) as u32;
        let frames = if kind == Kind::Values { &mut generation.values } else { &mut generation.keys };
        frames.push(Frame { records, blocks: block..block + block_count });
        generation.stored_bytes += bytes.len() as u64;

        // The usual frame is one block, and needs no copy.
        if block_count == 1 {
            self.blocks.push(bytes);
        } else {
            self.blocks.extend(bytes.chunks(BLOCK_BYTES_MAX).map(<[u8]>::to_vec));
        }
        if self.blocks.len() >= STORE_WRITE_BLOCKS { self.write(store) } else { Ok(()) }
    }

    fn write(&mut self, store: &impl Store) -> Result<(), Fatal> {
        let blocks = std::mem::take(&mut self.blocks);
        if blocks.is_empty() {
            return Ok(());
        }
        store.append(self.generation.id, self.generation.blocks() - blocks.len() as u32, blocks)
    }
}
