//! Decides which keys a change queues for the garbage collector and the namespace controller, which watch objects of
//! every kind.

use super::Triggers;
use crate::controllers::reconciler::Reconciler;
use mechi_model::cache::{Any, AnyChange};
use mechi_model::finalize::waits_for;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::rules::delete::FOREGROUND;
use mechi_model::rules::resources::DEFINITIONS;
use mechi_model::types::meta::{ObjectMeta, OwnerReference};

impl Triggers<'_> {
    /// Queues the objects whose deletion a change may start, advance or finish.
    pub(super) fn route_garbage(&mut self, change: AnyChange<'_>) {
        let namespace = change.key.namespace();
        if !namespace.is_empty() {
            self.queue(Reconciler::Namespace, &ObjectKey::new(Kind::Namespace, "", namespace));
        }
        if change.new.is_some_and(may_be_garbage) {
            self.queue(Reconciler::Collector, change.key);
        }

        self.queue_waiting_owners(change);
        self.queue_dependents_of_deleted_owner(change);
        self.queue_dependents_of_unknown_owners(change);
    }

    /// Queues every object on which the garbage collector may have to act.
    pub(super) fn review_garbage(&mut self) {
        for (key, object) in self.cache.everything() {
            if may_be_garbage(object) {
                self.queue(Reconciler::Collector, key);
            }
        }
    }

    /// Queues the object's terminating owners, and its CRD if that is terminating. They may be waiting for this change.
    fn queue_waiting_owners(&mut self, change: AnyChange<'_>) {
        for state in change.old.into_iter().chain(change.new) {
            for reference in owner_references(state) {
                if let Some(owner) = self.cache.owner_key(reference, change.key.namespace()) {
                    self.queue_if_terminating(&owner);
                }
            }
        }
        if change.key.is_other() {
            self.queue_if_terminating(&ObjectKey::of_resource(DEFINITIONS, "", change.key.resource()));
        }
    }

    fn queue_if_terminating(&mut self, key: &ObjectKey) {
        if self.cache.any(key).and_then(Any::meta).is_some_and(ObjectMeta::is_terminating) {
            self.queue(Reconciler::Collector, key);
        }
    }

    /// Queues the dependents of an object that is gone, or that waits for them in a foreground deletion.
    fn queue_dependents_of_deleted_owner(&mut self, change: AnyChange<'_>) {
        let removed = change.removed().and_then(Any::meta);
        let waiting = change.new.and_then(Any::meta).filter(|meta| waits_for(meta, FOREGROUND));

        for owner in removed.into_iter().chain(waiting) {
            for dependent in self.cache.any_dependents(&owner.uid) {
                self.queue(Reconciler::Collector, dependent);
            }
        }
    }

    /// Scans all objects in the two cases where the index of owners' uids cannot find the dependents. First, the
    /// changed object could not be parsed before, so its uid was unknown. Second, it is a CRD: the collector can now
    /// look up owners of that kind, and may find that they are gone.
    fn queue_dependents_of_unknown_owners(&mut self, change: AnyChange<'_>) {
        let is_crd = change.key.resource() == DEFINITIONS && change.new.is_some();
        let was_unparsable = change.old.is_some_and(|old| old.meta().is_none());
        if !is_crd && !was_unparsable {
            return;
        }

        let cache = self.cache;
        let is_affected = |owner: ObjectKey| owner == *change.key || (is_crd && owner.resource() == change.key.name());
        for (key, object) in cache.everything() {
            let references = owner_references(object).iter();
            let mut owners = references.filter_map(|reference| cache.owner_key(reference, key.namespace()));
            if owners.any(is_affected) {
                self.queue(Reconciler::Collector, key);
            }
        }
    }
}

fn may_be_garbage(object: Any<'_>) -> bool {
    object.meta().is_some_and(|meta| !meta.owner_references.is_empty() || meta.is_terminating())
}

/// An object's owner references; none if it cannot be parsed.
fn owner_references(object: Any<'_>) -> &[OwnerReference] {
    object.meta().map_or(&[], |meta| &meta.owner_references)
}
