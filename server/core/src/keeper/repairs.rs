//! Keeps track of damaged files until they are repaired.
//!
//! Small files are written again at once. A segment of the WAL is trimmed, once a checkpoint covers its entries. A
//! generation of the database is healed from its parity. If that fails, a merge replaces it, which succeeds only if
//! all its live records can still be read.
//!
//! Each damaged file is reported to the host only once, however often checks find it before it is repaired.

use super::{Event, Host, Keeper};
use crate::disk::{self, Damage, Disk};
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::generation::Generation;
use crate::types::Index;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

/// The files that were reported and are not repaired yet.
#[derive(Default)]
pub(super) struct Repairs {
    /// Segments of the WAL that wait to be trimmed.
    segments: BTreeSet<String>,
    /// The last entry in those segments.
    last_entry: Index,
    /// Files whose repair has failed; the scrubber's next pass tries again.
    failed: BTreeSet<String>,
    /// Generations of the database that a merge replaces.
    pub(super) generations: BTreeSet<u64>,
}

impl Repairs {
    /// Whether a segment waits for a checkpoint that is newer than the `stored` one, and can be made at `applied`.
    pub(super) fn is_due(&self, applied: Index, stored: Index) -> bool {
        !self.segments.is_empty() && stored < self.last_entry && self.last_entry <= applied
    }
}

impl<D: Disk> Keeper<D> {
    /// The number of damaged files that are not repaired yet.
    pub fn unrepaired_files(&self) -> usize {
        self.repairs.segments.len() + self.repairs.failed.len() + self.repairs.generations.len()
    }

    /// Whether this segment is known to be damaged, and waits to be trimmed.
    pub fn awaits_trim(&self, path: &str) -> bool {
        self.repairs.segments.contains(path)
    }

    /// Reports a damaged segment that the WAL has retired, and plans to trim it after a checkpoint at `last_entry`.
    pub fn plan_trim(&mut self, host: &impl Host, damage: Damage, last_entry: Index) {
        if self.awaits_trim(&damage.path) {
            return;
        }

        self.report_damage_once(host, &damage);
        self.repairs.segments.insert(damage.path);
        self.repairs.last_entry = self.repairs.last_entry.max(last_entry);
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

    /// Ends the repairs that a checkpoint or a merge has made possible.
    pub(super) fn finish_repairs(&mut self, host: &impl Host) {
        self.finish_generation_repairs(host);

        if !self.repairs.segments.is_empty() && self.repairs.last_entry <= self.checkpoint_index() {
            // No member that lags can have these entries any more, so they are trimmed whoever needs them.
            let last_entry = std::mem::take(&mut self.repairs.last_entry);
            self.trim(host, last_entry + 1);
            for path in std::mem::take(&mut self.repairs.segments) {
                host.report(Event::Repaired(&path));
            }
        }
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
