//! One step of a controller whose kind has no struct: one transaction with the owner's status and some of its dependents.
//!
//! The owner acts as a lock, as a ReplicaSet does: the transaction compares and rewrites it. So a cache that has the
//! owner's current version also has everything that its controller has ever created or deleted.

use super::{Now, Plan, pods, writes};
use crate::limits::{CREATE_RETRY_MS, STATUS_BYTES_MAX};
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::REPLICA_BATCH_MAX;
use mechi_model::objects;
use mechi_model::objects::resources::{JOBS, Resource};
use mechi_model::objects::write::{Change, Stored as Read, unchanged};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::node::Namespace;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::selector::LabelSelector;
use mechi_model::types::time::Time;
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) const OWNERS: &str = "metadata.ownerReferences";

/// The writes of one step. Each method returns whether its write is among them; a later step does what did not fit.
pub(super) struct Step<'a> {
    pub(super) cache: &'a Cache,
    pub(super) now: Now,
    /// The owner as it was read.
    pub(super) owner: View<'a>,
    /// The owner with its new status.
    pub(super) new: Value,
    pub(super) plan: Plan,
    txn: Txn,
}

impl<'a> Step<'a> {
    /// Runs `act` on an object, unless it is gone or cannot be parsed, and writes the object with what `act` has added.
    pub(super) fn locking(cache: &'a Cache, key: &ObjectKey, now: Now, act: impl FnOnce(&mut Self)) -> Plan {
        Self::run(cache, key, now, true, act)
    }

    /// Like [`Step::locking`], but an unchanged owner is only compared. That suffices if its dependents have fixed names.
    pub(super) fn guarding(cache: &'a Cache, key: &ObjectKey, now: Now, act: impl FnOnce(&mut Self)) -> Plan {
        Self::run(cache, key, now, false, act)
    }

    fn run(cache: &'a Cache, key: &ObjectKey, now: Now, locks: bool, act: impl FnOnce(&mut Self)) -> Plan {
        let Some(owner) = cache.view(key) else { return Plan::default() };
        let mut step = Self { cache, now, owner, new: owner.object.clone(), plan: Plan::default(), txn: Txn::new() };
        act(&mut step);
        let (Self { mut new, mut plan, txn, .. }, resource) = (step, Resource::of_key(key));
        objects::complete(&resource, &mut new);
        if new != *owner.object || locks && !txn.is_empty() {
            let old = Read { object: Value::Null, modified: owner.modified, lease: 0 };
            match Change::of(&resource, &old, &new).txn(&resource, new) {
                Ok(write) => plan.txns.push(txn.and(write)),
                Err(status) => {
                    plan.notes.clear();
                    plan.event(true, "FailedUpdate", status.message);
                }
            }
        } else if !txn.is_empty() {
            plan.txns.push(txn.and(unchanged(key.to_string(), owner.modified)));
        }
        plan
    }

    /// Whether it writes any dependent.
    pub(super) fn writes(&self) -> bool {
        !self.txn.is_empty()
    }

    pub(super) fn add(&mut self, more: Option<Txn>) -> bool {
        let Some(more) = more else { return false };
        // The guards that are left serve the owner and the leader's fence.
        let has_room = self.txn.writes().len() + more.writes().len() <= REPLICA_BATCH_MAX
            && self.txn.guards().len() + more.guards().len() <= REPLICA_BATCH_MAX
            && self.txn.bytes() + more.bytes() + self.owner.bytes + STATUS_BYTES_MAX
                <= mechi_model::limits::TXN_BYTES_MAX;
        if !has_room && self.txn.is_empty() {
            self.refused("no transaction holds the object beside its owner");
        }
        let is_written = |key| self.txn.writes().iter().any(|write| write.key() == key);
        let fits = has_room && !more.writes().iter().any(|write| is_written(write.key()));
        if fits {
            self.txn = std::mem::take(&mut self.txn).and(more);
        }
        fits
    }

    /// Reports why an object cannot be created, and tries again later: no change of a dependent announces the remedy.
    pub(super) fn refused(&mut self, why: &str) {
        self.plan.event(true, "FailedCreate", format!("Error creating: {why}"));
        self.plan.requeue_at(self.now.ms + CREATE_RETRY_MS);
    }

    /// Creates an object in the owner's namespace, if that is active.
    pub(super) fn create(&mut self, resource: &str, mut object: Value) -> bool {
        let namespace = self.owner.key.namespace();
        if !self.cache.get::<Namespace>("", namespace).is_some_and(|namespace| namespace.is_active()) {
            return false;
        }
        object.set("metadata.namespace", namespace);
        let created = if self.cache.any(&ObjectKey::of_resource(resource, namespace, object.name())).is_some() {
            Err(format!("{resource} {:?} already exists", object.name()))
        } else {
            let admitted = if resource == "pods" { pods::admit(self.cache, &mut object) } else { Ok(()) };
            let create = || writes::create(self.cache, resource, object, &self.owner.meta.uid, self.now);
            admitted.and_then(|()| create().map_err(|status| status.message))
        };
        let created = created.map_err(|why| self.refused(&why));
        self.add(created.ok())
    }

    pub(super) fn edit(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Value)) -> bool {
        self.add(self.cache.any(key).and_then(|object| writes::edit(key, object, change)))
    }

    pub(super) fn delete(&mut self, key: &ObjectKey) -> bool {
        // By default a Job would leave its pods behind.
        let policy = if key.resource() == JOBS { "Background" } else { "" };
        self.add(self.cache.any(key).and_then(|object| writes::delete(key, object, policy, self.now)))
    }

    /// The owner reference of its dependents.
    pub(super) fn reference(&self) -> Value {
        let resource = Resource::of_key(self.owner.key);
        json!({
            "apiVersion": resource.api_version(), "kind": resource.kind, "name": self.owner.name(),
            "uid": self.owner.meta.uid, "controller": true, "blockOwnerDeletion": true,
        })
    }

    /// A dependent with the metadata and the spec of a template.
    pub(super) fn dependent(&self, template: &Value, name: &str) -> Value {
        let mut object = json!({"metadata": {"name": name, "ownerReferences": [self.reference()]}});
        for path in ["metadata.labels", "metadata.annotations", objects::FINALIZERS, "spec"] {
            object.copy(path, template);
        }
        object
    }

    pub(super) fn controls(&self, meta: &ObjectMeta) -> bool {
        meta.controller().is_some_and(|owner| owner.uid == self.owner.meta.uid)
    }

    /// The dependents of a kind that it controls.
    pub(super) fn dependents(&self, resource: &str) -> Vec<View<'a>> {
        let keys = self.cache.any_dependents(&self.owner.meta.uid);
        let own = keys.filter(|key| key.resource() == resource && key.namespace() == self.owner.key.namespace());
        own.filter_map(|key| self.cache.view(key)).filter(|view| self.controls(view.meta)).collect()
    }

    /// The pods that it controls, including terminating ones.
    pub(super) fn pods(&self) -> Vec<&'a Stored<Pod>> {
        pods::controlled(self.cache, self.owner).collect()
    }

    pub(super) fn create_pod(&mut self, pod: Value) -> bool {
        let message = format!("Created pod: {}", pod.name());
        let is_created = self.create("pods", pod);
        self.reported(is_created, "SuccessfulCreate", message)
    }

    pub(super) fn delete_pod(&mut self, pod: &Pod) -> bool {
        let is_deleted = self.delete(&pod.key());
        self.reported(is_deleted, "SuccessfulDelete", format!("Deleted pod: {}", pod.metadata.name))
    }

    /// If this step deletes a ready pod, guards the other ready ones: a rolling update has counted on them.
    pub(super) fn guard_kept_pods(&mut self) {
        if !self.writes() {
            return;
        }
        let (deleted, kept): (Vec<_>, Vec<_>) =
            self.pods().into_iter().filter(|pod| pod.is_active() && pod.is_ready()).partition(|pod| {
                let key = pod.key().to_string();
                self.txn.writes().iter().any(|write| *write.key() == key.as_bytes())
            });
        if !deleted.is_empty() {
            self.add(Some(pods::guard_kept(&kept)));
        }
    }

    /// Records an event if `is_done`, and returns that.
    pub(super) fn reported(&mut self, is_done: bool, reason: &'static str, message: String) -> bool {
        if is_done {
            self.plan.event(false, reason, message);
        }
        is_done
    }

    /// A name for a new pod that no pod has; `n` tells the pods of one step apart.
    pub(super) fn free_name(&self, prefix: &str, n: usize) -> String {
        use mechi_model::api::change::{attempt, generated};
        let seed = mechi_model::digest::fnv(self.owner.meta.uid.bytes()) as i64;
        let name = |tried| generated(prefix, attempt(seed, self.owner.modified, n + tried * REPLICA_BATCH_MAX));
        let is_free = |name: &String| self.cache.get::<Pod>(self.owner.key.namespace(), name).is_none();
        (1..REPLICA_BATCH_MAX).map(name).find(is_free).unwrap_or_else(|| name(0))
    }

    /// Adopts the pods without a controller that its selector matches and that `is_member` accepts, and releases those
    /// of its pods that fail either test.
    pub(super) fn claim_pods(&mut self, is_member: impl Fn(&Pod) -> bool) {
        let Some(selector) = selector(self.owner.object) else { return };
        let (reference, uid) = (self.reference(), &self.owner.meta.uid);
        for pod in self.cache.in_namespace::<Pod>(self.owner.key.namespace()) {
            let belongs = || selector.matches(&pod.metadata.labels) && is_member(pod);
            let fits = match pod.metadata.controller() {
                _ if pod.metadata.is_terminating() => true,
                None if belongs() => self.edit(&pod.key(), |pod| adopt(pod, &reference)),
                Some(owner) if owner.uid == *uid && !belongs() => {
                    self.edit(&pod.key(), |pod| writes::retain(pod, OWNERS, |owner| owner["uid"] != **uid))
                }
                _ => true,
            };
            if !fits {
                return;
            }
        }
    }

    /// Whether a time has come. If not, the owner is reconciled again then.
    pub(super) fn has_reached(&mut self, time: Time) -> bool {
        if self.now.time < time {
            self.plan.requeue_at(self.now.ms_at(time));
        }
        self.now.time >= time
    }

    /// Whether a pod is active, and has been ready for the owner's `minReadySeconds`.
    pub(super) fn is_available(&mut self, pod: &Pod) -> bool {
        let seconds = self.owner.int("spec.minReadySeconds");
        pod.is_active()
            && pod.is_ready()
            && (seconds == 0 || pod.ready_since().is_some_and(|since| self.has_reached(later(since, seconds))))
    }
}

/// Makes `reference` the controller of an object, in place of a plain reference to the same owner.
pub(super) fn adopt(object: &mut Value, reference: &Value) {
    writes::retain(object, OWNERS, |owner| owner["uid"] != reference["uid"]);
    object.push(OWNERS, reference.clone());
}

/// An owner's selector; `None` if it would match everything.
pub(super) fn selector(owner: &Value) -> Option<LabelSelector> {
    LabelSelector::deserialize(owner.at("spec.selector")).ok().filter(|selector| !selector.is_empty())
}

/// Sets an entry of a map whose keys may contain dots, such as the labels.
pub(super) fn put(object: &mut Value, map: &str, key: &str, value: impl Into<Value>) {
    let mut entries = object.at(map).as_object().cloned().unwrap_or_default();
    entries.insert(key.to_owned(), value.into());
    object.set(map, entries);
}

pub(super) fn time_at(object: &Value, path: &str) -> Option<Time> {
    object.text(path).parse().ok()
}

pub(super) fn later(time: Time, seconds: i64) -> Time {
    Time(time.0.saturating_add(seconds))
}
