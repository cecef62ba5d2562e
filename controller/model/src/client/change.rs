//! Builds the transaction that creates, updates or deletes a typed object that was read. The rules and the guards are
//! those of the API server: this module converts the object to JSON and calls them.
//!
//! It is stricter in three points. A new object's owners must exist, and the transaction guards them; a pod is created
//! without a node; and it has a built-in priority class, or none.

use super::defaults::{Defaults, PRIORITY_CLASSES};
use super::status::{FieldError, Status};
use super::validate::Validate;
use crate::digest::letters;
use crate::json::Json;
use crate::keys::ObjectKey;
use crate::kv::{Guard, Revision, Txn};
use crate::limits::NAME_BEGIN_CHARS_MAX;
use crate::rules::resources::{self, Resource as Served};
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
    /// Clears what a new object must not bring along: its status.
    fn clear_status(&mut self);

    /// The name of [`Rules::clear_status`] in version 0.1.0.
    #[deprecated(note = "renamed to `clear_status`")]
    fn begin(&mut self) {
        self.clear_status();
    }

    /// Whether the specs differ.
    fn spec_differs(&self, other: &Self) -> bool;

    /// Takes over the other object's status, since an update of the spec must not change it.
    fn keep_status(&mut self, other: &Self);

    /// A rule for new objects of this kind alone.
    fn check_new(&self) -> Option<FieldError> {
        None
    }

    /// Adds the writes that go with every creation, update and deletion of this kind.
    fn add_related_writes(&self, txn: Txn) -> Txn {
        txn
    }

    /// The name of [`Rules::add_related_writes`] in version 0.1.0.
    #[deprecated(note = "renamed to `add_related_writes`")]
    fn beside(&self, txn: Txn) -> Txn {
        self.add_related_writes(txn)
    }

    /// Marks it as terminating. Returns whether it stays until a node or a finalizer is done with it.
    fn begin_deletion(&mut self, grace: Option<i64>, now: Time) -> bool {
        let mut object = to_json(self);
        delete::mark(Self::KIND.name(), &mut object, &json!({"gracePeriodSeconds": grace}), now)
            .expect("only a propagation policy can be invalid");
        *self = Self::deserialize(&object).expect("the marks of a deletion have the right types");
        write::is_held(&served::<Self>(), &object)
    }

    /// The name of [`Rules::begin_deletion`] in version 0.1.0.
    #[deprecated(note = "renamed to `begin_deletion`")]
    fn begin_to_go(&mut self, grace: Option<i64>, now: Time) -> bool {
        self.begin_deletion(grace, now)
    }
}

macro_rules! spec_and_status {
    // A new object has no status yet.
    (forgets) => {
        fn clear_status(&mut self) {
            self.status = Default::default();
        }

        spec_and_status!();
    };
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
    spec_and_status!(forgets);

    fn check_new(&self) -> Option<FieldError> {
        let is_bound = !self.spec.node_name.is_empty();
        is_bound.then(|| FieldError::forbidden("spec.nodeName", "only a bind sets it"))
    }
}

impl Rules for ReplicaSet {
    spec_and_status!(forgets);
}

impl Rules for Deployment {
    spec_and_status!(forgets);
}

impl Rules for Namespace {
    spec_and_status!(forgets);
}

impl Rules for Node {
    spec_and_status!();

    /// A node registers with its status: its capacity is there.
    fn clear_status(&mut self) {}

    /// Rewrites the node's allocation key, so that binds which were computed from an older state of the node are
    /// refused.
    fn add_related_writes(&self, txn: Txn) -> Txn {
        write::change_allocation(txn, &self.metadata.name)
    }
}

fn served<T: Resource>() -> Arc<Served> {
    resources::named(&T::KIND.qualified())
}

fn as_read<T: Resource>(old: &Stored<T>) -> write::Stored {
    write::Stored { object: to_json(&**old), modified: old.modified, lease: 0 }
}

/// Refuses what only the API server can handle, unless the old object has it, too.
fn typed_rules(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let changed =
        |path| Some(new.text(path)).filter(|text| !text.is_empty() && old.is_none_or(|old| old.text(path) != *text));
    let nodes = ["spec.nodeName", "spec.template.spec.nodeName"].into_iter().filter(|path| changed(path).is_some());
    let mut errors: Vec<_> = nodes.map(|path| FieldError::forbidden(path, "only a bind sets it")).collect();
    const CLASS: &str = "spec.priorityClassName";
    if let Some(name) = changed(CLASS).filter(|name| PRIORITY_CLASSES.iter().all(|(known, _)| known != name)) {
        errors.push(FieldError::forbidden(CLASS, &format!("no PriorityClass with name {name} was found")));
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

/// Guards that the owners which the object names still exist. Without `known` nothing is guarded.
///
/// - Errors: an owner's kind is unknown, or no owner was found under its name and uid.
fn guard_owners(key: &ObjectKey, meta: &ObjectMeta, known: Option<&[Owner]>, mut txn: Txn) -> Result<Txn, Status> {
    for (n, named) in meta.owner_references.iter().enumerate() {
        let path = format!("metadata.ownerReferences[{n}]");
        let Some(owner_key) = named.key(&meta.namespace) else {
            let error = FieldError::invalid(format!("{path}.kind"), format!("{:?}", named.kind), "no such kind");
            return Err(Status::invalid(key, &[error]));
        };
        let Some(known) = known else { continue };
        let Some(owner) = known.iter().find(|owner| owner.key == owner_key && owner.uid == named.uid) else {
            let error = FieldError::invalid(format!("{path}.uid"), format!("{:?}", named.uid), "no uid of this owner");
            return Err(Status::invalid(key, &[error]));
        };
        txn = txn.guard(Guard::Alive { key: owner_key.to_string().into(), created: owner.created });
    }
    Ok(txn)
}

/// Builds the transaction that creates an object; also returns the object as it will be stored.
///
/// - Shape: `uid` is unique: [`crate::identity::random_uid`] draws one. `namespace` is the object's, if its kind has
///   namespaces; `owners` are those of the owners in its metadata that exist.
/// - Errors: the object is invalid; its namespace or an owner does not exist; its namespace is terminating.
pub fn make<T: Rules>(
    object: T,
    uid: String,
    namespace: Option<&Stored<Namespace>>,
    owners: &[Owner],
    now: Time,
) -> Result<(T, Txn), Status> {
    made(object, uid, namespace, Some(owners), now)
}

/// Builds the transaction that creates an object with a random uid. It does not guard the owners: the garbage collector
/// deletes the object if they are gone.
///
/// - Errors: as [`make`], but for owners.
#[deprecated(note = "use `make`, which also guards the owners, or `Api::create`")]
pub fn create<T: Rules>(
    _cluster_id: u64,
    object: T,
    namespace: Option<&Stored<Namespace>>,
    now: Time,
) -> Result<(T, Txn), Status> {
    made(object, crate::identity::random_uid(), namespace, None, now)
}

fn made<T: Rules>(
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
    let (resource, mut json) = (served::<T>(), to_json(&object));
    rules::complete(&resource, &mut json);
    let namespace = namespace.map(|found| write::Namespace { modified: found.modified, is_active: found.is_active() });
    let change = write::create(&resource, &mut json, &uid, now, namespace, &typed_rules)?;
    // Unlike Kubernetes, this layer has always counted the generations of nodes and namespaces.
    json.set("metadata.generation", 1);
    let object = T::deserialize(&json).map_err(|why| Status::unreadable(T::KIND, &why.to_string()))?;
    let txn = guard_owners(&object.key(), object.meta(), owners, change.txn(&resource, json)?)?;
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

/// The name of [`UpdateScope`] in version 0.1.0.
#[deprecated(note = "renamed to `UpdateScope`")]
pub type Half = UpdateScope;

#[allow(non_upper_case_globals, reason = "it was a variant")]
impl UpdateScope {
    /// The name of [`UpdateScope::Spec`] in version 0.1.0.
    #[deprecated(note = "renamed to `Spec`")]
    pub const Wanted: Self = Self::Spec;
}

/// Builds the transaction that updates an object that was read; `None` if nothing changes.
///
/// - Errors: the new object is invalid.
pub fn update<T: Rules>(old: &Stored<T>, new: T, scope: UpdateScope) -> Result<Option<Txn>, Status> {
    let (resource, mut old, mut new) = (served::<T>(), as_read(old), to_json(&new));
    let subresource = match scope {
        UpdateScope::Status => {
            let given = std::mem::replace(&mut new, old.object.clone());
            new.copy("status", &given);
            "status"
        }
        UpdateScope::Spec => {
            ["status", "metadata.name", "metadata.namespace"].iter().for_each(|path| new.copy(path, &old.object));
            [&mut old.object, &mut new].into_iter().for_each(|object| rules::complete(&resource, object));
            ""
        }
    };
    let change = write::update(&resource, subresource, &old, &mut new, &typed_rules)?;
    Ok(change.map(|change| change.txn(&resource, new)).transpose()?)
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
    /// Whether its dependents stay, without an owner.
    pub orphans: bool,
}

impl Deletion {
    /// Whether an object with this uid and resource version meets the preconditions.
    pub(super) fn means(&self, uid: &str, resource_version: &str) -> bool {
        let is_meant = |expected: &Option<String>, is: &str| expected.as_ref().is_none_or(|expected| expected == is);
        is_meant(&self.uid, uid) && is_meant(&self.resource_version, resource_version)
    }
}

/// Builds the transaction that deletes an object that was read. The object stays, terminating, until its node has
/// stopped it and its finalizers are removed. `None` if it is terminating already and nothing changes.
///
/// - Errors: a precondition does not hold.
pub fn delete<T: Rules>(old: &Stored<T>, how: &Deletion, now: Time) -> Result<Option<Txn>, Status> {
    let meta = old.meta();
    if !how.means(&meta.uid, &meta.resource_version) {
        return Err(Status::conflict(&old.key()));
    }
    let (resource, options) =
        (served::<T>(), json!({"gracePeriodSeconds": how.grace, "orphanDependents": how.orphans.then_some(true)}));
    let (new, change) = delete::delete(&resource, &as_read(old), &options, now)?;
    Ok(change.map(|change| change.txn(&resource, new)).transpose()?)
}

/// Builds the transaction that deletes an object that cannot be parsed: at once, since its finalizers are unknown.
pub fn delete_unreadable<T: Rules>(key: &ObjectKey, modified: Revision) -> Txn {
    let mut named = T::default();
    key.name().clone_into(&mut named.meta_mut().name);
    let stored = key.to_string();
    named.add_related_writes(Txn::new().guard(Guard::Seen { key: stored.clone().into(), modified }).delete(stored))
}

/// The guard that an object was not deleted or replaced since it was read.
pub fn alive<T: Resource>(object: &Stored<T>) -> Guard {
    Guard::Alive { key: object.key().to_string().into(), created: object.created }
}

/// The guard that an object did not change since it was read.
pub fn seen<T: Resource>(object: &Stored<T>) -> Guard {
    Guard::Seen { key: object.key().to_string().into(), modified: object.modified }
}

/// A generated name: the prefix, cut to the length that Kubernetes allows, and five letters that are a hash of a
/// number.
pub fn generated(begin: &str, number: u64) -> String {
    let begin: String = begin.chars().take(NAME_BEGIN_CHARS_MAX).collect();
    format!("{begin}{}", letters(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ number >> 29, 5))
}

/// The number from which an owner of this creation generates the n-th name at a revision.
pub fn attempt(created: Revision, at: Revision, n: usize) -> u64 {
    (created as u64).rotate_left(40) ^ (at as u64).rotate_left(20) ^ n as u64
}
