//! A leader's view of its cluster's backups, as a restore would list them, and the marks that it adds to them.

use super::backup::Backup;
use super::coverage;
use super::layout::{BAD, Cluster, FORK};
use super::tap::Tap;
use super::target::Target;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The last listing of each backup.
#[derive(Default)]
pub(super) struct Survey {
    /// Oldest first.
    pub(super) backups: Vec<Backup>,
    /// Counts the listings, so that the older backups take turns.
    turn: usize,
    /// The folders whose listing has changed since the last search for forks.
    changed: BTreeSet<String>,
    /// The folders to which this leader has written changes.
    pub(super) written: BTreeSet<String>,
    /// For each folder, the marks that the target has not taken yet, as a full one.
    unwritten: BTreeMap<String, Vec<String>>,
    /// For each folder, when a listing first had its complete full copy.
    first_listed: BTreeMap<String, Instant>,
}

impl Survey {
    /// Lists the backups from `current` on and one older one, or all without a `current`. Returns those that were whole
    /// and have a flaw now.
    pub(super) fn refresh(&mut self, target: &Target, cluster: &Cluster, current: Option<&str>) -> Result<Vec<Backup>> {
        // A restore begins with this listing.
        Cluster::all(target)?;
        let folders = cluster.folders(target)?;
        self.unwritten.retain(|folder, _| folders.contains(folder) || Some(&**folder) == current);
        let older = folders.iter().position(|folder| Some(&**folder) == current).unwrap_or(0);
        let (mut backups, mut flawed) = (Vec::<Backup>::new(), Vec::new());
        self.turn += 1;
        for (position, folder) in folders.iter().enumerate() {
            let known = self.get(folder).cloned();
            let backup = match known.clone().filter(|_| position < older && position != self.turn % older) {
                Some(known) => known,
                None => Backup::list_with(target, folder, self.unwritten.get(folder).map_or(&[], Vec::as_slice))?,
            };
            if known.as_ref().is_some_and(|known| known.newest != backup.newest) {
                self.changed.insert(folder.clone());
            }
            if known.is_some_and(|known| known.flaw.is_none()) && backup.flaw.is_some() {
                flawed.push(backup.clone());
            }
            backups.extend((!backup.is_empty()).then_some(backup));
        }

        self.first_listed.retain(|folder, _| folders.contains(folder));
        for backup in backups.iter().filter(|backup| backup.start.is_some()) {
            self.first_listed.entry(backup.folder.clone()).or_insert_with(Instant::now);
        }

        self.backups = backups;
        Ok(flawed)
    }

    pub(super) fn get(&self, folder: &str) -> Option<&Backup> {
        self.backups.iter().find(|backup| backup.folder == folder)
    }

    /// For how long a backup has been complete at least, whatever the wall clocks say.
    pub(super) fn known_for(&self, backup: &Backup) -> Duration {
        self.first_listed.get(&backup.folder).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Marks in `own` the backups with a state that this member has not had, and returns their names. Those that are
    /// known to be forked are left out, unless they still grow. One that this member has written to is marked as
    /// shared.
    ///
    /// - Shape: the member has applied all that was committed before the listing.
    pub(super) fn mark_forks(&mut self, tap: &Tap, own: &str) -> Vec<String> {
        self.written.retain(|folder| self.backups.iter().any(|backup| backup.folder == *folder));
        self.written.insert(own.to_owned());
        let (forked, changed) = (coverage::forked(&self.backups), std::mem::take(&mut self.changed));
        let (mut names, mut marks) = (Vec::new(), Vec::new());
        for backup in self.backups.iter().filter(|it| it.points().any(|point| tap.contradicts(point))) {
            let (name, is_shared) = (backup.name(), self.written.contains(&backup.folder));
            let holder = if is_shared { &backup.folder } else { own };
            let is_marked = self.get(holder).is_some_and(|holder| holder.forks.iter().any(|it| it == name));
            if is_marked || !is_shared && forked.contains(name) && !changed.contains(&backup.folder) {
                continue;
            }
            names.push(name.to_owned());
            marks.push((holder.to_owned(), format!("{FORK}{name}")));
            // The other writer's objects say up to where a shared backup can be restored.
            let objects = backup.changes.iter().chain(&backup.spare).map(|(object, _)| object);
            let foreign = objects.filter(|it| is_shared && it.point().is_some_and(|point| tap.contradicts(point)));
            marks.extend(foreign.map(|object| (holder.to_owned(), format!("{BAD}{}", object.name()))));
        }
        marks.into_iter().for_each(|(folder, mark)| self.mark(&folder, mark));
        names
    }

    /// Whether two copies of the cluster are known to have written to a backup.
    pub(super) fn is_shared(&self, folder: &str) -> bool {
        self.get(folder).is_some_and(Backup::is_shared)
    }

    /// Adds an empty object to a backup. Listings have it at once, and the target after [`Survey::write_marks`].
    pub(super) fn mark(&mut self, folder: &str, name: String) {
        let marks = self.unwritten.entry(folder.to_owned()).or_default();
        if !marks.contains(&name) {
            marks.push(name);
        }
    }

    /// Drops the marks of damage that a backup's folder has not got yet.
    pub(super) fn unmark(&mut self, folder: &str) {
        if let Some(marks) = self.unwritten.get_mut(folder) {
            marks.retain(|mark| mark.starts_with(FORK));
        }
    }

    /// Writes the marks; returns whether there were any.
    pub(super) fn write_marks(&mut self, target: &Target) -> Result<bool> {
        let had_marks = !self.unwritten.is_empty();
        while let Some(marks) = self.unwritten.first_entry() {
            marks.get().iter().try_for_each(|name| target.put(&format!("{}/{name}", marks.key()), &[]).map(drop))?;
            marks.remove();
        }
        Ok(had_marks)
    }
}
