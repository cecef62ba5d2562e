//! Streams the snapshot of another member's pinned checkpoint into a new database, one chunk or one part of a
//! generation in each step.
//!
//! That database gets its checkpoint last, so a crash never leaves one that looks complete and is not.

use super::event::Event;
use crate::config::options::{Options, STORE_SPARE_BYTES};
use crate::hardware::machine::Machine;
use crate::tested_core::limits::COPY_PART_BLOCKS;
use crate::tested_core::recovery::restore::Filling;
use crate::tested_core::snapshot::chunk;
use crate::tested_core::snapshot::stream::Stream;
use crate::tested_core::store::checkpoint::Checkpoint;
use crate::tested_core::store::copy::Part;
use crate::tested_core::store::in_memory::MemStore;
use crate::tested_core::types::Revision;
use crate::violation::Checked;
use std::rc::Rc;
use std::sync::Arc;

const COPIED_GENERATIONS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Fetch {
    pub(super) source: Source,
    pub(super) checkpoint: Arc<Checkpoint>,
    /// `None` before the first step.
    rest: Option<Rest>,
}

/// What a fetch has still to do.
#[derive(Debug)]
enum Rest {
    /// Copies these parts of the checkpoint as the receiver has decoded it, the last one first.
    Copy(Box<Checkpoint>, Vec<Part>),
    /// Adds the chunks from this revision on.
    Chunks(Box<Filling>, Revision),
}

/// The process that serves a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) member: u64,
    pub(super) life: u64,
}

impl Source {
    /// The event that tells the source whether `receiver` has received the snapshot.
    pub(super) fn result_event(self, receiver: u64, ok: bool) -> Event {
        Event::Taken { member: self.member, life: self.life, to: receiver, ok }
    }
}

/// The state of a fetch or of a repair after a step. The discriminant is part of the hash of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Ongoing = 0,
    Complete = 1,
    Failed = 2,
}

impl Fetch {
    pub(super) fn new(source: Source, checkpoint: Arc<Checkpoint>) -> Self {
        Self { source, checkpoint, rest: None }
    }

    /// Copies the next piece from the source's `store` to the `receiver`. The fetch fails if that has no room.
    ///
    /// # Errors
    ///
    /// D8: a pinned checkpoint has all its records, whatever the source has merged or removed since.
    pub(super) fn step(&mut self, store: &MemStore, receiver: &mut Machine, options: &Options) -> Checked<Progress> {
        let Some(rest) = self.rest.take() else { return Ok(self.begin(receiver, options)) };
        let Checkpoint { meta, tally, .. } = &*self.checkpoint;
        let lost = |error| format!("D8: the snapshot at {} is not whole: {error}", meta.applied_index);
        let received = receiver.received.clone().expect("the first step has made it");

        let chunk_bytes = (tally.bytes / options.snapshot_chunks + 1) as usize;
        let stream = Stream { checkpoint: &self.checkpoint, store, chunk_bytes, give_way: || {} };
        self.rest = match rest {
            Rest::Copy(listed, mut parts) => match parts.pop() {
                Some(part) => {
                    let bytes = self.checkpoint.read_part(store, part).map_err(lost)?.unwrap_or_default();
                    listed.write_part(&*received, part, &bytes).map_err(lost)?;
                    Some(Rest::Copy(listed, parts))
                }
                None => listed.commit(&*received).map(|()| None).map_err(lost)?,
            },
            Rest::Chunks(mut filling, next) => match stream.chunk(next).map_err(lost)? {
                Some((chunk, file)) => {
                    filling.add(&*received, &chunk::decode(&chunk, &file, "chunk").map_err(lost)?).map_err(lost)?;
                    Some(Rest::Chunks(filling, chunk.end()))
                }
                None => filling.commit(&*received, meta.clone(), Some(*tally)).map(|()| None).map_err(lost)?,
            },
        };

        let progress = if self.rest.is_some() { Progress::Ongoing } else { Progress::Complete };
        let has_fit = receiver.space.resize_received(&receiver.disk, received.bytes());
        Ok(if has_fit { progress } else { Progress::Failed })
    }

    /// Begins the new database, if there is room for all of it, and for the WAL segment of the next start.
    fn begin(&mut self, receiver: &mut Machine, options: &Options) -> Progress {
        receiver.remove_received();
        let Machine { disk, space, .. } = &*receiver;
        let budget = options.budget(space.size(), 0);
        let (policy, live_bytes) = (options.keeper_policy(), self.checkpoint.stored_live_bytes());
        let listed = Checkpoint::from_bytes(self.checkpoint.to_bytes()).expect("a checkpoint is decoded");

        // Each part takes a round trip, so a copy of many tiny generations would outlast the run.
        let is_copied =
            listed.generations.len() <= COPIED_GENERATIONS_MAX && policy.prefers_copy(&budget, &listed, live_bytes);
        let file_bytes =
            if is_copied { policy.file_bytes(listed.blocks()) } else { policy.new_database_bytes(live_bytes, &budget) };
        let needed_bytes = file_bytes + STORE_SPARE_BYTES + options.first_segment_reserve();
        if !budget.holds_snapshot(file_bytes) || space.free_bytes(disk).is_some_and(|free| free < needed_bytes) {
            return Progress::Failed;
        }

        receiver.received = Some(Rc::default());
        self.rest = Some(if is_copied {
            let parts = listed.parts(COPY_PART_BLOCKS).into_iter().rev().collect();
            Rest::Copy(Box::new(listed), parts)
        } else {
            Rest::Chunks(Box::new(Filling::new(options.sizes())), Revision::default())
        });
        Progress::Ongoing
    }
}
