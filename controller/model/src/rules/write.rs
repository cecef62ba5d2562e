//! Builds the transactions that create and update objects.
//!
//! Each transaction guards everything that it was computed from. So no object is created in a terminating namespace or
//! for a terminating CRD, and no update overwrites one that its author has not seen.

use super::prepare::prepare;
use super::resources::{self, DEFINITIONS, RBAC, Resource};
use super::status::{Result, Status};
use super::validate::validate;
use super::{FINALIZERS, FieldError, GRACE};
use crate::json::Json;
use crate::keys::{self, Kind, ObjectKey};
use crate::kv::{Guard, LeaseId, Revision, Txn};
use crate::limits::{DELETION_BYTES_MAX, FIELD_ERRORS_MAX, OBJECT_BYTES_MAX, STORED_BYTES_MAX};
use crate::types::time::Time;
use serde_json::{Value, json};

/// The metadata that no client writes.
const OF_SERVER: [&str; 6] = [
    "metadata.uid",
    "metadata.generation",
    "metadata.resourceVersion",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    GRACE,
];

/// An object as it was read.
pub struct Stored {
    pub object: Value,
    pub modified: Revision,
    pub lease: LeaseId,
}

/// The namespace of a new object, as it was read.
#[derive(Clone, Copy)]
pub struct Namespace {
    pub modified: Revision,
    pub is_active: bool,
}

/// Validation beyond that of the built-in kinds: of the new object, and in an update of the old one.
pub type MoreRules<'a> = &'a (dyn Fn(&Value, Option<&Value>) -> Vec<FieldError> + Sync);

/// A write that lacks only the object's bytes: a webhook may still have to convert it to its stored version.
pub struct Change {
    /// The guards, and the writes of other keys.
    txn: Txn,
    key: String,
    lease: LeaseId,
    /// Whether the object is removed from the store.
    pub removes: bool,
}

impl Change {
    /// Replaces an object that was read, or removes it if it is terminating and nothing holds it.
    pub fn of(resource: &Resource, old: &Stored, new: &Value) -> Self {
        let (key, removes) = (key_of(resource, new), new.is_terminating() && !is_held(resource, new));
        let mut txn = unchanged(key.clone(), old.modified);
        // A node's heartbeats and annotations must not refuse the binds that are in flight.
        let differs = |path: &&str| old.object.at(path) != new.at(path);
        if resource.builtin_kind() == "Node"
            && (removes || ["spec", "metadata.labels", "status.allocatable"].iter().any(differs))
        {
            txn = change_allocation(txn, new.name());
        }
        Self { txn, key, lease: old.lease, removes }
    }

    /// Stores the object under a lease.
    pub fn leased(self, lease: LeaseId) -> Self {
        Self { lease, ..self }
    }

    /// Completes the transaction with the object in its stored version.
    ///
    /// - Errors: the object is too large.
    pub fn txn(self, resource: &Resource, mut object: Value) -> Result<Txn> {
        if self.removes {
            return Ok(self.txn.delete(self.key));
        }
        object.set("metadata.resourceVersion", Value::Null);
        let has_controller = Kind::of_name(resource.builtin_kind()).is_some();
        let (value, bytes_max) = (object.to_string(), if has_controller { OBJECT_BYTES_MAX } else { STORED_BYTES_MAX });
        // The marks of a deletion may exceed the limit: an object of any accepted size can be deleted.
        if value.len() > bytes_max && !(object.is_terminating() && value.len() <= bytes_max + DELETION_BYTES_MAX) {
            let message = format!("{:?} has {} bytes, and may have {bytes_max} at most", object.name(), value.len());
            return Err(Status::too_large(message));
        }
        Ok(Txn::new().put_leased(self.key, value, self.lease).and(self.txn))
    }
}

/// Gives a named object with defaults what the server adds, validates it, and builds its creation.
///
/// - Shape: `namespace` is `None` if the object's namespace does not exist, or its kind has none.
/// - Errors: the object is invalid; its namespace does not exist; its namespace or its CRD is terminating.
pub fn create(
    resource: &Resource,
    object: &mut Value,
    uid: &str,
    now: Time,
    namespace: Option<Namespace>,
    more: MoreRules<'_>,
) -> Result<Change> {
    OF_SERVER.iter().for_each(|path| object.set(path, Value::Null));
    object.set("metadata.uid", uid);
    object.set("metadata.creationTimestamp", now.to_string());
    object.set("metadata.generation", has_generation(resource).then_some(1));
    let key = key_of(resource, object);
    let mut txn = guard_place(resource, object, namespace)?.guard(Guard::Absent { key: key.clone().into() });
    prepare(resource.builtin_kind(), object, None);
    check(resource, "", object, None, more)?;
    if let Some(node) = placed_node(resource, object, &Value::Null) {
        txn = change_allocation(txn, node);
    }
    Ok(Change { txn, key, lease: 0, removes: false })
}

/// Guards that a new object's namespace and CRD exist and are not terminating.
fn guard_place(resource: &Resource, object: &Value, namespace: Option<Namespace>) -> Result<Txn> {
    let (mut txn, name) = (Txn::new(), object.namespace());
    if resource.is_namespaced {
        let namespace = namespace.ok_or_else(|| Status::not_found(&resources::named("namespaces"), name))?;
        if !namespace.is_active {
            let why = format!("unable to create new content in namespace {name} because it is being terminated");
            let message = format!("namespace {name} is being terminated");
            let cause = json!({"reason": "NamespaceTerminating", "message": message, "field": "metadata.namespace"});
            return Err(Status::forbidden(resource, object.name(), &why).with_causes(vec![cause]));
        }
        txn = unchanged(ObjectKey::new(Kind::Namespace, "", name).to_string(), namespace.modified);
    }
    if let Some(custom) = &resource.custom {
        if custom.definition.is_terminating() {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(resource, object.name(), why));
        }
        txn = txn.and(unchanged(resources::named(DEFINITIONS).key("", custom.definition.name()), custom.modified));
    }
    Ok(txn)
}

/// Gives the new state of an object what the server adds, validates it, and builds the update; `None` if nothing
/// changes. An update that removes the last finalizer of a terminating object removes the object.
///
/// - Shape: both states have their defaults, or the subresource is `status` and neither has.
/// - Errors: the new state is invalid.
pub fn update(
    resource: &Resource,
    subresource: &str,
    old: &Stored,
    new: &mut Value,
    more: MoreRules<'_>,
) -> Result<Option<Change>> {
    OF_SERVER.iter().for_each(|path| new.copy(path, &old.object));
    if subresource != "status" {
        prepare(resource.builtin_kind(), new, Some(&old.object));
    }
    if old.object.has("metadata.generation") && desired_state(resource, new).ne(desired_state(resource, &old.object)) {
        new.set("metadata.generation", old.object.int("metadata.generation") + 1);
    }
    check(resource, subresource, new, Some(&old.object), more)?;
    let mut change = Change::of(resource, old, new);
    if let Some(node) = placed_node(resource, new, &old.object).filter(|_| resource.builtin_kind() == "Pod") {
        change.txn = change_allocation(change.txn, node);
    }
    Ok(Some(change).filter(|change| change.removes || *new != old.object))
}

fn check(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>, more: MoreRules<'_>) -> Result<()> {
    let mut errors = validate(resource, subresource, new, old);
    errors.extend(more(new, old));
    errors.truncate(FIELD_ERRORS_MAX);
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(resource, new.name(), &errors)) }
}

/// The node whose free resources this write changes: the node itself, or the one that a pod gets.
fn placed_node<'a>(resource: &Resource, new: &'a Value, old: &Value) -> Option<&'a str> {
    match resource.builtin_kind() {
        "Node" => Some(new.name()),
        "Pod" if !old.has("spec.nodeName") => new.at("spec.nodeName").as_str(),
        _ => None,
    }
}

/// Whether `metadata.generation` counts the changes of its objects.
fn has_generation(resource: &Resource) -> bool {
    match &*resource.group {
        "" => matches!(&*resource.kind, "Pod" | "PodTemplate" | "ReplicationController"),
        RBAC | "coordination.k8s.io" | "events.k8s.io" | "storage.k8s.io" | "certificates.k8s.io" => false,
        _ => true,
    }
}

/// The fields whose change makes a new generation.
fn desired_state<'a>(resource: &Resource, object: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> {
    let has_status = resource.has("status");
    object.entries("").filter(move |(name, _)| *name != "metadata" && !(*name == "status" && has_status))
}

/// Whether a terminating object has to stay.
pub fn is_held(resource: &Resource, object: &Value) -> bool {
    let holds_namespace = resource.has("finalize") && !object.items("spec.finalizers").is_empty();
    let runs = resource.builtin_kind() == "Pod" && object.int(GRACE) > 0;
    !object.items(FINALIZERS).is_empty() || runs || holds_namespace
}

fn key_of(resource: &Resource, object: &Value) -> String {
    resource.key(object.namespace(), object.name())
}

/// A transaction that holds if a key has not changed since this revision; with 0, if it does not exist.
pub fn unchanged(key: String, modified: Revision) -> Txn {
    Txn::new().guard(Guard::Seen { key: key.into(), modified })
}

/// Rewrites a node's allocation key, so that the scheduler's binds in flight for that node are refused.
pub fn change_allocation(txn: Txn, node: &str) -> Txn {
    txn.put(keys::alloc(node), "{}")
}
