//! What the backups of a cluster restore together: the newest state, the gaps, and the forks.
//!
//! The commands and the leader's metrics both use these functions, so they give the same verdict.

use super::chain::Backup;
use super::layout::{Cluster, Point, base_name};
use super::target::Target;
use anyhow::Result;
use std::collections::BTreeSet;

/// Revisions that no backup restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The first missing revision.
    pub first: i64,
    /// The last missing revision.
    pub last: i64,
    /// The times of the states just before and just after the gap, in milliseconds since 1970.
    pub between_ms: (i64, i64),
}

/// The states that one backup restores.
struct Span {
    start: Point,
    end: Point,
}

/// Lists the backups of a cluster whose names pass `is_wanted`, oldest first.
pub fn list(target: &Target, cluster: &Cluster, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Backup>> {
    let mut backups = Vec::new();
    for folder in cluster.folders(target)? {
        if !is_wanted(base_name(&folder)) {
            continue;
        }

        let backup = Backup::list(target, &folder)?;
        if !backup.is_empty() {
            backups.push(backup);
        }
    }
    Ok(backups)
}

/// The backup with the highest raft index, among those whose full copy was completed. In a tie, an intact one wins.
pub fn newest(backups: &[Backup]) -> Option<&Backup> {
    let complete = backups.iter().filter(|backup| backup.start.is_some() || backup.flaw.is_some());
    complete.max_by_key(|backup| (backup.newest.index, backup.flaw.is_none(), !backup.is_marked))
}

/// Finds the ranges of revisions that no backup can restore, between the oldest and the newest state that the backups
/// mention.
pub fn gaps(backups: &[Backup]) -> Vec<Gap> {
    let Some(oldest) = backups.iter().filter_map(|backup| backup.start.or(backup.proven)).min() else {
        return Vec::new();
    };
    let last = newest(backups).map_or(oldest, |backup| backup.newest);

    let mut spans = Vec::new();
    for backup in backups {
        if let Some(start) = backup.start
            && backup.is_restorable
        {
            spans.push(Span { start, end: backup.end });
        }
    }
    // Add an empty span after the last state, so that the loop below also finds a gap at the end.
    spans.push(Span { start: Point { revision: last.revision + 1, ..last }, end: last });
    spans.sort_by_key(|span| span.start.revision);

    let mut gaps = Vec::new();
    let mut reached = Point { revision: oldest.revision - 1, ..oldest };
    for Span { start, end } in spans {
        if start.revision > reached.revision + 1 {
            let between_ms = (reached.time_ms, start.time_ms.max(reached.time_ms));
            gaps.push(Gap { first: reached.revision + 1, last: start.revision - 1, between_ms });
        }
        reached = std::cmp::max_by_key(reached, end, |point| (point.revision, point.time_ms));
    }
    gaps
}

/// The names of the backups that are known to have diverging histories.
///
/// A fork is ignored once the other backup in it has been removed.
pub fn forked(backups: &[Backup]) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for backup in backups {
        for other_name in &backup.forks {
            if backups.iter().any(|other| other.name() == other_name.as_str()) {
                names.insert(backup.name());
                names.insert(other_name.as_str());
            }
        }
    }
    names
}
