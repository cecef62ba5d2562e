//! Decides when a leader marks a backup as damaged, and when it removes such marks again.
//!
//! A mark is an empty object in the backup's folder. It raises alerts, and makes retention keep the older backups. A
//! target may return wrong responses for a while, so a single observation is only a suspicion: the leader marks damage
//! only if it sees it again at least one round of proofs later. It removes the marks if the backup later passes a
//! complete proof.

use super::chain::{Backup, DamageLocation};
use super::layout::Object;
use super::limits::{PROOF_RETRIES_MAX, SUSPECTS_MAX};
use super::proof::{AfterRead, Proof};
use super::replay::Budget;
use super::target::Target;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Damage that has been observed, but not yet confirmed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspect {
    /// An object, in the backup with this folder.
    Object(String, Object),
    /// A flaw of a whole backup, by its description.
    Flaw(String),
}

/// All unconfirmed damage, with the time at which the leader first saw it.
#[derive(Default)]
pub(super) struct Suspicions {
    first_seen: BTreeMap<Suspect, Instant>,
}

impl Suspicions {
    /// Notes the damage that `error` describes, and returns whether it was first seen at least `delay` ago.
    pub(super) fn confirms(&mut self, error: &anyhow::Error, delay: Duration) -> bool {
        let suspect = match error.downcast_ref() {
            Some(DamageLocation { folder, object }) => Suspect::Object(folder.clone(), *object),
            None => Suspect::Flaw(format!("{error:#}")),
        };

        let is_confirmed = self.first_seen.get(&suspect).is_some_and(|seen| seen.elapsed() >= delay);
        if is_confirmed {
            self.first_seen.remove(&suspect);
            return true;
        }

        if self.first_seen.len() == SUSPECTS_MAX {
            self.first_seen.pop_first();
        }
        self.first_seen.entry(suspect).or_insert_with(Instant::now);
        false
    }

    /// Reads the suspected objects again, and forgets those that are intact, marked, or no longer in `backups`.
    ///
    /// # Errors
    ///
    /// Those of [`Backup::read`], for the first object that fails.
    pub(super) fn reread(&mut self, target: &Target, backups: &[Backup]) -> Result<()> {
        for suspect in Vec::from_iter(self.first_seen.keys().cloned()) {
            let Suspect::Object(folder, object) = &suspect else { continue };

            if let Some(backup) = backups.iter().find(|backup| backup.folder == *folder)
                && !backup.bad_objects.contains(object)
                && backup.needs(*object)
            {
                backup.locate_damage(*object, target.get(&object.path(folder)))?;
            }
            self.first_seen.remove(&suspect);
        }
        Ok(())
    }

    pub(super) fn clear(&mut self) {
        self.first_seen.clear();
    }
}

/// Chooses the marked backups that a leader proves again.
#[derive(Default)]
pub(super) struct Retrials {
    /// The number of proofs that this leader has begun, by folder.
    attempts: BTreeMap<String, u32>,
}

/// A backup that is marked as damaged, but deserves another proof because the affected objects are readable again.
pub(super) struct Retrial {
    /// The backup as it is listed.
    pub(super) marked: Backup,
    /// The same backup without its marks.
    unmarked: Backup,
}

impl Retrials {
    /// Finds the next backup that deserves another proof.
    pub(super) fn next(&mut self, target: &Target, backups: &[Backup]) -> Result<Option<Retrial>> {
        self.attempts.retain(|folder, _| backups.iter().any(|backup| backup.folder == *folder));

        for marked in backups.iter().filter(|backup| backup.has_damage_marks()) {
            let attempts = self.attempts.entry(marked.folder.clone()).or_default();
            if *attempts == PROOF_RETRIES_MAX {
                continue;
            }

            let unmarked = marked.reexamine(target)?;
            let seems_intact = unmarked.is_restorable && unmarked.flaw.is_none() && unmarked.bad_objects.is_empty();
            if seems_intact {
                *attempts += 1;
                return Ok(Some(Retrial { marked: marked.clone(), unmarked }));
            }
        }
        Ok(None)
    }
}

impl Retrial {
    /// Proves the backup, and then removes its marks from the target.
    ///
    /// # Errors
    ///
    /// Those of the proof, or the target's.
    pub(super) fn prove_and_unmark(&self, target: &Target, budget: &Budget, after_read: AfterRead<'_>) -> Result<()> {
        let mut proof = Proof::begin(target, &self.unmarked, budget, after_read)?;
        proof.advance(target, &self.unmarked, None, after_read)?;
        drop(proof);

        // Remove the mark `damaged` first. If it were left without the marks that name the damaged objects, the whole
        // backup would count as unrestorable.
        let folder = &self.marked.folder;
        target.remove(&[Object::Damaged.path(folder)])?;

        let bad_objects = self.marked.bad_objects.iter();
        let paths: Vec<_> = bad_objects.map(|object| format!("{folder}/{}", object.bad_mark())).collect();
        target.remove(&paths)
    }
}
