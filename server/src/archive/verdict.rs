//! When a leader records damage, and when it takes the record back.
//!
//! A mark keeps a backup from replacing older ones, and raises alerts. But a target may answer wrongly for a while, so
//! one observation is only a suspicion. The leader marks what it sees again a round later, and removes the marks of a
//! backup that passes a whole proof.

use super::backup::{Backup, Damaged};
use super::layout::{BAD, Object};
use super::limits::{RETRIALS_MAX, SUSPECTS_MAX};
use super::proof::{Proof, Step};
use super::replay::Room;
use super::target::Target;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Damage that was seen once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspect {
    /// An object, in the backup with this folder.
    Object(String, Object),
    /// A flaw of a whole backup, by its description.
    Flaw(String),
}

/// The damage that a leader has seen once, with the time of that.
#[derive(Default)]
pub(super) struct Suspicions(BTreeMap<Suspect, Instant>);

impl Suspicions {
    /// Notes the damage that `error` describes, and returns whether it was first seen at least `apart` ago.
    pub(super) fn confirms(&mut self, error: &anyhow::Error, apart: Duration) -> bool {
        let suspect = match error.downcast_ref() {
            Some(Damaged { folder, object }) => Suspect::Object(folder.clone(), *object),
            None => Suspect::Flaw(format!("{error:#}")),
        };

        let is_confirmed = self.0.get(&suspect).is_some_and(|seen| seen.elapsed() >= apart);
        if is_confirmed {
            self.0.remove(&suspect);
            return true;
        }

        if self.0.len() == SUSPECTS_MAX {
            self.0.pop_first();
        }
        self.0.entry(suspect).or_insert_with(Instant::now);
        false
    }

    /// Reads the suspected objects again, and forgets those that are intact, marked, or no longer in `backups`.
    ///
    /// - Errors: those of [`Backup::read`], for the first object that fails.
    pub(super) fn reread(&mut self, target: &Target, backups: &[Backup]) -> Result<()> {
        for suspect in Vec::from_iter(self.0.keys().cloned()) {
            let Suspect::Object(folder, object) = &suspect else { continue };
            let backup = backups.iter().find(|backup| backup.folder == *folder);
            let unmarked = backup.filter(|backup| !backup.bad.contains(object));
            if let Some(backup) = unmarked.filter(|backup| backup.needed().any(|(needed, _)| needed == object)) {
                backup.blame(*object, target.get(&object.path(folder)))?;
            }
            self.0.remove(&suspect);
        }
        Ok(())
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The proofs of marked backups that a leader has begun, by folder.
#[derive(Default)]
pub(super) struct Retrials(BTreeMap<String, u32>);

impl Retrials {
    /// Finds a marked backup whose marked objects can be read now. Returns it as it is listed, and without its marks.
    pub(super) fn next(&mut self, target: &Target, backups: &[Backup]) -> Result<Option<(Backup, Backup)>> {
        self.0.retain(|folder, _| backups.iter().any(|backup| backup.folder == *folder));

        for marked in backups.iter().filter(|backup| backup.has_damage_marks()) {
            let count = self.0.entry(marked.folder.clone()).or_default();
            if *count == RETRIALS_MAX {
                continue;
            }

            let unmarked = marked.reexamine(target)?;
            if unmarked.is_restorable && unmarked.flaw.is_none() && unmarked.bad.is_empty() {
                *count += 1;
                return Ok(Some((marked.clone(), unmarked)));
            }
        }
        Ok(None)
    }
}

/// Proves `unmarked`, and then removes the marks of the same backup, `marked`, from the target.
///
/// - Errors: those of the proof, or the target's.
pub(super) fn acquit(target: &Target, marked: &Backup, unmarked: &Backup, room: &Room, step: Step<'_>) -> Result<()> {
    Proof::begin(target, unmarked, room, step)?.advance(target, unmarked, None, step)?;

    // Without the other marks, this one would condemn the whole backup, so it goes first.
    let folder = &marked.folder;
    target.remove(&[Object::Damaged.path(folder)])?;
    target.remove(&Vec::from_iter(marked.bad.iter().map(|object| format!("{folder}/{BAD}{}", object.name()))))
}
