//! Deletes the contents of a terminating CRD or namespace, step by step. Used by the garbage collector and the API
//! server.
//!
//! Each step is one transaction that is computed from a cache, and guards the objects that it changes. The caller
//! repeats the steps until no object is left, and then removes the finalizer.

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

/// Builds the next cleanup transaction for each terminating CRD, for an API server that runs without controllers. The
/// dependents of the custom resources are not deleted.
pub fn empty_crds(cache: &Cache, now: Now) -> Vec<Txn> {
    let mut steps = Vec::new();
    for (key, crd) in cache.any_in(DEFINITIONS, "") {
        if !crd.meta().is_some_and(|meta| waits_for(meta, CLEANUP)) {
            continue;
        }
        let step = if has_resources(cache, key) {
            delete_resources(cache, key, now)
        } else {
            without_finalizer(cache, key, CLEANUP)
        };
        if let Some(step) = step {
            steps.push(step);
        }
    }
    steps
}

/// Whether a CRD has custom resources.
///
/// Always false for a CRD that is named like a built-in resource: the objects stored under that name are built-in
/// objects, and must not be deleted with the CRD.
pub fn has_resources(cache: &Cache, crd: &ObjectKey) -> bool {
    find_builtin(crd.name()).is_none() && cache.keys_of(crd.name()).next().is_some()
}

/// Builds the transaction that deletes the next batch of a CRD's custom resources.
pub fn delete_resources(cache: &Cache, crd: &ObjectKey, now: Now) -> Option<Txn> {
    let resources = cache.of_resource(crd.name());
    delete_all(resources, "", now)
}

/// Whether an object is terminating, and held by this finalizer.
pub fn waits_for(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.is_terminating() && meta.finalizers.iter().any(|name| name == finalizer)
}

/// Builds the transaction that deletes the next batch of these objects; `None` if it would change no object.
///
/// `policy` is the propagation policy, or empty for the default. Terminating objects are skipped unless they are
/// waiting for their dependents: deleting them again with the policy `Background` ends the wait.
pub fn delete_all<'a>(objects: impl Iterator<Item = (&'a ObjectKey, Any<'a>)>, policy: &str, now: Now) -> Option<Txn> {
    let waits_for_dependents = |meta: &ObjectMeta| waits_for(meta, FOREGROUND) || waits_for(meta, ORPHAN);
    let needs_deletion = |meta: &ObjectMeta| !meta.is_terminating() || waits_for_dependents(meta);

    let remaining = objects.filter(|(_, object)| object.meta().is_none_or(needs_deletion));
    let deletions = remaining.filter_map(|(key, object)| delete(key, object, policy, now));
    batch(deletions.take(EMPTY_BATCH_MAX))
}

/// Merges transactions in order, until the next one would exceed the store's limits for a single transaction.
pub fn batch(mut parts: impl Iterator<Item = Txn>) -> Option<Txn> {
    let mut txn = parts.next()?;
    for part in parts {
        if !txn.fits_with(&part) {
            break;
        }
        txn = txn.and(part);
    }
    Some(txn)
}

/// Builds the transaction that removes a finalizer from an object.
pub fn without_finalizer(cache: &Cache, key: &ObjectKey, name: &str) -> Option<Txn> {
    edit(key, cache.any(key)?, |object| retain(object, FINALIZERS, |finalizer| finalizer != name))
}
