//! The names of folders and objects on a target. A listing reads only these, so it needs no encryption key.
//!
//! A target has a folder for each cluster, and that has a folder for each backup:
//!
//! ```text
//! <cluster id>-<founding>-<key id, or "plain">/
//!     <number>-<time>-<member id>/
//!         chunk-<position>                a chunk of the full copy
//!         full-<point>-<chunks>           its manifest, which is written after the chunks
//!         changes-<point>-<first index>   the entries up to the point
//!         proven-<point>                  a mark: a member has proven the backup up to the point
//!         damaged                         a mark: a proof has failed
//!         bad-<object>                    a mark: that object is damaged, or of another history
//!         fork-<backup>                   a mark: that backup is of another history
//! ```
//!
//! A [`Point`] is written as `<index>-<time>-<revision>-<digest>`. Marks are empty objects. Every other name is
//! foreign: Mechi neither reads nor removes it.

use super::target::Target;
use anyhow::Result;
use mechi_core::types::Index;
use std::fmt;
use std::ops::Range;

/// Takes the place of the key id in the name of a cluster's folder if the backups are not encrypted.
const PLAIN: &str = "plain";

/// The prefix of the mark for a damaged object. The name of that object follows.
pub(super) const BAD_PREFIX: &str = "bad-";

/// The prefix of the mark for a fork. The name of the backup with the other history follows.
pub(super) const FORK_PREFIX: &str = "fork-";

/// The folder of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's id.
    pub id: u64,
    /// Distinguishes clusters that have the same id, because they were founded with the same flags.
    pub founding: u32,
    /// The id of the encryption key. Each key gets its own folder, so that restoring a backup never needs two keys.
    pub key: Option<u32>,
}

impl Cluster {
    /// Lists the clusters on a target.
    pub fn all(target: &Target) -> Result<Vec<Self>> {
        Ok(target.folders("")?.iter().filter_map(|name| Self::parse(name)).collect())
    }

    /// Parses the name of a cluster's folder; `None` for a foreign name.
    fn parse(name: &str) -> Option<Self> {
        let [id, founding, key] = three_parts(name)?;
        let cluster = Self {
            id: u64::from_str_radix(id, 16).ok()?,
            founding: u32::from_str_radix(founding, 16).ok()?,
            key: u32::from_str_radix(key, 16).ok(),
        };

        // Reject other spellings of these values, which Mechi cannot have written.
        (cluster.to_string() == name).then_some(cluster)
    }

    /// The folders of its backups, oldest first.
    pub fn folders(&self, target: &Target) -> Result<Vec<String>> {
        let mut names = Vec::from_iter(target.folders(&self.to_string())?);
        names.retain(|name| backup_number(name).is_some());
        names.sort_by_key(|name| (backup_number(name), name.clone()));

        Ok(names.iter().map(|name| format!("{self}/{name}")).collect())
    }

    /// Whether `other` is the same cluster, regardless of the encryption key.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.id, self.founding) == (other.id, other.founding)
    }

    /// Names the folder of a new backup.
    ///
    /// The name begins with a sequence number, so it sorts after all others, whatever the clocks say. The member's id
    /// keeps two leaders from choosing the same name.
    pub(super) fn next_folder(&self, target: &Target, member: u64) -> Result<String> {
        let folders = self.folders(target)?;
        let last_number = folders.last().and_then(|folder| backup_number(base_name(folder))).unwrap_or(0);

        let number = last_number.saturating_add(1);
        let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ");
        Ok(format!("{self}/{number:06}-{time}-{member:x}"))
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.map_or(PLAIN.to_owned(), |key| format!("{key:08x}"));
        write!(out, "{:x}-{:08x}-{key}", self.id, self.founding)
    }
}

/// The number in the name of a backup; `None` for a foreign name, so that retention leaves that folder alone.
fn backup_number(name: &str) -> Option<u64> {
    let [number, time, member] = three_parts(name)?;

    let is_time = time.ends_with('Z') && time.bytes().all(|byte| byte.is_ascii_digit() || b"T.Z".contains(&byte));
    let is_member_id = u64::from_str_radix(member, 16).is_ok();
    if is_time && is_member_id { number.parse().ok() } else { None }
}

/// Splits a name at its dashes; `None` unless it has three parts.
fn three_parts(name: &str) -> Option<[&str; 3]> {
    name.split('-').collect::<Vec<_>>().try_into().ok()
}

/// The name of the mark which says that the backup `other_name` is of another history.
pub(super) fn fork_mark(other_name: &str) -> String {
    format!("{FORK_PREFIX}{other_name}")
}

/// Whether Mechi could have created this name, either for a backup object or for the temporary file of an interrupted
/// write.
pub(super) fn is_own_name(name: &str) -> bool {
    // A write to a directory goes to NAME.TIME.part first.
    let name = match name.strip_suffix(".part").and_then(|rest| rest.rsplit_once('.')) {
        Some((name, time)) if u128::from_str_radix(time, 16).is_ok() => name,
        _ => name,
    };

    match name.strip_prefix(FORK_PREFIX) {
        Some(backup) => backup_number(backup).is_some(),
        None => Object::parse(name.strip_prefix(BAD_PREFIX).unwrap_or(name)).is_some(),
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
    /// A time at which this state included every write that the cluster had acknowledged, in milliseconds since 1970.
    pub time_ms: i64,
    /// The newest revision.
    pub revision: i64,
    /// The chain digest, as the member had it.
    pub digest: u64,
}

/// An object of a backup. Objects sort in the order in which a restore reads them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    /// A chunk of the snapshot, by its position.
    Chunk(u64),
    /// The snapshot's manifest, with the number of its chunks. It is written after them.
    Full(Point, u64),
    /// Entries up to a point, with the index of the first; an idle cluster writes such objects without entries.
    Changes(Point, Index),
    /// A mark: the backup was proven up to this point.
    Proven(Point),
    /// A mark: a proof has failed.
    Damaged,
}

impl Point {
    /// Formats the point for the name of an object.
    fn name_part(&self) -> String {
        format!("{:012}-{}-{}-{:016x}", self.index, self.time_ms, self.revision, self.digest)
    }

    /// Parses the four dash-separated fields of [`Self::name_part`].
    fn parse(parts: &[&str]) -> Option<Self> {
        let [index, time_ms, revision, digest] = parts else { return None };
        Some(Self {
            index: parse_count(index)?,
            time_ms: time_ms.parse().ok()?,
            revision: revision.parse().ok()?,
            digest: u64::from_str_radix(digest, 16).ok()?,
        })
    }
}

impl Object {
    /// Its name in its folder.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Chunk(position) => format!("chunk-{position:06}"),
            Self::Full(point, chunks) => format!("full-{}-{chunks}", point.name_part()),
            Self::Changes(point, first) => format!("changes-{}-{first}", point.name_part()),
            Self::Proven(point) => format!("proven-{}", point.name_part()),
            Self::Damaged => "damaged".to_owned(),
        }
    }

    /// Its path on the target.
    pub(super) fn path(&self, folder: &str) -> String {
        format!("{folder}/{}", self.name())
    }

    /// The name of the mark which says that this object is damaged, or of another history.
    pub(super) fn bad_mark(&self) -> String {
        format!("{BAD_PREFIX}{}", self.name())
    }

    /// The state that is recorded in the object's name, if any.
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

    /// Parses the name of an object; `None` for any other name.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let parts: Vec<&str> = name.split('-').collect();
        let object = match parts.as_slice() {
            ["chunk", position] => Self::Chunk(parse_count(position)?),
            ["full", point @ .., chunks] => Self::Full(Point::parse(point)?, parse_count(chunks)?),
            ["changes", point @ .., first] => Self::Changes(Point::parse(point)?, parse_count(first)?),
            ["proven", point @ ..] => Self::Proven(Point::parse(point)?),
            ["damaged"] => Self::Damaged,
            _ => return None,
        };

        // Reject other spellings of these values, which Mechi cannot have written.
        (object.name() == name).then_some(object)
    }
}

/// Parses an index or a count. It must fit an `i64`, so that adding one to it cannot overflow.
fn parse_count(text: &str) -> Option<u64> {
    text.parse::<i64>().ok().map(i64::unsigned_abs)
}
