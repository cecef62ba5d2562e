//! The transactions with which controllers create, change and delete one object of any kind.

use crate::Now;
use crate::cache::{Any, Cache, ReflectorCache as _};
use crate::identity::derived;
use crate::json::Json;
use crate::keys::{BY_USER, ObjectKey};
use crate::kv::Txn;
use crate::rules::resources::{self, Resource};
use crate::rules::status::Result;
use crate::rules::write::{self, Change, Stored, unchanged};
use crate::rules::{self, delete as deletion};
use crate::types::node::Namespace;
use serde_json::{Value, json};

/// Creates an object that has its name and namespace, with the defaults and the validation that a user's gets.
///
/// - Shape: `cause` is the uid of the object that it is made for.
/// - Errors: it is invalid or too large; its namespace is terminating or gone.
pub fn create(cache: &Cache, resource: &str, mut object: Value, cause: &str, now: Now) -> Result<Txn> {
    let resource = resources::named(resource);
    object.set("apiVersion", resource.api_version());
    object.set("kind", &*resource.kind);
    rules::complete(&resource, &mut object);
    // An object that was deleted is created again from a later revision.
    let uid = derived(cause, cache.at(), now.time, &resource.key(object.namespace(), object.name()));
    let namespace = cache.get::<Namespace>("", object.namespace());
    let place = namespace.map(|found| write::Namespace { modified: found.modified, is_active: found.is_active() });
    let change = write::create(&resource, &mut object, &uid, now.time, place, &|_, _| Vec::new())?;
    // The template's author has chosen the node, as a user may for a single pod.
    let is_placed = resource.kind == "Pod" && object.has("spec.nodeName");
    change.txn(&resource, object).map(|txn| if is_placed { txn.put(BY_USER, "") } else { txn })
}

/// Changes an object without validation, so that an invalid one is collected, too. `None` if nothing changes.
pub fn edit(key: &ObjectKey, object: Any<'_>, change: impl FnOnce(&mut Value)) -> Option<Txn> {
    let (resource, old) = (Resource::of_key(key), object.to_stored(key)?);
    let mut new = old.object.clone();
    change(&mut new);
    (new != old.object).then(|| Change::of(&resource, &old, &new).txn(&resource, new).ok())?
}

/// An empty `policy` leaves the choice to the object. One that cannot be parsed is removed at once, since its
/// finalizers are unknown.
pub fn delete(key: &ObjectKey, object: Any<'_>, policy: &str, now: Now) -> Option<Txn> {
    match object.to_stored(key) {
        Some(old) => delete_stored(key, &old, policy, now),
        None => Some(unchanged(key.to_string(), object.modified()).delete(key.to_string())),
    }
}

pub fn delete_stored(key: &ObjectKey, old: &Stored, policy: &str, now: Now) -> Option<Txn> {
    let resource = Resource::of_key(key);
    let (new, change) = deletion::delete(&resource, old, &json!({"propagationPolicy": policy}), now.time).ok()?;
    change?.txn(&resource, new).ok()
}

/// Removes items of a list, and the list once it is empty.
pub fn retain(object: &mut Value, path: &str, keeps: impl Fn(&Value) -> bool) {
    let kept: Vec<Value> = object.items(path).iter().filter(|item| keeps(item)).cloned().collect();
    object.set(path, Some(kept).filter(|kept| !kept.is_empty()));
}
