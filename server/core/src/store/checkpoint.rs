//! A checkpoint: the state at one applied index, as sealed generations and the rest of the state.
//!
//! A start trusts nothing else in the store. It removes every other generation and replays the WAL from the checkpoint
//! on, so a kill and a power cut are the same to the database.

use super::Store;
use super::entry::{Entry, Head};
use super::frame::{self, Kind, Place};
use super::generation::{Frame, Generation};
use super::tally::Tally;
use crate::feature;
use crate::limits::{STATE_BYTES_MAX, STORE_SLICE_BYTES};
use crate::outcome::Fatal;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use prost::Message;

const PLACE: Place = (0, 0);

/// The database at one applied index.
#[derive(Debug)]
pub struct Checkpoint {
    /// The state beside keys and values.
    pub meta: StateMeta,
    /// The tally of the live records.
    pub tally: Tally,
    /// The generations, in revision order.
    pub generations: Vec<Generation>,
    /// Those that [`Checkpoint::commit`] seals.
    pub(super) unsealed: Vec<u64>,
    /// The generation that a merge is filling.
    pub(super) merging: Option<u64>,
}

/// The stored form; docs/reference/formats.md describes it.
#[derive(Message)]
struct File {
    #[prost(message, optional, tag = "1")]
    meta: Option<StateMeta>,
    #[prost(fixed64, repeated, tag = "2")]
    tally: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    generations: Vec<Directory>,
}

#[derive(Message)]
struct Directory {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    stored_bytes: u64,
    /// For each frame: its number of records, its first block, and its number of blocks.
    #[prost(uint32, repeated, tag = "3")]
    values: Vec<u32>,
    #[prost(uint32, repeated, tag = "4")]
    keys: Vec<u32>,
    #[prost(fixed64, repeated, tag = "5")]
    dead: Vec<u64>,
}

impl Checkpoint {
    /// Seals the new generations, stores the checkpoint, and removes the generations that it does not need.
    ///
    /// - Errors: the store's; [`Fatal::Bug`] if it has more than [`STATE_BYTES_MAX`].
    pub fn commit(&self, store: &impl Store) -> Result<(), Fatal> {
        self.unsealed.iter().try_for_each(|id| store.seal(*id))?;
        let Tally { records, bytes, sum } = self.tally;
        let generations = self.generations.iter().map(Directory::of).collect();
        let raw = File { meta: Some(self.meta.clone()), tally: vec![records, bytes, sum], generations }.encode_to_vec();
        if raw.len() > STATE_BYTES_MAX {
            return Err(Fatal::Bug(format!("the state beside keys and values has {} bytes", raw.len())));
        }
        store.set_checkpoint(&frame::encode(Kind::Checkpoint, PLACE, &raw))?;
        self.remove_others(store)
    }

    /// Removes the generations that do not belong to this checkpoint.
    pub fn remove_others(&self, store: &impl Store) -> Result<(), Fatal> {
        store.retain(&self.generations.iter().map(Generation::id).chain(self.merging).collect::<Vec<_>>())
    }

    /// Reads the store's checkpoint. Its generations know their records only after [`Checkpoint::read_keys`].
    ///
    /// - Errors: [`Fatal::EngineLost`] if it is damaged, or of a newer version.
    pub fn load(store: &impl Store) -> Result<Option<Self>, Fatal> {
        let Some(bytes) = store.checkpoint()? else { return Ok(None) };
        let checkpoint = Self::from_bytes(bytes);
        checkpoint.map(Some).ok_or_else(|| Fatal::EngineLost("the checkpoint is damaged or of a newer version".into()))
    }

    /// Decodes the stored form; `None` if it is damaged, or of a newer version.
    pub fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        let File { meta, tally, generations } = File::decode(&*frame::decode(Kind::Checkpoint, PLACE, bytes)?).ok()?;
        let [records, bytes, sum] = tally.try_into().ok()?;
        Some(Self {
            meta: meta.filter(|meta| meta.feature_level <= feature::LEVEL)?,
            tally: Tally { records, bytes, sum },
            generations: generations.into_iter().map(Directory::generation).collect::<Option<_>>()?,
            unsealed: Vec::new(),
            merging: None,
        })
    }

    /// Reads all key frames of a loaded checkpoint, and visits the heads of the live records in revision order.
    ///
    /// - Errors: [`Fatal::EngineLost`] if a frame is damaged, or the records do not have the checkpoint's tally.
    pub fn read_keys(
        &mut self,
        store: &impl Store,
        visit: &mut dyn FnMut(Head) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let (mut tally, mut last) = (Tally::default(), Revision::default());
        for generation in &mut self.generations {
            for frame in generation.keys.clone() {
                let heads = generation.read_keys(store, &frame)?.ok_or_else(|| generation.damaged(&frame))?;
                for (number, head) in frame.records.clone().zip(heads) {
                    if std::mem::replace(&mut last, head.summary.revision) >= last {
                        return Err(generation.damaged(&frame));
                    }
                    generation.push(last, head.summary.wire_len);
                    if !generation.is_dead(number) {
                        tally.add(head.summary);
                        visit(head)?;
                    }
                }
            }
        }
        if tally != self.tally {
            return Err(Fatal::EngineLost(format!(
                "the database holds {tally:?}, its checkpoint wants {:?}",
                self.tally
            )));
        }
        Ok(())
    }
}

impl Directory {
    fn of(generation: &Generation) -> Self {
        let numbers = |frames: &[Frame]| {
            let numbers = |Frame { records, blocks }: &Frame| [records.len() as u32, blocks.start, blocks.len() as u32];
            frames.iter().flat_map(numbers).collect()
        };
        let Generation { id, stored_bytes, values, keys, dead, .. } = generation;
        Self { id: *id, stored_bytes: *stored_bytes, values: numbers(values), keys: numbers(keys), dead: dead.clone() }
    }

    /// `None` unless both kinds of frames cover the same records, at least one.
    fn generation(self) -> Option<Generation> {
        let frames = |numbers: &[u32]| {
            let mut next = 0u32;
            let frame = |numbers: &[u32]| {
                let [records, first, blocks] = numbers.try_into().ok()?;
                let records = next..next.checked_add(records)?;
                next = records.end;
                Some(Frame { records, blocks: first..first.checked_add(blocks)? })
            };
            let frames = numbers.chunks(3).map(frame).collect::<Option<Vec<_>>>()?;
            Some((frames, next))
        };
        let ((values, records), (keys, heads)) = (frames(&self.values)?, frames(&self.keys)?);
        let mut generation = Generation::new(self.id);
        (generation.values, generation.keys) = (values, keys);
        (generation.stored_bytes, generation.dead) = (self.stored_bytes, self.dead);
        (records > 0 && records == heads).then_some(generation)
    }
}

/// A position in the value frames of some generations.
#[derive(Debug, Default)]
pub struct Scan {
    generation: usize,
    frame: usize,
    /// Records below this revision are skipped.
    from: Revision,
}

impl Scan {
    /// Skips the records below `revision` without reading them.
    pub fn skip_to(&mut self, revision: Revision) {
        self.from = revision;
    }

    /// Returns the next live records, about [`STORE_SLICE_BYTES`] of them; `None` at the end.
    pub fn next_slice(&mut self, generations: &[Generation], store: &impl Store) -> Result<Option<Vec<Entry>>, Fatal> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(generation) = generations.get(self.generation).filter(|_| bytes < STORE_SLICE_BYTES) {
            let Some(frame) = generation.values.get(self.frame) else {
                (self.generation, self.frame) = (self.generation + 1, 0);
                continue;
            };
            self.frame += 1;
            let skipped = generation.count_below(self.from);
            let live = generation.read_values(store, frame, |number| number >= skipped)?;
            // A frame counts as a few KiB at least, since reading it has a cost of its own.
            bytes += live.iter().map(|entry| entry.record.wire().len()).sum::<usize>().next_multiple_of(4 << 10);
            entries.extend(live);
        }
        Ok(Some(entries).filter(|entries| !entries.is_empty()))
    }
}
