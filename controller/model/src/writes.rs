//! The transactions with which controllers create, change and delete one object of any kind.

use crate::Now;
use crate::cache::{Any, Cache, ReflectorCache as _};
use crate::identity::derived;
use crate::json::Json;
use crate::keys::{BY_USER, ObjectKey};
use crate::kv::{Guard, Txn};
use crate::rules::resources::{self, Resource};
use crate::rules::status::Result;
use crate::rules::write::{self, Change, Stored, unchanged};
use crate::rules::{self, delete as deletion};
use crate::stamps::{self, Member};
use crate::types::node::Namespace;
use crate::types::resource as typed;
use serde_json::{Value, json};

/// Builds the transaction that creates an object, with the same defaults and validation as for a user's request. The
/// object must already have a name and a namespace. `reconciled_uid` is the uid of the object being reconciled, from
/// which the new uid is derived.
///
/// # Errors
///
/// Fails if the object is invalid or too large, or if its namespace is terminating or gone.
pub fn create(cache: &Cache, resource: &str, mut object: Value, reconciled_uid: &str, now: Now) -> Result<Txn> {
    let resource = resources::named(resource);
    object.set("apiVersion", resource.api_version());
    object.set("kind", &*resource.kind);
    rules::complete(&resource, &mut object);

    // The uid depends on the cache's revision, so an object that is deleted and recreated gets a different uid.
    let uid = derived(reconciled_uid, cache.at(), now.time, &resource.key(object.namespace(), object.name()));
    let namespace = cache.get::<Namespace>("", object.namespace()).map(write::Namespace::of);
    let change = write::create(&resource, &mut object, &uid, now.time, namespace, &|_, _| Vec::new())?;

    // If a new pod already has a node, a user chose it in the pod template. Mark the write as a user's, so that the
    // auditor does not judge it as a decision of the scheduler.
    let is_placed_by_user = resource.kind == "Pod" && object.has("spec.nodeName");
    let txn = change.txn(&resource, object)?;
    Ok(if is_placed_by_user { txn.put(BY_USER, "") } else { txn })
}

/// Builds the write of a struct without validation. `old` is `None` for a new object, and `new` for its removal.
///
/// # Panics
///
/// Panics if both are `None`.
pub fn put<T: typed::Resource + 'static>(old: Option<&typed::Stored<T>>, new: Option<&T>) -> Txn {
    let object = new.or(old.map(|old| &**old)).expect("a write has an object");
    let key = object.key().to_string();

    let txn = Txn::new().guard(Guard::at(key.clone().into(), old.map_or(0, |old| old.modified)));
    let txn = match new {
        Some(new) => txn.put(key, new.to_stored()),
        None => txn.delete(key),
    };
    stamps::touch(txn, old.and_then(|old| Member::of_struct(&**old)), new.and_then(Member::of_struct))
}

/// Builds an update without validation, so that the garbage collector can remove finalizers even from invalid objects.
///
/// Returns `None` if nothing changes, or if the object cannot be parsed or has become too large.
pub fn edit(key: &ObjectKey, object: Any<'_>, change: impl FnOnce(&mut Value)) -> Option<Txn> {
    let old = object.to_stored(key)?;
    let mut new = old.object.clone();
    change(&mut new);
    if new == old.object {
        return None;
    }

    let resource = Resource::of_key(key);
    Change::of(&resource, &old, &new).txn(&resource, new).ok()
}

/// Builds the deletion of a cached object; `None` if nothing changes. `policy` is the propagation policy, or empty for
/// the object's default.
///
/// An object that cannot be parsed is removed at once, since its finalizers are unknown.
pub fn delete(key: &ObjectKey, object: Any<'_>, policy: &str, now: Now) -> Option<Txn> {
    match object.to_stored(key) {
        Some(old) => delete_stored(key, &old, policy, now),
        None => Some(unchanged(key.to_string(), object.modified()).delete(key.to_string())),
    }
}

/// Builds the deletion of a parsed object; `None` if nothing changes.
pub fn delete_stored(key: &ObjectKey, old: &Stored, policy: &str, now: Now) -> Option<Txn> {
    let resource = Resource::of_key(key);
    let options = json!({"propagationPolicy": policy});
    let (new, change) = deletion::delete(&resource, old, &options, now.time).ok()?;
    change?.txn(&resource, new).ok()
}

/// Keeps the items of a list that meet a condition, and removes the list once it is empty.
pub fn retain(object: &mut Value, path: &str, keeps: impl Fn(&Value) -> bool) {
    let kept: Vec<Value> = object.items(path).iter().filter(|item| keeps(item)).cloned().collect();
    object.set(path, if kept.is_empty() { Value::Null } else { kept.into() });
}
