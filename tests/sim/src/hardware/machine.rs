//! The parts of a member that survive its process: the disk and the database; and what a crash does to them.

use super::damage::Damage;
use super::shadow::Shadow;
use super::volume::Volume;
use crate::tested_core::disk::sim::{Fate, Pending, SimDisk};
use crate::tested_core::store::in_memory::MemStore;
use mechi_harness::rng::Rng;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The log's directory.
pub(super) const WAL_DIR: &str = "wal";

/// The snapshots' directory.
pub(super) const SNAP_DIR: &str = "snap";

/// The damage that a crash does to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreLoss {
    /// The generations that are not sealed are lost.
    Unsealed,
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
    /// The space on it.
    pub(super) volume: Rc<Volume>,
    /// The database, if there is one.
    pub(super) store: Option<Rc<MemStore>>,
    /// Whether a fault has damaged or replaced it since the last open.
    pub(super) is_store_spoilt: bool,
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
    /// A machine whose disk is empty, and has `disk_bytes` or no size.
    pub(super) fn new(disk_bytes: Option<u64>) -> Self {
        let disk = SimDisk::new();
        disk.keep_overwritten();
        Self {
            disk,
            volume: Rc::new(Volume::new(disk_bytes)),
            store: None,
            is_store_spoilt: false,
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
            self.volume.clear(&self.disk);
        }
    }

    /// The process is killed.
    pub(super) fn kill(&mut self, loss: StoreLoss, rng: &mut Rng) {
        let Some(store) = self.store.take().map(|store| store.crashed()) else { return };
        self.is_store_spoilt |= loss != StoreLoss::Unsealed;
        self.store = match loss {
            // The caller replaces a foreign store, since it knows the other members.
            StoreLoss::Unsealed | StoreLoss::Foreign => Some(Rc::new(store)),
            StoreLoss::Gone => None,
            StoreLoss::Empty => Some(Rc::default()),
            StoreLoss::Damaged => {
                let generations: Vec<_> = store.generations().into_iter().filter(|(_, blocks)| *blocks > 0).collect();
                if !generations.is_empty() {
                    let (id, blocks) = *rng.pick(&generations);
                    store.damage(id, rng.below(blocks.into()) as u32);
                }
                Some(Rc::new(store))
            }
        };
    }

    /// The machine loses power; any part of what was not synced is lost.
    pub(super) fn power_cut(&mut self, loss: StoreLoss, rng: &mut Rng) {
        self.kill(loss, rng);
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
}
