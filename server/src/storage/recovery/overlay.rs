//! The store for a rehearsal, which is the trial replay of the WAL at a start. It reads the sealed generations of the
//! member's database, but never writes to that database.
//!
//! Writes go to the scratch folder instead. A member must be able to start on a full disk, so if deleting the ballast
//! does not make enough room, all further blocks are kept in memory. Dropping the overlay discards all its writes.

use super::free_space;
use crate::limits::REHEARSAL_SPARE_BYTES;
use crate::storage::disk::RealDisk;
use crate::storage::disk_size;
use crate::storage::layout::{MEMBER_DIR, SCRATCH_DIR};
use crate::storage::store::SledStore;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, join};
use mechi_core::outcome::Fatal;
use mechi_core::store::Store;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

/// The part (1/n) of the process's memory that blocks may take. The replay needs an equal part for its values.
const MEMORY_SHARE: u64 = 4;

/// A store that never changes the database below it.
pub(super) struct Overlay<'a> {
    disk: &'a RealDisk,
    database: Option<&'a SledStore>,
    /// The generations that are read from `database`.
    sealed: Vec<u64>,
    scratch: SledStore,
    checkpoint: RefCell<Option<Vec<u8>>>,
    /// The blocks for which the disk had no room, by generation and number.
    in_memory: RefCell<BTreeMap<(u64, u32), Vec<u8>>>,
    /// The bytes that `in_memory` may still take.
    memory_left: Cell<u64>,
    has_written: Cell<bool>,
    lacks_room: Cell<bool>,
}

impl<'a> Overlay<'a> {
    /// An overlay over the `sealed` generations of a `database`, in a process that may use `memory_bytes`.
    pub(super) fn new(
        disk: &'a RealDisk,
        database: Option<&'a SledStore>,
        sealed: Vec<u64>,
        memory_bytes: u64,
    ) -> Self {
        Self {
            disk,
            database,
            sealed,
            scratch: SledStore::new(disk.clone().with_syncs(false), &join(SCRATCH_DIR, "store")),
            checkpoint: RefCell::default(),
            in_memory: RefCell::default(),
            memory_left: Cell::new(memory_bytes / MEMORY_SHARE),
            has_written: Cell::new(false),
            lacks_room: Cell::new(false),
        }
    }

    /// Whether the scratch folder has failed, which says nothing about the database.
    pub(super) fn has_failed(&self) -> bool {
        self.scratch.check().is_err()
    }

    /// Whether anything was written to the overlay.
    pub(super) fn has_written(&self) -> bool {
        self.has_written.get()
    }

    /// Whether a write has failed because both disk and memory were full.
    pub(super) fn lacks_room(&self) -> bool {
        self.lacks_room.get()
    }

    /// Returns the store that contains the generation `id`.
    fn store_of(&self, id: u64) -> &SledStore {
        match self.database {
            Some(database) if self.sealed.contains(&id) => database,
            _ => &self.scratch,
        }
    }

    /// Whether the next `bytes` can go to the scratch folder; removes the ballast if need be. sled does not survive a
    /// full disk, so this must be known before the write.
    fn find_room_on_disk(&self, bytes: u64) -> bool {
        // Once a block has gone to memory, all later blocks must follow it, or the generation on the disk would have a
        // gap.
        if !self.in_memory.borrow().is_empty() {
            return false;
        }

        let fits = || !disk_size::lacks_room(self.disk.root(), REHEARSAL_SPARE_BYTES + 2 * bytes);
        if fits() {
            return true;
        }
        free_space::free_ballast(self.disk).is_ok() && fits()
    }
}

impl Store for Overlay<'_> {
    fn append(&self, id: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        debug_assert!(!self.sealed.contains(&id), "a sealed generation takes no more blocks");
        let bytes = blocks.iter().map(|block| block.len() as u64).sum();
        self.has_written.set(true);

        if self.find_room_on_disk(bytes) {
            if first == 0 {
                disk::ensure_dir(self.disk, SCRATCH_DIR).map_err(disk::fatal(format!("create {SCRATCH_DIR}")))?;
            }
            return self.scratch.append(id, first, blocks);
        }

        let Some(left) = self.memory_left.get().checked_sub(bytes) else {
            self.lacks_room.set(true);
            return Err(Fatal::EngineLost(
                "the replay fits neither on the disk nor into memory. Remove other programs' files, or give the member \
                 a larger disk or more memory, and start it again"
                    .into(),
            ));
        };
        self.memory_left.set(left);

        let mut in_memory = self.in_memory.borrow_mut();
        for (number, block) in (first..).zip(blocks) {
            in_memory.insert((id, number), block);
        }
        Ok(())
    }

    fn read_into(&self, id: u64, blocks: Range<u32>, bytes: &mut Vec<u8>) -> Result<bool, Fatal> {
        // The blocks of a frame are appended together, so they are all in one place.
        let in_memory = self.in_memory.borrow();
        if !in_memory.contains_key(&(id, blocks.start)) {
            return self.store_of(id).read_into(id, blocks, bytes);
        }

        for number in blocks {
            let Some(block) = in_memory.get(&(id, number)) else { return Ok(false) };
            bytes.extend_from_slice(block);
        }
        Ok(true)
    }

    /// The overlay need not be durable, so sealing serves only to free sled's memory. It is skipped once the disk is
    /// full and blocks go to memory.
    fn seal(&self, id: u64) -> Result<(), Fatal> {
        if self.in_memory.borrow().is_empty() { self.scratch.seal(id) } else { Ok(()) }
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.scratch.retain(kept)
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        Ok(self.checkpoint.borrow().clone())
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.has_written.set(true);
        self.checkpoint.replace(Some(bytes.to_vec()));
        Ok(())
    }

    fn heal(&self, id: u64, block_count: u32) -> bool {
        self.store_of(id).heal(id, block_count)
    }

    fn note_damage(&self, id: u64) {
        self.store_of(id).note_damage(id);
    }
}

impl Drop for Overlay<'_> {
    fn drop(&mut self) {
        // A failed close does not matter, because the store's files are removed next.
        let _ = self.scratch.close();
        remove_scratch(self.disk);
    }
}

/// Removes the scratch folder, which a crash may also have left behind.
pub(super) fn remove_scratch(disk: &RealDisk) {
    own_files::remove(disk, Folder::Member, MEMBER_DIR, "salvage");
}
