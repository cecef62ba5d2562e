//! Excuses a controller whose owner has too many dependents because a user has given it one.
//!
//! A user who writes an owner reference into an object leaves the owner's version alone. So no guard can stop a plan
//! that the controller has made before. That plan rewrites the owner, and every later one has seen the new dependent.
//! The excuse therefore lasts until the owner's next write, and includes it.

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
            !COUNTING_RULES.contains(&violation.rule) || !self.excused_owners.contains(&violation.key)
        });
    }

    /// Notes the excuses that a revision ends or begins.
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

/// The key of the controller that an object gets by a change, if that exists.
fn new_controller(cache: &Cache, change: AnyChange<'_>) -> Option<ObjectKey> {
    let old = change.old.and_then(Any::meta).and_then(|meta| meta.controller());
    let new = change.new?.meta()?.controller()?;
    if old.is_some_and(|old| old.uid == new.uid) {
        return None;
    }
    cache.owner_key(new, change.key.namespace()).filter(|key| cache.any(key).is_some())
}
