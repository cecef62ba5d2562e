//! The objects other than pods and nodes that decide where a pod may run: claims, volumes, classes and namespaces.

use super::super::filter::{PEERS, ROOM, STORAGE};
use super::super::profile::{Profile, Term};
use bytes::Bytes;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::KeyValue;
use mechi_model::types::fields;
use mechi_model::types::node::Namespace;
use mechi_model::types::selector::Labels;
use serde_json::Value;
use std::collections::BTreeMap;

pub(in crate::scheduler) const CLAIMS: &str = "persistentvolumeclaims";
pub(in crate::scheduler) const VOLUMES: &str = "persistentvolumes";
pub(in crate::scheduler) const STORAGE_CLASSES: &str = "storageclasses.storage.k8s.io";
pub(in crate::scheduler) const CSI_NODES: &str = "csinodes.storage.k8s.io";
pub(in crate::scheduler) const RUNTIME_CLASSES: &str = "runtimeclasses.node.k8s.io";

/// The labels of namespaces, and the other objects as they are stored: few pods need them.
#[derive(Clone, Debug, Default)]
pub(in crate::scheduler) struct Objects {
    namespaces: BTreeMap<String, Labels>,
    stored: BTreeMap<ObjectKey, KeyValue>,
}

impl Objects {
    /// The name of the object under a key of the store, if it is of a kind that is kept.
    pub(super) fn key(key: &[u8]) -> Option<ObjectKey> {
        let kept = ["namespaces", CLAIMS, VOLUMES, STORAGE_CLASSES, CSI_NODES, RUNTIME_CLASSES];
        ObjectKey::parse_any(key).filter(|key| kept.contains(&key.resource()))
    }

    /// Inserts or removes an object. Returns the kinds of changes that this is.
    pub(super) fn set(&mut self, key: ObjectKey, item: Option<KeyValue>) -> u8 {
        if key.is_other() {
            // Copied, since a slice would keep the whole page of the list in memory.
            let copy = |item: KeyValue| KeyValue {
                key: Bytes::copy_from_slice(&item.key),
                value: Bytes::copy_from_slice(&item.value),
                ..item
            };
            match item {
                Some(item) => self.stored.insert(key, copy(item)),
                None => self.stored.remove(&key),
            };
            return STORAGE;
        }
        let labels = item.and_then(|item| fields::read::<Namespace>(&item.value).ok()).map(|one| one.metadata.labels);
        let old = self.namespaces.remove(key.name());
        let is_same = old == labels;
        self.namespaces.extend(labels.map(|labels| (key.name().to_owned(), labels)));
        if is_same { 0 } else { PEERS | ROOM }
    }

    /// An object as it is stored, and as JSON, which is null if it cannot be parsed.
    pub(in crate::scheduler) fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<(&KeyValue, Value)> {
        let item = self.stored.get(&ObjectKey::of_resource(resource, namespace, name))?;
        Some((item, serde_json::from_slice(&item.value).unwrap_or_default()))
    }

    /// All objects of a resource without namespaces.
    pub(in crate::scheduler) fn all<'a>(&'a self, resource: &'a str) -> impl Iterator<Item = Value> + 'a {
        let from = self.stored.range(ObjectKey::of_resource(resource, "", "")..);
        let items = from.take_while(move |(key, _)| key.resource() == resource);
        items.filter_map(|(_, item)| serde_json::from_slice(&item.value).ok())
    }

    /// Whether a term selects a pod.
    pub(in crate::scheduler) fn selects(&self, term: &Term, pod: &Profile) -> bool {
        term.selects(&pod.namespace, &pod.labels, |name| self.namespaces.get(name))
    }
}
