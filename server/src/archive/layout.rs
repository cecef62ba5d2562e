//! The names of folders and objects on a target. A listing reads only these, so it needs no key.
//!
//! A target has a folder for each cluster, and that one for each backup: a full copy and the changes after it, without
//! a gap.

use super::target::Target;
use anyhow::Result;
use mechi_core::types::Index;
use std::fmt;
use std::ops::Range;

/// What the folder of a cluster has in place of a key's id.
const PLAIN: &str = "plain";

/// Begins the name of an empty object that marks another as damaged; that one's name follows.
pub(super) const BAD: &str = "bad-";

/// Begins the name of an empty object that marks a fork; the name of the backup with the other history follows.
pub(super) const FORK: &str = "fork-";

/// The folder of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's id.
    pub id: u64,
    /// Tells clusters apart that were founded with the same flags.
    pub founding: u32,
    /// The id of the key. Another key begins another folder, so that one key restores a whole backup.
    pub key: Option<u32>,
}

impl Cluster {
    /// Lists the clusters on a target.
    pub fn all(target: &Target) -> Result<Vec<Self>> {
        Ok(target.folders("")?.iter().filter_map(|name| Self::parse(name)).collect())
    }

    fn parse(name: &str) -> Option<Self> {
        let [id, founding, key]: [&str; 3] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let (id, founding) = (u64::from_str_radix(id, 16).ok()?, u32::from_str_radix(founding, 16).ok()?);
        Some(Self { id, founding, key: u32::from_str_radix(key, 16).ok() }).filter(|it| it.to_string() == name)
    }

    /// The folders of its backups, oldest first.
    pub fn folders(&self, target: &Target) -> Result<Vec<String>> {
        let mut names = Vec::from_iter(target.folders(&self.to_string())?);
        names.retain(|name| number(name).is_some());
        names.sort_by_key(|name| (number(name), name.clone()));
        Ok(names.iter().map(|name| format!("{self}/{name}")).collect())
    }

    /// Whether `other` is the same cluster, with whatever key.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.id, self.founding) == (other.id, other.founding)
    }

    /// A folder that follows all others, whatever the clocks say, and that no other member chooses.
    pub(super) fn next_folder(&self, target: &Target, member: u64) -> Result<String> {
        let last = self.folders(target)?.last().and_then(|folder| number(base_name(folder))).unwrap_or(0);
        let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ");
        Ok(format!("{self}/{:06}-{time}-{member:x}", last.saturating_add(1)))
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.map_or(PLAIN.to_owned(), |key| format!("{key:08x}"));
        write!(out, "{:x}-{:08x}-{key}", self.id, self.founding)
    }
}

/// The number of a backup's folder; `None` for a name that Mechi does not give, so that retention leaves it alone.
fn number(name: &str) -> Option<u64> {
    let [number, time, member]: [&str; 3] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
    let is_time = time.ends_with('Z') && time.bytes().all(|byte| byte.is_ascii_digit() || b"T.Z".contains(&byte));
    number.parse().ok().filter(|_| is_time && u64::from_str_radix(member, 16).is_ok())
}

/// Whether Mechi gives this name to an object of a backup, or to the file of a write that was interrupted.
pub(super) fn is_own_name(name: &str) -> bool {
    // A write to a directory goes to NAME.TIME.part first.
    let name = match name.strip_suffix(".part").and_then(|rest| rest.rsplit_once('.')) {
        Some((name, time)) if u128::from_str_radix(time, 16).is_ok() => name,
        _ => name,
    };

    match name.strip_prefix(FORK) {
        Some(backup) => number(backup).is_some(),
        None => Object::parse(name.strip_prefix(BAD).unwrap_or(name)).is_some(),
    }
}

/// The last part of a path.
pub fn base_name(folder: &str) -> &str {
    folder.rsplit_once('/').map_or(folder, |(_, name)| name)
}

/// A state of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The last applied entry.
    pub index: Index,
    /// A time at which the cluster had acknowledged nothing later, in milliseconds since 1970.
    pub time_ms: i64,
    /// The newest revision.
    pub revision: i64,
    /// The chain digest, as the member had it.
    pub digest: u64,
}

/// An object of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    /// A chunk of the snapshot, by its position.
    Chunk(u64),
    /// The snapshot's manifest, with the number of its chunks. It is written after them.
    Full(Point, u64),
    /// Entries up to a point, with the index of the first; an idle cluster writes such objects without entries.
    Changes(Point, Index),
    /// An empty object: the backup was proven up to this point.
    Proven(Point),
    /// An empty object: a proof has failed.
    Damaged,
}

impl Object {
    /// Its path on the target.
    pub(super) fn path(&self, folder: &str) -> String {
        let text = |it: &Point| format!("{:012}-{}-{}-{:016x}", it.index, it.time_ms, it.revision, it.digest);
        match self {
            Self::Chunk(position) => format!("{folder}/chunk-{position:06}"),
            Self::Full(point, chunks) => format!("{folder}/full-{}-{chunks}", text(point)),
            Self::Changes(point, first) => format!("{folder}/changes-{}-{first}", text(point)),
            Self::Proven(point) => format!("{folder}/proven-{}", text(point)),
            Self::Damaged => format!("{folder}/damaged"),
        }
    }

    /// Its name in its folder.
    pub(super) fn name(&self) -> String {
        base_name(&self.path("")).to_owned()
    }

    /// The state that its name has.
    pub(super) fn point(&self) -> Option<Point> {
        match *self {
            Self::Full(point, _) | Self::Changes(point, _) | Self::Proven(point) => Some(point),
            Self::Chunk(_) | Self::Damaged => None,
        }
    }

    /// The indexes of its entries; empty unless it has changes.
    pub(super) fn indexes(&self) -> Range<Index> {
        if let Self::Changes(end, first) = *self { first..end.index + 1 } else { 0..0 }
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let parts: Vec<&str> = name.split('-').collect();
        let number = |at: usize| parts.get(at)?.parse::<i64>().ok();
        let count = |at| number(at).map(i64::unsigned_abs);
        let point = || {
            let digest = u64::from_str_radix(parts.get(4)?, 16).ok()?;
            Some(Point { index: count(1)?, time_ms: number(2)?, revision: number(3)?, digest })
        };
        let object = match parts[0] {
            "chunk" => Self::Chunk(count(1)?),
            "full" => Self::Full(point()?, count(5)?),
            "changes" => Self::Changes(point()?, count(5)?),
            "proven" => Self::Proven(point()?),
            "damaged" => Self::Damaged,
            _ => return None,
        };
        (object.name() == name).then_some(object)
    }
}
