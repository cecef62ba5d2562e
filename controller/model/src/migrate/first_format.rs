//! Reads data in format 1, the original storage format.
//!
//! Format 1 keeps its objects under `/registry/`, as Kubernetes does. We tell them apart by the uid: Kubernetes stores
//! one in every object, while format 1 never does.

use crate::keys::{self, Kind, ObjectKey};
use crate::kv::{Error, KeyValue, Kv, Pages};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The root of the first format.
const ROOT: &str = "/registry/";

/// An object's JSON fields.
pub(super) type Fields = Map<String, Value>;

/// All kinds, owners before their dependents.
pub(super) const KINDS: [Kind; 5] = [Kind::Namespace, Kind::Node, Kind::Deployment, Kind::ReplicaSet, Kind::Pod];

/// The key of a component's election.
pub(super) fn election(component: &str) -> String {
    format!("{ROOT}_coord/election/{component}")
}

/// A node's allocation key, which the scheduler rewrites when it binds pods to the node.
pub(super) fn alloc(node: &str) -> String {
    format!("{ROOT}_coord/alloc/{node}")
}

/// The key of a zone's brake, which limits pod evictions.
pub(super) fn brake(zone: &str) -> String {
    format!("{ROOT}_coord/brake/{zone}")
}

/// An object of the first format.
pub(super) struct OldObject {
    /// The object's name, from which the new key follows.
    pub(super) key: ObjectKey,
    /// The old key and its value.
    pub(super) item: KeyValue,
    /// The parsed value.
    pub(super) fields: Fields,
}

/// The data of the first format.
#[derive(Default)]
pub(super) struct OldData {
    pub(super) cluster_id: u64,
    /// The objects, owners before their dependents.
    pub(super) objects: Vec<OldObject>,
    /// Heartbeats by the nodes' names.
    pub(super) heartbeats: BTreeMap<String, KeyValue>,
    /// The number of objects of other programs, mostly Kubernetes.
    pub(super) foreign_count: usize,
    /// The keys that cannot be parsed, with the reason.
    pub(super) unreadable: BTreeMap<String, String>,
}

/// Which program has written a value under the old root.
enum Origin {
    Own(Fields),
    Foreign,
    /// The value is not a valid object. Contains the reason.
    Unreadable(String),
}

fn origin(value: &[u8]) -> Origin {
    // Kubernetes' protobuf and its encrypted objects begin with these bytes.
    if value.starts_with(b"k8s") {
        return Origin::Foreign;
    }

    let fields = match serde_json::from_slice(value) {
        Ok(Value::Object(fields)) => fields,
        Ok(_) => return Origin::Unreadable("it is no JSON object".to_owned()),
        Err(error) => return Origin::Unreadable(format!("it is no JSON: {error}")),
    };

    let has_uid = match fields.get("metadata") {
        None | Some(Value::Null) => false,
        Some(Value::Object(meta)) => meta.get("uid").is_some_and(|uid| !uid.is_null() && uid != ""),
        Some(_) => return Origin::Unreadable("its metadata is no JSON object".to_owned()),
    };
    if has_uid { Origin::Foreign } else { Origin::Own(fields) }
}

/// Converts a key of format 1 to the current format. Returns `None` if it is not the key of an object.
fn new_key(old: &[u8]) -> Option<ObjectKey> {
    let rest = old.strip_prefix(ROOT.as_bytes())?;
    ObjectKey::parse(&[keys::ROOT.as_bytes(), rest].concat())
}

fn prefix(kind: Kind) -> String {
    format!("{ROOT}{}/", kind.resource())
}

/// The key of one of the control plane's own objects, if the store has any in the first format.
pub(crate) async fn find_any_object<K: Kv>(kv: &K) -> Result<Option<String>, Error> {
    for kind in KINDS {
        let mut pages = Pages::new(kv, &prefix(kind));
        while let Some(page) = pages.next().await? {
            for item in &page.items {
                if new_key(&item.key).is_some() && matches!(origin(&item.value), Origin::Own(_)) {
                    return Ok(Some(String::from_utf8_lossy(&item.key).into_owned()));
                }
            }
        }
    }
    Ok(None)
}

/// Reads the data of the first format.
///
/// # Errors
///
/// After [`Error::Compacted`] the caller has to start again.
pub(super) async fn read<K: Kv>(kv: &K) -> Result<OldData, Error> {
    let mut old = OldData::default();
    for kind in KINDS {
        let mut pages = Pages::new(kv, &prefix(kind));
        while let Some(page) = pages.next().await? {
            old.cluster_id = page.cluster_id;
            for item in page.items {
                old.add(item);
            }
        }
    }

    let heartbeat_prefix = format!("{ROOT}_coord/node/");
    let mut pages = Pages::new(kv, &heartbeat_prefix);
    while let Some(page) = pages.next().await? {
        for item in page.items {
            let node = String::from_utf8_lossy(&item.key[heartbeat_prefix.len()..]).into_owned();
            old.heartbeats.insert(node, item);
        }
    }
    Ok(old)
}

impl OldData {
    /// Classifies a stored value as our own object, another program's object or unreadable, and records it.
    fn add(&mut self, item: KeyValue) {
        match (origin(&item.value), new_key(&item.key)) {
            (Origin::Own(fields), Some(key)) => self.objects.push(OldObject { key, item, fields }),
            (Origin::Own(_), None) => self.add_unreadable(&item, "its key is of no object".to_owned()),
            (Origin::Unreadable(why), _) => self.add_unreadable(&item, why),
            (Origin::Foreign, _) => self.foreign_count += 1,
        }
    }

    fn add_unreadable(&mut self, item: &KeyValue, why: String) {
        self.unreadable.insert(String::from_utf8_lossy(&item.key).into_owned(), why);
    }
}
