//! One backup: a full copy of the state, and the changes after it.
//!
//! Listings, restores and retention all need to know which states a backup can restore, without downloading it. The
//! name of each object therefore describes its content (see [`super::layout`]), and a [`Backup`] is computed only from
//! the names in its folder.
//!
//! An *object of changes* contains a range of raft entries. These ranges may overlap, because a deposed leader may
//! still write objects, and because small objects are combined into larger ones. The *chain* is the shortest sequence
//! of objects that continues the full copy as far as possible without a gap. A restore reads the full copy and the
//! chain. The other objects up to the chain's end are *redundant*.
//!
//! Objects never change, so a leader records its findings in the names of empty objects, called *marks*. A mark says
//! that a backup is proven, that the backup or one of its objects is damaged, or that the cluster's history has forked,
//! as when a second copy of the cluster runs from copied data directories.

use super::layout::{BAD_PREFIX, FORK_PREFIX, Object, Point, base_name, is_own_name};
use super::limits::LISTINGS_MAX;
use super::target::{ObjectInfo, Target};
use super::{Damage, REREAD_PAUSE, changes};
use anyhow::{Context, Result};
use mechi_core::types::Index;
use mechi_core::types::entry::Entry;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A backup, as the names in its folder describe it.
///
/// Invariants: `changes` leads from `start` to `end` without a gap. A backup without a `start` has no chain, and is not
/// restorable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    /// Its path on the target.
    pub folder: String,
    /// The state of the full copy; `None` until that is complete.
    pub start: Option<Point>,
    /// The last state that follows from `start` without a gap.
    pub end: Point,
    /// The newest state in any object's name. In a complete backup, it is after `end` only if there is a flaw.
    pub newest: Point,
    /// The last state that a member has proven.
    pub proven: Option<Point>,
    /// A text for the operator that says which objects are missing or damaged, or that a proof has failed.
    pub flaw: Option<String>,
    /// Whether the states from `start` to `end` can be restored, as far as is known. A flaw may lie after them.
    pub is_restorable: bool,
    /// The names of the backups whose history has diverged from this one's, as detected by this backup's writer. The
    /// list contains this backup's own name if two copies of the cluster have written to it.
    pub forks: Vec<String>,
    /// Bytes of the full copy.
    pub full_bytes: u64,
    /// Bytes of the changes.
    pub changes_bytes: u64,

    /// Whether a member has marked the backup as damaged.
    pub(super) is_marked: bool,
    /// The objects that are marked as damaged, or as written by another copy of the cluster.
    pub(super) bad_objects: BTreeSet<Object>,
    /// The `proven-` marks.
    pub(super) proofs: Vec<Object>,

    /// The full copy: the chunks, and then the manifest.
    pub(super) full: Vec<Listed>,
    /// The chain: the fewest objects of changes that lead from `start` to `end`.
    pub(super) changes: Vec<Listed>,
    /// The other objects of changes up to `end`: those of a deposed leader or an idle cluster, and those that were
    /// combined.
    pub(super) redundant: Vec<Listed>,
}

/// An object as a listing shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Listed {
    pub(super) object: Object,
    /// Its length on the target.
    pub(super) bytes: u64,
}

/// Error context for a [`Damage`]. It names the damaged object, so that a leader can mark it.
#[derive(Debug, thiserror::Error)]
#[error("backup {} is damaged", base_name(.folder))]
pub(super) struct DamageLocation {
    pub(super) folder: String,
    pub(super) object: Object,
}

/// A reason why a backup does not restore all that it should.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Flaw {
    #[error("the manifest of the full copy is missing")]
    ManifestMissing,
    #[error("chunk {0} is missing")]
    ChunkMissing(u64),
    #[error("{} is damaged", .0.name())]
    FullCopyDamaged(Object),
    #[error("two copies of the cluster have written here after revision {0}")]
    TwoWritersAfter(i64),
    #[error("changes after revision {0} are missing")]
    ChangesMissingAfter(i64),
    #[error("changes after revision {0} are damaged")]
    ChangesDamagedAfter(i64),
    /// The backup is marked as damaged, and no name shows where the damage is.
    #[error("a member's proof has failed")]
    ProofFailed,
}

impl Flaw {
    /// Whether the states up to the end of the chain can still be restored.
    fn is_after_chain(self) -> bool {
        matches!(self, Self::TwoWritersAfter(_) | Self::ChangesMissingAfter(_) | Self::ChangesDamagedAfter(_))
    }
}

impl Backup {
    /// Lists a backup.
    pub fn list(target: &Target, folder: &str) -> Result<Self> {
        Self::list_with_marks(target, folder, &[])
    }

    /// Lists a backup as if its folder also had the marks with these names.
    pub(super) fn list_with_marks(target: &Target, folder: &str, marks: &[String]) -> Result<Self> {
        Self::list_amended(target, folder, |names| {
            for mark in marks {
                names.push(ObjectInfo { name: mark.clone(), bytes: 0 });
            }
        })
    }

    /// Rereads the objects that are marked as damaged, and lists the backup again, ignoring the mark of every object
    /// that turns out to be intact.
    ///
    /// An intact object may still have failed in a replay. So `is_marked` stays set, and a restore prefers other
    /// backups.
    pub fn reexamine(&self, target: &Target) -> Result<Self> {
        if !self.has_damage_marks() {
            return Ok(self.clone());
        }

        let mut ignored_marks = BTreeSet::from([Object::Damaged.name()]);
        for object in &self.bad_objects {
            if target.get(&object.path(&self.folder)).is_ok() {
                ignored_marks.insert(object.bad_mark());
            }
        }

        let unmarked =
            Self::list_amended(target, &self.folder, |names| names.retain(|info| !ignored_marks.contains(&info.name)))?;
        Ok(Self { is_marked: true, ..unmarked })
    }

    /// Lists a backup, and lets `amend` change the names first.
    ///
    /// It lists again while objects seem to be missing, because the leader may be writing or combining them.
    fn list_amended(target: &Target, folder: &str, amend: impl Fn(&mut Vec<ObjectInfo>)) -> Result<Self> {
        let list = || -> Result<Self> {
            let mut names = target.list(folder)?.objects;
            amend(&mut names);
            Ok(Self::from_names(folder, &names))
        };

        let mut backup = list()?;
        for _ in 1..LISTINGS_MAX {
            let is_flaw_known = backup.is_marked || backup.has_two_writers();
            if backup.start.is_some() && (backup.flaw.is_none() || is_flaw_known) {
                break;
            }
            std::thread::sleep(REREAD_PAUSE);
            backup = list()?;
        }
        Ok(backup)
    }

    /// Computes a backup from the names in its folder. Names that Mechi does not create are ignored.
    pub(super) fn from_names(folder: &str, names: &[ObjectInfo]) -> Self {
        let mut backup = Self { folder: folder.to_owned(), ..Self::default() };

        let mut objects = BTreeSet::new();
        for ObjectInfo { name, bytes } in names {
            if let Some(marked_name) = name.strip_prefix(BAD_PREFIX) {
                if let Some(object) = Object::parse(marked_name) {
                    backup.bad_objects.insert(object);
                }
            } else if let Some(other_backup) = name.strip_prefix(FORK_PREFIX) {
                backup.forks.push(other_backup.to_owned());
            } else if let Some(object) = Object::parse(name) {
                objects.insert(Listed { object, bytes: *bytes });
            }
        }

        let usable_changes = backup.add_objects(objects);
        if let Some(start) = backup.start {
            backup.build_chain(start, usable_changes.clone());
            if let Some(fork_index) = backup.first_doubtful_index(start) {
                let before_fork = |listed: &Listed| listed.object.indexes().end <= fork_index;
                backup.build_chain(start, usable_changes.into_iter().filter(before_fork).collect());
            }
        }

        let flaw = backup.flaw_of_full_copy().or_else(|| backup.flaw_of_changes());
        backup.is_restorable = backup.start.is_some() && flaw.is_none_or(Flaw::is_after_chain);
        backup.flaw = flaw.map(|flaw| flaw.to_string());
        backup
    }

    /// Records the full copy, the marks and the sizes. Returns the objects of changes that are not marked as bad.
    fn add_objects(&mut self, objects: BTreeSet<Listed>) -> Vec<Listed> {
        let mut usable_changes = Vec::new();
        for listed in objects {
            let Listed { object, bytes } = listed;
            self.newest = self.newest.max(object.point().unwrap_or_default());

            match object {
                Object::Chunk(_) => {
                    self.full_bytes += bytes;
                    self.full.push(listed);
                }
                Object::Full(point, _) => {
                    self.start = Some(point);
                    self.full_bytes += bytes;
                    self.full.push(listed);
                }
                Object::Changes(..) => {
                    self.changes_bytes += bytes;
                    if !self.bad_objects.contains(&object) {
                        usable_changes.push(listed);
                    }
                }
                Object::Proven(point) => {
                    self.proven = Some(point);
                    self.proofs.push(object);
                }
                Object::Damaged => self.is_marked = true,
            }
        }

        // Chunks beyond the manifest's count are not part of this backup.
        let chunk_count = self.chunk_count();
        self.full.retain(|listed| !matches!(listed.object, Object::Chunk(position) if position >= chunk_count));
        usable_changes
    }

    /// The number of chunks according to the manifest's name; 0 without a manifest.
    fn chunk_count(&self) -> u64 {
        match self.full.last() {
            Some(&Listed { object: Object::Full(_, count), .. }) => count,
            _ => 0,
        }
    }

    /// Sets the chain to the fewest of `candidates` that lead as far as possible from `start`.
    fn build_chain(&mut self, start: Point, mut candidates: Vec<Listed>) {
        self.end = start;
        self.changes.clear();
        self.redundant.clear();

        candidates.sort_by_key(|listed| listed.object.indexes().start);
        let mut remaining = candidates.as_slice();
        // `reached` is the point of the last chained object. `self.end` is the same, except that its time never
        // decreases. Candidates must be compared with `reached`: an idle cluster's objects advance only the time, so
        // after a clock is set back they would all look older than `self.end`.
        let mut reached = start;

        loop {
            // Among the objects that leave no gap, the one that reaches furthest comes next.
            let gapless_count = remaining.partition_point(|listed| listed.object.indexes().start <= reached.index + 1);
            let (gapless, later) = remaining.split_at(gapless_count);
            let furthest = gapless
                .iter()
                .max_by_key(|listed| (listed.object.point(), Reverse(listed.object.indexes().start)))
                .filter(|listed| listed.object.point() > Some(reached));
            self.redundant.extend(gapless.iter().filter(|listed| Some(*listed) != furthest));

            let Some(&next) = furthest else { return };
            reached = next.object.point().expect("an object of changes names a point");
            self.end = Point { time_ms: reached.time_ms.max(self.end.time_ms), ..reached };
            self.changes.push(next);
            remaining = later;
        }
    }

    /// If two copies of the cluster have written to this backup, returns the first entry that could come from either
    /// copy. This is where their objects begin to overlap.
    fn first_doubtful_index(&self, start: Point) -> Option<Index> {
        if !self.has_two_writers() {
            return None;
        }

        let outside_chain = self.redundant.iter().map(|listed| &listed.object).chain(&self.bad_objects);
        outside_chain
            .map(Object::indexes)
            .filter(|indexes| !indexes.is_empty() && indexes.end > start.index + 1)
            .map(|indexes| indexes.start)
            .min()
    }

    fn flaw_of_full_copy(&self) -> Option<Flaw> {
        if self.start.is_none() {
            // A `proven-` mark shows that the manifest once existed. Without such a mark, the backup is merely
            // unfinished.
            return self.proven.map(|_| Flaw::ManifestMissing);
        }

        let mut next_position = 0;
        for listed in &self.full {
            if listed.object == Object::Chunk(next_position) {
                next_position += 1;
            }
        }
        if next_position < self.chunk_count() {
            return Some(Flaw::ChunkMissing(next_position));
        }

        // The objects of the full copy sort before those of changes.
        match self.bad_objects.first() {
            None | Some(Object::Changes(..)) => None,
            Some(object) => Some(Flaw::FullCopyDamaged(*object)),
        }
    }

    fn flaw_of_changes(&self) -> Option<Flaw> {
        let is_complete = self.start.is_some();
        let has_gap = is_complete && self.newest.index > self.end.index;
        let has_bad_objects = !self.bad_objects.is_empty();

        if is_complete && self.has_two_writers() {
            Some(Flaw::TwoWritersAfter(self.end.revision))
        } else if has_gap && has_bad_objects {
            Some(Flaw::ChangesDamagedAfter(self.end.revision))
        } else if has_gap {
            Some(Flaw::ChangesMissingAfter(self.end.revision))
        } else if self.is_marked && !has_bad_objects {
            Some(Flaw::ProofFailed)
        } else {
            None
        }
    }

    /// The last part of its folder.
    pub fn name(&self) -> &str {
        base_name(&self.folder)
    }

    /// Whether two copies of the cluster are known to have written to it.
    pub(super) fn has_two_writers(&self) -> bool {
        self.forks.iter().any(|name| name == self.name())
    }

    /// Whether the backup has marks of damage, which a successful read could disprove. A backup with two writers is
    /// excluded, because its `bad-` marks identify the other writer's objects rather than damage.
    pub(super) fn has_damage_marks(&self) -> bool {
        (self.is_marked || !self.bad_objects.is_empty()) && !self.has_two_writers()
    }

    /// Whether the folder contains no object that Mechi has written.
    pub fn is_empty(&self) -> bool {
        *self == Self { folder: self.folder.clone(), ..Self::default() }
    }

    /// The objects that a restore reads, ascending.
    pub(super) fn needed(&self) -> impl Iterator<Item = &Listed> {
        self.full.iter().chain(&self.changes)
    }

    /// Whether a restore reads `object`.
    pub(super) fn needs(&self, object: Object) -> bool {
        self.needed().any(|listed| listed.object == object)
    }

    /// The cluster states that are recorded in the names of its objects.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> {
        self.needed().chain(&self.redundant).filter_map(|listed| listed.object.point()).chain([self.newest])
    }

    /// Fails with a [`Damage`] if it has a flaw.
    pub(super) fn check(&self) -> Result<()> {
        match &self.flaw {
            Some(flaw) => Err(Damage(format!("backup {}: {flaw}", self.folder)).into()),
            None => Ok(()),
        }
    }

    /// Reads some of its objects, in order, and returns each with its content.
    ///
    /// # Errors
    ///
    /// An item is a [`Damage`] with its [`DamageLocation`], or the target's error.
    pub(super) fn read(&self, target: &Target, objects: &[Listed]) -> impl Iterator<Item = Result<(Listed, Vec<u8>)>> {
        let wanted =
            objects.iter().map(|listed| ObjectInfo { name: listed.object.path(&self.folder), bytes: listed.bytes });

        objects.iter().zip(target.get_all(wanted)).map(|(listed, content)| {
            let content = self.locate_damage(listed.object, content)?;
            Ok((*listed, content))
        })
    }

    /// Reads objects of changes as [`Backup::read`] does, and returns each with its entries.
    pub(super) fn read_entries(
        &self,
        target: &Target,
        objects: &[Listed],
    ) -> impl Iterator<Item = Result<(Listed, Vec<Entry>)>> {
        self.read(target, objects).map(|read| {
            let (listed, content) = read?;
            let entries = self.locate_damage(listed.object, self.decode_changes(listed.object, content))?;
            Ok((listed, entries))
        })
    }

    fn decode_changes(&self, object: Object, content: Vec<u8>) -> Result<Vec<Entry>> {
        match changes::decode(content.into(), object.indexes()) {
            Some(entries) => Ok(entries),
            None => Err(Damage(format!("{} lacks the entries that its name has", object.path(&self.folder))).into()),
        }
    }

    /// If `result` is a [`Damage`] that has no location yet, adds `object` as its location.
    pub(super) fn locate_damage<T>(&self, object: Object, result: Result<T>) -> Result<T> {
        match &result {
            Err(error) if error.is::<Damage>() && !error.is::<DamageLocation>() => {
                result.context(DamageLocation { folder: self.folder.clone(), object })
            }
            _ => result,
        }
    }

    /// Removes a backup, but keeps any objects in its folder that Mechi did not write.
    pub(super) fn remove(target: &Target, folder: &str) -> Result<()> {
        let mut own_objects = target.list(folder)?.objects;
        own_objects.retain(|info| is_own_name(&info.name));

        // Remove the `proven-` marks first, then the manifest, then the rest (the empty prefix). An interruption then
        // leaves a backup that looks whole or unfinished, but never damaged.
        for prefix in ["proven-", "full-", ""] {
            let doomed = own_objects.extract_if(.., |info| info.name.starts_with(prefix));
            let paths: Vec<_> = doomed.map(|info| format!("{folder}/{}", info.name)).collect();
            target.remove(&paths)?;
        }
        Ok(())
    }
}
