//! Builds the transactions that move objects from their keys in storage format 1 to their new keys, keeping their uids.

use super::first_format::{self, Fields, OldData, OldObject};
use crate::identity::computed;
use crate::keys::{self, Kind, ObjectKey};
use crate::kv::{Error, Guard, KeyValue, Kv, Pages, Txn};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The offset of a uid's second half, which in the first format holds the object's creation revision.
const CREATION_OFFSET: usize = 19;

/// For each owner, the uids by which its dependents refer to it.
type References = BTreeMap<ObjectKey, BTreeSet<String>>;

/// The move of an object.
pub(super) struct Move {
    pub(super) from: String,
    pub(super) to: ObjectKey,
    pub(super) uid: String,
    /// Writes the new key and deletes the old one, if neither has changed.
    pub(super) txn: Txn,
}

/// The objects that are already stored in the current format.
#[derive(Default)]
pub(super) struct Migrated {
    keys: BTreeSet<ObjectKey>,
    references: References,
}

/// Plans a move for each object. If an object's new key is already in use, the object is not moved, and is recorded in
/// `skipped` with the reason.
pub(super) fn plan(mut old: OldData, migrated: Migrated, skipped: &mut BTreeMap<String, String>) -> Vec<Move> {
    let mut references = migrated.references;
    for object in &old.objects {
        add_references(&mut references, object.key.namespace(), &object.fields);
    }

    let mut moves = Vec::with_capacity(old.objects.len());
    for object in old.objects {
        let from = String::from_utf8_lossy(&object.item.key).into_owned();
        let to = object.key.clone();
        if migrated.keys.contains(&to) {
            skipped.insert(from, format!("there is another object at {to}"));
            continue;
        }

        let uid = original_uid(old.cluster_id, &object, &references);
        let mut txn = move_object(object, &uid);
        if to.kind == Kind::Node {
            txn = move_node_keys(txn, to.name(), old.heartbeats.remove(to.name()));
        }
        moves.push(Move { from, to, uid, txn });
    }
    moves
}

/// Reads the objects under this version's root, which an interrupted migration may have moved.
pub(super) async fn read_migrated<K: Kv>(kv: &K) -> Result<Migrated, Error> {
    let mut migrated = Migrated::default();
    for kind in first_format::KINDS {
        let mut pages = Pages::new(kv, &kind.prefix());
        while let Some(page) = pages.next().await? {
            for item in &page.items {
                let Some(key) = ObjectKey::parse(&item.key) else { continue };
                if let Ok(object) = serde_json::from_slice(&item.value) {
                    add_references(&mut migrated.references, key.namespace(), &object);
                }
                migrated.keys.insert(key);
            }
        }
    }
    Ok(migrated)
}

/// Notes the owner references of an object.
fn add_references(references: &mut References, namespace: &str, object: &Fields) {
    let owners = object.get("metadata").and_then(|meta| meta["ownerReferences"].as_array());
    for owner in owners.into_iter().flatten() {
        if let Some(kind) = owner["kind"].as_str().and_then(Kind::of_name)
            && let Some(name) = owner["name"].as_str()
            && let Some(uid) = owner["uid"].as_str()
        {
            references.entry(ObjectKey::new(kind, namespace, name)).or_default().insert(uid.to_owned());
        }
    }
}

/// The uid that an object had in the first format.
///
/// Format 1 computed uids from the cluster id, so a restore changed them, while dependents kept referring to the old
/// uid. We recognize an old uid by its second half, the creation revision, which a restore does not change. We then
/// keep the referenced uid, so that the dependents do not lose their owner.
fn original_uid(cluster_id: u64, object: &OldObject, references: &References) -> String {
    let computed = computed(cluster_id, &object.item.key, object.item.created);
    let Some(referenced) = references.get(&object.key) else { return computed };
    if referenced.contains(&computed) {
        return computed;
    }

    let from_before_restore =
        referenced.iter().find(|uid| uid.get(CREATION_OFFSET..) == computed.get(CREATION_OFFSET..));
    from_before_restore.cloned().unwrap_or(computed)
}

/// Builds the transaction that stores an object with its uid under the new key, and deletes the old key.
fn move_object(old: OldObject, uid: &str) -> Txn {
    let mut object = Value::Object(old.fields);
    object["metadata"]["uid"] = json!(uid);

    let new_key = old.key.to_string();
    Txn::new()
        .guard(Guard::Seen { key: old.item.key.clone(), modified: old.item.modified })
        .guard(Guard::Absent { key: new_key.clone().into() })
        .put(new_key, object.to_string())
        .delete(old.item.key)
}

/// Adds the moves of a node's allocation key and heartbeat.
fn move_node_keys(txn: Txn, node: &str, heartbeat: Option<KeyValue>) -> Txn {
    let txn = txn.put(keys::alloc(node), "{}").delete(first_format::alloc(node));
    let Some(heartbeat) = heartbeat else { return txn };

    // The heartbeat keeps its lease, because the node still runs the older version and continues to renew that lease.
    txn.guard(Guard::Seen { key: heartbeat.key.clone(), modified: heartbeat.modified })
        .put_leased(keys::heartbeat(node), heartbeat.value, heartbeat.lease)
        .delete(heartbeat.key)
}
