//! The objects other than pods and nodes that decide where a pod may run: claims, volumes, classes and namespaces.

use super::state::detached;
use crate::scheduler::filter::{PEERS, ROOM, STORAGE};
use crate::scheduler::profile::{Profile, Term};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::KeyValue;
use mechi_model::rules::resources::{CLAIMS, STORAGE_CLASSES, VOLUMES};
use mechi_model::types::fields;
use mechi_model::types::node::Namespace;
use mechi_model::types::selector::Labels;
use serde_json::Value;
use std::collections::BTreeMap;

pub(in crate::scheduler) const CSI_NODES: &str = "csinodes.storage.k8s.io";
pub(in crate::scheduler) const RUNTIME_CLASSES: &str = "runtimeclasses.node.k8s.io";

#[derive(Clone, Debug, Default)]
pub(in crate::scheduler) struct Objects {
    namespace_labels: BTreeMap<String, Labels>,
    /// The other objects. Few pods need them, so they are parsed only when they are read.
    stored: BTreeMap<ObjectKey, KeyValue>,
}

impl Objects {
    /// Parses a key of the store, if it is of a kind that is kept here.
    pub(super) fn key(key: &[u8]) -> Option<ObjectKey> {
        let kept = ["namespaces", CLAIMS, VOLUMES, STORAGE_CLASSES, CSI_NODES, RUNTIME_CLASSES];
        ObjectKey::parse_any(key).filter(|key| kept.contains(&key.resource()))
    }

    /// Inserts an object, or with `None` removes it. Returns the kinds of changes that result, as a bit set that
    /// decides which unschedulable pods are tried again.
    pub(super) fn set(&mut self, key: ObjectKey, stored: Option<&KeyValue>) -> u8 {
        if key.resource() == "namespaces" {
            return self.set_namespace(key.name(), stored);
        }

        match stored {
            Some(stored) => self.stored.insert(key, detached(stored)),
            None => self.stored.remove(&key),
        };
        STORAGE
    }

    fn set_namespace(&mut self, name: &str, stored: Option<&KeyValue>) -> u8 {
        let namespace = stored.and_then(|stored| fields::read::<Namespace>(&stored.value).ok());
        let labels = namespace.map(|namespace| namespace.metadata.labels);
        if labels.as_ref() == self.namespace_labels.get(name) {
            return 0;
        }

        match labels {
            Some(labels) => self.namespace_labels.insert(name.to_owned(), labels),
            None => self.namespace_labels.remove(name),
        };
        // Affinity terms can select namespaces by label, so they may now match different pods. That can satisfy an
        // affinity or lift an anti-affinity.
        PEERS | ROOM
    }

    /// An object as it is stored, and as JSON, which is null if it cannot be parsed.
    pub(in crate::scheduler) fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<(&KeyValue, Value)> {
        let stored = self.stored.get(&ObjectKey::of_resource(resource, namespace, name))?;
        Some((stored, serde_json::from_slice(&stored.value).unwrap_or_default()))
    }

    /// All objects of a cluster-scoped resource.
    pub(in crate::scheduler) fn all<'a>(&'a self, resource: &'a str) -> impl Iterator<Item = Value> + 'a {
        self.stored
            .range(ObjectKey::of_resource(resource, "", "")..)
            .take_while(move |(key, _)| key.resource() == resource)
            .filter_map(|(_, stored)| serde_json::from_slice(&stored.value).ok())
    }

    /// Whether a term selects a pod.
    pub(in crate::scheduler) fn selects(&self, term: &Term, pod: &Profile) -> bool {
        term.selects(&pod.namespace, &pod.labels, |name| self.namespace_labels.get(name))
    }
}
