//! Decides which controller has to reconcile which key after a change. Each such rule is called a *trigger*.
//!
//! Nothing reconciles all objects periodically. A missing trigger therefore leaves an object stuck, while a needless
//! one costs only a reconcile that writes nothing. So every object that a controller reads needs a trigger here, unless
//! the controller polls for it.

mod typed;
mod untyped;
mod garbage;

use super::reconciler::Reconciler;
use mechi_model::cache::{Cache, Changes};
use mechi_model::keys::ObjectKey;
use mechi_model::queue::Priority;

/// Takes a controller, the key that it has to reconcile, and the priority of that work.
type Enqueue<'a> = &'a mut dyn FnMut(Reconciler, &ObjectKey, Priority);

/// Calls `enqueue` for all work that the cache's last update causes.
pub(super) fn route(cache: &Cache, changes: &Changes, priority: Priority, enqueue: Enqueue<'_>) {
    let mut triggers = Triggers { cache, priority, enqueue };

    for change in &changes.objects {
        triggers.route_typed(change);
    }
    for change in cache.any_changes(changes) {
        triggers.route_garbage(change);
        triggers.route_untyped(change);
    }

    // A review checks all objects at low priority. Its `changes` list only the kinds that are cached as structs, so the
    // kinds cached as JSON are queued here.
    if priority == Priority::Review {
        triggers.review_untyped();
        triggers.review_garbage();
    }

    for coordination_key in &changes.coords {
        triggers.route_coordination(coordination_key);
    }
}

/// Routes the changes of one update. Each submodule has the methods for one group of controllers.
struct Triggers<'a> {
    cache: &'a Cache,
    /// The priority of the update.
    priority: Priority,
    enqueue: Enqueue<'a>,
}

impl Triggers<'_> {
    /// Queues a key with the priority of the update.
    fn queue(&mut self, reconciler: Reconciler, key: &ObjectKey) {
        (self.enqueue)(reconciler, key, self.priority);
    }

    /// Queues a key at low priority. That suits a change which queues many objects, but rarely gives them work to do.
    fn queue_for_review(&mut self, reconciler: Reconciler, key: &ObjectKey) {
        (self.enqueue)(reconciler, key, Priority::Review);
    }

    /// Queues the objects of a kind in all namespaces.
    fn queue_all(&mut self, reconciler: Reconciler, resource: &str) {
        for key in self.cache.keys_of(resource) {
            self.queue(reconciler, key);
        }
    }
}
