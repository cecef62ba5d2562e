//! A store in memory, for tests and the simulator.

use super::Store;
use crate::outcome::Fatal;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

/// A store in memory that enforces the rules of [`Store`]. A clone is independent of the original.
#[derive(Clone, Debug, Default)]
pub struct MemStore {
    content: RefCell<Content>,
}

#[derive(Clone, Debug, Default)]
struct Content {
    generations: BTreeMap<u64, MemGeneration>,
    checkpoint: Option<Bytes>,
    /// How many more changes succeed; `None` for no limit.
    changes_left: Option<usize>,
}

#[derive(Clone, Debug, Default)]
struct MemGeneration {
    blocks: Vec<Bytes>,
    is_sealed: bool,
}

impl MemStore {
    /// The store after a crash: generations that are not sealed have lost their blocks.
    #[must_use]
    pub fn crashed(&self) -> Self {
        let mut content = Content { changes_left: None, ..self.content.borrow().clone() };
        for generation in content.generations.values_mut() {
            if !generation.is_sealed {
                generation.blocks.clear();
            }
        }
        Self { content: RefCell::new(content) }
    }

    /// Lets this many more changes succeed. All later ones fail, as if the process had died.
    pub fn fail_after(&self, changes: usize) {
        self.content.borrow_mut().changes_left = Some(changes);
    }

    /// The generations with their numbers of blocks.
    pub fn generations(&self) -> Vec<(u64, u32)> {
        let content = self.content.borrow();
        content.generations.iter().map(|(id, generation)| (*id, generation.blocks.len() as u32)).collect()
    }

    /// Bytes of all blocks.
    pub fn bytes(&self) -> u64 {
        let content = self.content.borrow();
        let blocks = content.generations.values().flat_map(|generation| &generation.blocks);
        blocks.map(|block| block.len() as u64).sum()
    }

    /// Flips a bit in the middle of a block.
    ///
    /// # Panics
    ///
    /// If there is no such block.
    pub fn damage(&self, generation: u64, block: u32) {
        let mut content = self.content.borrow_mut();
        let block = &mut content.generation_mut(generation).blocks[block as usize];

        let mut bytes = block.to_vec();
        bytes[block.len() / 2] ^= 1;
        *block = bytes.into();
    }

    /// Makes a change, or fails if the limit set by [`MemStore::fail_after`] has been reached.
    fn change(&self, change: impl FnOnce(&mut Content)) -> Result<(), Fatal> {
        let mut content = self.content.borrow_mut();
        if let Some(left) = &mut content.changes_left {
            *left = left.checked_sub(1).ok_or_else(|| Fatal::EngineLost("the process died".into()))?;
        }
        change(&mut content);
        Ok(())
    }
}

impl Content {
    fn generation_mut(&mut self, id: u64) -> &mut MemGeneration {
        self.generations.get_mut(&id).expect("the generation exists")
    }
}

impl Store for MemStore {
    fn append(&self, id: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        self.change(|content| {
            let generation = content.generations.entry(id).or_default();
            let is_next = !generation.is_sealed && generation.blocks.len() == first as usize;
            assert!(is_next, "block {first} of {id} is not next");
            generation.blocks.extend(blocks.into_iter().map(Bytes::from));
        })
    }

    fn read_into(&self, id: u64, blocks: Range<u32>, bytes: &mut Vec<u8>) -> Result<bool, Fatal> {
        let content = self.content.borrow();
        let Some(generation) = content.generations.get(&id) else { return Ok(false) };
        let Some(blocks) = generation.blocks.get(blocks.start as usize..blocks.end as usize) else { return Ok(false) };
        for block in blocks {
            bytes.extend_from_slice(block);
        }
        Ok(true)
    }

    fn seal(&self, id: u64) -> Result<(), Fatal> {
        self.change(|content| content.generation_mut(id).is_sealed = true)
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.change(|content| content.generations.retain(|id, _| kept.contains(id)))
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        Ok(self.content.borrow().checkpoint.as_deref().map(<[u8]>::to_vec))
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.change(|content| content.checkpoint = Some(Bytes::copy_from_slice(bytes)))
    }
}
