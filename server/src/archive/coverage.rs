//! What the backups of a cluster restore together. Commands and metrics judge by this.

use super::backup::Backup;
use super::layout::{Cluster, Point, base_name};
use super::target::Target;
use anyhow::Result;
use std::collections::BTreeSet;

/// Revisions that no backup restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The first of them.
    pub first: i64,
    /// The last of them.
    pub last: i64,
    /// The times around them, in milliseconds since 1970.
    pub between_ms: (i64, i64),
}

/// Lists the backups of a cluster whose names are `wanted`, oldest first.
pub fn list(target: &Target, cluster: &Cluster, wanted: impl Fn(&str) -> bool) -> Result<Vec<Backup>> {
    let folders = cluster.folders(target)?.into_iter().filter(|folder| wanted(base_name(folder)));
    let backups = folders.map(|folder| Backup::list(target, &folder));
    backups.filter(|backup| !backup.as_ref().is_ok_and(Backup::is_empty)).collect()
}

/// The backup with the most writes, among those that are or were complete.
pub fn newest(backups: &[Backup]) -> Option<&Backup> {
    let complete = backups.iter().filter(|backup| backup.start.is_some() || backup.flaw.is_some());
    complete.max_by_key(|backup| (backup.newest.index, backup.flaw.is_none(), !backup.is_marked))
}

/// The gaps between the oldest and the newest state that the backups name.
pub fn gaps(backups: &[Backup]) -> Vec<Gap> {
    let Some(oldest) = backups.iter().filter_map(|backup| backup.start.or(backup.proven)).min() else {
        return Vec::new();
    };
    let restorable = backups.iter().filter(|backup| backup.is_restorable);
    let mut spans: Vec<_> = restorable.filter_map(|backup| Some((backup.start?, backup.end))).collect();
    let last = newest(backups).map_or(oldest, |backup| backup.newest);
    spans.push((Point { revision: last.revision + 1, ..last }, last));
    spans.sort_by_key(|(start, _)| start.revision);
    let (mut reached, mut gaps) = (Point { revision: oldest.revision - 1, ..oldest }, Vec::new());
    for (start, end) in spans {
        if start.revision > reached.revision + 1 {
            let between_ms = (reached.time_ms, start.time_ms.max(reached.time_ms));
            gaps.push(Gap { first: reached.revision + 1, last: start.revision - 1, between_ms });
        }
        reached = std::cmp::max_by_key(reached, end, |point| (point.revision, point.time_ms));
    }
    gaps
}

/// The names of the backups that are known to be of different histories. A mark is void once the other backup is gone.
pub fn forked(backups: &[Backup]) -> BTreeSet<&str> {
    let marks = backups.iter().flat_map(|backup| backup.forks.iter().map(|other| [backup.name(), other]));
    marks.filter(|[_, other]| backups.iter().any(|backup| backup.name() == *other)).flatten().collect()
}
