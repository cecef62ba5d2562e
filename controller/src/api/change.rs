//! Builds the transaction that creates, updates or deletes an object that was read.
//!
//! Each transaction guards everything that it was computed from. So no object is created in a terminating namespace or
//! for an owner that is gone, and no update overwrites one that its author has not seen.

use super::defaults::Defaults;
use super::status::{FieldError, Status};
use super::validate::Validate;
use crate::digest::letters;
use crate::keys::{self, Kind, ObjectKey};
use crate::kv::{Guard, Revision, Txn};
use crate::limits::{NAME_BEGIN_CHARS_MAX, OBJECT_BYTES_MAX};
use crate::types::meta::ObjectMeta;
use crate::types::node::{Namespace, Node};
use crate::types::pod::Pod;
use crate::types::resource::{Resource, Stored};
use crate::types::time::Time;
use crate::types::workload::{Deployment, ReplicaSet};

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
        let meta = self.meta_mut();
        meta.deletion_timestamp.get_or_insert(Time(now.0 + grace.unwrap_or(0)));
        meta.deletion_grace_period_seconds = Some(grace.unwrap_or(0));
        !meta.finalizers.is_empty()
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

    fn begin_deletion(&mut self, grace: Option<i64>, now: Time) -> bool {
        let own = self.spec.termination_grace_period_seconds.unwrap_or(30);
        let grace = grace.unwrap_or(own).max(0);
        // Without a node there are no containers to stop.
        let runs = !self.spec.node_name.is_empty() && !self.has_ended() && grace > 0;
        let meta = &mut self.metadata;
        let until = Time(now.0 + if runs { grace } else { 0 });
        // Another deletion may shorten the time, and never extends it.
        meta.deletion_timestamp = Some(meta.deletion_timestamp.map_or(until, |earlier| earlier.min(until)));
        let left = meta.deletion_grace_period_seconds.map_or(grace, |left| left.min(grace));
        meta.deletion_grace_period_seconds = Some(if runs { left } else { 0 });
        runs || !meta.finalizers.is_empty()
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

    fn begin_deletion(&mut self, _: Option<i64>, now: Time) -> bool {
        self.metadata.deletion_timestamp.get_or_insert(now);
        "Terminating".clone_into(&mut self.status.phase);
        !self.spec.finalizers.is_empty() || !self.metadata.finalizers.is_empty()
    }
}

impl Rules for Node {
    spec_and_status!();

    /// A node registers with its status: its capacity is there.
    fn clear_status(&mut self) {}

    /// Rewrites the node's allocation key, so that binds which were computed from an older state of the node are
    /// refused.
    fn add_related_writes(&self, txn: Txn) -> Txn {
        txn.put(keys::alloc(&self.metadata.name), "{}")
    }
}

fn checked<T: Rules>(object: &T, errors: &[FieldError]) -> Result<(), Status> {
    if errors.is_empty() {
        let bytes = object.to_stored().len();
        if bytes > OBJECT_BYTES_MAX {
            let why = format!("the object has {bytes} bytes, and may have {OBJECT_BYTES_MAX} at most");
            return Err(Status::too_large(why));
        }
        return Ok(());
    }
    Err(Status::invalid(&object.key(), errors))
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
    let meta = object.meta_mut();
    if !T::KIND.is_namespaced() {
        meta.namespace.clear();
    }
    meta.uid = uid;
    (meta.creation_timestamp, meta.generation) = (Some(now), 1);
    (meta.deletion_timestamp, meta.deletion_grace_period_seconds) = (None, None);
    object.clear_status();
    object.fill_in();
    let key = object.key();
    let mut errors = object.check();
    errors.extend(object.check_new());
    checked(&object, &errors)?;
    let mut txn = Txn::new().guard(Guard::Absent { key: key.to_string().into() });
    if T::KIND.is_namespaced() {
        let room = ObjectKey::new(Kind::Namespace, "", key.namespace());
        let Some(namespace) = namespace else {
            return Err(Status::not_found(&room));
        };
        if !namespace.is_active() {
            return Err(Status::terminating(&key));
        }
        txn = txn.guard(Guard::Seen { key: room.to_string().into(), modified: namespace.modified });
    }
    let txn = guard_owners(&key, object.meta(), owners, txn)?;
    let txn = object.add_related_writes(txn.put(key.to_string(), object.to_stored()));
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
pub fn update<T: Rules>(old: &Stored<T>, mut new: T, scope: UpdateScope) -> Result<Option<Txn>, Status> {
    if scope == UpdateScope::Status {
        let mut object = old.to_object();
        object.keep_status(&new);
        new = object;
    } else {
        new.keep_status(old);
    }
    let (uid, version) = (old.meta().uid.clone(), old.meta().resource_version.clone());
    let meta = new.meta_mut();
    (meta.uid, meta.resource_version) = (uid, version);
    meta.generation = old.meta().generation;
    if scope == UpdateScope::Spec {
        meta.deletion_grace_period_seconds = old.meta().deletion_grace_period_seconds;
        new.fill_in();
        checked(&new, &new.check_update(old))?;
        if new.spec_differs(old) {
            new.meta_mut().generation += 1;
        }
    }
    let key = new.key().to_string();
    let txn = Txn::new().guard(Guard::Seen { key: key.clone().into(), modified: old.modified });
    // An update that removes the last finalizer of a terminating object deletes it.
    let stays = |object: &T| object.clone_object().begin_deletion(None, Time(0));
    if old.meta().is_terminating() && stays(old) && !stays(&new) {
        return Ok(Some(new.add_related_writes(txn.delete(key))));
    }
    let stored = new.to_stored();
    if stored == old.to_stored() {
        return Ok(None);
    }
    let txn = txn.put(key, stored);
    // A node's status that leaves its allocatable resources as they are must not refuse binds that are in flight.
    Ok(Some(if scope == UpdateScope::Spec || room_differs(&new, old) { new.add_related_writes(txn) } else { txn }))
}

/// Whether a node's allocatable resources differ.
fn room_differs<T: Rules>(new: &T, old: &Stored<T>) -> bool {
    let allocatable = |object: &T| {
        let object = serde_json::to_value(object).unwrap_or_default();
        object.pointer("/status/allocatable").cloned()
    };
    T::KIND == Kind::Node && allocatable(new) != allocatable(old)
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

/// The finalizer of an object whose dependents stay: the garbage collector first removes them from their owner.
pub const ORPHAN: &str = "orphan";

/// Builds the transaction that deletes an object that was read. The object stays, terminating, until its node has
/// stopped it and its finalizers are removed. `None` if it is terminating already and nothing changes.
///
/// - Errors: a precondition does not hold.
pub fn delete<T: Rules>(old: &Stored<T>, how: &Deletion, now: Time) -> Result<Option<Txn>, Status> {
    let meta = old.meta();
    if !how.means(&meta.uid, &meta.resource_version) {
        return Err(Status::conflict(&old.key()));
    }
    let key = old.key().to_string();
    let txn = Txn::new().guard(Guard::Seen { key: key.clone().into(), modified: old.modified });
    let mut object = old.to_object();
    if how.orphans && !meta.is_terminating() && !meta.finalizers.iter().any(|finalizer| finalizer == ORPHAN) {
        object.meta_mut().finalizers.push(ORPHAN.to_owned());
    }
    if !object.begin_deletion(how.grace, now) {
        return Ok(Some(object.add_related_writes(txn.delete(key))));
    }
    let stored = object.to_stored();
    Ok((stored != old.to_stored()).then(|| object.add_related_writes(txn.put(key, stored))))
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
