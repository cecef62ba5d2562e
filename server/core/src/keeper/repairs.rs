//! Keeps track of damaged files until they are repaired.
//!
//! Small files are written again at once. Chunks, manifests and segments are all repaired in one way: a new snapshot is
//! made from the database, every chunk of it is checked, and then all older snapshots and the log that it covers are
//! removed. A merge replaces a damaged generation of the database.

use super::{Event, Host, Keeper, Usage};
use crate::disk::{Disk, join};
use crate::outcome::Fatal;
use crate::snapshot::chunk::Chunk;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::{self, Damage};
use crate::store::generation::Generation;
use crate::types::Index;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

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
    pub fn replace_by_snapshot(&mut self, host: &impl Host, damage: Damage, index: Index) {
        if self.awaits_snapshot(&damage.path) {
            return;
        }
        if !self.repairs.failed.remove(&damage.path) {
            host.report(Event::Damaged(&damage));
        }
        self.repairs.by_snapshot.insert(damage.path);
        self.repairs.index = self.repairs.index.max(index);
        self.repairs.is_building = false;
    }

    /// Reports a chunk that the snapshot in progress could not share, and has written again.
    pub(super) fn replaced_by_builder(&mut self, host: &impl Host, damage: Damage) {
        let repairs_all = self.repairs.is_building || self.repairs.by_snapshot.is_empty();
        self.replace_by_snapshot(host, damage, 0);
        self.repairs.is_building = repairs_all;
    }

    /// Ends the repair, once the damaged files are replaced or removed.
    pub(super) fn snapshot_has_repaired(&mut self, host: &impl Host) {
        (self.repairs.is_building, self.repairs.index) = (false, 0);
        std::mem::take(&mut self.repairs.by_snapshot).iter().for_each(|path| host.report(Event::Repaired(path)));
    }

    /// Reports a damaged file, and the result of writing it again.
    pub fn rewritten(&mut self, host: &impl Host, damage: &Damage, written: io::Result<()>) {
        if let Err(error) = written {
            return self.not_repaired(host, damage, &error);
        }
        if !self.repairs.failed.remove(&damage.path) {
            host.report(Event::Damaged(damage));
        }
        host.report(Event::Repaired(&damage.path));
    }

    /// Reports a damaged file that cannot be repaired now, once.
    pub fn not_repaired(&mut self, host: &impl Host, damage: &Damage, error: &io::Error) {
        if self.repairs.failed.insert(damage.path.clone()) {
            host.report(Event::Damaged(damage));
            host.report(Event::Unrepairable(&damage.path, error));
        }
    }

    /// Reports a damaged generation, once, and plans its merge; unless a merge has replaced it already.
    pub fn merge_damaged(&mut self, host: &impl Host, id: u64, error: Fatal) {
        let is_present = host.catalog().generations().any(|generation| generation.id() == id);
        if is_present && self.repairs.generations.insert(id) {
            host.report(Event::Damaged(&Damage { path: self.files.store.clone(), error }));
        }
    }

    /// Forgets failed repairs that are not needed any more.
    pub fn forget_damage(&mut self, is_over: impl Fn(&str) -> bool) {
        self.repairs.failed.retain(|path| !is_over(path));
    }

    /// Ends the repairs that a merge has completed, and that of a member which has applied nothing and so needs no
    /// snapshot.
    pub(super) fn finish_repairs(&mut self, host: &impl Host, usage: &Usage) -> Result<(), Fatal> {
        if !self.repairs.generations.is_empty() {
            let present: BTreeSet<u64> = host.catalog().generations().map(Generation::id).collect();
            self.repairs.generations.difference(&present).for_each(|_| host.report(Event::Repaired(&self.files.store)));
            self.repairs.generations.retain(|id| present.contains(id));
        }
        if usage.applied == 0 && !self.snapshotting.is_building() && self.repairs.is_due(0) {
            self.restore_folder(&self.files.snapshots);
            self.collect_garbage(host)?;
            host.report(Event::Trim(1));
            self.snapshot_has_repaired(host);
        }
        Ok(())
    }

    /// Checks the manifest or chunk with this name, if a kept snapshot has it, and plans its repair.
    pub fn check_file(&mut self, host: &impl Host, name: &str) {
        let mut chunks = self.snapshots.iter().flat_map(|manifest| &manifest.chunks);
        match chunks.find(|chunk| chunk.name() == name).copied() {
            Some(chunk) => self.check_chunk(host, &chunk),
            None => self.check_manifest(host, name),
        };
    }

    /// Checks the newest manifest, which is read by a caller that asks for a snapshot when nothing was applied since.
    pub fn check_newest_manifest(&mut self, host: &impl Host) {
        if let Some(name) = self.snapshots.last().map(Manifest::name) {
            self.check_manifest(host, &name);
        }
    }

    /// Checks all files of the newest snapshot; returns whether it is known to be intact.
    pub(super) fn check_newest(&mut self, host: &impl Host) -> bool {
        let Some(newest) = self.snapshots.last().cloned() else { return false };
        self.check_manifest(host, &newest.name()) && newest.chunks.iter().all(|chunk| self.check_chunk(host, chunk))
    }

    /// Checks the manifest of a kept snapshot, and plans its repair; returns whether it is known to be intact.
    pub fn check_manifest(&mut self, host: &impl Host, name: &str) -> bool {
        let path = join(&self.files.snapshots, name);
        self.files.disk.uncache(&path);
        let checked = snapshot::read_manifest(&self.files.disk, &path).map(drop);
        self.judge(host, path, checked, |manifest| manifest.name() == name)
    }

    /// The same for a chunk.
    pub fn check_chunk(&mut self, host: &impl Host, chunk: &Chunk) -> bool {
        let checked = snapshot::scrub_chunk(&self.files.disk, &self.files.snapshots, chunk);
        let path = join(&self.files.snapshots, &chunk.name());
        self.judge(host, path, checked, |manifest| manifest.chunks.contains(chunk))
    }

    /// Plans a repair if a check has failed and a kept snapshot `needs` the file; returns whether it has passed.
    fn judge(
        &mut self,
        host: &impl Host,
        path: String,
        checked: Result<(), Fatal>,
        needs: impl Fn(&Manifest) -> bool,
    ) -> bool {
        let Err(error) = checked else { return true };
        // On a full disk other threads remove older snapshots, the manifest first.
        if host.may_have_deleted_snapshots() {
            let (files, newest) = (&self.files, self.snapshots.pop());
            let open = |older: &Manifest| files.disk.open(&join(&files.snapshots, &older.name()));
            self.snapshots.retain(|older| !open(older).is_err_and(|error| error.kind() == ErrorKind::NotFound));
            self.snapshots.extend(newest);
        }
        if host.is_evidence(&error) && self.snapshots.iter().any(needs) {
            self.replace_by_snapshot(host, Damage { path, error }, 0);
        }
        false
    }
}
