//! Suppresses the violations that arise when a user assigns an extra dependent to an owner, such as a pod to a
//! ReplicaSet.
//!
//! Writing an owner reference into an object does not change the owner's version. So no guard stops a plan that the
//! controller made just before, and the owner can end up with too many dependents. That plan rewrites the owner, so
//! every later plan that commits has seen the new dependent. The owner is therefore *excused* up to and including its
//! next write.

use super::violations::Violations;
use mechi_model::cache::{Any, AnyChange, Cache, Changes};
use mechi_model::keys::ObjectKey;
use std::collections::BTreeSet;

/// The rules that count an owner's dependents.
const COUNTING_RULES: [&str; 4] = ["S5", "S6", "S17", "S18"];

#[derive(Debug, Default)]
pub(super) struct Reassignments {
    /// The keys of the owners that have got a dependent from a user since their last write.
    excused_owners: BTreeSet<String>,
}

impl Reassignments {
    /// Removes the violations that earlier reassignments excuse.
    pub(super) fn excuse(&self, violations: &mut Violations) {
        violations.list.retain(|violation| {
            let is_excused = COUNTING_RULES.contains(&violation.rule) && self.excused_owners.contains(&violation.key);
            !is_excused
        });
    }

    /// Ends the excuse of each owner that a revision writes, and excuses each owner to which a user assigns a
    /// dependent.
    pub(super) fn observe(&mut self, cache: &Cache, changes: &Changes, is_by_user: bool) {
        if self.excused_owners.is_empty() && !is_by_user {
            return;
        }

        for change in cache.any_changes(changes) {
            self.excused_owners.remove(&change.key.to_string());
            if is_by_user && let Some(owner) = new_controller(cache, change) {
                self.excused_owners.insert(owner.to_string());
            }
        }
    }
}

/// The key of an object's new controller, if the change gives it one and that controller exists.
fn new_controller(cache: &Cache, change: AnyChange<'_>) -> Option<ObjectKey> {
    let old = change.old.and_then(Any::meta).and_then(|meta| meta.controller());
    let new = change.new?.meta()?.controller()?;
    if old.is_some_and(|old| old.uid == new.uid) {
        return None;
    }
    cache.owner_key(new, change.key.namespace()).filter(|key| cache.any(key).is_some())
}
