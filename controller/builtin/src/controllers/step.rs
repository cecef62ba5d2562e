//! A *step* builds the one transaction of a reconcile. It writes the reconciled object, called the *owner*, with its
//! new status, and some of the owner's dependents. It serves the kinds that are cached as JSON, such as Jobs.
//!
//! # A step is bounded
//!
//! The store limits the size of a transaction. Each method that adds a write therefore returns whether it did. After
//! `false` a controller usually stops: the commit queues the owner again, and the next step goes on from there.

use super::fields::{self, add_seconds};
use super::{Now, Plan, has_room, pods};
use crate::limits::CREATE_RETRY_MS;
use mechi_model::cache::{Cache, ReflectorCache as _, View};
use mechi_model::client::change::{attempt, generated};
use mechi_model::digest::fnv;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::REPLICA_BATCH_MAX;
use mechi_model::rules::resources::{JOBS, Resource};
use mechi_model::rules::write::{self, Change};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use mechi_model::{rules, stamps, writes};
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

impl Step<'_> {
    /// Calls `reconcile` for the object at `key`, and returns the collected writes as a plan. The plan is empty if the
    /// object is gone or cannot be parsed.
    pub(super) fn run<'a>(cache: &'a Cache, key: &ObjectKey, now: Now, reconcile: impl FnOnce(&mut Step<'a>)) -> Plan {
        let Some(owner) = cache.view(key) else { return Plan::default() };
        let updated_owner = owner.object.clone();

        let mut step = Step { cache, now, owner, updated_owner, plan: Plan::default(), txn: Txn::new() };
        reconcile(&mut step);
        step.finish()
    }

    /// Adds the owner to the transaction, if it changes.
    fn finish(self) -> Plan {
        let Self { owner, mut updated_owner, mut plan, txn, .. } = self;

        // The cached owner has all defaults, so the comparison needs them on both sides.
        let resource = Resource::of_key(owner.key);
        rules::complete(&resource, &mut updated_owner);
        if updated_owner == *owner.object {
            if !txn.is_empty() {
                plan.txns.push(txn);
            }
            return plan;
        }

        let old = write::Stored { object: owner.object.clone(), modified: owner.modified, lease: 0 };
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
    pub(super) fn dependents(&self, resource: &'static str) -> Vec<View<'a>> {
        let dependents = self.cache.dependent_views(&self.owner.meta.uid, resource);
        dependents
            .filter(|view| view.key.namespace() == self.owner.key.namespace() && self.controls(view.meta))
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
    /// The name follows from the owner's uid and the cache's revision, since a controller draws no random numbers.
    pub(super) fn generate_pod_name(&self, prefix: &str, position: usize) -> String {
        let seed = fnv(self.owner.meta.uid.bytes()) as i64;
        let name = |round| generated(prefix, attempt(seed, self.cache.at(), position + round * REPLICA_BATCH_MAX));
        let is_free = |name: &String| self.cache.advice().get::<Pod>(self.owner.key.namespace(), name).is_none();
        // If all these names are taken, return one more without checking it. `create` reports an error if it is taken,
        // too.
        (1..REPLICA_BATCH_MAX).map(name).find(is_free).unwrap_or_else(|| name(0))
    }
}

/// Writing. Each write guards its object, so that object is read as advice: one that is left as it is needs no guard.
impl Step<'_> {
    /// Whether the step writes any dependent.
    pub(super) fn has_writes(&self) -> bool {
        !self.txn.is_empty()
    }

    /// Adds a write with its guards, unless they do not fit or the step writes one of their keys already.
    pub(super) fn add(&mut self, part: Txn) -> bool {
        if !has_room(&self.txn, &part, self.owner.bytes) {
            if !self.has_writes() {
                self.creation_failed("no transaction holds the object beside its owner");
            }
            return false;
        }
        if !self.txn.can_take(&part) {
            return false;
        }

        self.txn = std::mem::take(&mut self.txn).and(part);
        true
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
        if self.cache.advice().any(&key).is_some() {
            return Err(format!("{resource} {:?} already exists", object.name()));
        }
        if resource == "pods" {
            pods::admit(self.cache, &mut object)?;
        }
        writes::create(self.cache, resource, object, &self.owner.meta.uid, self.now).map_err(|status| status.message)
    }

    /// Reports why an object cannot be created, now and at intervals.
    fn creation_failed(&mut self, message: &str) {
        self.plan.warn("FailedCreate", format!("Error creating: {message}"));
        self.plan.requeue_at(self.now.ms + CREATE_RETRY_MS);
    }

    /// Changes an object. Returns `false` also if it is gone, or if `change` leaves it as it is.
    pub(super) fn edit(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Value)) -> bool {
        let txn = self.cache.advice().any(key).and_then(|object| writes::edit(key, object, change));
        txn.is_some_and(|txn| self.add(txn))
    }

    /// Deletes an object. Returns `false` also if it is gone or terminating already.
    pub(super) fn delete(&mut self, key: &ObjectKey) -> bool {
        // An empty policy selects the kind's default, which for a Job would leave its pods behind.
        let policy = if key.resource() == JOBS { "Background" } else { "" };
        let txn = self.cache.advice().any(key).and_then(|object| writes::delete(key, object, policy, self.now));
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

    /// Reads the readiness of the owner's pods, if the step writes any: a rolling update may delete a pod only while
    /// the others are ready.
    pub(super) fn rely_on_readiness(&self) {
        if self.has_writes() {
            self.cache.stamp(&stamps::readiness(&self.owner.meta.uid));
        }
    }

    /// Adopts orphaned pods that match, and releases owned pods that no longer match. A pod matches if both the owner's
    /// selector and `is_member` accept it.
    pub(super) fn claim_pods(&mut self, is_member: impl Fn(&Pod) -> bool) {
        let owner = self.owner;
        let Some(selector) = fields::selector(&owner) else { return };
        let belongs = |pod: &Pod| selector.matches(&pod.metadata.labels) && is_member(pod);
        let reference = self.owner_reference();

        let orphans = self.cache.orphans::<Pod>(owner.key.namespace(), selector.required_label());
        for pod in self.pods().into_iter().chain(orphans) {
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
