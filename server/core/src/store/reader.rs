//! Reads records by their revisions. Gets, lists, txns, watches and exports all load their values here.
//!
//! Decoding a frame costs much more than copying one record out of it. So a [`Reading`] sorts its revisions, which is
//! the order of the frames, and decodes each frame once. It keeps no frame: a caller that will need more records of the
//! same frames asks for all of them at once.

use super::catalog::Catalog;
use super::entry::{Stamps, decode_entry};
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

/// The records to read from one value frame.
struct FrameRead<'a> {
    generation: &'a Generation,
    frame: &'a Frame,
    /// Ascending, and within the frame's range of revisions.
    wanted: &'a [Wanted],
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

    /// Reads up to [`READ_STEP_FRAMES`] frames, and visits their wanted records as [`Values::visit`] does.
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
            let Some((generation, frame)) = catalog.locate(*first) else {
                self.done += 1;
                continue;
            };
            let last = generation.revision(frame.records.end - 1);
            let count = rest.iter().take_while(|(revision, _)| *revision <= last).count();
            reads.push(FrameRead { generation, frame, wanted: &rest[..count] });
            self.done += count;
        }

        // The disk fetches the later frames while the first ones are decoded.
        for FrameRead { generation, frame, .. } in reads.iter().skip(1) {
            store.read_ahead(generation.id(), frame.blocks.clone());
        }
        reads.into_iter().try_for_each(|read| read.run(store, buffers, visit))
    }
}

impl FrameRead<'_> {
    fn run(mut self, store: &impl Store, buffers: &mut Buffers, visit: Visit<'_>) -> Result<(), Fatal> {
        if let Some(raw) = self.generation.read(store, Kind::Values, self.frame, buffers)? {
            self.visit_frame(raw, visit);
        }

        // Nothing live is left, unless the frame is damaged.
        let lacks_record = self.wanted.iter().any(|(revision, _)| self.generation.is_live(*revision));
        if lacks_record { Err(self.generation.damaged(self.frame)) } else { Ok(()) }
    }

    /// Visits the wanted records in the frame's `raw` bytes, and removes them from `self.wanted`. It stops at a live
    /// record that the frame lacks.
    fn visit_frame(&mut self, raw: &[u8], visit: Visit<'_>) {
        let mut at = 0;
        for number in self.frame.records.clone() {
            let Some((entry, next)) = decode_entry(Revision::default(), raw, at, Stamps::Included) else { return };
            at = next;

            while let [(revision, position), later @ ..] = self.wanted
                && *revision <= entry.revision
            {
                if *revision < entry.revision && self.generation.is_live(*revision) {
                    return;
                }
                if *revision == entry.revision && !self.generation.is_dead(number) {
                    visit(*position, entry.wire);
                }
                self.wanted = later;
            }
            if self.wanted.is_empty() {
                return;
            }
        }
    }
}

/// The values in a store, found by its catalog.
pub struct Stored<'a, S>(pub &'a Catalog, pub &'a S);

impl<S: Store> Values for Stored<'_, S> {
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
