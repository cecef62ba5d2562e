//! A *step* builds the one transaction of a reconcile. It writes the reconciled object, called the *owner*, with its
//! new status, and some of the owner's dependents. It serves the kinds that are cached as JSON, such as Jobs.
//!
//! # The owner is a lock
//!
//! The transaction compares the owner's version, and rewrites the owner. Of two steps that were computed from the same
//! version, only one can therefore commit. And a cache that has the owner's current version has also seen every
//! creation and deletion of a dependent by this controller.
//!
//! # A step is bounded
//!
//! The store limits the size of a transaction. Each method that adds a write therefore returns whether it did. After
//! `false` a controller usually stops: the commit queues the owner again, and the next step goes on from there.

use super::fields::{self, add_seconds};
use super::{Now, Plan, pods};
use crate::limits::{CREATE_RETRY_MS, STATUS_BYTES_MAX};
use mechi_model::cache::{Cache, View};
use mechi_model::client::change::{attempt, generated};
use mechi_model::digest::fnv;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::{REPLICA_BATCH_MAX, TXN_BYTES_MAX};
use mechi_model::rules::resources::{JOBS, Resource};
use mechi_model::rules::write::{self, Change};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use mechi_model::{rules, writes};
use serde_json::{Value, json};

/// One reconcile of an owner, with the writes that it has collected so far.
pub(super) struct Step<'a> {
    pub(super) cache: &'a Cache,
    pub(super) now: Now,
    /// The owner as it was read.
    pub(super) owner: View<'a>,
    /// The owner as it will be written.
    pub(super) updated_owner: Value,
    pub(super) plan: Plan,
    /// The writes of dependents, with their guards.
    txn: Txn,
}

/// What the transaction does with the owner if only its dependents change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnchangedOwner {
    Rewrite,
    Compare,
}

impl<'a> Step<'a> {
    /// Calls `reconcile` for the object at `key`, and returns the collected writes as a plan. Any write also rewrites
    /// the object, making it a lock. The plan is empty if the object is gone or cannot be parsed.
    pub(super) fn locking(cache: &'a Cache, key: &ObjectKey, now: Now, reconcile: impl FnOnce(&mut Self)) -> Plan {
        let Some(mut step) = Self::begin(cache, key, now) else { return Plan::default() };
        reconcile(&mut step);
        step.finish(UnchangedOwner::Rewrite)
    }

    /// Like [`Step::locking`], but an unchanged owner is only compared. That suffices if its dependents have fixed
    /// names, since the store then refuses a duplicate.
    pub(super) fn guarding(cache: &'a Cache, key: &ObjectKey, now: Now, reconcile: impl FnOnce(&mut Self)) -> Plan {
        let Some(mut step) = Self::begin(cache, key, now) else { return Plan::default() };
        reconcile(&mut step);
        step.finish(UnchangedOwner::Compare)
    }

    fn begin(cache: &'a Cache, key: &ObjectKey, now: Now) -> Option<Self> {
        let owner = cache.view(key)?;
        Some(Self { cache, now, owner, updated_owner: owner.object.clone(), plan: Plan::default(), txn: Txn::new() })
    }

    /// Adds the owner to the transaction.
    fn finish(self, unchanged_owner: UnchangedOwner) -> Plan {
        let Self { owner, mut updated_owner, mut plan, txn, .. } = self;

        // The cached owner has all defaults, so the comparison needs them on both sides.
        let resource = Resource::of_key(owner.key);
        rules::complete(&resource, &mut updated_owner);
        let is_changed = updated_owner != *owner.object;
        if !is_changed && txn.is_empty() {
            return plan;
        }

        if !is_changed && unchanged_owner == UnchangedOwner::Compare {
            plan.txns.push(txn.and(write::unchanged(owner.key.to_string(), owner.modified)));
            return plan;
        }

        let old = write::Stored { object: Value::Null, modified: owner.modified, lease: 0 };
        match Change::of(&resource, &old, &updated_owner).txn(&resource, updated_owner) {
            Ok(owner_write) => plan.txns.push(txn.and(owner_write)),
            Err(status) => {
                // Drop the events, since they describe writes that will not happen.
                plan.notes.clear();
                plan.warn("FailedUpdate", status.message);
            }
        }
        plan
    }
}

/// Reading.
impl<'a> Step<'a> {
    /// Whether the owner is the controller of an object.
    pub(super) fn controls(&self, meta: &ObjectMeta) -> bool {
        meta.controller().is_some_and(|controller| controller.uid == self.owner.meta.uid)
    }

    /// The objects of a kind that the owner controls.
    pub(super) fn dependents(&self, resource: &str) -> Vec<View<'a>> {
        self.cache
            .any_dependents(&self.owner.meta.uid)
            .filter(|key| key.resource() == resource && key.namespace() == self.owner.key.namespace())
            .filter_map(|key| self.cache.view(key))
            .filter(|dependent| self.controls(dependent.meta))
            .collect()
    }

    /// The pods that the owner controls, including terminating ones.
    pub(super) fn pods(&self) -> Vec<&'a Stored<Pod>> {
        pods::controlled(self.cache, self.owner).collect()
    }

    /// Whether a time has come. If not, the owner is reconciled again at that time.
    pub(super) fn has_reached(&mut self, time: Time) -> bool {
        self.requeue_at(time);
        self.now.time >= time
    }

    /// Schedules another reconcile of the owner at `time`, unless that time has passed.
    pub(super) fn requeue_at(&mut self, time: Time) {
        if self.now.time < time {
            self.plan.requeue_at(self.now.ms_at(time));
        }
    }

    /// Whether a pod is active, and has been ready for the owner's `minReadySeconds`. If it is ready but not yet for
    /// long enough, the owner is reconciled again when the pod becomes available.
    pub(super) fn is_available(&mut self, pod: &Pod) -> bool {
        if !pod.is_active() || !pod.is_ready() {
            return false;
        }
        match self.owner.int("spec.minReadySeconds") {
            0 => true,
            seconds => pod.ready_since().is_some_and(|since| self.has_reached(add_seconds(since, seconds))),
        }
    }
}

/// Building new dependents.
impl Step<'_> {
    /// The reference that makes the owner the controller of a dependent.
    pub(super) fn owner_reference(&self) -> Value {
        let resource = Resource::of_key(self.owner.key);
        json!({
            "apiVersion": resource.api_version(),
            "kind": resource.kind,
            "name": self.owner.name(),
            "uid": self.owner.meta.uid,
            "controller": true,
            "blockOwnerDeletion": true,
        })
    }

    /// A dependent with the metadata and the spec of a template.
    pub(super) fn instantiate(&self, template: &Value, name: &str) -> Value {
        let mut object = json!({"metadata": {"name": name, "ownerReferences": [self.owner_reference()]}});
        for path in ["metadata.labels", "metadata.annotations", rules::FINALIZERS, "spec"] {
            object.copy(path, template);
        }
        object
    }

    /// Generates an unused pod name. `position` must differ for each pod of a step, so that their names differ.
    ///
    /// The name follows from the owner's uid and version, since a controller draws no random numbers.
    pub(super) fn generate_pod_name(&self, prefix: &str, position: usize) -> String {
        let seed = fnv(self.owner.meta.uid.bytes()) as i64;
        let name = |round| generated(prefix, attempt(seed, self.owner.modified, position + round * REPLICA_BATCH_MAX));
        let is_free = |name: &String| self.cache.get::<Pod>(self.owner.key.namespace(), name).is_none();
        // If all these names are taken, return one more without checking it. `create` reports an error if it is taken,
        // too.
        (1..REPLICA_BATCH_MAX).map(name).find(is_free).unwrap_or_else(|| name(0))
    }
}

/// Writing.
impl Step<'_> {
    /// Whether the step writes any dependent.
    pub(super) fn has_writes(&self) -> bool {
        !self.txn.is_empty()
    }

    /// Adds guards and writes, unless they do not fit or the step writes one of their keys already.
    pub(super) fn add(&mut self, part: Txn) -> bool {
        if !self.has_room_for(&part) {
            if !self.has_writes() {
                self.creation_failed("no transaction holds the object beside its owner");
            }
            return false;
        }
        if part.writes().iter().any(|write| self.writes_key(write.key())) {
            return false;
        }

        self.txn = std::mem::take(&mut self.txn).and(part);
        true
    }

    /// The bounds leave room for the owner, the growth of its status, and the guard on the leader's fencing token.
    fn has_room_for(&self, part: &Txn) -> bool {
        let write_count = self.txn.writes().len() + part.writes().len();
        let guard_count = self.txn.guards().len() + part.guards().len();
        let bytes = self.txn.bytes() + part.bytes() + self.owner.bytes + STATUS_BYTES_MAX;
        write_count <= REPLICA_BATCH_MAX && guard_count <= REPLICA_BATCH_MAX && bytes <= TXN_BYTES_MAX
    }

    fn writes_key(&self, key: &[u8]) -> bool {
        self.txn.writes().iter().any(|write| *write.key() == key)
    }

    /// Creates an object in the owner's namespace, if that is active.
    pub(super) fn create(&mut self, resource: &str, mut object: Value) -> bool {
        let namespace = self.owner.key.namespace();
        if pods::active_namespace(self.cache, namespace).is_none() {
            return false;
        }

        object.set("metadata.namespace", namespace);
        match self.creation_txn(resource, object) {
            Ok(txn) => self.add(txn),
            Err(message) => {
                self.creation_failed(&message);
                false
            }
        }
    }

    /// The transaction that creates an object, or the reason why the API server would refuse it.
    fn creation_txn(&self, resource: &str, mut object: Value) -> Result<Txn, String> {
        let key = ObjectKey::of_resource(resource, self.owner.key.namespace(), object.name());
        if self.cache.any(&key).is_some() {
            return Err(format!("{resource} {:?} already exists", object.name()));
        }
        if resource == "pods" {
            pods::admit(self.cache, &mut object)?;
        }
        writes::create(self.cache, resource, object, &self.owner.meta.uid, self.now).map_err(|status| status.message)
    }

    /// Reports why an object cannot be created. Also schedules a retry, since the change that removes the cause might
    /// not queue the owner.
    fn creation_failed(&mut self, message: &str) {
        self.plan.warn("FailedCreate", format!("Error creating: {message}"));
        self.plan.requeue_at(self.now.ms + CREATE_RETRY_MS);
    }

    /// Changes an object. Returns `false` also if it is gone, or if `change` leaves it as it is.
    pub(super) fn edit(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Value)) -> bool {
        let txn = self.cache.any(key).and_then(|object| writes::edit(key, object, change));
        txn.is_some_and(|txn| self.add(txn))
    }

    /// Deletes an object. Returns `false` also if it is gone or terminating already.
    pub(super) fn delete(&mut self, key: &ObjectKey) -> bool {
        // An empty policy selects the kind's default, which for a Job would leave its pods behind.
        let policy = if key.resource() == JOBS { "Background" } else { "" };
        let txn = self.cache.any(key).and_then(|object| writes::delete(key, object, policy, self.now));
        txn.is_some_and(|txn| self.add(txn))
    }

    /// Creates a pod, and records an event.
    pub(super) fn create_pod(&mut self, pod: Value) -> bool {
        let message = format!("Created pod: {}", pod.name());
        let is_created = self.create("pods", pod);
        if is_created {
            self.plan.report("SuccessfulCreate", message);
        }
        is_created
    }

    /// Deletes a pod, and records an event.
    pub(super) fn delete_pod(&mut self, pod: &Pod) -> bool {
        let is_deleted = self.delete(&pod.key());
        if is_deleted {
            self.plan.report("SuccessfulDelete", format!("Deleted pod: {}", pod.metadata.name));
        }
        is_deleted
    }

    /// If the step deletes a ready pod, guards the other ready pods: a rolling update allows the deletion only if they
    /// are still ready.
    pub(super) fn guard_remaining_pods(&mut self) {
        if !self.has_writes() {
            return;
        }

        let ready = self.pods().into_iter().filter(|pod| pod.is_active() && pod.is_ready());
        let (deleted, remaining): (Vec<_>, Vec<_>) =
            ready.partition(|pod| self.writes_key(pod.key().to_string().as_bytes()));
        if !deleted.is_empty() {
            self.add(pods::guard_remaining(&remaining));
        }
    }

    /// Adopts orphaned pods that match, and releases owned pods that no longer match. A pod matches if both the owner's
    /// selector and `is_member` accept it.
    pub(super) fn claim_pods(&mut self, is_member: impl Fn(&Pod) -> bool) {
        let owner = self.owner;
        let Some(selector) = fields::selector(&owner) else { return };
        let belongs = |pod: &Pod| selector.matches(&pod.metadata.labels) && is_member(pod);
        let reference = self.owner_reference();

        for pod in self.cache.in_namespace::<Pod>(owner.key.namespace()) {
            if pod.metadata.is_terminating() {
                continue;
            }
            let is_added = if pod.metadata.controller().is_none() && belongs(pod) {
                self.edit(&pod.key(), |pod| fields::set_controller(pod, &reference))
            } else if self.controls(&pod.metadata) && !belongs(pod) {
                self.edit(&pod.key(), |pod| fields::remove_owner(pod, &owner.meta.uid))
            } else {
                continue;
            };
            if !is_added {
                return;
            }
        }
    }
}
