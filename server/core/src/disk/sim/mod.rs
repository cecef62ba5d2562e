//! A simulated disk that tracks which writes are durable, and can make every legal state after a power cut.
//!
//! For each file, the disk stores the durable bytes and the writes since the last sync, in order. It does the same for
//! the names in each directory. [`SimDisk::power_cut`] asks the caller whether each pending operation survives, and
//! returns the disk as it would be after the reboot. To simulate a killed process, simply keep using the same disk.
//!
//! It counts every operation that changes something. It can halt at one ([`SimDisk::halt_at`]), fail one
//! ([`SimDisk::fail_at`], [`SimDisk::fail_next_sync`]), run full ([`SimDisk::set_capacity`]), and return damaged or old
//! bytes ([`SimDisk::damage`], [`SimDisk::overwritten`]). The caller makes all choices.

mod state;
mod calls;

pub use state::{Fate, Fault, Pending};

use super::SECTOR_BYTES;
use state::{Dir, Inode, Node, State};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A handle to one simulated disk. Its clones are the same disk.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Rc<RefCell<State>>,
}

/// A file open on a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    inode: usize,
    path: String,
}

/// A lock on a [`SimDisk`].
pub struct SimLock {
    disk: SimDisk,
    path: String,
}

impl SimDisk {
    /// Makes an empty disk with its root directory.
    pub fn new() -> Self {
        let mut state = State::default();
        state.dirs.insert(String::new(), Dir::default());
        Self::with_state(state)
    }

    fn with_state(state: State) -> Self {
        Self { state: Rc::new(RefCell::new(state)) }
    }

    /// An independent copy with the same bytes and pending operations, without locks.
    pub fn fork(&self) -> Self {
        let mut state = self.state.borrow().clone();
        state.locks.clear();
        Self::with_state(state)
    }

    /// Counts the operations that change something, failed ones included.
    pub fn operations(&self) -> u64 {
        self.state.borrow().operations
    }

    /// Makes the operation with this number (from 0) and every later one fail without effect, as if the process had
    /// died just before it.
    pub fn halt_at(&self, operation: u64) {
        self.state.borrow_mut().halt_at = Some(operation);
    }

    /// Makes the operation with this number (from 0) fail once.
    pub fn fail_at(&self, operation: u64, fault: Fault) {
        self.state.borrow_mut().faults.insert(operation, fault);
    }

    /// Makes the next sync, of a file or a directory, fail once.
    pub fn fail_next_sync(&self, fault: Fault) {
        self.state.borrow_mut().next_sync_fault = Some(fault);
    }

    /// Counts the planned faults that have happened.
    pub fn fault_count(&self) -> u64 {
        self.state.borrow().fault_count
    }

    /// Ends all planned halts and faults.
    pub fn heal(&self) {
        let mut state = self.state.borrow_mut();
        state.halt_at = None;
        state.next_sync_fault = None;
        state.faults.clear();
    }

    /// Keeps overwritten durable bytes from now on, for [`SimDisk::overwritten`].
    pub fn keep_overwritten(&self) {
        self.state.borrow_mut().keeps_overwritten = true;
    }

    /// Returns the content of a sector before its last durable change, to simulate a write that is lost despite a
    /// successful sync. Returns `None` unless the sector was overwritten after [`SimDisk::keep_overwritten`].
    pub fn overwritten(&self, path: &str, sector: usize) -> Option<[u8; SECTOR_BYTES]> {
        let state = self.state.borrow();
        let inode = state.find(path).ok()?;
        state.inodes[inode].overwritten.get(&sector).copied()
    }

    /// Limits the total size of all files. An operation that would exceed the limit fails with `StorageFull`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.borrow_mut().capacity = bytes;
    }

    /// Bytes that can still be allocated.
    pub fn free(&self) -> u64 {
        self.state.borrow().free()
    }

    /// Bytes in all named files.
    pub fn used(&self) -> u64 {
        self.state.borrow().used()
    }

    /// Counts the operations that a power cut now could lose.
    pub fn pending(&self) -> usize {
        let state = self.state.borrow();
        let write_count: usize = state.inodes.iter().map(|inode| inode.pending.len()).sum();
        let change_count: usize = state.dirs.values().map(|dir| dir.pending.len()).sum();
        write_count + change_count
    }

    /// Returns the disk after a power cut, and leaves this disk unchanged. `fate` decides on each pending operation.
    ///
    /// The new disk has no pending operations, planned faults or locks.
    pub fn power_cut(&self, fate: impl FnMut(Pending<'_>) -> Fate) -> Self {
        Self::with_state(self.state.borrow().after_power_cut(fate))
    }

    /// Damages a file: writes `bytes` at `offset`, durably and without counting an operation.
    ///
    /// # Panics
    ///
    /// If there is no such file, or if it has no durable bytes there.
    pub fn damage(&self, path: &str, offset: usize, bytes: &[u8]) {
        let mut state = self.state.borrow_mut();
        let number = state.find(path).expect("a test damages a file that exists");
        let inode = &mut state.inodes[number];
        for image in [&mut inode.durable, &mut inode.current] {
            image[offset..offset + bytes.len()].copy_from_slice(bytes);
        }
    }

    /// Like [`Self::damage`], for the file that `path` leads to after a power cut that loses all unsynced changes. That
    /// may be a file which has been replaced or deleted.
    ///
    /// # Panics
    ///
    /// If there is no such file, or if it has no durable bytes there.
    pub fn damage_durable(&self, path: &str, offset: usize, bytes: &[u8]) {
        let mut state = self.state.borrow_mut();
        let dir = state.dir(super::parent(path)).expect("a test damages a file in a directory that exists");
        let Some(&Node::File(number)) = dir.durable.get(state::base_name(path)) else {
            panic!("{path} is not durable")
        };

        state.inodes[number].durable[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    /// All files by path, with their current bytes.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.state.borrow();
        let mut files = BTreeMap::new();
        for (path, dir) in &state.dirs {
            for (name, node) in &dir.current {
                if let Node::File(inode) = node {
                    files.insert(super::join(path, name), state.inodes[*inode].current.clone());
                }
            }
        }
        files
    }

    /// A hash of the current and of the durable contents.
    pub fn fingerprint(&self) -> u64 {
        let state = self.state.borrow();
        let mut hasher = Fnv::new();
        for (path, dir) in &state.dirs {
            hasher.add_dir(path, &dir.current, &state.inodes, |inode| &inode.current);
            hasher.add_dir(path, &dir.durable, &state.inodes, |inode| &inode.durable);
        }
        hasher.hash
    }
}

/// The 64-bit FNV-1a hash. It is good enough to tell disk states apart, and gives the same result on every machine.
struct Fnv {
    hash: u64,
}

impl Fnv {
    fn new() -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325 }
    }

    /// Hashes the `names` of a directory and the content of its files. `image` selects the current or durable content.
    fn add_dir(&mut self, path: &str, names: &BTreeMap<String, Node>, inodes: &[Inode], image: fn(&Inode) -> &Vec<u8>) {
        self.add(path.as_bytes());
        for (name, node) in names {
            self.add(name.as_bytes());
            if let Node::File(number) = node {
                self.add(image(&inodes[*number]));
            }
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        // Hash the length first, so that ("ab", "c") and ("a", "bc") have different hashes.
        for byte in (bytes.len() as u64).to_le_bytes().iter().chain(bytes) {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
