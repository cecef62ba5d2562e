//! The garbage collector, for objects of every kind. It deletes objects whose owners are gone, and does the work of
//! Kubernetes' own finalizers: it orphans or awaits dependents, empties CRDs, and releases unused volumes.

use super::step::OWNERS;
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
use mechi_model::writes::{delete, delete_stored, edit, retain};

/// The finalizer of a claim that pods may still use.
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";

/// The finalizer of a volume that may still be bound.
const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";

/// Reconciles an object: as one that a finalizer holds, and as a dependent.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let mut plan = Plan::default();
    // The owners and finalizers of an object that cannot be parsed are unknown.
    let Some((object, meta)) = cache.any(key).and_then(|object| Some((object, object.meta()?))) else { return plan };
    let step = match meta.is_terminating() {
        true => meta.finalizers.iter().find_map(|finalizer| finalize(cache, key, meta, finalizer, now, &mut plan)),
        false => follow_owners(cache, key, object, meta, now),
    };
    plan.txns.extend(step);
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
        (FOREGROUND, _) => match blocker(cache, key, &meta.uid) {
            Some(Blocker::Dependent) => return None,
            blocker => blocker.is_some(),
        },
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

/// Whether the collector still has to act on an object that names an owner of the CRD's kind.
fn has_dependents(cache: &Cache, crd: &ObjectKey) -> bool {
    cache.everything().filter_map(|(key, object)| Some((key, object.meta()?))).any(|(key, meta)| {
        let mut keys = meta.owner_references.iter().flat_map(|one| cache.owner_key(one, key.namespace()));
        keys.any(|owner| owner.resource() == crd.name()) && follows_owners(cache, key, meta)
    })
}

/// As in Kubernetes, one owner that cannot be looked up keeps an object as it is.
fn follows_owners(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta) -> bool {
    !meta.is_terminating()
        && meta.owner_references.iter().all(|named| cache.owner_key(named, key.namespace()).is_some())
}

fn is_mounted(cache: &Cache, claim: &ObjectKey) -> bool {
    let running = cache.in_namespace::<Pod>(claim.namespace()).filter(|pod| !pod.spec.node_name.is_empty());
    let mut volumes = running.filter_map(|pod| pod.spec.extra.get("volumes")).flat_map(|all| all.items(""));
    volumes.any(|volume| volume.text("persistentVolumeClaim.claimName") == claim.name())
}

/// What a foreground deletion waits for.
enum Blocker {
    Dependent,
    /// A reference has the owner's uid with another name, kind or namespace, so its removal does not queue the owner.
    Stray,
}

/// A dependent that blocks the deletion, or one that does not and has not been deleted yet.
fn blocker(cache: &Cache, owner: &ObjectKey, uid: &str) -> Option<Blocker> {
    cache.any_dependents(uid).find_map(|key| {
        let meta = cache.any(key)?.meta()?;
        meta.owner_references.iter().filter(|named| named.uid == uid).find_map(|named| {
            match cache.owner_key(named, key.namespace()).as_ref() == Some(owner) {
                true => (named.block_owner_deletion || follows_owners(cache, key, meta)).then_some(Blocker::Dependent),
                false => named.block_owner_deletion.then_some(Blocker::Stray),
            }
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
        match owner(cache, named, key.namespace())? {
            Owner::Keeps => continue,
            Owner::Waits => is_awaited = true,
            Owner::Gone(guard) => guards = guards.guard(guard),
        }
        lost.push(&*named.uid);
    }
    let txn = match lost.len() {
        0 => None,
        count if count < meta.owner_references.len() => without_owners(key, object, &lost),
        _ if is_awaited && cache.any_dependents(&meta.uid).next().is_some() => {
            delete_in_foreground(cache, key, meta, now)
        }
        // A finalizer of the object may choose another policy; its kind may not.
        _ if meta.finalizers.iter().any(|own| own == ORPHAN || own == FOREGROUND) => delete(key, object, "", now),
        _ => delete(key, object, "Background", now),
    }?;
    // The guards are a second line of defence, so an object with more owners than they allow does without.
    Some(if txn.fits_with(&guards) { txn.and(guards) } else { txn })
}

/// If one of its dependents waits for others already, they may form a cycle: it then stops blocking its owners.
fn delete_in_foreground(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, now: Now) -> Option<Txn> {
    let mut stored = cache.any(key)?.to_stored(key)?;
    let mut dependents = cache.any_dependents(&meta.uid).filter_map(|key| cache.any(key)?.meta());
    if dependents.any(|dependent| waits_for(dependent, FOREGROUND)) {
        let blocking = stored.object.items_mut(OWNERS).iter_mut().filter(|owner| owner.is("blockOwnerDeletion"));
        blocking.for_each(|owner| owner.set("blockOwnerDeletion", false));
    }
    delete_stored(key, &stored, "Foreground", now)
}

/// What an owner means for its dependent.
enum Owner {
    Keeps,
    /// It is deleted in the foreground.
    Waits,
    /// With the guard that it is gone from the store, too.
    Gone(Guard),
}

/// `None` if it cannot be looked up. An owner that cannot be parsed counts as existing: its dependents stay until a
/// user has repaired or deleted it.
fn owner(cache: &Cache, named: &OwnerReference, namespace: &str) -> Option<Owner> {
    let key = cache.owner_key(named, namespace)?;
    let Some(found) = cache.any(&key) else { return Some(Owner::Gone(Guard::Absent { key: key.to_string().into() })) };
    Some(match found.meta() {
        // The name belongs to another object now.
        Some(meta) if meta.uid != named.uid => {
            Owner::Gone(Guard::Alive { key: key.to_string().into(), created: found.created() })
        }
        Some(meta) if waits_for(meta, FOREGROUND) && !waits_for(meta, ORPHAN) => Owner::Waits,
        _ => Owner::Keeps,
    })
}

fn without_owners(key: &ObjectKey, object: Any<'_>, uids: &[&str]) -> Option<Txn> {
    edit(key, object, |object| retain(object, OWNERS, |owner| !uids.contains(&owner.text("uid"))))
}
