//! Reads records by their revisions. Gets, lists, txns, watches, merges and exports all load their values here.
//!
//! Decoding a frame costs much more than copying one record out of it. So a [`Reading`] sorts its revisions by their
//! frames, and decodes each frame once. It keeps no frame: a caller that will need more records of the same frames asks
//! for all of them at once.

use super::catalog::Catalog;
use super::entry::{Encoded, Entry, Stamps, decode_entry};
use super::frame::{Buffers, Kind};
use super::generation::{Frame, Generation};
use super::{Store, Values, Visit};
use crate::limits::READ_STEP_FRAMES;
use crate::outcome::Fatal;
use crate::types::Revision;

/// A revision, and its position in the caller's list.
type Wanted = (Revision, usize);

/// A read of some records, in steps. The catalog may change between two steps.
pub struct Reading {
    /// Ascending.
    wanted: Vec<Wanted>,
    /// How many of them earlier steps have handled.
    done: usize,
}

/// The live records to read from one value frame.
struct FrameRead<'a> {
    generation: &'a Generation,
    frame: &'a Frame,
    /// Ascending.
    wanted: Vec<Wanted>,
}

impl Reading {
    /// Begins to read the records at `revisions`.
    pub fn new(revisions: &[Revision]) -> Self {
        let mut wanted: Vec<Wanted> = revisions.iter().copied().zip(0..).collect();
        wanted.sort_unstable_by_key(|(revision, _)| *revision);
        Self { wanted, done: 0 }
    }

    /// Whether no step is left.
    pub fn is_done(&self) -> bool {
        self.done == self.wanted.len()
    }

    /// Reads about [`READ_STEP_FRAMES`] frames, and visits their wanted records as [`Values::visit`] does.
    ///
    /// # Errors
    ///
    /// The store fails, or a frame with a wanted record cannot be healed.
    pub fn step(
        &mut self,
        catalog: &Catalog,
        store: &impl Store,
        buffers: &mut Buffers,
        visit: Visit<'_>,
    ) -> Result<(), Fatal> {
        let mut reads = Vec::new();
        while reads.len() < READ_STEP_FRAMES
            && let rest @ [(first, _), ..] = &self.wanted[self.done..]
        {
            let Some((generation, records)) = catalog.locate(*first) else {
                self.done += 1;
                continue;
            };
            let last = generation.revision(records.end - 1);
            let in_run = &rest[..rest.iter().take_while(|(revision, _)| *revision <= last).count()];
            let numbered = in_run.iter().filter_map(|wanted| Some((generation.find(wanted.0)?, *wanted)));
            generation.plan(records.start, numbered, &mut reads)?;
            self.done += in_run.len();
        }
        read_all(&reads, store, buffers, |position, record| visit(position, record.wire))
    }
}

impl Generation {
    /// Reads the live records from number `first` to the end of its run, in the order of their revisions. Also returns
    /// the number after that run, unless the run is not written.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if a frame with such a record cannot be healed.
    pub(super) fn read_run(&self, store: &impl Store, first: u32) -> Result<Option<(Vec<Entry>, u32)>, Fatal> {
        let Some((records, _)) = self.run_of(first) else { return Ok(None) };
        let numbered = (first..records.end).zip(0..).map(|(number, at)| (number, (self.revision(number), at)));
        let mut reads = Vec::new();
        self.plan(first, numbered, &mut reads)?;

        let mut entries = vec![None; (first..records.end).len()];
        read_all(&reads, store, &mut Buffers::default(), |position, record| entries[position] = Some(record.entry()))?;
        Ok(Some((entries.into_iter().flatten().collect(), records.end)))
    }

    /// Adds the reads for those `wanted` records that are live. They come with their numbers, which ascend, and belong
    /// to the written run that contains record `first`.
    fn plan<'a>(
        &'a self,
        first: u32,
        wanted: impl Iterator<Item = (u32, Wanted)>,
        reads: &mut Vec<FrameRead<'a>>,
    ) -> Result<(), Fatal> {
        let (_, first_frame) = self.run_of(first).expect("the run is written");
        let mut by_frame: Vec<Vec<Wanted>> = Vec::new();
        for (number, wanted) in wanted.filter(|(number, _)| !self.is_dead(*number)) {
            let frame_number = self.frame_number(number);
            by_frame.resize_with(by_frame.len().max(frame_number + 1), Vec::new);
            by_frame[frame_number].push(wanted);
        }

        for (index, wanted) in (first_frame..).zip(by_frame).filter(|(_, wanted)| !wanted.is_empty()) {
            let frame = self.values.get(index).ok_or_else(|| self.damaged(&self.values[first_frame]))?;
            reads.push(FrameRead { generation: self, frame, wanted });
        }
        Ok(())
    }
}

/// Visits each wanted record of `reads` with its position.
fn read_all(
    reads: &[FrameRead<'_>],
    store: &impl Store,
    buffers: &mut Buffers,
    mut visit: impl FnMut(usize, &Encoded<'_>),
) -> Result<(), Fatal> {
    // The disk fetches the later frames while the first ones are decoded.
    for FrameRead { generation, frame, .. } in reads.iter().skip(1) {
        store.read_ahead(generation.id(), frame.blocks.clone());
    }

    for FrameRead { generation, frame, wanted } in reads {
        let raw = generation.read(store, Kind::Values, frame, buffers)?;
        raw.and_then(|raw| visit_frame(raw, wanted, &mut visit)).ok_or_else(|| generation.damaged(frame))?;
    }
    Ok(())
}

/// Visits the `wanted` records in a frame's `raw` bytes; `None` if the frame lacks one.
fn visit_frame(raw: &[u8], wanted: &[Wanted], visit: &mut impl FnMut(usize, &Encoded<'_>)) -> Option<()> {
    let (mut at, mut found_count) = (0, 0);
    while found_count < wanted.len() {
        let (record, next) = decode_entry(Revision::default(), raw, at, Stamps::Included)?;
        at = next;

        let from_record = &wanted[wanted.partition_point(|(revision, _)| *revision < record.revision)..];
        for (_, position) in from_record.iter().take_while(|(revision, _)| *revision == record.revision) {
            visit(*position, &record);
            found_count += 1;
        }
    }
    Some(())
}

/// The values in a store, found by its catalog.
pub struct Stored<'a, S>(pub &'a Catalog, pub &'a S);

impl<S: Store> Values for Stored<'_, S> {
    fn run_end(&self, revision: Revision) -> Revision {
        self.0.run_end(revision)
    }

    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        let Self(catalog, store) = *self;
        let mut reading = Reading::new(revisions);
        let mut buffers = Buffers::default();
        while !reading.is_done() {
            reading.step(catalog, store, &mut buffers, visit)?;
        }
        Ok(())
    }
}
