//! Keeps track of damaged files until they are repaired.
//!
//! Small files are written again at once. Chunks, manifests and segments are all repaired in one way: a new snapshot is made
//! from the database, every chunk of it is checked, and then all older snapshots and the log that it covers are removed.
//! A merge replaces a damaged generation of the database.

use super::work::Work;
use crate::storage::damage::report;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::Damage;
use mechi_core::store::generation::Generation;
use mechi_core::types::Index;
use std::collections::BTreeSet;
use std::io;

/// The files that were reported and are not repaired yet.
#[derive(Default)]
pub(super) struct Repairs {
    /// Files that the next snapshot replaces.
    by_snapshot: BTreeSet<String>,
    /// The index that this snapshot must reach.
    index: Index,
    /// The snapshot in progress is the one: it reaches that index, and began after the last of these files was found.
    is_building: bool,
    /// Files whose repair has failed; the scrubber's next pass tries again.
    failed: BTreeSet<String>,
    /// Generations of the database that a merge replaces.
    pub(super) generations: BTreeSet<u64>,
}

impl Repairs {
    /// Whether a snapshot of the state at `applied` would repair something.
    pub(super) fn is_due(&self, applied: Index) -> bool {
        !self.by_snapshot.is_empty() && applied >= self.index
    }

    /// Whether the snapshot in progress is a repair.
    pub(super) fn is_building(&self) -> bool {
        self.is_building
    }

    /// Whether this file is known to be damaged, and a snapshot is to replace it.
    pub(super) fn awaits_snapshot(&self, path: &str) -> bool {
        self.by_snapshot.contains(path)
    }

    /// Notes that a snapshot at `index` begins.
    pub(super) fn snapshot_begins(&mut self, index: Index) {
        self.is_building = self.is_due(index);
    }
}

impl Work {
    /// Reports a damaged file, and plans its repair by a snapshot that reaches `index`.
    pub(super) fn replace_by_snapshot(&mut self, damage: Damage, index: Index) {
        if self.repairs.awaits_snapshot(&damage.path) {
            return;
        }
        if !self.repairs.failed.remove(&damage.path) {
            report(&self.hooks.metrics, &damage);
        }
        self.repairs.by_snapshot.insert(damage.path);
        self.repairs.index = self.repairs.index.max(index);
        self.repairs.is_building = false;
        self.show_unrepaired();
    }

    /// Reports a chunk that the snapshot in progress could not share, and has written again.
    pub(super) fn replaced_by_builder(&mut self, damage: Damage) {
        let repairs_all = self.repairs.is_building || self.repairs.by_snapshot.is_empty();
        self.replace_by_snapshot(damage, 0);
        self.repairs.is_building = repairs_all;
    }

    /// Ends the repair, once the damaged files are replaced or removed.
    pub(super) fn snapshot_has_repaired(&mut self) {
        self.repairs.is_building = false;
        self.repairs.index = 0;
        std::mem::take(&mut self.repairs.by_snapshot).iter().for_each(|path| self.repaired(path));
    }

    /// Reports a damaged file, and the result of writing it again.
    pub(super) fn rewritten(&mut self, damage: &Damage, written: io::Result<()>) {
        if let Err(error) = written {
            return self.not_repaired(damage, &error);
        }
        if !self.repairs.failed.remove(&damage.path) {
            report(&self.hooks.metrics, damage);
        }
        self.repaired(&damage.path);
    }

    /// Reports a damaged file that cannot be repaired now, once.
    pub(super) fn not_repaired(&mut self, damage: &Damage, error: &io::Error) {
        if self.repairs.failed.insert(damage.path.clone()) {
            report(&self.hooks.metrics, damage);
            tracing::error!(file = damage.path, %error, "a damaged file cannot be repaired yet");
            self.show_unrepaired();
        }
    }

    /// Reports the generations in which reads have met damage, and those that a merge has replaced since.
    pub(super) fn note_damaged_generations(&mut self) {
        let found = self.database.store.take_damaged();
        if found.is_empty() && self.repairs.generations.is_empty() {
            return;
        }
        let present: BTreeSet<u64> = self.database.catalog.read().generations().map(Generation::id).collect();
        for id in found.intersection(&present) {
            self.merge_damaged(*id, Fatal::EngineLost(format!("a block of generation {id} is damaged")));
        }
        for id in &self.repairs.generations - &present {
            self.repairs.generations.remove(&id);
            self.repaired(self.database.store.dir());
        }
    }

    /// Reports a damaged generation, once, and plans its merge.
    pub(super) fn merge_damaged(&mut self, id: u64, error: Fatal) {
        if self.repairs.generations.insert(id) {
            report(&self.hooks.metrics, &Damage { path: self.database.store.dir().to_owned(), error });
            self.show_unrepaired();
        }
    }

    /// Forgets failed repairs that are not needed any more.
    pub(super) fn forget_damage(&mut self, is_over: impl Fn(&str) -> bool) {
        self.repairs.failed.retain(|path| !is_over(path));
        self.show_unrepaired();
    }

    pub(super) fn repaired(&self, file: &str) {
        tracing::info!(file, "repaired a damaged file");
        self.show_unrepaired();
    }

    pub(super) fn show_unrepaired(&self) {
        let files = self.repairs.by_snapshot.len() + self.repairs.failed.len() + self.repairs.generations.len();
        self.hooks.metrics.mechi.unrepaired_files.set(i64::try_from(files).unwrap_or(i64::MAX));
    }
}
