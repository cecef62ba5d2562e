//! Copies a checkpoint's generations to another store, frame by frame as they are.
//!
//! That needs no compression on either side, and no record is decoded. A frame's CRC covers its place, so the copy
//! keeps the generations' numbers, and the receiver checks what the sender once wrote.

use super::Store;
use super::catalog::Blocks;
use super::checkpoint::Checkpoint;
use super::frame::{self, Buffers, Kind, Place};
use super::generation::{Frame, Generation};
use crate::limits::BLOCK_BYTES_MAX;
use crate::outcome::Fatal;

/// Consecutive frames of one generation, which are sent together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The generation's number.
    pub generation: u64,
    /// The first block of its first frame.
    pub first: u32,
    /// The block after its last frame.
    pub end: u32,
}

impl Checkpoint {
    /// The size of all its generations, with their dead records.
    pub fn blocks(&self) -> Blocks {
        let mut blocks = Blocks::default();
        self.generations.iter().for_each(|generation| blocks.add(generation.stored_bytes()));
        blocks
    }

    /// Divides all frames into parts, in the order in which they are copied. A part ends once it has `block_count`.
    pub fn parts(&self, block_count: u32) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        for generation in &self.generations {
            for (_, Frame { blocks, .. }) in generation.frames_in(0, u32::MAX) {
                match parts.last_mut() {
                    Some(part) if part.generation == generation.id && part.end - part.first < block_count => {
                        part.end = blocks.end;
                    }
                    _ => parts.push(Part { generation: generation.id, first: blocks.start, end: blocks.end }),
                }
            }
        }
        parts
    }

    /// Reads the frames of a `part`; `None` if the checkpoint lacks its generation.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if a frame is damaged, and the store cannot heal it.
    pub fn read_part(&self, store: &impl Store, part: Part) -> Result<Option<Vec<u8>>, Fatal> {
        let Some(generation) = self.generation(part.generation) else { return Ok(None) };
        let (mut bytes, mut buffers) = (Vec::new(), Buffers::default());
        for (kind, frame) in generation.frames_in(part.first, part.end) {
            if !generation.load(store, kind, frame, &mut buffers)? {
                return Err(generation.damaged(frame));
            }
            bytes.extend_from_slice(buffers.stored());
        }
        Ok(Some(bytes))
    }

    /// Writes the `bytes` of the next `part` to another store, and seals the generation that this completes. After the
    /// last part, [`Checkpoint::commit`] makes that store a database.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if the bytes are not the part's frames, or any error of the store.
    pub fn write_part(&self, store: &impl Store, part: Part, mut bytes: &[u8]) -> Result<(), Fatal> {
        let generation = self.generation(part.generation).ok_or_else(|| corrupt(part))?;
        let mut blocks: Vec<Vec<u8>> = Vec::new();
        for (kind, frame) in generation.frames_in(part.first, part.end) {
            let place = Place { generation: generation.id, block: part.first + blocks.len() as u32 };
            let split = frame::claimed_bytes(bytes).and_then(|length| bytes.split_at_checked(length));
            let (found, rest) =
                split.filter(|(found, _)| frame::is_intact(kind, place, found)).ok_or_else(|| corrupt(part))?;

            blocks.extend(found.chunks(BLOCK_BYTES_MAX).map(<[u8]>::to_vec));
            if frame.blocks != (place.block..part.first + blocks.len() as u32) {
                return Err(corrupt(part));
            }
            bytes = rest;
        }

        store.append(generation.id, part.first, blocks)?;
        if part.end == generation.blocks() { generation.seal(store) } else { Ok(()) }
    }

    fn generation(&self, id: u64) -> Option<&Generation> {
        self.generations.iter().find(|generation| generation.id == id)
    }
}

impl Generation {
    /// The frames that begin in the blocks from `first` to before `end`, in their order.
    fn frames_in(&self, first: u32, end: u32) -> Vec<(Kind, &Frame)> {
        let values = self.values.iter().map(|frame| (Kind::Values, frame));
        let all = values.chain(self.keys.iter().map(|frame| (Kind::Keys, frame)));
        let mut frames: Vec<_> = all.filter(|(_, frame)| (first..end).contains(&frame.blocks.start)).collect();
        frames.sort_unstable_by_key(|(_, frame)| frame.blocks.start);
        frames
    }
}

fn corrupt(part: Part) -> Fatal {
    let detail = format!("blocks {} to {} are not those of the checkpoint", part.first, part.end);
    Fatal::Corrupt { what: "snapshot", file: format!("generation {}", part.generation), offset: 0, detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{Catalog, Sizes};
    use crate::store::entry::Entry;
    use crate::store::in_memory::MemStore;
    use crate::types::Revision;
    use crate::types::record::{Fields, Record};
    use mechi_proto::mechipb::StateMeta;

    /// A database of several generations, whose records take from a part of a block to several blocks.
    fn database() -> (MemStore, Checkpoint) {
        let (store, mut catalog) = (MemStore::default(), Catalog::new(Sizes::default()));
        for mod_revision in 2..40i64 {
            let value: Vec<u8> =
                (0..mod_revision.pow(3) as u32).map(|at| crc32c::crc32c(&at.to_le_bytes()) as u8).collect();
            let record = Record::encode(&Fields { key: b"key", value: &value, mod_revision, ..Fields::default() });
            catalog.append(&store, &[Entry::new(Revision::new(mod_revision, 0), false, record)]).unwrap();
            if mod_revision % 13 == 0 {
                catalog.checkpoint(&store, StateMeta::default(), catalog.tally()).unwrap().commit(&store).unwrap();
            }
        }
        let checkpoint = catalog.checkpoint(&store, StateMeta::default(), catalog.tally()).unwrap();
        (store, checkpoint)
    }

    #[test]
    fn a_copy_has_all_records_however_it_is_divided() {
        let (source, checkpoint) = database();
        for block_count in [1, 3, 1_000] {
            let (copy, listed) = (MemStore::default(), Checkpoint::from_bytes(checkpoint.to_bytes()).unwrap());
            for part in listed.parts(block_count) {
                listed.write_part(&copy, part, &checkpoint.read_part(&source, part).unwrap().unwrap()).unwrap();
            }
            listed.commit(&copy).unwrap();

            let mut loaded = Checkpoint::load(&copy).unwrap().unwrap();
            loaded.read_keys(&copy, &mut |_| Ok(())).unwrap();
            loaded.read_values(&copy, |_| Ok::<_, Fatal>(())).unwrap();
            assert_eq!(loaded.tally.records, 38);
        }
    }

    #[test]
    fn a_part_that_is_changed_cut_or_of_another_place_is_refused() {
        let (source, checkpoint) = database();
        let parts = checkpoint.parts(1);
        let read = |number: usize| checkpoint.read_part(&source, parts[number]).unwrap().unwrap();
        let mut changed = read(0);
        changed[20] ^= 1;

        for bytes in [changed, read(0)[..20].to_vec(), read(1), Vec::new()] {
            let written = checkpoint.write_part(&MemStore::default(), parts[0], &bytes);
            assert!(matches!(written, Err(Fatal::Corrupt { .. })), "{written:?}");
        }
    }
}
