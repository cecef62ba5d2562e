//! The parts of a member that survive its process: the disk and the database; and what a crash does to them.

use super::damage::Damage;
use super::shadow::Shadow;
use crate::tested_core::disk::sim::{Fate, Pending, SimDisk};
use crate::tested_core::outcome::Fatal;
use crate::tested_core::store::mem::MemStore;
use crate::tested_core::store::{Batch, Store};
use bytes::Bytes;
use mechi_harness::rng::Rng;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The log's directory.
pub(super) const WAL_DIR: &str = "wal";

/// The snapshots' directory.
pub(super) const SNAP_DIR: &str = "snap";

/// The number of earlier states of a store to which a crash can revert it.
const PAST_MAX: usize = 5;

/// One of this many commits is kept as an earlier state.
const PAST_EVERY: u64 = 7;

/// The database: a map that keeps some of its earlier states.
#[derive(Clone, Default)]
pub(super) struct SimStore(Rc<RefCell<Versions>>);

#[derive(Default)]
struct Versions {
    now: MemStore,
    past: Vec<MemStore>,
    commits: u64,
    /// After a power cut, lookups of single keys may differ from a scan.
    misled: bool,
}

impl Store for SimStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.0.borrow().now.get(key)
    }
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fatal> {
        let versions = self.0.borrow();
        if versions.misled { Ok(None) } else { versions.now.last(from, to) }
    }
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), Fatal> {
        self.0.borrow().now.scan(from, to, visit)
    }
    fn commit(&self, batch: Batch) -> Result<(), Fatal> {
        let mut versions = self.0.borrow_mut();
        versions.commits += 1;
        if versions.commits.is_multiple_of(PAST_EVERY) {
            let copy = versions.now.clone();
            versions.past.push(copy);
            if versions.past.len() > PAST_MAX {
                let place = versions.commits as usize / PAST_EVERY as usize % PAST_MAX;
                versions.past.remove(place);
            }
        }
        versions.now.commit(batch)
    }
}

impl SimStore {
    fn of(map: MemStore) -> Self {
        Self(Rc::new(RefCell::new(Versions { now: map, ..Versions::default() })))
    }

    /// A copy of the current store, as after an orderly stop.
    pub(super) fn closed(&self) -> Self {
        Self::of(self.0.borrow().now.clone())
    }

    /// The store after a crash: any earlier state, or the last.
    fn after_kill(&self, rng: &mut Rng) -> Self {
        let versions = self.0.borrow();
        let choice = rng.below(2 * versions.past.len() as u64 + 2) as usize;
        Self::of(versions.past.get(choice).unwrap_or(&versions.now).clone())
    }

    /// The store with a flipped bit in one value; `None` if it is empty.
    fn damaged(&self, rng: &mut Rng) -> Option<Self> {
        let map = self.0.borrow().now.clone();
        let mut pairs = Vec::new();
        map.scan(&[], &[0xff; 16], &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            true
        })
        .expect("a map in memory can be read");
        pairs.retain(|(_, value)| !value.is_empty());
        let mut pair = (!pairs.is_empty()).then(|| rng.pick(&pairs).clone())?;
        let place = rng.below(pair.1.len() as u64) as usize;
        pair.1[place] ^= 1 << rng.below(8);
        map.commit(Batch { puts: vec![pair], removes: Vec::new() }).expect("a map in memory can be written");
        Some(Self::of(map))
    }
}

/// The directory of a store, with the boot of the machine in its name.
#[derive(Clone)]
pub(super) struct StoreFolder {
    /// Its content.
    pub(super) store: SimStore,
    /// The boot of the machine in which it was created.
    pub(super) made_in: String,
}

/// The damage that a crash does to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreLoss {
    /// It reverts to any state since it was last closed.
    Older,
    /// It is gone.
    Gone,
    /// It is there and empty.
    Empty,
    /// A bit in it is flipped.
    Damaged,
    /// It is replaced by another member's, which may be ahead of the log.
    Foreign,
}

/// A machine with one member on it.
pub(super) struct Machine {
    /// The disk.
    pub(super) disk: SimDisk,
    /// The store's folder, if there is one.
    pub(super) folder: Option<StoreFolder>,
    /// The number of boots of the machine.
    pub(super) boot: u64,
    /// Whether the store was closed and synced, and not opened since.
    pub(super) closed: bool,
    /// What the log must hold.
    pub(super) shadow: Shadow,
    /// Damaged places, by fault.
    pub(super) damages: Vec<(u64, Damage)>,
    /// The fault that will let an fsync fail.
    pub(super) sync_error: Option<u64>,
    /// The faults that keep the disk full.
    pub(super) full: BTreeSet<u64>,
}

impl Machine {
    /// A machine whose disk is empty.
    pub(super) fn new() -> Self {
        let disk = SimDisk::new();
        disk.keep_overwritten();
        Self {
            disk,
            folder: None,
            boot: 1,
            closed: false,
            shadow: Shadow::default(),
            damages: Vec::new(),
            sync_error: None,
            full: BTreeSet::new(),
        }
    }

    /// Ends what a fault did to the disk.
    pub(super) fn mend(&mut self, fault: u64) {
        let disk = &self.disk;
        self.damages.retain(|(by, damage)| {
            if *by == fault {
                damage.undo(disk);
            }
            *by != fault
        });
        if self.sync_error.take_if(|by| *by == fault).is_some() {
            self.disk.heal();
        }
        if self.full.remove(&fault) && self.full.is_empty() {
            self.disk.set_capacity(None);
        }
    }

    /// The machine's boot in the form that a directory's name has.
    pub(super) fn boot_name(&self) -> String {
        format!("boot-{}", self.boot)
    }

    /// The process is killed.
    pub(super) fn kill(&mut self, loss: StoreLoss, rng: &mut Rng) {
        if !self.closed {
            self.lose(loss, rng);
        }
    }

    /// The machine loses power; any part of what was not synced is lost.
    pub(super) fn power_cut(&mut self, loss: StoreLoss, rng: &mut Rng) {
        if !self.closed {
            self.lose(loss, rng);
            if let Some(folder) = &self.folder {
                folder.store.0.borrow_mut().misled = true;
            }
        }
        self.boot += 1;
        // A planned failure of an fsync did not happen.
        self.sync_error = None;
        // Usually almost everything or almost nothing survives, since the kernel had or had not written it yet.
        let (lost, torn) = *rng.pick(&[(95, 3), (50, 20), (10, 10), (100, 0), (0, 0)]);
        self.disk = self.disk.power_cut(|pending| match rng.below(100) {
            chance if chance < lost => Fate::Lost,
            chance if chance < lost + torn => match pending {
                Pending::Write { sectors, .. } => Fate::Torn((0..sectors).map(|_| rng.chance(50)).collect()),
                Pending::Name { .. } => Fate::Applied,
            },
            _ => Fate::Applied,
        });
    }

    /// The store was closed in order, so its content is on disk.
    pub(super) fn close(&mut self) {
        self.closed = true;
        if let Some(folder) = &mut self.folder {
            folder.store = folder.store.closed();
        }
    }

    fn lose(&mut self, loss: StoreLoss, rng: &mut Rng) {
        let Some(folder) = &mut self.folder else { return };
        match loss {
            StoreLoss::Older => folder.store = folder.store.after_kill(rng),
            StoreLoss::Gone => self.folder = None,
            StoreLoss::Empty => folder.store = SimStore::default(),
            StoreLoss::Damaged => {
                if let Some(damaged) = folder.store.damaged(rng) {
                    folder.store = damaged;
                }
            }
            // The caller replaces the store, since it knows the other members.
            StoreLoss::Foreign => {}
        }
    }
}
