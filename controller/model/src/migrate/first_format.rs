//! Reads the first format of the data.
//!
//! Its root is also Kubernetes'. Kubernetes stores every object with a uid and the first format never did, which tells
//! their objects apart.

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
pub(crate) fn election(component: &str) -> String {
    coord("election", component)
}

/// A key that is not an object's: `what` is `election`, `node` (a heartbeat), `alloc` or `brake`.
pub(super) fn coord(what: &str, name: &str) -> String {
    format!("{ROOT}_coord/{what}/{name}")
}

/// An object of the first format.
pub(super) struct Found {
    /// Its name, from which the new key follows.
    pub(super) key: ObjectKey,
    /// The old key and its value.
    pub(super) item: KeyValue,
    /// The parsed value.
    pub(super) fields: Fields,
}

/// The data of the first format.
#[derive(Default)]
pub(super) struct Old {
    pub(super) cluster_id: u64,
    /// The objects, owners before their dependents.
    pub(super) objects: Vec<Found>,
    /// Heartbeats by the nodes' names.
    pub(super) heartbeats: BTreeMap<String, KeyValue>,
    /// The number of objects of other programs, mostly Kubernetes.
    pub(super) foreign: usize,
    /// Keys that cannot be parsed, with the reason.
    pub(super) unreadable: Vec<(String, String)>,
}

/// Which program an object belongs to.
enum Judged {
    Own(Fields),
    Foreign,
    Unreadable(String),
}

fn judge(value: &[u8]) -> Judged {
    // Kubernetes' protobuf and encrypted objects.
    if value.starts_with(b"k8s") {
        return Judged::Foreign;
    }
    let fields = match serde_json::from_slice(value) {
        Ok(Value::Object(fields)) => fields,
        Ok(_) => return Judged::Unreadable("it is no JSON object".to_owned()),
        Err(error) => return Judged::Unreadable(format!("it is no JSON: {error}")),
    };
    match fields.get("metadata") {
        None | Some(Value::Null) => Judged::Own(fields),
        Some(Value::Object(meta)) => match meta.get("uid") {
            None | Some(Value::Null) => Judged::Own(fields),
            Some(Value::String(uid)) if uid.is_empty() => Judged::Own(fields),
            Some(_) => Judged::Foreign,
        },
        Some(_) => Judged::Unreadable("its metadata is no JSON object".to_owned()),
    }
}

/// The name of an object of the first format; `None` if the key is not an object's.
fn new_key(old: &[u8]) -> Option<ObjectKey> {
    let rest = old.strip_prefix(ROOT.as_bytes())?;
    ObjectKey::parse(&[keys::ROOT.as_bytes(), rest].concat())
}

fn prefix(kind: Kind) -> String {
    format!("{ROOT}{}/", kind.resource())
}

/// The first key of the control plane's objects, if there are any.
pub(crate) async fn first<K: Kv>(kv: &K) -> Result<Option<String>, Error> {
    for kind in KINDS {
        let mut pages = Pages::new(kv, &prefix(kind));
        while let Some(page) = pages.next().await? {
            let is_own =
                |item: &&KeyValue| new_key(&item.key).is_some() && matches!(judge(&item.value), Judged::Own(_));
            if let Some(item) = page.items.iter().find(is_own) {
                return Ok(Some(String::from_utf8_lossy(&item.key).into_owned()));
            }
        }
    }
    Ok(None)
}

/// Reads the data of the first format.
///
/// - Errors: [`Error::Compacted`]; the caller has to start again.
pub(super) async fn read<K: Kv>(kv: &K) -> Result<Old, Error> {
    let mut old = Old::default();
    for kind in KINDS {
        let mut pages = Pages::new(kv, &prefix(kind));
        while let Some(page) = pages.next().await? {
            old.cluster_id = page.cluster_id;
            for item in page.items {
                let name = || String::from_utf8_lossy(&item.key).into_owned();
                match (new_key(&item.key), judge(&item.value)) {
                    (_, Judged::Foreign) => old.foreign += 1,
                    (_, Judged::Unreadable(why)) => old.unreadable.push((name(), why)),
                    (None, _) => old.unreadable.push((name(), "its key is of no object".to_owned())),
                    (Some(key), Judged::Own(fields)) => old.objects.push(Found { key, item, fields }),
                }
            }
        }
    }
    let all = coord("node", "");
    let mut pages = Pages::new(kv, &all);
    while let Some(page) = pages.next().await? {
        for item in page.items {
            let name = String::from_utf8_lossy(&item.key[all.len()..]).into_owned();
            old.heartbeats.insert(name, item);
        }
    }
    Ok(old)
}
