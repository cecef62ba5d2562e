//! One backup: what the names in its folder say, and its objects.

use super::layout::{BAD, FORK, Object, Point, base_name, is_own_name};
use super::limits::LISTINGS_MAX;
use super::target::Target;
use super::{Damage, SECOND_LOOK_PAUSE, changes};
use anyhow::{Context, Result};
use mechi_core::entry::Entry;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// An object with its stored bytes.
pub(super) type Listed = (Object, u64);

/// What the names in the folder of a backup say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    /// Its path on the target.
    pub folder: String,
    /// The state of the full copy; `None` until that is complete.
    pub start: Option<Point>,
    /// The last state that follows from there without a gap.
    pub end: Point,
    /// The last state that any object names; after `end` only if it has a flaw.
    pub newest: Point,
    /// The last state that a member has proven.
    pub proven: Option<Point>,
    /// Which objects are missing or damaged, or that a proof has failed.
    pub flaw: Option<String>,
    /// Whether the states from `start` to `end` can be restored, as far as is known. A flaw may lie after them.
    pub is_restorable: bool,
    /// Whether a member has marked it as damaged.
    pub(super) is_marked: bool,
    /// The objects that are marked as damaged, or as written by another copy of the cluster.
    pub(super) bad: BTreeSet<Object>,
    /// The names of the backups that its writer has found to be of another history; its own, if two have written here.
    pub forks: Vec<String>,
    /// Bytes of the full copy.
    pub full_bytes: u64,
    /// Bytes of the changes.
    pub changes_bytes: u64,
    /// The chunks, and then the manifest.
    pub(super) full: Vec<Listed>,
    /// The fewest objects of changes that lead from `start` to `end`.
    pub(super) changes: Vec<Listed>,
    /// The other ones up to there: those of a deposed leader or an idle cluster, and those that were combined.
    pub(super) spare: Vec<Listed>,
    pub(super) proofs: Vec<Object>,
}

/// Names the object that a [`Damage`] is in.
#[derive(Debug, thiserror::Error)]
#[error("backup {} is damaged", base_name(.folder))]
pub(super) struct Damaged {
    pub(super) folder: String,
    pub(super) object: Object,
}

impl Backup {
    /// Lists a backup.
    pub fn list(target: &Target, folder: &str) -> Result<Self> {
        Self::list_with(target, folder, &[])
    }

    /// Lists a backup as if it also had the empty objects `marks`.
    pub(super) fn list_with(target: &Target, folder: &str, marks: &[String]) -> Result<Self> {
        Self::list_amended(target, folder, |names| names.extend(marks.iter().map(|mark| (mark.clone(), 0))))
    }

    /// Lists a backup with the names as `amend` leaves them, and again while objects seem to be missing.
    fn list_amended(target: &Target, folder: &str, amend: impl Fn(&mut Vec<(String, u64)>)) -> Result<Self> {
        let list = || -> Result<_> {
            let mut names = target.list(folder)?.objects;
            amend(&mut names);
            Ok(Self::of(folder, &names))
        };

        let mut backup = list()?;
        for _ in 1..LISTINGS_MAX {
            let is_flaw_known = backup.is_marked || backup.is_shared();
            if backup.start.is_some() && (backup.flaw.is_none() || is_flaw_known) {
                break;
            }
            std::thread::sleep(SECOND_LOOK_PAUSE);
            backup = list()?;
        }
        Ok(backup)
    }

    /// Reads the objects that are marked as damaged, and lists the backup without the marks of those that are intact.
    ///
    /// That proves nothing, since a mark may stem from a replay. So `is_marked` stays, and a restore prefers others.
    pub fn reexamine(&self, target: &Target) -> Result<Self> {
        if !self.has_damage_marks() {
            return Ok(self.clone());
        }

        let mut void = BTreeSet::from([Object::Damaged.name()]);
        for object in &self.bad {
            if target.get(&object.path(&self.folder)).is_ok() {
                void.insert(format!("{BAD}{}", object.name()));
            }
        }

        let listed = Self::list_amended(target, &self.folder, |names| names.retain(|(name, _)| !void.contains(name)))?;
        Ok(Self { is_marked: true, ..listed })
    }

    pub(super) fn of(folder: &str, names: &[(String, u64)]) -> Self {
        let marked = |mark| names.iter().filter_map(move |(name, _)| name.strip_prefix(mark));
        let bad: BTreeSet<_> = marked(BAD).filter_map(Object::parse).collect();
        let forks = marked(FORK).map(str::to_owned).collect();
        let mut backup = Self { folder: folder.to_owned(), forks, ..Self::default() };
        let parsed = names.iter().filter_map(|(name, bytes)| Some((Object::parse(name)?, *bytes)));
        let (mut chunks, mut whole_chunks, mut changes) = (0, 0, Vec::new());
        for (object, bytes) in parsed.collect::<BTreeSet<_>>() {
            backup.newest = backup.newest.max(object.point().unwrap_or_default());
            match object {
                Object::Chunk(position) => whole_chunks += u64::from(position == whole_chunks),
                Object::Full(point, count) => (backup.start, backup.end, chunks) = (Some(point), point, count),
                Object::Changes(..) => {
                    backup.changes_bytes += bytes;
                    changes.extend((!bad.contains(&object)).then_some((object, bytes)));
                }
                Object::Proven(point) => {
                    backup.proven = Some(point);
                    backup.proofs.push(object);
                }
                Object::Damaged => backup.is_marked = true,
            }
            if matches!(object, Object::Chunk(_) | Object::Full(..)) {
                backup.full_bytes += bytes;
                backup.full.push((object, bytes));
            }
        }
        // Chunks beyond the manifest's count are foreign.
        backup.full.retain(|(object, _)| !matches!(object, Object::Chunk(position) if *position >= chunks));
        let is_shared = backup.is_shared();
        if let Some(start) = backup.start {
            backup.link(start, changes.clone());
            // The two histories part no later than where their objects begin to overlap.
            let doubtful = backup.spare.iter().map(|(object, _)| object).chain(&bad);
            let overlaps = doubtful.map(Object::indexes).filter(|it| !it.is_empty());
            if let Some(parted) = overlaps.filter(|it| is_shared && it.end > start.index + 1).map(|it| it.start).min() {
                changes.retain(|(object, _)| object.indexes().end <= parted);
                backup.link(start, changes);
            }
        }
        let in_full = match (backup.start, bad.first().filter(|object| !matches!(object, Object::Changes(..)))) {
            (None, _) => backup.proven.map(|_| "the manifest of the full copy is missing".to_owned()),
            _ if whole_chunks < chunks => Some(format!("chunk {whole_chunks} is missing")),
            (_, object) => object.map(|object| format!("{} is damaged", object.name())),
        };
        let (revision, what) = (backup.end.revision, if bad.is_empty() { "missing" } else { "damaged" });
        let in_changes = match backup.start {
            Some(_) if is_shared => {
                Some(format!("two copies of the cluster have written here after revision {revision}"))
            }
            Some(_) if backup.newest.index > backup.end.index => {
                Some(format!("changes after revision {revision} are {what}"))
            }
            _ => None,
        };
        let unknown =
            (backup.is_marked && bad.is_empty() && in_changes.is_none()).then(|| "a member's proof has failed".into());
        backup.is_restorable = backup.start.is_some() && in_full.is_none() && unknown.is_none();
        Self { flaw: in_full.or(in_changes).or(unknown), bad, ..backup }
    }

    /// Chooses among `changes` the fewest that lead as far as possible from `start`.
    fn link(&mut self, start: Point, mut changes: Vec<Listed>) {
        (self.end, self.changes, self.spare) = (start, Vec::new(), Vec::new());
        changes.sort_by_key(|(object, _)| object.indexes().start);
        let mut rest = &changes[..];
        // Unlike `end`, it has its own object's time, so that idle objects still count after a clock was ahead.
        let mut reached = start;
        loop {
            let (fitting, later) =
                rest.split_at(rest.partition_point(|(it, _)| it.indexes().start <= reached.index + 1));
            let best = fitting.iter().max_by_key(|(object, _)| (object.point(), Reverse(object.indexes().start)));
            let best = best.filter(|(object, _)| object.point() > Some(reached));
            self.spare.extend(fitting.iter().filter(|listed| Some(*listed) != best));
            let Some(&(object @ Object::Changes(point, _), bytes)) = best else { return };
            self.end = Point { time_ms: point.time_ms.max(self.end.time_ms), ..point };
            reached = point;
            self.changes.push((object, bytes));
            rest = later;
        }
    }

    /// The last part of its folder.
    pub fn name(&self) -> &str {
        base_name(&self.folder)
    }

    /// Whether two copies of the cluster are known to have written to it.
    pub(super) fn is_shared(&self) -> bool {
        self.forks.iter().any(|name| name == self.name())
    }

    /// Whether it has marks of damage, which a good read would disprove. Those of a shared backup mean something else.
    pub(super) fn has_damage_marks(&self) -> bool {
        (self.is_marked || !self.bad.is_empty()) && !self.is_shared()
    }

    /// Whether its folder has nothing of Mechi's.
    pub fn is_empty(&self) -> bool {
        *self == Self { folder: self.folder.clone(), ..Self::default() }
    }

    /// The objects that a restore reads, ascending.
    pub(super) fn needed(&self) -> impl Iterator<Item = &Listed> {
        self.full.iter().chain(&self.changes)
    }

    /// The states that its objects name.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> {
        self.needed().chain(&self.spare).filter_map(|(object, _)| object.point()).chain([self.newest])
    }

    /// Fails if it has a flaw.
    pub(super) fn check(&self) -> Result<()> {
        self.flaw.as_ref().map_or(Ok(()), |flaw| Err(Damage(format!("backup {}: {flaw}", self.folder)).into()))
    }

    /// Reads some of its objects, in order.
    ///
    /// - Errors: a [`Damage`] with its [`Damaged`], or the target's.
    pub(super) fn read(&self, target: &Target, objects: &[Listed]) -> impl Iterator<Item = Result<(Listed, Vec<u8>)>> {
        let contents = target.get_all(objects.iter().map(|(object, bytes)| (object.path(&self.folder), *bytes)));
        objects.iter().zip(contents).map(|(listed, raw)| Ok((*listed, self.blame(listed.0, raw)?)))
    }

    /// Reads objects of changes, as [`Backup::read`] does.
    pub(super) fn entries(
        &self,
        target: &Target,
        objects: &[Listed],
    ) -> impl Iterator<Item = Result<(Listed, Vec<Entry>)>> {
        self.read(target, objects).map(|read| {
            let (listed @ (object, _), raw) = read?;
            let why = || Damage(format!("{} lacks the entries that its name has", object.path(&self.folder)));
            Ok((listed, self.blame(object, changes::decode(raw.into(), object.indexes()).ok_or_else(|| why().into()))?))
        })
    }

    /// Adds to a [`Damage`] the object that it is in.
    pub(super) fn blame<T>(&self, object: Object, result: Result<T>) -> Result<T> {
        match &result {
            Err(error) if error.is::<Damage>() && !error.is::<Damaged>() => {
                result.context(Damaged { folder: self.folder.clone(), object })
            }
            _ => result,
        }
    }

    /// Removes a backup, and leaves foreign objects. An interruption leaves one that is whole or unfinished, not one
    /// that seems damaged.
    pub(super) fn remove(target: &Target, folder: &str) -> Result<()> {
        let names = target.list(folder)?.objects.into_iter().map(|(name, _)| name);
        let mut names: Vec<_> = names.filter(|name| is_own_name(name)).collect();
        for kind in ["proven-", "full-", ""] {
            let paths = names.extract_if(.., |name| name.starts_with(kind)).map(|name| format!("{folder}/{name}"));
            target.remove(&paths.collect::<Vec<_>>())?;
        }
        Ok(())
    }
}
