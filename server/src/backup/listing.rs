//! A leader's view of its cluster's backups, and the marks that it adds to them.
//!
//! The leader lists the backups as a restore would, so its metrics and its retention see what a restore would see.
//!
//! A mark is an empty object whose name records a finding, such as damage or a fork of the cluster's history. A full
//! target refuses even empty objects. So the leader keeps each mark in memory, includes it in its own listings at once,
//! and writes it when the target accepts writes.

use super::chain::Backup;
use super::coverage;
use super::layout::{Cluster, FORK_PREFIX, fork_mark};
use super::recent_entries::Tap;
use super::target::Target;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The last listing of each backup.
#[derive(Default)]
pub(super) struct Survey {
    /// Oldest first.
    pub(super) backups: Vec<Backup>,
    /// The folders to which this leader has written changes.
    pub(super) own_folders: BTreeSet<String>,
    /// Counts the refreshes, and thereby selects the older backup that is listed next.
    rotation: usize,
    /// The folders whose newest state has changed since the last search for forks.
    changed_folders: BTreeSet<String>,
    /// For each folder, the marks that are not yet written to the target.
    pending_marks: BTreeMap<String, Vec<String>>,
    /// For each folder, when this leader first saw a complete full copy in it.
    complete_since: BTreeMap<String, Instant>,
}

/// A mark, and the folder that gets it.
struct Mark {
    folder: String,
    name: String,
}

impl Survey {
    /// Lists the target again, and returns the backups in which a flaw has appeared since the last listing.
    ///
    /// Old backups rarely change, so each call lists only one of them, in rotation, beside `current` and all newer
    /// ones. Without a `current`, it lists all.
    pub(super) fn refresh(&mut self, target: &Target, cluster: &Cluster, current: Option<&str>) -> Result<Vec<Backup>> {
        // A restore starts by listing all clusters. If that fails, no backup may count as restorable.
        Cluster::all(target)?;

        let folders = cluster.folders(target)?;
        self.pending_marks.retain(|folder, _| folders.contains(folder) || Some(folder.as_str()) == current);
        let older_count = folders.iter().position(|folder| Some(folder.as_str()) == current).unwrap_or(0);
        self.rotation += 1;

        let mut backups = Vec::new();
        let mut newly_flawed = Vec::new();
        for (position, folder) in folders.iter().enumerate() {
            let is_due = position >= older_count || position == self.rotation % older_count;
            let cached = self.get(folder);
            let backup = match cached {
                Some(cached) if !is_due => cached.clone(),
                _ => Backup::list_with_marks(target, folder, self.pending_marks_of(folder))?,
            };

            if cached.is_some_and(|cached| cached.flaw.is_none()) && backup.flaw.is_some() {
                newly_flawed.push(backup.clone());
            }
            if cached.is_some_and(|cached| cached.newest != backup.newest) {
                self.changed_folders.insert(folder.clone());
            }
            if !backup.is_empty() {
                backups.push(backup);
            }
        }

        self.complete_since.retain(|folder, _| folders.contains(folder));
        for backup in backups.iter().filter(|backup| backup.start.is_some()) {
            self.complete_since.entry(backup.folder.clone()).or_insert_with(Instant::now);
        }

        self.backups = backups;
        Ok(newly_flawed)
    }

    pub(super) fn get(&self, folder: &str) -> Option<&Backup> {
        self.backups.iter().find(|backup| backup.folder == folder)
    }

    /// A lower bound on how long a backup has been complete, measured with the monotonic clock.
    pub(super) fn known_for(&self, backup: &Backup) -> Duration {
        self.complete_since.get(&backup.folder).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Whether two copies of the cluster are known to have written to a backup.
    pub(super) fn has_two_writers(&self, folder: &str) -> bool {
        self.get(folder).is_some_and(Backup::has_two_writers)
    }

    /// Compares the backups with `tap`, this member's recently applied entries, and marks those that have diverged.
    /// Returns the names of the newly marked backups.
    ///
    /// The mark of such a fork goes into `current`, the folder that this leader writes to. But if this leader has also
    /// written to the forked backup, that one has two writers, and gets the mark itself.
    ///
    /// The member must have applied all that was committed before the last refresh. Otherwise a state that it has not
    /// reached yet would seem to be of another history.
    pub(super) fn mark_forks(&mut self, tap: &Tap, current: &str) -> Vec<String> {
        self.own_folders.retain(|folder| self.backups.iter().any(|backup| backup.folder == *folder));
        self.own_folders.insert(current.to_owned());
        let changed_folders = std::mem::take(&mut self.changed_folders);
        let known_forks = coverage::forked(&self.backups);

        let mut new_forks = Vec::new();
        let mut marks = Vec::new();
        for backup in &self.backups {
            if !backup.points().any(|point| tap.contradicts(point)) {
                continue;
            }

            let name = backup.name();
            let has_two_writers = self.own_folders.contains(&backup.folder);
            let mark_folder = if has_two_writers { backup.folder.as_str() } else { current };
            // A known fork is marked again only while the other copy of the cluster still writes to it.
            let is_known_and_idle = known_forks.contains(name) && !changed_folders.contains(&backup.folder);
            if self.has_fork_mark(mark_folder, name) || (is_known_and_idle && !has_two_writers) {
                continue;
            }

            new_forks.push(name.to_owned());
            marks.push(Mark { folder: mark_folder.to_owned(), name: fork_mark(name) });
            if has_two_writers {
                marks.extend(marks_of_other_writer(tap, backup));
            }
        }

        for Mark { folder, name } in marks {
            self.mark(&folder, name);
        }
        new_forks
    }

    fn has_fork_mark(&self, folder: &str, other_name: &str) -> bool {
        self.get(folder).is_some_and(|backup| backup.forks.iter().any(|name| name == other_name))
    }

    /// Adds a mark to a backup. Later refreshes include it, even before [`Survey::write_marks`] has written it.
    pub(super) fn mark(&mut self, folder: &str, name: String) {
        let marks = self.pending_marks.entry(folder.to_owned()).or_default();
        if !marks.contains(&name) {
            marks.push(name);
        }
    }

    /// Drops the pending marks of damage of a backup. Those of forks stay.
    pub(super) fn drop_damage_marks(&mut self, folder: &str) {
        if let Some(marks) = self.pending_marks.get_mut(folder) {
            marks.retain(|mark| mark.starts_with(FORK_PREFIX));
        }
    }

    /// Writes the pending marks, and returns whether there were any. After an error, the rest stays pending.
    pub(super) fn write_marks(&mut self, target: &Target) -> Result<bool> {
        let had_marks = !self.pending_marks.is_empty();
        while let Some(entry) = self.pending_marks.first_entry() {
            for name in entry.get() {
                target.put(&format!("{}/{name}", entry.key()), &[])?;
            }
            entry.remove();
        }
        Ok(had_marks)
    }

    fn pending_marks_of(&self, folder: &str) -> &[String] {
        self.pending_marks.get(folder).map_or(&[], Vec::as_slice)
    }
}

/// The marks for the objects that another copy of the cluster has written. They tell a restore how far it may go.
fn marks_of_other_writer(tap: &Tap, backup: &Backup) -> Vec<Mark> {
    let mut marks = Vec::new();
    for listed in backup.changes.iter().chain(&backup.redundant) {
        if listed.object.point().is_some_and(|point| tap.contradicts(point)) {
            marks.push(Mark { folder: backup.folder.clone(), name: listed.object.bad_mark() });
        }
    }
    marks
}
