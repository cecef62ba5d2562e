//! Keeps track of damaged files until they are repaired.
//!
//! Small files are written again at once. Chunks, manifests and segments are all repaired in one way: a new snapshot is
//! made from the database, every chunk of it is checked, and then all older snapshots and the log that it covers are
//! removed. A generation of the database is healed from its parity. If that fails, a merge replaces it.
//!
//! Each damaged file is reported to the host only once, however often checks find it before it is repaired.

use super::usage::Usage;
use super::{Event, Host, Keeper};
use crate::disk::{self, Disk};
use crate::outcome::Fatal;
use crate::snapshot::Damage;
use crate::store::Store;
use crate::store::generation::Generation;
use crate::types::Index;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

/// The index to pass to [`Keeper::plan_snapshot_repair`] if any new snapshot repairs the damage.
pub(super) const ANY_INDEX: Index = 0;

/// The files that were reported and are not repaired yet.
#[derive(Default)]
pub(super) struct Repairs {
    /// Files that the next snapshot replaces.
    by_snapshot: BTreeSet<String>,
    /// The index that this snapshot must reach.
    index: Index,
    /// Whether the snapshot in progress repairs all files in `by_snapshot`. For that it must reach `index`, and must
    /// have begun after the last of the files was found damaged.
    is_building: bool,
    /// Files whose repair has failed; the scrubber's next pass tries again.
    failed: BTreeSet<String>,
    /// Generations of the database that a merge replaces.
    pub(super) generations: BTreeSet<u64>,
}

impl Repairs {
    /// Whether any damaged file waits for a snapshot.
    pub(super) fn needs_snapshot(&self) -> bool {
        !self.by_snapshot.is_empty()
    }

    /// Whether a snapshot of the state at `applied` would repair the files that wait for a snapshot.
    pub(super) fn is_due(&self, applied: Index) -> bool {
        self.needs_snapshot() && applied >= self.index
    }

    /// Whether the snapshot in progress is a repair.
    pub(super) fn is_building(&self) -> bool {
        self.is_building
    }

    /// Notes that a snapshot at `index` begins.
    pub(super) fn snapshot_begins(&mut self, index: Index) {
        self.is_building = self.is_due(index);
    }
}

impl<D: Disk> Keeper<D> {
    /// The number of damaged files that are not repaired yet.
    pub fn unrepaired_files(&self) -> usize {
        self.repairs.by_snapshot.len() + self.repairs.failed.len() + self.repairs.generations.len()
    }

    /// Whether this file is known to be damaged, and a snapshot is to replace it.
    pub fn awaits_snapshot(&self, path: &str) -> bool {
        self.repairs.by_snapshot.contains(path)
    }

    /// Reports a damaged file, and plans its repair by a snapshot that reaches `index`.
    pub fn plan_snapshot_repair(&mut self, host: &impl Host, damage: Damage, index: Index) {
        if self.awaits_snapshot(&damage.path) {
            return;
        }

        self.report_damage_once(host, &damage);
        self.repairs.by_snapshot.insert(damage.path);
        self.repairs.index = self.repairs.index.max(index);
        // A snapshot in progress may already share the damaged file.
        self.repairs.is_building = false;
    }

    /// Reports a damaged chunk that the snapshot in progress tried to reuse, and has rewritten instead.
    pub(super) fn note_chunk_rewritten(&mut self, host: &impl Host, damage: Damage) {
        // The snapshot counts as a repair, unless other files already wait for a later snapshot.
        let repairs_all = self.repairs.is_building || !self.repairs.needs_snapshot();
        self.plan_snapshot_repair(host, damage, ANY_INDEX);
        self.repairs.is_building = repairs_all;
    }

    /// Ends the repair, once the damaged files are replaced or removed.
    pub(super) fn finish_snapshot_repair(&mut self, host: &impl Host) {
        self.repairs.is_building = false;
        self.repairs.index = 0;
        for path in std::mem::take(&mut self.repairs.by_snapshot) {
            host.report(Event::Repaired(&path));
        }
    }

    /// Reports a damaged file, and the result of writing it again.
    pub fn rewritten(&mut self, host: &impl Host, damage: &Damage, written: io::Result<()>) {
        if let Err(error) = written {
            return self.not_repaired(host, damage, &error);
        }

        self.report_damage_once(host, damage);
        host.report(Event::Repaired(&damage.path));
    }

    /// Reports a damaged file that cannot be repaired now.
    pub fn not_repaired(&mut self, host: &impl Host, damage: &Damage, error: &io::Error) {
        if self.repairs.failed.insert(damage.path.clone()) {
            host.report(Event::Damaged(damage));
            host.report(Event::Unrepairable(&damage.path, error));
        }
    }

    /// Reports a damaged generation, unless a merge has replaced it already. Heals it, or else plans its merge.
    pub fn repair_generation(&mut self, host: &impl Host, id: u64, error: Fatal) {
        let catalog = host.catalog();
        let Some(generation) = catalog.generation(id).filter(|_| !self.repairs.generations.contains(&id)) else {
            return;
        };

        host.report(Event::Damaged(&Damage { path: self.files.store.clone(), error }));
        if host.store().heal(id, generation.blocks()) && generation.check_all(host.store()).is_ok() {
            host.report(Event::Repaired(&self.files.store));
        } else {
            self.repairs.generations.insert(id);
        }
    }

    /// Forgets the failed repairs of the paths for which `should_forget` is true.
    pub fn forget_damage(&mut self, should_forget: impl Fn(&str) -> bool) {
        self.repairs.failed.retain(|path| !should_forget(path));
    }

    /// Creates a folder of the member again if it was deleted.
    pub fn ensure_folder(&self, path: &str) {
        if self.files.disk.list(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            // If this fails, the next write into the folder fails too, and reports the error.
            let _ = disk::ensure_dir(&self.files.disk, path);
        }
    }

    /// Ends the repairs that need no snapshot.
    pub(super) fn finish_repairs(&mut self, host: &impl Host, usage: &Usage) -> Result<(), Fatal> {
        self.finish_generation_repairs(host);

        // A member that has applied no entry has no state to save, so it only removes the damaged files.
        let has_no_state = usage.applied == 0 && !self.snapshotting.is_building();
        if has_no_state && self.repairs.is_due(usage.applied) {
            self.ensure_folder(&self.files.snapshots);
            self.collect_garbage(host)?;
            let first_entry = 1;
            host.report(Event::Trim(first_entry));
            self.finish_snapshot_repair(host);
        }
        Ok(())
    }

    /// Reports the damaged generations that merges have replaced, and forgets them.
    fn finish_generation_repairs(&mut self, host: &impl Host) {
        if self.repairs.generations.is_empty() {
            return;
        }

        let present: BTreeSet<u64> = host.catalog().generations().map(Generation::id).collect();
        for _replaced in self.repairs.generations.difference(&present) {
            host.report(Event::Repaired(&self.files.store));
        }
        self.repairs.generations.retain(|id| present.contains(id));
    }

    /// Reports the damage, unless it was already reported when an earlier repair of the file failed.
    fn report_damage_once(&mut self, host: &impl Host, damage: &Damage) {
        let was_reported = self.repairs.failed.remove(&damage.path);
        if !was_reported {
            host.report(Event::Damaged(damage));
        }
    }
}
