//! The garbage collector, for objects of every kind. It has three jobs:
//!
//! - It deletes objects whose owners are gone.
//! - It does the work of Kubernetes' own finalizers: it orphans or awaits dependents, empties CRDs, and lets unused
//!   claims and volumes go.
//! - It removes the [stamps] of workloads that are gone.
//!
//! # Stale caches and crashes
//!
//! The cache has all kinds at one revision, so an owner that is missing there is gone, and not merely late. Uids are
//! never reused, so the owner cannot come back, and needs no guard. Each write guards the version of its object, so an
//! object that was adopted meanwhile is not deleted. A finalizer is removed last, so its work goes on after a crash.

use super::fields::OWNERS;
use super::volumes::{ephemeral_claim_name, ephemeral_volumes};
use super::{Now, Plan};
use mechi_model::cache::{Any, Cache};
use mechi_model::finalize::{batch, delete_resources, has_resources, waits_for, without_finalizer};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::ORPHANS_BATCH_MAX;
use mechi_model::rules::delete::{CLEANUP, FOREGROUND, ORPHAN};
use mechi_model::rules::resources::{CLAIMS, DEFINITIONS, VOLUMES};
use mechi_model::types::meta::{ObjectMeta, OwnerReference};
use mechi_model::types::pod::Pod;
use mechi_model::{stamps, writes};

/// The finalizer of a claim that pods may still use.
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";

/// The finalizer of a volume that may still be bound.
const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";

/// Reconciles an object: its finalizers if it is terminating, and otherwise its owners.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    super::reconciler::recorded(cache, now, |cache| decide(cache, key, now)).0
}

pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    if key.resource() == stamps::SUBJECT_RESOURCE {
        return Plan::writing(remove_stamps(cache, key.name()));
    }

    // The owners and finalizers of an object that cannot be parsed are unknown.
    let Some(object) = cache.any(key) else { return Plan::default() };
    let Some(meta) = object.meta() else { return Plan::default() };

    let subject = Subject { cache, now, key, object, meta };
    Plan::writing(if meta.is_terminating() { subject.run_finalizers() } else { subject.handle_lost_owners() })
}

fn remove_stamps(cache: &Cache, uid: &str) -> Option<Txn> {
    if cache.has_workload(uid) {
        return None;
    }
    let existing = [stamps::members(uid), stamps::readiness(uid)].into_iter().filter(|stamp| cache.stamp(stamp) > 0);
    Some(existing.fold(Txn::new(), Txn::delete)).filter(|txn| !txn.is_empty())
}

/// The object that is reconciled.
struct Subject<'a> {
    cache: &'a Cache,
    now: Now,
    key: &'a ObjectKey,
    object: Any<'a>,
    meta: &'a ObjectMeta,
}

/// How far the work of a finalizer has come.
enum Progress {
    /// The finalizer can be removed.
    Done,
    /// This is the next step of the work.
    Step(Txn),
    /// There is nothing to do until another object changes.
    Wait,
}

/// Finalizers.
impl Subject<'_> {
    /// Plans one transaction, for the first finalizer that can make progress.
    fn run_finalizers(&self) -> Option<Txn> {
        self.meta.finalizers.iter().find_map(|finalizer| match self.progress_of(finalizer) {
            Progress::Done => without_finalizer(self.cache, self.key, finalizer),
            Progress::Step(txn) => Some(txn),
            Progress::Wait => None,
        })
    }

    fn progress_of(&self, finalizer: &str) -> Progress {
        match (finalizer, self.key.resource()) {
            (ORPHAN, _) => self.orphan_dependents(),
            (FOREGROUND, _) => self.await_dependents(),
            (CLEANUP, DEFINITIONS) => self.delete_crd_resources(),
            (CLAIM_PROTECTION, CLAIMS) => self.protect_claim(),
            (VOLUME_PROTECTION, VOLUMES) => self.protect_volume(),
            // The finalizer belongs to another controller.
            _ => Progress::Wait,
        }
    }

    /// Removes the references to the object from some of its dependents.
    fn orphan_dependents(&self) -> Progress {
        let uid = self.meta.uid.as_str();
        let dependents = self.cache.any_dependents(uid);
        let edits = dependents.filter_map(|(key, dependent)| remove_owners(key, dependent, &[uid]));
        batch(edits.take(ORPHANS_BATCH_MAX)).map_or(Progress::Done, Progress::Step)
    }

    /// Waits until the dependents with `blockOwnerDeletion` are gone, and all other dependents are at least
    /// terminating. Each dependent is deleted by its own reconcile.
    fn await_dependents(&self) -> Progress {
        for (key, dependent) in self.cache.any_dependents(&self.meta.uid) {
            let Some(dependent) = dependent.meta() else { continue };

            for reference in dependent.owner_references.iter().filter(|reference| reference.uid == self.meta.uid) {
                // A reference may match this object's uid but not its name, kind or namespace.
                let names_object = self.cache.owner_key(reference, key.namespace()).as_ref() == Some(self.key);
                if reference.block_owner_deletion || (names_object && is_collectable(self.cache, key, dependent)) {
                    return Progress::Wait;
                }
            }
        }
        Progress::Done
    }

    /// Deletes the custom resources of a CRD, and then waits for their dependents. Without the CRD, the collector could
    /// not look up the owners of these dependents, and would never delete them.
    fn delete_crd_resources(&self) -> Progress {
        if has_resources(self.cache, self.key) {
            return delete_resources(self.cache, self.key, self.now).map_or(Progress::Wait, Progress::Step);
        }

        for (key, object) in self.cache.everything() {
            let Some(meta) = object.meta() else { continue };
            let references = meta.owner_references.iter();
            let mut owners = references.filter_map(|reference| self.cache.owner_key(reference, key.namespace()));
            if owners.any(|owner| owner.resource() == self.key.name()) && is_collectable(self.cache, key, meta) {
                return Progress::Wait;
            }
        }
        Progress::Done
    }

    /// Keeps a claim while a pod on a node uses it.
    fn protect_claim(&self) -> Progress {
        let mut pods = self.cache.in_namespace::<Pod>(self.key.namespace());
        let is_in_use = pods.any(|pod| !pod.spec.node_name.is_empty() && self.is_used_by(pod));
        if is_in_use { Progress::Wait } else { Progress::Done }
    }

    /// Whether a pod names the claim, or has it as an ephemeral volume.
    fn is_used_by(&self, pod: &Pod) -> bool {
        let name = self.key.name();
        let volumes = pod.spec.extra.get("volumes").and_then(|list| list.as_array()).map_or(&[][..], Vec::as_slice);
        if volumes.iter().any(|volume| volume.text("persistentVolumeClaim.claimName") == name) {
            return true;
        }

        // A pod that is deleted in the foreground waits for its own claims. To avoid a deadlock, it stops counting as
        // their user once its node has stopped it.
        let has_stopped = pod.metadata.is_terminating() && pod.metadata.deletion_grace_period_seconds.unwrap_or(0) == 0;
        let is_own = self.meta.controller().is_some_and(|controller| controller.uid == pod.metadata.uid);
        is_own && !has_stopped && ephemeral_volumes(pod).any(|volume| ephemeral_claim_name(pod, volume) == name)
    }

    /// Keeps a volume while it is bound.
    fn protect_volume(&self) -> Progress {
        match self.object.to_stored(self.key) {
            Some(volume) if volume.object.text("status.phase") != "Bound" => Progress::Done,
            _ => Progress::Wait,
        }
    }
}

/// What an owner means for its dependent.
enum Owner {
    /// The owner keeps the dependent.
    Present,
    /// The owner is being deleted in the foreground, and waits for the dependent to go.
    Waiting,
    Gone,
}

/// Owners.
impl Subject<'_> {
    /// Deletes the object if all of its owners are gone or waiting for it to go. If only some are, it removes the
    /// references to those owners.
    fn handle_lost_owners(&self) -> Option<Txn> {
        let mut lost_uids = Vec::new();
        let mut is_awaited = false;
        for reference in &self.meta.owner_references {
            match self.look_up_owner(reference)? {
                Owner::Present => continue,
                Owner::Waiting => is_awaited = true,
                Owner::Gone => {}
            }
            lost_uids.push(reference.uid.as_str());
        }
        if lost_uids.is_empty() {
            return None;
        }

        if lost_uids.len() < self.meta.owner_references.len() {
            return remove_owners(self.key, self.object, &lost_uids);
        }
        self.delete(is_awaited)
    }

    /// `None` if the owner's kind is unknown. As in Kubernetes, the collector then leaves the object alone, whatever
    /// its other owners are.
    fn look_up_owner(&self, reference: &OwnerReference) -> Option<Owner> {
        let key = self.cache.owner_key(reference, self.key.namespace())?;
        let Some(owner) = self.cache.lifecycle(&key) else { return Some(Owner::Gone) };
        // An owner that cannot be parsed keeps its dependents until a user has repaired or deleted it.
        let Some(meta) = owner.meta() else { return Some(Owner::Present) };

        if meta.uid != reference.uid {
            // The name belongs to another object now.
            Some(Owner::Gone)
        } else if waits_for(meta, FOREGROUND) && !waits_for(meta, ORPHAN) {
            Some(Owner::Waiting)
        } else {
            Some(Owner::Present)
        }
    }

    fn delete(&self, is_awaited: bool) -> Option<Txn> {
        // A waiting owner also waits for the dependents of its dependents.
        if is_awaited && self.cache.any_dependents(&self.meta.uid).next().is_some() {
            return self.delete_in_foreground();
        }

        // With an empty policy, the object's own finalizer decides how its dependents are deleted. Without such a
        // finalizer, the kind's default would apply, which for a Job orphans the pods. So we ask for Background.
        let has_own_policy =
            self.meta.finalizers.iter().any(|finalizer| finalizer == ORPHAN || finalizer == FOREGROUND);
        let policy = if has_own_policy { "" } else { "Background" };
        writes::delete(self.key, self.object, policy, self.now)
    }

    fn delete_in_foreground(&self) -> Option<Txn> {
        let mut stored = self.object.to_stored(self.key)?;

        // If a dependent is waiting already, the owners may form a cycle in which each waits for the next. To break the
        // cycle, this object stops blocking the deletion of its own owners.
        let mut dependents = self.cache.any_dependents(&self.meta.uid).filter_map(|(_, dependent)| dependent.meta());
        if dependents.any(|dependent| waits_for(dependent, FOREGROUND)) {
            for reference in stored.object.items_mut(OWNERS) {
                if reference.is("blockOwnerDeletion") {
                    reference.set("blockOwnerDeletion", false);
                }
            }
        }
        writes::delete_stored(self.key, &stored, "Foreground", self.now)
    }
}

/// Whether the collector would act if this object lost an owner. That requires that the object is not terminating, and
/// that the kinds of all its owners are known.
fn is_collectable(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta) -> bool {
    let can_look_up = |reference| cache.owner_key(reference, key.namespace()).is_some();
    !meta.is_terminating() && meta.owner_references.iter().all(can_look_up)
}

fn remove_owners(key: &ObjectKey, object: Any<'_>, uids: &[&str]) -> Option<Txn> {
    writes::edit(key, object, |object| writes::retain(object, OWNERS, |owner| !uids.contains(&owner.text("uid"))))
}
