//! The garbage collector, for objects of every kind. It deletes objects whose owners are gone, and does the work of
//! Kubernetes' own finalizers: it orphans or awaits dependents, empties CRDs, and releases unused volumes.

use super::{Now, Plan};
use crate::limits::FINALIZER_RECHECK_MS;
use mechi_model::cache::{Any, Cache};
use mechi_model::finalize::{batch, delete_resources, has_resources, waits_for, without_finalizer};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Guard, Txn};
use mechi_model::limits::ORPHANS_BATCH_MAX;
use mechi_model::objects::delete::{CLEANUP, FOREGROUND, ORPHAN};
use mechi_model::objects::resources::DEFINITIONS;
use mechi_model::types::meta::{ObjectMeta, OwnerReference};
use mechi_model::types::pod::Pod;
use mechi_model::writes::{delete, edit, retain};

/// The finalizer of a claim that pods may still use.
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";

/// The finalizer of a volume that may still be bound.
const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";

/// Reconciles an object: as one that a finalizer holds, and as a dependent.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let mut plan = Plan::default();
    // The owners and finalizers of an object that cannot be parsed are unknown.
    let Some((object, meta)) = cache.any(key).and_then(|object| Some((object, object.meta()?))) else { return plan };
    let mut finalizers = meta.finalizers.iter().filter(|_| meta.is_terminating());
    let step = finalizers.find_map(|finalizer| finalize(cache, key, meta, finalizer, now, &mut plan));
    plan.txns.extend(step.or_else(|| follow_owners(cache, key, object, meta, now)));
    plan
}

/// Does the next step of a finalizer's work, and at last removes it. `None` if it has to wait, or is not the collector's.
fn finalize(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, name: &str, now: Now, plan: &mut Plan) -> Option<Txn> {
    let is_needed = match (name, key.resource()) {
        (ORPHAN, _) => match orphan(cache, &meta.uid) {
            None => false,
            step => return step,
        },
        // The dependents delete themselves, and each change of one queues its owner.
        (FOREGROUND, _) if is_blocked(cache, key, &meta.uid) => return None,
        (FOREGROUND, _) => false,
        (CLEANUP, DEFINITIONS) if has_resources(cache, key) => return delete_resources(cache, key, now),
        // Once the CRD is gone, an owner of its kind cannot be looked up.
        (CLEANUP, DEFINITIONS) => has_dependents(cache, key),
        (CLAIM_PROTECTION, "persistentvolumeclaims") => is_mounted(cache, key),
        (VOLUME_PROTECTION, "persistentvolumes") => {
            cache.any(key)?.to_stored(key)?.object["status"]["phase"] == "Bound"
        }
        _ => return None,
    };
    if is_needed {
        plan.requeue_at(now.ms + FINALIZER_RECHECK_MS);
        return None;
    }
    without_finalizer(cache, key, name)
}

/// Whether an object that is not terminating still names an owner of the CRD's kind.
fn has_dependents(cache: &Cache, crd: &ObjectKey) -> bool {
    cache.everything().any(|(key, object)| {
        let owners = object.meta().filter(|meta| !meta.is_terminating()).into_iter();
        let mut keys =
            owners.flat_map(|meta| &meta.owner_references).flat_map(|one| cache.owner_key(one, key.namespace()));
        keys.any(|owner| owner.resource() == crd.name())
    })
}

fn is_mounted(cache: &Cache, claim: &ObjectKey) -> bool {
    let running = cache.in_namespace::<Pod>(claim.namespace()).filter(|pod| !pod.spec.node_name.is_empty());
    let mut volumes = running.filter_map(|pod| pod.spec.extra.get("volumes")).flat_map(|all| all.items(""));
    volumes.any(|volume| volume.text("persistentVolumeClaim.claimName") == claim.name())
}

/// Whether a foreground deletion has to wait: a dependent blocks it, or has not been deleted yet.
fn is_blocked(cache: &Cache, owner: &ObjectKey, uid: &str) -> bool {
    cache.any_dependents(uid).any(|key| {
        let Some(meta) = cache.any(key).and_then(Any::meta) else { return false };
        meta.owner_references.iter().any(|named| {
            let is_owner = named.uid == uid && cache.owner_key(named, key.namespace()).as_ref() == Some(owner);
            is_owner && (named.block_owner_deletion || !meta.is_terminating())
        })
    })
}

/// Removes an owner from some of its dependents; `None` if it has none.
fn orphan(cache: &Cache, uid: &str) -> Option<Txn> {
    let released = cache.any_dependents(uid).filter_map(|key| without_owners(key, cache.any(key)?, &[uid]));
    batch(released.take(ORPHANS_BATCH_MAX))
}

/// Deletes an object that no owner keeps, or removes the references to the owners that do not keep it.
fn follow_owners(cache: &Cache, key: &ObjectKey, object: Any<'_>, meta: &ObjectMeta, now: Now) -> Option<Txn> {
    let (mut guards, mut lost, mut is_awaited) = (Txn::new(), Vec::new(), false);
    for named in &meta.owner_references {
        match owner(cache, named, key.namespace()) {
            Owner::Keeps => continue,
            Owner::Waits => is_awaited = true,
            Owner::Gone(guard) => guards = guards.guard(guard),
        }
        lost.push(&*named.uid);
    }
    let txn = match lost.len() {
        0 => None,
        count if count < meta.owner_references.len() => without_owners(key, object, &lost),
        _ if meta.is_terminating() => None,
        _ => {
            let has_dependents = cache.any_dependents(&meta.uid).next().is_some();
            delete(key, object, if is_awaited && has_dependents { "Foreground" } else { "Background" }, now)
        }
    }?;
    // The guards are a second line of defence, so an object with more owners than they allow does without.
    Some(if txn.fits_with(&guards) { txn.and(guards) } else { txn })
}

/// What an owner means for its dependent.
enum Owner {
    Keeps,
    /// It is deleted in the foreground.
    Waits,
    /// With the guard that it is gone from the store, too.
    Gone(Guard),
}

/// An owner of an unknown kind, or one that cannot be parsed, counts as existing: its dependents stay until a user has
/// repaired or deleted it.
fn owner(cache: &Cache, named: &OwnerReference, namespace: &str) -> Owner {
    let Some(key) = cache.owner_key(named, namespace) else { return Owner::Keeps };
    let Some(found) = cache.any(&key) else { return Owner::Gone(Guard::Absent { key: key.to_string().into() }) };
    match found.meta() {
        // The name belongs to another object now.
        Some(meta) if meta.uid != named.uid => {
            Owner::Gone(Guard::Alive { key: key.to_string().into(), created: found.created() })
        }
        Some(meta) if waits_for(meta, FOREGROUND) && !waits_for(meta, ORPHAN) => Owner::Waits,
        _ => Owner::Keeps,
    }
}

fn without_owners(key: &ObjectKey, object: Any<'_>, uids: &[&str]) -> Option<Txn> {
    edit(key, object, |object| retain(object, "metadata.ownerReferences", |owner| !uids.contains(&owner.text("uid"))))
}
