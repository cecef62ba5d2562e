//! The steps of finalizers that empty a CRD or a namespace. The garbage collector and the API server share them.

use crate::Now;
use crate::cache::{Any, Cache};
use crate::keys::ObjectKey;
use crate::kv::Txn;
use crate::limits::EMPTY_BATCH_MAX;
use crate::rules::FINALIZERS;
use crate::rules::delete::{CLEANUP, FOREGROUND, ORPHAN};
use crate::rules::resources::{DEFINITIONS, find_builtin};
use crate::types::meta::ObjectMeta;
use crate::writes::{delete, edit, retain};

/// The next step of each terminating CRD, where no controllers run: dependents are not collected there.
pub fn empty_crds(cache: &Cache, now: Now) -> Vec<Txn> {
    let held = cache.any_in(DEFINITIONS, "").filter(|(_, crd)| crd.meta().is_some_and(|meta| waits_for(meta, CLEANUP)));
    let step = |key| match has_resources(cache, key) {
        true => delete_resources(cache, key, now),
        false => without_finalizer(cache, key, CLEANUP),
    };
    held.filter_map(|(key, _)| step(key)).collect()
}

/// A CRD with the name of a built-in resource has none: the objects under those keys are not its own.
pub fn has_resources(cache: &Cache, crd: &ObjectKey) -> bool {
    find_builtin(crd.name()).is_none() && cache.keys_of(crd.name()).next().is_some()
}

pub fn delete_resources(cache: &Cache, crd: &ObjectKey, now: Now) -> Option<Txn> {
    delete_all(cache.keys_of(crd.name()).filter_map(|key| Some((key, cache.any(key)?))), "", now)
}

/// Whether an object is terminating, and held by this finalizer.
pub fn waits_for(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.is_terminating() && meta.finalizers.iter().any(|own| own == finalizer)
}

/// Deletes some of the objects; `None` if that would change none. With the policy `Background`, terminating ones no
/// longer wait for their dependents.
pub fn delete_all<'a>(objects: impl Iterator<Item = (&'a ObjectKey, Any<'a>)>, policy: &str, now: Now) -> Option<Txn> {
    let is_done = |meta: &ObjectMeta| meta.is_terminating() && !waits_for(meta, FOREGROUND) && !waits_for(meta, ORPHAN);
    let live = objects.filter(|(_, object)| !object.meta().is_some_and(is_done));
    batch(live.filter_map(|(key, object)| delete(key, object, policy, now)).take(EMPTY_BATCH_MAX))
}

/// Joins as many transactions as fit into one.
pub fn batch(mut parts: impl Iterator<Item = Txn>) -> Option<Txn> {
    let mut txn = parts.next()?;
    for more in parts {
        if !txn.fits_with(&more) {
            break;
        }
        txn = txn.and(more);
    }
    Some(txn)
}

pub fn without_finalizer(cache: &Cache, key: &ObjectKey, name: &str) -> Option<Txn> {
    edit(key, cache.any(key)?, |object| retain(object, FINALIZERS, |finalizer| finalizer != name))
}
