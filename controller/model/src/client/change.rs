//! Builds the transactions that create, update and delete typed objects.
//!
//! The rules and the guards are those of the API server: this module converts the object to JSON and calls them. It is
//! stricter than the API server in three points:
//!
//! - A new object's owners must exist, and the transaction guards them.
//! - A pod is created without a node.
//! - A pod has a built-in priority class, or none.

use super::defaults::Defaults;
use super::status::{FieldError, Status};
use super::validate::{Validate, node_name_forbidden, unknown_priority_class};
use crate::digest::letters;
use crate::json::Json;
use crate::keys::ObjectKey;
use crate::kv::{Guard, Revision, Txn};
use crate::limits::NAME_BEGIN_CHARS_MAX;
use crate::rules::resources::{self, Resource as ApiResource};
use crate::rules::{self, delete, write};
use crate::types::meta::ObjectMeta;
use crate::types::node::{Namespace, Node};
use crate::types::pod::Pod;
use crate::types::resource::{Resource, Stored, to_json};
use crate::types::time::Time;
use crate::types::workload::{Deployment, ReplicaSet};
use serde_json::{Value, json};
use std::sync::Arc;

pub use crate::rules::delete::ORPHAN;

/// What differs between kinds when an object is created, updated or deleted.
pub trait Rules: Resource + Defaults + Validate {
    /// Clears the status, which clients may not set when they create an object.
    fn clear_status(&mut self);

    /// Whether the specs differ.
    fn spec_differs(&self, other: &Self) -> bool;

    /// Takes over the other object's status, since an update of the spec must not change it.
    fn keep_status(&mut self, other: &Self);

    /// Applies this kind's additional validation for new objects, if any.
    fn check_new(&self) -> Option<FieldError> {
        None
    }

    /// Adds the writes that go with every creation, update and deletion of this kind.
    fn add_related_writes(&self, txn: Txn) -> Txn {
        txn
    }

    /// Marks the object as terminating. Returns whether it stays until a node or a finalizer is done with it.
    fn begin_deletion(&mut self, grace: Option<i64>, now: Time) -> bool {
        let mut object = to_json(self);
        delete::mark(Self::KIND.name(), &mut object, &json!({"gracePeriodSeconds": grace}), now)
            .expect("only a propagation policy can be invalid");
        *self = Self::deserialize(&object).expect("the marks of a deletion have the right types");
        write::is_held(&api_resource::<Self>(), &object)
    }
}

/// Writes the methods of [`Rules`] that are the same for every struct with a `spec` and a `status`.
macro_rules! spec_and_status {
    () => {
        fn spec_differs(&self, other: &Self) -> bool {
            self.spec != other.spec
        }

        fn keep_status(&mut self, other: &Self) {
            self.status = other.status.clone();
        }
    };
}

impl Rules for Pod {
    spec_and_status!();

    fn clear_status(&mut self) {
        self.status = Default::default();
    }

    fn check_new(&self) -> Option<FieldError> {
        let is_bound = !self.spec.node_name.is_empty();
        is_bound.then(|| node_name_forbidden("spec.nodeName"))
    }
}

impl Rules for ReplicaSet {
    spec_and_status!();

    fn clear_status(&mut self) {
        self.status = Default::default();
    }
}

impl Rules for Deployment {
    spec_and_status!();

    fn clear_status(&mut self) {
        self.status = Default::default();
    }
}

impl Rules for Namespace {
    spec_and_status!();

    fn clear_status(&mut self) {
        self.status = Default::default();
    }
}

impl Rules for Node {
    spec_and_status!();

    /// Keeps the status, because a node registers its capacity there.
    fn clear_status(&mut self) {}

    /// Rewrites the node's allocation key. The scheduler guards this key when it binds a pod to the node, so the store
    /// will refuse a binding that was computed from an older state of the node.
    fn add_related_writes(&self, txn: Txn) -> Txn {
        write::change_allocation(txn, &self.metadata.name)
    }
}

/// Looks up the API resource for the kind of `T`.
fn api_resource<T: Resource>() -> Arc<ApiResource> {
    resources::named(&T::KIND.qualified())
}

/// Converts a stored struct to JSON, which the shared write rules operate on.
fn stored_json<T: Resource>(old: &Stored<T>) -> write::Stored {
    write::Stored { object: to_json(&**old), modified: old.modified, lease: 0 }
}

/// The typed client's additional validation: rejects a node name, and a priority class that is not built in. Values
/// that are unchanged from the old object are allowed.
fn check_typed_client_rules(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let is_newly_set = |path: &str| {
        let value = new.text(path);
        !value.is_empty() && old.is_none_or(|old| old.text(path) != value)
    };

    let mut errors = Vec::new();
    for path in ["spec.nodeName", "spec.template.spec.nodeName"] {
        if is_newly_set(path) {
            errors.push(node_name_forbidden(path));
        }
    }
    if is_newly_set("spec.priorityClassName")
        && let Some(error) = unknown_priority_class(new.text("spec.priorityClassName"))
    {
        errors.push(error);
    }
    errors
}

/// An owner as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Its key.
    pub key: ObjectKey,
    /// Its uid.
    pub uid: String,
    /// The revision of its creation.
    pub created: Revision,
}

/// Adds a guard for each owner of an object, so that the transaction fails if the owner has been deleted. `existing`
/// contains the owners that were found in the store. With `None`, this only validates the owners' kinds, and adds no
/// guards.
///
/// # Errors
///
/// Fails if an owner's kind is unknown, or if `existing` has no owner with its name and uid.
fn guard_owners(key: &ObjectKey, meta: &ObjectMeta, existing: Option<&[Owner]>, mut txn: Txn) -> Result<Txn, Status> {
    for (index, reference) in meta.owner_references.iter().enumerate() {
        let invalid = |field: &str, value: &str, detail: &str| {
            let path = format!("metadata.ownerReferences[{index}].{field}");
            Status::invalid(key, &[FieldError::invalid(path, format!("{value:?}"), detail)])
        };

        let Some(owner_key) = reference.key(&meta.namespace) else {
            return Err(invalid("kind", &reference.kind, "no such kind"));
        };
        let Some(existing) = existing else { continue };
        let Some(owner) = existing.iter().find(|owner| owner.key == owner_key && owner.uid == reference.uid) else {
            return Err(invalid("uid", &reference.uid, "no uid of this owner"));
        };

        txn = txn.guard(Guard::Alive { key: owner_key.to_string().into(), created: owner.created });
    }
    Ok(txn)
}

/// Builds the transaction that creates an object; also returns the object as it will be stored.
///
/// `uid` must be unique, see [`crate::identity::random_uid`]. `namespace` is the object's namespace, if its kind is
/// namespaced. `owners` contains each owner from the object's owner references that was found in the store.
///
/// # Errors
///
/// Fails if the object is invalid, if its namespace or an owner does not exist, or if its namespace is terminating.
pub fn make<T: Rules>(
    object: T,
    uid: String,
    namespace: Option<&Stored<Namespace>>,
    owners: &[Owner],
    now: Time,
) -> Result<(T, Txn), Status> {
    build_creation(object, uid, namespace, Some(owners), now)
}

fn build_creation<T: Rules>(
    mut object: T,
    uid: String,
    namespace: Option<&Stored<Namespace>>,
    owners: Option<&[Owner]>,
    now: Time,
) -> Result<(T, Txn), Status> {
    if !T::KIND.is_namespaced() {
        object.meta_mut().namespace.clear();
    }
    object.clear_status();

    let resource = api_resource::<T>();
    let mut json = to_json(&object);
    rules::complete(&resource, &mut json);
    let change =
        write::create(&resource, &mut json, &uid, now, namespace.map(write::Namespace::of), &check_typed_client_rules)?;

    // Unlike Kubernetes, the typed client also counts the generations of nodes and namespaces.
    json.set("metadata.generation", 1);

    let object = T::deserialize(&json).map_err(|why| Status::unreadable(T::KIND, &why.to_string()))?;
    let txn = change.txn(&resource, json)?;
    let txn = guard_owners(&object.key(), object.meta(), owners, txn)?;
    Ok((object, txn))
}

/// Which part of an object an update changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateScope {
    /// Everything but the status.
    Spec,
    /// Only the status.
    Status,
}

/// Builds the transaction that updates an object that was read; `None` if nothing changes.
///
/// # Errors
///
/// Fails if the new object is invalid.
pub fn update<T: Rules>(old: &Stored<T>, new: T, scope: UpdateScope) -> Result<Option<Txn>, Status> {
    let resource = api_resource::<T>();
    let mut old = stored_json(old);
    let mut new = to_json(&new);

    let subresource = match scope {
        UpdateScope::Status => {
            let given = std::mem::replace(&mut new, old.object.clone());
            new.copy("status", &given);
            "status"
        }
        UpdateScope::Spec => {
            for path in ["status", "metadata.name", "metadata.namespace"] {
                new.copy(path, &old.object);
            }
            // The old object may have been stored without its defaults. They must not count as a change.
            rules::complete(&resource, &mut old.object);
            rules::complete(&resource, &mut new);
            ""
        }
    };

    match write::update(&resource, subresource, &old, &mut new, &check_typed_client_rules)? {
        Some(change) => Ok(Some(change.txn(&resource, new)?)),
        None => Ok(None),
    }
}

/// Options and preconditions of a deletion.
#[derive(Clone, Debug, Default)]
pub struct Deletion {
    /// Grace period in seconds; by default the object's own.
    pub grace: Option<i64>,
    /// Precondition: the object's uid.
    pub uid: Option<String>,
    /// Precondition: the object's resource version.
    pub resource_version: Option<String>,
    /// Whether to orphan the object's dependents instead of deleting them.
    pub orphans: bool,
}

impl Deletion {
    /// Whether an object with this uid and resource version meets the preconditions.
    pub(super) fn preconditions_hold(&self, uid: &str, resource_version: &str) -> bool {
        self.uid.as_ref().is_none_or(|expected| expected == uid)
            && self.resource_version.as_ref().is_none_or(|expected| expected == resource_version)
    }
}

/// Builds the transaction that deletes an object that was read. The object stays, terminating, until its node has
/// stopped it and its finalizers are removed. Returns `None` if it is terminating already and nothing changes.
///
/// # Errors
///
/// Fails if a precondition does not hold.
pub fn delete<T: Rules>(old: &Stored<T>, how: &Deletion, now: Time) -> Result<Option<Txn>, Status> {
    let meta = old.meta();
    if !how.preconditions_hold(&meta.uid, &meta.resource_version) {
        return Err(Status::conflict(&old.key()));
    }

    let resource = api_resource::<T>();
    let options = json!({"gracePeriodSeconds": how.grace, "orphanDependents": how.orphans.then_some(true)});
    let (new, change) = delete::delete(&resource, &stored_json(old), &options, now)?;
    match change {
        Some(change) => Ok(Some(change.txn(&resource, new)?)),
        None => Ok(None),
    }
}

/// Builds the transaction that deletes an object that cannot be parsed. The object is removed at once, since its
/// finalizers are unknown.
pub fn delete_unreadable<T: Rules>(key: &ObjectKey, modified: Revision) -> Txn {
    let txn = write::unchanged(key.to_string(), modified).delete(key.to_string());

    // The related writes depend only on the object's kind and name.
    let mut stand_in = T::default();
    key.name().clone_into(&mut stand_in.meta_mut().name);
    stand_in.add_related_writes(txn)
}

/// The guard that an object was not deleted or replaced since it was read.
pub fn alive<T: Resource>(object: &Stored<T>) -> Guard {
    Guard::Alive { key: object.key().to_string().into(), created: object.created }
}

/// The guard that an object did not change since it was read.
pub fn seen<T: Resource>(object: &Stored<T>) -> Guard {
    Guard::Seen { key: object.key().to_string().into(), modified: object.modified }
}

/// Generates a name by appending a five-character hash of `seed` to `prefix`. A long prefix is truncated, as in
/// Kubernetes.
pub fn generated(prefix: &str, seed: u64) -> String {
    let prefix: String = prefix.chars().take(NAME_BEGIN_CHARS_MAX).collect();
    let hash = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (seed >> 29);
    format!("{prefix}{}", letters(hash, 5))
}

/// Computes the seed that [`generated`] turns into the name of an owner's `n`-th new object. `created` and `at` are the
/// revisions of the owner's creation and last change, so the seed differs for each owner and version.
pub fn attempt(created: Revision, at: Revision, n: usize) -> u64 {
    (created as u64).rotate_left(40) ^ (at as u64).rotate_left(20) ^ n as u64
}
