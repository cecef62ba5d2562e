//! A checkpoint describes the state at one applied index. It lists the sealed generations that hold the keys and
//! values, and contains the rest of the state itself.
//!
//! A starting member trusts nothing else in the store. It removes all unlisted generations and replays the WAL from the
//! checkpoint on. The database therefore recovers from a killed process and from a power cut in the same way.
//!
//! Invariant: the generations that the stored checkpoint lists are durable. So a commit seals the new generations and
//! reads them back first, then replaces the checkpoint, and only then removes the generations that the old checkpoint
//! needed.

use super::Store;
use super::entry::{Entry, Head};
use super::frame::{self, Kind, Place};
use super::generation::{Frame, Generation, records_in};
use super::tally::Tally;
use crate::feature_level;
use crate::limits::{EXPECTED_RECORDS_MAX, STATE_BYTES_MAX};
use crate::outcome::Fatal;
use crate::types::{Index, Revision, Term};
use mechi_proto::mechipb::StateMeta;
use prost::Message;

/// The checkpoint is a frame that belongs to no generation. It uses generation 0, since real ones are numbered from 1.
const PLACE: Place = Place { generation: 0, block: 0 };

/// The database at one applied index.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// All replicated state other than keys and values, such as leases, users and members.
    pub meta: StateMeta,
    /// The tally of the live records.
    pub tally: Tally,
    /// The generations, in revision order.
    pub generations: Vec<Generation>,
    /// The generations that [`Checkpoint::commit`] must seal.
    pub(super) unsealed: Vec<u64>,
    /// The generation that a merge is filling. It is not listed, but must not be removed.
    pub(super) merging: Option<u64>,
}

/// The stored form; docs/reference/formats.md describes it.
#[derive(Message)]
struct File {
    #[prost(message, optional, tag = "1")]
    meta: Option<StateMeta>,
    /// Records, bytes and sum.
    #[prost(fixed64, repeated, tag = "2")]
    tally: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    generations: Vec<Directory>,
}

/// The stored form of a [`Generation`].
#[derive(Message)]
struct Directory {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    stored_bytes: u64,
    /// For each frame: its number of records, its first block, and its number of blocks. The records of a run all count
    /// for its first frame.
    #[prost(uint32, repeated, tag = "3")]
    values: Vec<u32>,
    #[prost(uint32, repeated, tag = "4")]
    keys: Vec<u32>,
    #[prost(fixed64, repeated, tag = "5")]
    dead: Vec<u64>,
}

impl Checkpoint {
    /// The index of the last applied entry.
    pub fn index(&self) -> Index {
        self.meta.applied_index
    }

    /// The index and term of the entry after which the WAL must go on; `None` if no entry is applied.
    pub fn last_entry(&self) -> Option<(Index, Term)> {
        (self.index() > 0).then_some((self.index(), self.meta.applied_term))
    }

    /// Bytes that the live records take in their generations.
    pub fn stored_live_bytes(&self) -> u64 {
        self.generations.iter().map(Generation::stored_live_bytes).sum()
    }

    /// Stores the checkpoint, and removes the generations that it does not need.
    pub fn commit(&self, store: &impl Store) -> Result<(), Fatal> {
        self.store(store)?;
        self.remove_others(store)
    }

    /// Seals the new generations, and stores the checkpoint. Returns its size before compression.
    ///
    /// # Errors
    ///
    /// Any error of the store, a damaged new generation, or [`Fatal::Bug`] if the encoded checkpoint is larger than
    /// [`STATE_BYTES_MAX`].
    pub fn store(&self, store: &impl Store) -> Result<u64, Fatal> {
        for generation in self.generations.iter().filter(|generation| self.unsealed.contains(&generation.id)) {
            generation.seal(store)?;
        }

        let raw = self.raw();
        if raw.len() > STATE_BYTES_MAX {
            return Err(Fatal::Bug(format!("the state beside keys and values has {} bytes", raw.len())));
        }

        store.set_checkpoint(&frame::encode(Kind::Checkpoint, PLACE, &raw))?;
        Ok(raw.len() as u64)
    }

    /// The stored form.
    pub fn to_bytes(&self) -> Vec<u8> {
        frame::encode(Kind::Checkpoint, PLACE, &self.raw())
    }

    fn raw(&self) -> Vec<u8> {
        let Tally { records, bytes, sum } = self.tally;
        let generations = self.generations.iter().map(Directory::from_generation).collect();
        File { meta: Some(self.meta.clone()), tally: vec![records, bytes, sum], generations }.encode_to_vec()
    }

    /// Reads every live record, and compares them all with the tally.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if a record is lost.
    pub fn read_values<E: From<Fatal>>(
        &self,
        store: &impl Store,
        mut visit: impl FnMut(Vec<Entry>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut scan = Scan::default();
        let mut tally = Tally::default();
        while let Some(entries) = scan.next_slice(&self.generations, store)? {
            for entry in &entries {
                tally.add(entry.summary());
            }
            visit(entries)?;
        }
        Ok(self.check_tally(tally)?)
    }

    /// Checks that the records that were `found` in the generations are those of this checkpoint.
    pub(crate) fn check_tally(&self, found: Tally) -> Result<(), Fatal> {
        if found != self.tally {
            let detail = format!("the database holds {found:?}, its checkpoint wants {:?}", self.tally);
            return Err(Fatal::EngineLost(detail));
        }
        Ok(())
    }

    /// Removes the generations that do not belong to this checkpoint.
    pub fn remove_others(&self, store: &impl Store) -> Result<(), Fatal> {
        let mut kept: Vec<u64> = self.generations.iter().map(Generation::id).collect();
        if let Some(id) = self.merging {
            kept.push(id);
        }
        store.retain(&kept)
    }

    /// Reads the store's checkpoint. Call [`Checkpoint::read_keys`] before looking up records in its generations.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if it is damaged, or of a newer version.
    pub fn load(store: &impl Store) -> Result<Option<Self>, Fatal> {
        let Some(bytes) = store.checkpoint()? else { return Ok(None) };
        match Self::from_bytes(bytes) {
            Some(checkpoint) => Ok(Some(checkpoint)),
            None => Err(Fatal::EngineLost("the checkpoint is damaged or of a newer version".into())),
        }
    }

    /// Whether the stored form has the right CRC.
    pub fn is_intact(bytes: &[u8]) -> bool {
        frame::is_intact(Kind::Checkpoint, PLACE, bytes)
    }

    /// Decodes the stored form; `None` if it is damaged, or of a newer version.
    pub fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        let mut unpacked = Vec::new();
        let raw = frame::decode(Kind::Checkpoint, PLACE, &bytes, &mut unpacked)?;
        let File { meta, tally, generations } = File::decode(raw).ok()?;
        let [records, bytes, sum] = tally.try_into().ok()?;
        Some(Self {
            meta: meta.filter(|meta| meta.feature_level <= feature_level::LEVEL)?,
            tally: Tally { records, bytes, sum },
            generations: generations.into_iter().map(Directory::into_generation).collect::<Option<_>>()?,
            unsealed: Vec::new(),
            merging: None,
        })
    }

    /// How many records to allocate room for before [`Checkpoint::read_keys`], which has yet to check the tally.
    pub fn expected_records(&self) -> usize {
        self.tally.records.min(EXPECTED_RECORDS_MAX) as usize
    }

    /// Reads all key frames of a loaded checkpoint, and rebuilds each generation's directory from them. Calls
    /// `visit` with the head (the record without its value) of each live record, in revision order.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if a frame is damaged, or if the records do not match the checkpoint's tally.
    pub fn read_keys(
        &mut self,
        store: &impl Store,
        visit: &mut dyn FnMut(Head) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let mut tally = Tally::default();
        let mut previous = Revision::default();
        for generation in &mut self.generations {
            generation.keys.iter().for_each(|frame| store.read_ahead(generation.id, frame.blocks.clone()));
            for frame in generation.keys.clone() {
                let (heads, frame_numbers) =
                    generation.read_keys(store, &frame)?.ok_or_else(|| generation.damaged(&frame))?;
                generation.add_frame_numbers(&frame_numbers);
                for (number, head) in frame.records.clone().zip(heads) {
                    let summary = head.summary;
                    if summary.revision <= previous {
                        return Err(generation.damaged(&frame));
                    }
                    previous = summary.revision;

                    generation.push(summary);
                    if !generation.is_dead(number) {
                        tally.add(summary);
                        visit(head)?;
                    }
                }
            }
        }

        self.check_tally(tally)
    }
}

impl Directory {
    fn from_generation(generation: &Generation) -> Self {
        Self {
            id: generation.id,
            stored_bytes: generation.stored_bytes,
            values: encode_frames(&generation.values),
            keys: encode_frames(&generation.keys),
            dead: generation.dead.clone(),
        }
    }

    /// Returns `None` if there are no records, or if the value frames and the key frames disagree about their number.
    fn into_generation(self) -> Option<Generation> {
        let values = decode_frames(&self.values)?;
        let keys = decode_frames(&self.keys)?;
        if records_in(&values) == 0 || records_in(&values) != records_in(&keys) {
            return None;
        }

        let mut generation = Generation::new(self.id);
        generation.values = values;
        generation.keys = keys;
        generation.stored_bytes = self.stored_bytes;
        generation.dead = self.dead;
        Some(generation)
    }
}

fn encode_frames(frames: &[Frame]) -> Vec<u32> {
    let mut counted = 0;
    let encode = |Frame { records, blocks }: &Frame| {
        let new_records = records.end - std::mem::replace(&mut counted, records.end);
        [new_records, blocks.start, blocks.len() as u32]
    };
    frames.iter().flat_map(encode).collect()
}

fn decode_frames(numbers: &[u32]) -> Option<Vec<Frame>> {
    let mut frames = Vec::new();
    let mut records = 0u32..0;
    for triple in numbers.chunks(3) {
        let [new_records, first_block, block_count] = *triple else { return None };
        if new_records > 0 {
            records = records.end..records.end.checked_add(new_records)?;
        }
        frames.push(Frame { records: records.clone(), blocks: first_block..first_block.checked_add(block_count)? });
    }
    Some(frames)
}

/// A cursor that reads the live records of some generations in slices, for a snapshot or a merge.
#[derive(Debug, Default)]
pub struct Scan {
    /// The index of the current generation in the list.
    generation: usize,
    /// The number of its next record.
    record: u32,
}

impl Scan {
    /// Begins at the first record of `generations` that is not below `revision`.
    pub fn starting_at(generations: &[Generation], revision: Revision) -> Self {
        let place = generations.partition_point(|generation| generation.last() < revision);
        Self { generation: place, record: generations.get(place).map_or(0, |found| found.count_below(revision)) }
    }

    /// Returns the next live records, up to the end of their run; `None` at the end.
    ///
    /// Every call must get the same list of `generations`.
    pub fn next_slice(&mut self, generations: &[Generation], store: &impl Store) -> Result<Option<Vec<Entry>>, Fatal> {
        while let Some(generation) = generations.get(self.generation) {
            let Some((entries, end)) = generation.read_run(store, self.record)? else {
                *self = Self { generation: self.generation + 1, record: 0 };
                continue;
            };
            self.record = end;
            if !entries.is_empty() {
                return Ok(Some(entries));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{Catalog, Sizes};
    use crate::store::in_memory::MemStore;
    use crate::types::record::{Fields, Record};

    #[test]
    fn no_checkpoint_lists_a_generation_that_cannot_be_read_back() {
        let (value_frame, key_frame) = (0, 1);
        for damaged in [None, Some(value_frame), Some(key_frame)] {
            let (store, mut catalog) = (MemStore::default(), Catalog::new(Sizes::default()));
            let record = Record::encode(&Fields { key: b"key", mod_revision: 2, ..Fields::default() });
            catalog.append(&store, &[Entry::new(Revision::new(2, 0), false, record)]).unwrap();
            let checkpoint = catalog.checkpoint(&store, StateMeta::default(), Tally::default()).unwrap();
            if let Some(block) = damaged {
                store.damage(1, block);
            }

            assert_eq!(checkpoint.commit(&store).is_ok(), damaged.is_none());
            assert_eq!(store.checkpoint().unwrap().is_some(), damaged.is_none());
        }
    }
}
