//! Builds the transactions that create and update objects.
//!
//! The caller has read the old object, the namespace and the CRD, possibly from a stale cache. Each transaction guards
//! the objects that it was computed from, so the store refuses it if any of them has changed since.
//!
//! # Invariants
//!
//! - No object is created in a terminating namespace, or for a terminating CRD.
//! - Each write touches the [stamps] of the workloads whose dependents it changes.
//! - No update overwrites a state that its author has not seen.
//! - A write that assigns a pod to a node, or changes which pods fit there, also rewrites the node's *allocation key*.
//!   The scheduler guards this key, so the store refuses bindings that were computed before the write.

use super::prepare::prepare;
use super::resources::{self, DEFINITIONS, RBAC, Resource};
use super::status::{Result, Status};
use super::validate::validate;
use super::{FINALIZERS, FieldError, GRACE};
use crate::json::Json;
use crate::keys::{self, Kind, ObjectKey};
use crate::kv::{Guard, LeaseId, Revision, Txn};
use crate::limits::{DELETION_BYTES_MAX, FIELD_ERRORS_MAX, OBJECT_BYTES_MAX, STORED_BYTES_MAX};
use crate::stamps::{self, Member};
use crate::types::time::Time;
use crate::types::{node, resource};
use serde_json::{Value, json};

/// The metadata that only the server writes.
const SERVER_METADATA: [&str; 6] = [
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

impl Namespace {
    pub(crate) fn of(stored: &resource::Stored<node::Namespace>) -> Self {
        Self { modified: stored.modified, is_active: stored.is_active() }
    }
}

/// The caller's own validation. It receives the new object, and in an update also the old one.
pub type MoreRules<'a> = &'a (dyn Fn(&Value, Option<&Value>) -> Vec<FieldError> + Sync);

/// A prepared write, without the object's value. The value is supplied later, to [`Change::txn`], because a webhook may
/// first have to convert the object to its storage version.
pub struct Change {
    /// The guards, and the writes of other keys.
    txn: Txn,
    key: String,
    lease: LeaseId,
    /// Whether the object is removed from the store.
    pub removes: bool,
}

impl Change {
    /// Replaces an object that was read. Removes it instead if it is terminating and no longer held, see [`is_held`].
    pub fn of(resource: &Resource, old: &Stored, new: &Value) -> Self {
        let key = key_of(resource, new);
        let removes = new.is_terminating() && !is_held(resource, new);

        let member = |object| Member::of_json(resource.builtin_kind(), object);
        let txn = unchanged(key.clone(), old.modified);
        let mut txn = stamps::touch(txn, member(&old.object), member(new).filter(|_| !removes));
        if resource.builtin_kind() == "Node" && (removes || affects_scheduling(&old.object, new)) {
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
    /// # Errors
    ///
    /// Fails if the object is too large.
    pub fn txn(self, resource: &Resource, mut object: Value) -> Result<Txn> {
        if self.removes {
            return Ok(self.txn.delete(self.key));
        }

        // The resource version is the revision of the key, and is not stored.
        object.set("metadata.resourceVersion", Value::Null);
        let value = object.to_string();
        check_size(resource, &object, value.len())?;

        Ok(Txn::new().put_leased(self.key, value, self.lease).and(self.txn))
    }
}

/// Whether an update of a node changes which pods fit on it. Frequent updates, such as heartbeats and annotations, do
/// not, and so need not invalidate the scheduler's pending binds.
fn affects_scheduling(old: &Value, new: &Value) -> bool {
    ["spec", "metadata.labels", "status.allocatable"].iter().any(|path| old.at(path) != new.at(path))
}

fn check_size(resource: &Resource, object: &Value, bytes: usize) -> Result<()> {
    // Kinds with a Rust struct have a lower limit, because controllers write two such objects in one transaction.
    let has_struct = Kind::of_name(resource.builtin_kind()).is_some();
    let bytes_max = if has_struct { OBJECT_BYTES_MAX } else { STORED_BYTES_MAX };

    // Deletion adds a timestamp and finalizers. Allow room for them, so that even the largest object can be deleted.
    let allowance = if object.is_terminating() { DELETION_BYTES_MAX } else { 0 };
    if bytes > bytes_max + allowance {
        let message = format!("{:?} has {bytes} bytes, and may have {bytes_max} at most", object.name());
        return Err(Status::too_large(message));
    }
    Ok(())
}

/// Prepares the creation of an object: adds the fields that the server sets, and validates the result. The object must
/// already have its name and its defaults.
///
/// `namespace` is `None` if the object's namespace does not exist, or if its kind has none.
///
/// # Errors
///
/// Fails if the object is invalid, if its namespace does not exist, or if its namespace or its CRD is terminating.
pub fn create(
    resource: &Resource,
    object: &mut Value,
    uid: &str,
    now: Time,
    namespace: Option<Namespace>,
    extra_rules: MoreRules<'_>,
) -> Result<Change> {
    for path in SERVER_METADATA {
        object.set(path, Value::Null);
    }
    object.set("metadata.uid", uid);
    object.set("metadata.creationTimestamp", now.to_string());
    if has_generation(resource) {
        object.set("metadata.generation", 1);
    }

    let key = key_of(resource, object);
    let mut txn = guard_namespace(resource, object, namespace)?
        .and(guard_definition(resource, object)?)
        .guard(Guard::Absent { key: key.clone().into() });

    prepare(resource.builtin_kind(), object, None);
    check(resource, "", object, None, extra_rules)?;

    if resource.builtin_kind() == "Node" {
        txn = change_allocation(txn, object.name());
    } else if let Some(node) = node_of_pod(resource, object) {
        txn = change_allocation(txn, node);
    }
    let txn = stamps::touch(txn, None, Member::of_json(resource.builtin_kind(), object));
    Ok(Change { txn, key, lease: 0, removes: false })
}

/// Guards that a new object's namespace exists and is not terminating.
fn guard_namespace(resource: &Resource, object: &Value, namespace: Option<Namespace>) -> Result<Txn> {
    if !resource.is_namespaced {
        return Ok(Txn::new());
    }

    let name = object.namespace();
    let namespace = namespace.ok_or_else(|| Status::not_found(&resources::named("namespaces"), name))?;
    if !namespace.is_active {
        let why = format!("unable to create new content in namespace {name} because it is being terminated");
        let message = format!("namespace {name} is being terminated");
        let cause = json!({"reason": "NamespaceTerminating", "message": message, "field": "metadata.namespace"});
        return Err(Status::forbidden(resource, object.name(), &why).with_causes(vec![cause]));
    }
    Ok(unchanged(ObjectKey::new(Kind::Namespace, "", name).to_string(), namespace.modified))
}

/// Guards that a new custom resource's CRD exists and is not terminating.
fn guard_definition(resource: &Resource, object: &Value) -> Result<Txn> {
    let Some(custom) = &resource.custom else { return Ok(Txn::new()) };
    if custom.definition.is_terminating() {
        let why = "create not allowed while custom resource definition is terminating";
        return Err(Status::forbidden(resource, object.name(), why));
    }
    Ok(unchanged(resources::named(DEFINITIONS).key("", custom.definition.name()), custom.modified))
}

/// Prepares the update of an object: adds the fields that the server sets, and validates the result. Returns `None` if
/// nothing changes. Removing the last finalizer of a terminating object removes the object.
///
/// The old and the new object must have their defaults filled in, unless the subresource is `status`.
///
/// # Errors
///
/// Fails if the new state is invalid.
pub fn update(
    resource: &Resource,
    subresource: &str,
    old: &Stored,
    new: &mut Value,
    extra_rules: MoreRules<'_>,
) -> Result<Option<Change>> {
    for path in SERVER_METADATA {
        new.copy(path, &old.object);
    }
    if subresource != "status" {
        prepare(resource.builtin_kind(), new, Some(&old.object));
    }
    if old.object.has("metadata.generation") && is_new_generation(resource, subresource, &old.object, new) {
        new.set("metadata.generation", old.object.int("metadata.generation") + 1);
    }

    check(resource, subresource, new, Some(&old.object), extra_rules)?;

    let mut change = Change::of(resource, old, new);
    if !old.object.has("spec.nodeName")
        && let Some(node) = node_of_pod(resource, new)
    {
        change.txn = change_allocation(change.txn, node);
    }

    let has_effect = change.removes || *new != old.object;
    Ok(has_effect.then_some(change))
}

/// Validates an object by the built-in rules and by the caller's.
fn check(
    resource: &Resource,
    subresource: &str,
    new: &Value,
    old: Option<&Value>,
    extra_rules: MoreRules<'_>,
) -> Result<()> {
    let mut errors = validate(resource, subresource, new, old);
    errors.extend(extra_rules(new, old));
    errors.truncate(FIELD_ERRORS_MAX);
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(resource, new.name(), &errors)) }
}

/// The node of an object, if it is a pod and has one.
fn node_of_pod<'a>(resource: &Resource, object: &'a Value) -> Option<&'a str> {
    if resource.builtin_kind() == "Pod" { object.at("spec.nodeName").as_str() } else { None }
}

/// Whether the resource's objects have a `metadata.generation`.
fn has_generation(resource: &Resource) -> bool {
    match &*resource.group {
        "" => matches!(&*resource.kind, "Pod" | "PodTemplate" | "ReplicationController"),
        "apps" => &*resource.kind != "ControllerRevision",
        RBAC | "coordination.k8s.io" | "events.k8s.io" | "storage.k8s.io" | "certificates.k8s.io" => false,
        _ => true,
    }
}

fn is_new_generation(resource: &Resource, subresource: &str, old: &Value, new: &Value) -> bool {
    const ANNOTATIONS: &str = "metadata.annotations";

    // A Deployment's controller acts on the annotations, too: it copies them to the newest ReplicaSet.
    let counts_annotations = resource.builtin_kind() == "Deployment" && subresource != "status";
    if counts_annotations && new.entries(ANNOTATIONS).ne(old.entries(ANNOTATIONS)) {
        return true;
    }
    desired_state(resource, new).ne(desired_state(resource, old))
}

/// The fields whose change makes a new generation. The status is among them unless it is a subresource.
fn desired_state<'a>(resource: &Resource, object: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> {
    let ignored: &[&str] = if resource.has("status") { &["metadata", "status"] } else { &["metadata"] };
    object.as_entries().filter(move |(name, _)| !ignored.contains(&name.as_str()))
}

/// Whether a finalizer or a pod's grace period prevents the removal of a terminating object.
pub fn is_held(resource: &Resource, object: &Value) -> bool {
    let has_finalizers = !object.items(FINALIZERS).is_empty();
    let is_stopping_pod = resource.builtin_kind() == "Pod" && object.int(GRACE) > 0;
    // A namespace, the only resource with `finalize`, has a second list of finalizers in its spec.
    let has_spec_finalizers = resource.has("finalize") && !object.items("spec.finalizers").is_empty();
    has_finalizers || is_stopping_pod || has_spec_finalizers
}

fn key_of(resource: &Resource, object: &Value) -> String {
    resource.key(object.namespace(), object.name())
}

/// A transaction with a guard that the key was last modified at this revision. Revision 0 means that it must not exist.
pub fn unchanged(key: String, modified: Revision) -> Txn {
    Txn::new().guard(Guard::Seen { key: key.into(), modified })
}

/// Rewrites a node's allocation key, so that the scheduler's binds in flight for that node are refused.
pub fn change_allocation(txn: Txn, node: &str) -> Txn {
    txn.put(keys::alloc(node), "{}")
}
