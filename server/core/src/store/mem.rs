//! A store in memory, for tests and the simulator.

use super::Store;
use super::entry::Entry;
use crate::outcome::Fatal;
use crate::types::Revision;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// A store in memory that enforces the rules of [`Store`]. A clone is a copy.
#[derive(Clone, Debug, Default)]
pub struct MemStore(RefCell<Content>);

#[derive(Clone, Debug, Default)]
struct Content {
    generations: BTreeMap<u64, Blocks>,
    checkpoint: Option<Bytes>,
    /// What [`Store::salvage`] finds.
    snapshot: Vec<Entry>,
    /// The number of changes that still succeed.
    changes_left: Option<usize>,
}

#[derive(Clone, Debug, Default)]
struct Blocks {
    blocks: Vec<Bytes>,
    is_sealed: bool,
}

impl MemStore {
    /// The store after a crash: generations that are not sealed have lost their blocks.
    #[must_use]
    pub fn crashed(&self) -> Self {
        let mut content = Content { changes_left: None, ..self.0.borrow().clone() };
        content.generations.values_mut().filter(|one| !one.is_sealed).for_each(|one| one.blocks.clear());
        Self(RefCell::new(content))
    }

    /// Lets every change fail after so many more, as if the process had died.
    pub fn fail_after(&self, changes: usize) {
        self.0.borrow_mut().changes_left = Some(changes);
    }

    /// Sets the records that [`Store::salvage`] finds.
    pub fn set_snapshot(&self, entries: Vec<Entry>) {
        self.0.borrow_mut().snapshot = entries;
    }

    /// The generations with their numbers of blocks.
    pub fn generations(&self) -> Vec<(u64, u32)> {
        self.0.borrow().generations.iter().map(|(id, one)| (*id, one.blocks.len() as u32)).collect()
    }

    /// Bytes of all blocks.
    pub fn bytes(&self) -> u64 {
        self.0.borrow().generations.values().flat_map(|one| &one.blocks).map(|block| block.len() as u64).sum()
    }

    /// Flips a bit in the middle of a block.
    pub fn damage(&self, generation: u64, block: u32) {
        let mut content = self.0.borrow_mut();
        let block = &mut content.generations.get_mut(&generation).expect("it exists").blocks[block as usize];
        let mut bytes = block.to_vec();
        bytes[block.len() / 2] ^= 1;
        *block = bytes.into();
    }

    fn change(&self, change: impl FnOnce(&mut Content)) -> Result<(), Fatal> {
        let mut content = self.0.borrow_mut();
        if let Some(left) = &mut content.changes_left {
            *left = left.checked_sub(1).ok_or_else(|| Fatal::EngineLost("the process died".into()))?;
        }
        change(&mut content);
        Ok(())
    }
}

impl Store for MemStore {
    fn append(&self, generation: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        self.change(|content| {
            let one = content.generations.entry(generation).or_default();
            assert!(!one.is_sealed && one.blocks.len() == first as usize, "block {first} of {generation} is not next");
            one.blocks.extend(blocks.into_iter().map(Bytes::from));
        })
    }

    fn read(&self, generation: u64, blocks: Range<u32>) -> Result<Option<Vec<u8>>, Fatal> {
        let (content, blocks) = (self.0.borrow(), blocks.start as usize..blocks.end as usize);
        Ok(content.generations.get(&generation).and_then(|one| one.blocks.get(blocks)).map(<[Bytes]>::concat))
    }

    fn seal(&self, generation: u64) -> Result<(), Fatal> {
        self.change(|content| content.generations.get_mut(&generation).expect("it exists").is_sealed = true)
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.change(|content| content.generations.retain(|id, _| kept.contains(id)))
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        Ok(self.0.borrow().checkpoint.as_deref().map(<[u8]>::to_vec))
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.change(|content| content.checkpoint = Some(Bytes::copy_from_slice(bytes)))
    }

    fn salvage(&self, _: u64, revisions: RangeInclusive<Revision>) -> Vec<Entry> {
        self.0.borrow().snapshot.iter().filter(|entry| revisions.contains(&entry.revision)).cloned().collect()
    }
}
