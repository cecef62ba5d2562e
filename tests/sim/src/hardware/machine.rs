//! A member's machine: the disk and the database, which outlive the process. This module also applies the effects of a
//! crash to them.

use super::damage::Damage;
use super::disk_space::DiskSpace;
use crate::invariants::wal::WalModel;
use crate::tested_core::disk::sim::{Fate, Pending, SimDisk};
use crate::tested_core::store::in_memory::MemStore;
use mechi_harness::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The damage that a crash does to the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreLoss {
    /// Only the generations that are not sealed are lost, as in every crash.
    Unsealed,
    Gone,
    Empty,
    /// A bit is flipped.
    Damaged,
    /// The database is replaced by another member's, which may be ahead of the WAL.
    Foreign,
}

/// A machine with one member on it.
pub(crate) struct Machine {
    pub(crate) disk: SimDisk,
    pub(crate) space: Rc<DiskSpace>,
    /// The database, if there is one.
    pub(crate) store: Option<Rc<MemStore>>,
    /// The database that is filled from a peer's snapshot.
    pub(crate) received: Option<Rc<MemStore>>,
    /// Whether a fault has damaged or replaced the database since the last start.
    pub(crate) is_store_tampered: bool,
    /// The database as it was before that, until a start goes on without it.
    pub(crate) untampered_store: Option<Rc<MemStore>>,
    pub(crate) wal_model: WalModel,
    /// Whether unsynced writes may be missing at the next start. That is possible after a power cut or a disk error,
    /// but not after a kill, which leaves the page cache intact.
    pub(crate) may_lose_unsynced: bool,
    /// The damaged sectors, by the number of their fault.
    pub(crate) damages: BTreeMap<u64, Damage>,
    /// The fault that makes the next fsync fail.
    pub(crate) sync_fault: Option<u64>,
    /// The faults that keep the disk full.
    pub(crate) full_disk_faults: BTreeSet<u64>,
}

impl Machine {
    /// A machine with an empty disk of `disk_bytes`, or with an unlimited disk if that is `None`.
    pub(crate) fn new(disk_bytes: Option<u64>) -> Self {
        let disk = SimDisk::new();
        disk.keep_overwritten();

        Self {
            disk,
            space: Rc::new(DiskSpace::new(disk_bytes)),
            store: None,
            received: None,
            is_store_tampered: false,
            untampered_store: None,
            wal_model: WalModel::default(),
            may_lose_unsynced: false,
            damages: BTreeMap::new(),
            sync_fault: None,
            full_disk_faults: BTreeSet::new(),
        }
    }

    /// Lets another program take all but `room` of the free bytes.
    pub(crate) fn fill_disk(&self, room: u64) {
        self.space.fill_with_foreign_files(&self.disk, self.store.as_deref(), room);
    }

    /// Undoes the effects of a fault on the disk.
    pub(crate) fn end_fault(&mut self, fault: u64) {
        if let Some(damage) = self.damages.remove(&fault) {
            damage.undo(&self.disk);
        }
        if self.sync_fault == Some(fault) {
            self.sync_fault = None;
            self.disk.heal();
        }
        if self.full_disk_faults.remove(&fault) && self.full_disk_faults.is_empty() {
            self.space.remove_foreign_files(&self.disk);
        }
    }

    /// Undoes the damage to the database, as an operator must if no peer can repair the member. Returns whether there
    /// was any.
    pub(crate) fn put_store_back(&mut self) -> bool {
        let Some(store) = self.untampered_store.take() else { return false };
        self.store = Some(store);
        self.is_store_tampered = false;
        true
    }

    /// Removes the received database.
    pub(crate) fn remove_received(&mut self) {
        self.received = None;
        self.space.resize_received(&self.disk, 0);
    }

    /// Simulates a kill of the process, which damages only the database.
    pub(crate) fn kill(&mut self, loss: StoreLoss, rng: &mut Rng) {
        let Some(store) = self.store.take().map(|store| store.crashed()) else { return };
        if loss != StoreLoss::Unsealed {
            self.is_store_tampered = true;
            self.untampered_store = Some(Rc::new(store.clone()));
        }

        self.store = match loss {
            // For `Foreign`, the caller swaps in another member's database afterwards.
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

    /// Simulates an exit after a disk error. The last writes may or may not have reached the disk.
    pub(crate) fn abort(&mut self, rng: &mut Rng) {
        self.kill(StoreLoss::Unsealed, rng);
        self.may_lose_unsynced = true;
    }

    /// Simulates a power cut: each change that was not synced is lost, torn or kept.
    pub(crate) fn power_cut(&mut self, loss: StoreLoss, rng: &mut Rng) {
        self.kill(loss, rng);
        self.may_lose_unsynced = true;
        // A power cut cancels a pending fsync fault.
        self.sync_fault = None;

        // Usually almost everything or almost nothing survives, depending on whether the kernel had already written its
        // cache back.
        let (lost_percent, torn_percent) = *rng.pick(&[(95, 3), (50, 20), (10, 10), (100, 0), (0, 0)]);
        self.disk = self.disk.power_cut(|pending| {
            let roll = rng.below(100);
            match pending {
                _ if roll < lost_percent => Fate::Lost,
                Pending::Write { sectors, .. } if roll < lost_percent + torn_percent => {
                    Fate::Torn((0..sectors).map(|_| rng.chance(50)).collect())
                }
                _ => Fate::Applied,
            }
        });
    }
}
