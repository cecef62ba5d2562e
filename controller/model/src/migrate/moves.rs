//! Builds the transactions that give objects of the first format their new keys, with their old uids.

use super::first_format::{self, Fields, Found, Old};
use crate::identity::computed;
use crate::keys::{self, Kind, ObjectKey};
use crate::kv::{Error, Guard, Kv, Pages, Txn};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Where the second half of a uid begins: the creation revision of an object of the first format.
const SECOND_HALF: usize = 19;

/// For each owner the uids in the owner references of its dependents.
type References = BTreeMap<ObjectKey, BTreeSet<String>>;

/// The move of an object.
pub(super) struct Move {
    pub(super) from: String,
    pub(super) to: ObjectKey,
    pub(super) uid: String,
    /// Writes the new key and deletes the old one, if neither changed.
    pub(super) txn: Txn,
}

/// Adds an object's owner references.
fn refer(references: &mut References, namespace: &str, object: &Fields) {
    let owners = object.get("metadata").and_then(|meta| meta["ownerReferences"].as_array());
    for owner in owners.into_iter().flatten() {
        let (kind, name, uid) = (owner["kind"].as_str(), owner["name"].as_str(), owner["uid"].as_str());
        if let (Some(kind), Some(name), Some(uid)) = (kind.and_then(Kind::of_name), name, uid) {
            references.entry(ObjectKey::new(kind, namespace, name)).or_default().insert(uid.to_owned());
        }
    }
}

/// The objects under this version's root.
#[derive(Default)]
pub(super) struct Present {
    keys: BTreeSet<ObjectKey>,
    references: References,
}

/// Reads the objects under this version's root, which an interrupted migration may have moved.
pub(super) async fn present<K: Kv>(kv: &K) -> Result<Present, Error> {
    let mut present = Present::default();
    for kind in first_format::KINDS {
        let mut pages = Pages::new(kv, &kind.prefix());
        while let Some(page) = pages.next().await? {
            for item in &page.items {
                let Some(key) = ObjectKey::parse(&item.key) else { continue };
                if let Ok(object) = serde_json::from_slice(&item.value) {
                    refer(&mut present.references, key.namespace(), &object);
                }
                present.keys.insert(key);
            }
        }
    }
    Ok(present)
}

/// An object's uid: the computed one, unless its dependents have another one with the same creation revision. Then the
/// store was restored, which changed the cluster's id, and the dependents have the uid from before.
fn uid(cluster_id: u64, found: &Found, references: &References) -> String {
    let computed = computed(cluster_id, &found.item.key, found.item.created);
    match references.get(&found.key) {
        Some(named) if !named.contains(&computed) => {
            let is_of_creation = |uid: &&String| uid.get(SECOND_HALF..) == computed.get(SECOND_HALF..);
            named.iter().find(is_of_creation).cloned().unwrap_or(computed)
        }
        _ => computed,
    }
}

/// Builds the moves of all objects. Those whose new key is in use are added to `left`.
pub(super) fn plan(old: Old, present: Present, left: &mut BTreeMap<String, String>) -> Vec<Move> {
    let Present { keys: taken, mut references } = present;
    for found in &old.objects {
        refer(&mut references, found.key.namespace(), &found.fields);
    }
    let Old { cluster_id, objects, mut heartbeats, .. } = old;
    let mut moves = Vec::with_capacity(objects.len());
    for mut found in objects {
        let from = String::from_utf8_lossy(&found.item.key).into_owned();
        if taken.contains(&found.key) {
            left.insert(from, format!("there is another object at {}", found.key));
            continue;
        }
        let uid = uid(cluster_id, &found, &references);
        let meta = found.fields.entry("metadata").or_insert(Value::Null);
        if meta.is_null() {
            *meta = Value::Object(Map::new());
        }
        meta["uid"] = json!(uid);
        let (key, value) = (found.key.to_string(), Value::Object(found.fields).to_string());
        let seen = Guard::Seen { key: found.item.key.clone(), modified: found.item.modified };
        let mut txn = Txn::new().guard(seen).guard(Guard::Absent { key: key.clone().into() });
        txn = txn.put(key, value).delete(found.item.key.clone());
        if found.key.kind == Kind::Node {
            let name = found.key.name();
            txn = txn.put(keys::alloc(name), "{}").delete(first_format::coord("alloc", name));
            // The agent of the older version continues to renew the heartbeat's lease.
            if let Some(beat) = heartbeats.remove(name) {
                let seen = Guard::Seen { key: beat.key.clone(), modified: beat.modified };
                txn = txn.guard(seen).put_leased(keys::heartbeat(name), beat.value, beat.lease).delete(beat.key);
            }
        }
        moves.push(Move { from, to: found.key, uid, txn });
    }
    moves
}
