//! The names of folders and objects on a target. A listing reads only these, so it needs no key.
//!
//! A target has a folder for each cluster, and that one for each backup: a full copy and the changes after it, without
//! a gap.

use super::Damage;
use super::limits::LISTINGS_MAX;
use super::target::Target;
use anyhow::Result;
use mechi_core::types::Index;
use std::fmt;

/// What the folder of a cluster has in place of a key's id.
const PLAIN: &str = "plain";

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
        Ok(target.list("")?.folders.iter().filter_map(|name| Self::parse(name)).collect())
    }

    fn parse(name: &str) -> Option<Self> {
        let [id, founding, key]: [&str; 3] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let (id, founding) = (u64::from_str_radix(id, 16).ok()?, u32::from_str_radix(founding, 16).ok()?);
        Some(Self { id, founding, key: u32::from_str_radix(key, 16).ok() }).filter(|it| it.to_string() == name)
    }

    /// The folders of its backups, oldest first.
    pub(super) fn folders(&self, target: &Target) -> Result<Vec<String>> {
        let mut names = target.list(&self.to_string())?.folders;
        names.retain(|name| number(name).is_some());
        names.sort_by_key(|name| (number(name), name.clone()));
        Ok(names.iter().map(|name| format!("{self}/{name}")).collect())
    }

    /// Lists its backups, oldest first.
    pub fn backups(&self, target: &Target) -> Result<Vec<Backup>> {
        self.folders(target)?.iter().map(|folder| Backup::list(target, folder)).collect()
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

fn base_name(folder: &str) -> &str {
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

    fn parse(name: &str) -> Option<Self> {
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
        (base_name(&object.path("")) == name).then_some(object)
    }
}

/// What the names in the folder of a backup say.
#[derive(Clone, Debug, Default)]
pub struct Backup {
    /// Its path on the target.
    pub folder: String,
    /// The state of the full copy; `None` until that is complete.
    pub start: Option<Point>,
    /// The last state that follows from there without a gap.
    pub end: Point,
    /// The last state that any object names; after `end` only if objects are missing.
    pub newest: Point,
    /// The last state that a member has proven.
    pub proven: Option<Point>,
    /// Which objects are missing, or that a proof has failed.
    pub flaw: Option<String>,
    /// Bytes of the full copy.
    pub full_bytes: u64,
    /// Bytes of the changes.
    pub changes_bytes: u64,
    pub(super) chunks: u64,
    /// The changes from `start` to `end`, each with its bytes. They overlap where two leaders have written.
    pub(super) changes: Vec<(Object, u64)>,
    pub(super) proofs: Vec<Object>,
}

impl Backup {
    /// Lists a backup.
    pub(super) fn list(target: &Target, folder: &str) -> Result<Self> {
        let mut backup = Self::of(folder, &target.list(folder)?.objects);
        for _ in 1..LISTINGS_MAX {
            if backup.flaw.is_some() {
                backup = Self::of(folder, &target.list(folder)?.objects);
            }
        }
        Ok(backup)
    }

    pub(super) fn of(folder: &str, names: &[(String, u64)]) -> Self {
        let parsed = names.iter().filter_map(|(name, bytes)| Some((Object::parse(name)?, *bytes)));
        let mut objects: Vec<_> = parsed.collect();
        objects.sort_unstable();
        let (mut backup, mut whole_chunks) = (Self { folder: folder.to_owned(), ..Self::default() }, 0);
        for (object, bytes) in objects {
            match object {
                Object::Chunk(position) => {
                    whole_chunks += u64::from(position == whole_chunks);
                    backup.full_bytes += bytes;
                }
                Object::Full(point, chunks) => {
                    (backup.start, backup.end, backup.newest, backup.chunks) = (Some(point), point, point, chunks);
                    backup.full_bytes += bytes;
                }
                Object::Changes(point, first) => {
                    backup.newest = backup.newest.max(point);
                    backup.changes_bytes += bytes;
                    if backup.start.is_some() && first <= backup.end.index + 1 && point.index >= backup.end.index {
                        backup.end = Point { time_ms: point.time_ms.max(backup.end.time_ms), ..point };
                        backup.changes.push((object, bytes));
                    }
                }
                Object::Proven(point) => {
                    (backup.proven, backup.newest) = (Some(point), backup.newest.max(point));
                    backup.proofs.push(object);
                }
                Object::Damaged => backup.flaw = Some("a member's proof has failed".into()),
            }
        }
        let Self { start, end, newest, .. } = &backup;
        let missing = match start {
            None => backup.proven.map(|_| "the manifest of the full copy is missing".to_owned()),
            Some(_) if whole_chunks < backup.chunks => Some(format!("chunk {whole_chunks} is missing")),
            Some(_) if newest.index > end.index => Some(format!("changes after revision {} are missing", end.revision)),
            Some(_) => None,
        };
        Self { flaw: missing.or(backup.flaw), ..backup }
    }

    /// The last part of its folder.
    pub fn name(&self) -> &str {
        base_name(&self.folder)
    }

    /// Fails if it has a flaw.
    pub(super) fn check(&self) -> Result<()> {
        self.flaw.as_ref().map_or(Ok(()), |flaw| Err(Damage(format!("backup {}: {flaw}", self.folder)).into()))
    }

    /// Removes it. An interruption leaves a backup that is whole or unfinished, not one that seems damaged.
    pub(super) fn remove(target: &Target, folder: &str) -> Result<()> {
        let mut names: Vec<String> = target.list(folder)?.objects.into_iter().map(|(name, _)| name).collect();
        for kind in ["proven-", "full-", ""] {
            let paths = names.extract_if(.., |name| name.starts_with(kind)).map(|name| format!("{folder}/{name}"));
            target.remove(&paths.collect::<Vec<_>>())?;
        }
        Ok(())
    }
}
