//! A local copy of all objects at one revision, with the indexes that reconcilers need.
//!
//! In reading order: the cache, `other` (the kinds without a struct), and `reflector` (fills it and keeps it up to date).
//!
//! Invariants: the cache has all changes of a revision or none; an object is in its indexes exactly as long as it is in
//! the cache. An object is identified by its key and its creation, so an object that replaced another of the same name
//! is a different one.

mod other;
mod reflector;

#[doc(hidden)]
pub use other::{Any, AnyChange, View};
#[allow(deprecated, reason = "programs written against version 0.1.0 use them")]
pub use reflector::{Ask, Feed};
pub use reflector::{Reflector, ReflectorCache, ReflectorCache as Mirror, Request};

use crate::keys::{Coord, Kind, ObjectKey};
use crate::kv::{Batch, KeyValue, Revision, WatchEvent};
use crate::types::node::{Namespace, Node};
use crate::types::pod::Pod;
use crate::types::resource::{Resource, Stored};
use crate::types::workload::{Deployment, ReplicaSet};
use bytes::Bytes;
use other::{Other, OtherChange};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An object of any kind.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Object {
    Namespace(Stored<Namespace>),
    Node(Stored<Node>),
    Pod(Stored<Pod>),
    ReplicaSet(Stored<ReplicaSet>),
    Deployment(Stored<Deployment>),
    /// An entry that cannot be parsed; `why` says what is wrong.
    Broken {
        created: Revision,
        modified: Revision,
        why: String,
    },
}

/// A kind whose objects an [`Object`] can hold.
pub trait Cached: Resource {
    /// The object, if it is of this kind.
    fn of(object: &Object) -> Option<&Stored<Self>>;
}

macro_rules! cached {
    ($($type:ident),*) => {
        $(impl Cached for $type {
            fn of(object: &Object) -> Option<&Stored<Self>> {
                match object {
                    Object::$type(held) => Some(held),
                    _ => None,
                }
            }
        })*

        impl Object {
            fn read(kind: Kind, cluster_id: u64, from: &KeyValue) -> Self {
                let read = match kind {
                    $(Kind::$type => Stored::<$type>::read(cluster_id, from).map(Object::$type),)*
                };
                let (created, modified) = (from.created, from.modified);
                read.unwrap_or_else(|why| Object::Broken { created, modified, why })
            }

            /// Its metadata, if it could be parsed.
            pub fn meta(&self) -> Option<&crate::types::meta::ObjectMeta> {
                match self {
                    $(Object::$type(held) => Some(&held.metadata),)*
                    Object::Broken { .. } => None,
                }
            }

            fn to_json(&self) -> Option<serde_json::Value> {
                match self {
                    $(Object::$type(held) => Some(crate::types::resource::to_json(&**held)),)*
                    Object::Broken { .. } => None,
                }
            }

            /// The revision of its creation.
            pub fn created(&self) -> Revision {
                match self {
                    $(Object::$type(held) => held.created,)*
                    Object::Broken { created, .. } => *created,
                }
            }

            /// The revision of its last change.
            pub fn modified(&self) -> Revision {
                match self {
                    $(Object::$type(held) => held.modified,)*
                    Object::Broken { modified, .. } => *modified,
                }
            }
        }
    };
}

cached!(Namespace, Node, Pod, ReplicaSet, Deployment);

/// A changed object.
#[derive(Clone, Debug)]
pub struct Change {
    /// Its key.
    pub key: ObjectKey,
    /// The old state; `None` if it did not exist.
    pub old: Option<Object>,
    /// The new state; `None` if it was deleted.
    pub new: Option<Object>,
}

/// The changes of an update.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Objects.
    pub objects: Vec<Change>,
    /// Changed keys that are not of objects: elections, heartbeats, allocations, brakes.
    pub coords: Vec<Coord>,
}

/// All objects at one revision.
#[derive(Clone, Debug, Default)]
pub struct Cache {
    cluster_id: u64,
    at: Revision,
    objects: BTreeMap<ObjectKey, Object>,
    others: BTreeMap<ObjectKey, Arc<Other>>,
    /// What the last update did to `others`. The released [`Changes`] has no place for it.
    changed_others: Vec<OtherChange>,
    coords: BTreeMap<Bytes, KeyValue>,
    /// Objects by the uid of each of their owners.
    by_owner: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// The keys of `others` by their resource.
    by_resource: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// Pods by the node that they are bound to.
    by_node: BTreeMap<String, BTreeSet<ObjectKey>>,
}

impl Cache {
    /// The id of the cluster; 0 before the first list.
    pub fn cluster(&self) -> u64 {
        self.cluster_id
    }

    /// An object of any kind.
    pub fn object(&self, key: &ObjectKey) -> Option<&Object> {
        self.objects.get(key)
    }

    /// An object of one kind; `None` also if it cannot be parsed.
    pub fn get<T: Cached>(&self, namespace: &str, name: &str) -> Option<&Stored<T>> {
        self.objects.get(&ObjectKey::new(T::KIND, namespace, name)).and_then(T::of)
    }

    /// All objects of a kind, in the order of their keys.
    pub fn all<T: Cached>(&self) -> impl Iterator<Item = &Stored<T>> {
        self.keys(T::KIND).filter_map(|(_, object)| T::of(object))
    }

    /// All objects of a kind with their keys, including those that cannot be parsed.
    pub fn keys(&self, kind: Kind) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        let first = ObjectKey::below_all(kind);
        self.objects.range(first..).take_while(move |(key, _)| key.kind == kind)
    }

    /// All objects of a kind in a namespace.
    pub fn in_namespace<T: Cached>(&self, namespace: &str) -> impl Iterator<Item = &Stored<T>> {
        self.keys_in_namespace(T::KIND, namespace).filter_map(|(_, object)| T::of(object))
    }

    /// All objects of a kind in a namespace with their keys, including those that cannot be parsed.
    pub fn keys_in_namespace(&self, kind: Kind, namespace: &str) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        let first = ObjectKey::new(kind, namespace, "");
        let namespace = namespace.to_owned();
        self.objects.range(first..).take_while(move |(key, _)| key.kind == kind && key.namespace() == namespace)
    }

    /// All objects of a kind whose owner references have this uid.
    pub fn owned_by<'a, T: Cached>(&'a self, uid: &str) -> impl Iterator<Item = &'a Stored<T>> + use<'a, T> {
        self.dependents_of(uid).filter_map(|key| self.objects.get(key).and_then(T::of))
    }

    /// The keys of all objects of a [`Kind`] whose owner references have this uid.
    pub fn dependents_of<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.any_dependents(uid).filter(|key| !key.is_other())
    }

    /// All objects of a kind that name an existing owner which was created at this revision.
    #[deprecated(note = "use `owned_by`, with the owner's uid")]
    pub fn owned<T: Cached>(&self, owner: Revision) -> impl Iterator<Item = &Stored<T>> {
        self.uids_created_at(owner).flat_map(|uid| self.owned_by(uid))
    }

    /// The keys of all objects that name an existing owner which was created at this revision.
    #[deprecated(note = "use `dependents_of`, with the owner's uid")]
    pub fn dependents(&self, owner: Revision) -> impl Iterator<Item = &ObjectKey> {
        self.uids_created_at(owner).flat_map(|uid| self.dependents_of(uid))
    }

    fn uids_created_at(&self, revision: Revision) -> impl Iterator<Item = &str> {
        let created = self.objects.values().filter(move |object| object.created() == revision);
        created.filter_map(Object::meta).map(|meta| meta.uid.as_str())
    }

    /// The pods that are bound to a node.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Stored<Pod>> {
        let keys = self.by_node.get(node).into_iter().flatten();
        keys.filter_map(|key| self.objects.get(key).and_then(Pod::of))
    }

    /// A key that is not of an object: an election, a heartbeat, an allocation or a brake.
    pub fn coord(&self, key: &str) -> Option<&KeyValue> {
        self.coords.get(key.as_bytes())
    }

    fn put(&mut self, key: ObjectKey, new: Object, changes: &mut Changes) {
        let old = self.objects.insert(key.clone(), new.clone());
        self.index(&key, old.as_ref(), false);
        self.index(&key, Some(&new), true);
        changes.objects.push(Change { key, old, new: Some(new) });
    }

    fn remove(&mut self, key: ObjectKey, changes: &mut Changes) {
        if let Some(old) = self.objects.remove(&key) {
            self.index(&key, Some(&old), false);
            changes.objects.push(Change { key, old: Some(old), new: None });
        }
    }

    fn put_coord(&mut self, now: KeyValue, changes: &mut Changes) {
        if let Some(coord) = Coord::parse(&now.key) {
            self.coords.insert(now.key.clone(), now);
            changes.coords.push(coord);
        }
    }

    fn remove_coord(&mut self, key: &Bytes, changes: &mut Changes) {
        if self.coords.remove(key).is_some() {
            changes.coords.extend(Coord::parse(key));
        }
    }

    /// Adds an object to its indexes, or removes it.
    fn index(&mut self, key: &ObjectKey, object: Option<&Object>, enter: bool) {
        let Some(object) = object else { return };
        let owners = object.meta().into_iter().flat_map(|meta| &meta.owner_references);
        for owner in owners {
            change(&mut self.by_owner, owner.uid.clone(), key, enter);
        }
        if let Some(pod) = Pod::of(object)
            && !pod.spec.node_name.is_empty()
        {
            change(&mut self.by_node, pod.spec.node_name.clone(), key, enter);
        }
    }
}

/// The pages of an unfinished list.
#[derive(Debug, Default)]
pub struct Staged {
    objects: Vec<(ObjectKey, Object)>,
    others: BTreeMap<ObjectKey, Arc<Other>>,
    coords: Vec<KeyValue>,
}

impl ReflectorCache for Cache {
    type Changes = Changes;
    type Staged = Staged;

    fn at(&self) -> Revision {
        self.at
    }

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    fn stage(&self, staged: &mut Staged, cluster_id: u64, page: Vec<KeyValue>) {
        for item in page {
            match ObjectKey::parse(&item.key) {
                Some(key) => {
                    let known = self.objects.get(&key).filter(|_| cluster_id == self.cluster_id);
                    let known = known.filter(|known| known.modified() == item.modified);
                    // An unchanged object is shared, not parsed again.
                    let object = known.cloned().unwrap_or_else(|| Object::read(key.kind, cluster_id, &item));
                    staged.objects.push((key, object));
                }
                None => match ObjectKey::parse_other(&item.key) {
                    Some(key) => {
                        let known = self.others.get(&key).filter(|_| cluster_id == self.cluster_id);
                        let known = known.filter(|known| Any::Other(known).modified() == item.modified);
                        let other = known.cloned().unwrap_or_else(|| Other::read(&key, &item));
                        staged.others.insert(key, other);
                    }
                    None => staged.coords.push(item),
                },
            }
        }
    }

    fn replace(&mut self, staged: Staged, cluster_id: u64, at: Revision) -> Changes {
        let mut changes = Changes::default();
        let is_other = self.cluster_id != cluster_id;
        self.cluster_id = cluster_id;
        let mut deleted: BTreeMap<ObjectKey, Revision> =
            self.objects.iter().map(|(key, object)| (key.clone(), object.modified())).collect();
        let mut deleted_coords: BTreeMap<Bytes, Revision> =
            self.coords.iter().map(|(key, now)| (key.clone(), now.modified)).collect();
        // Revisions of another cluster cannot be compared.
        let is_known = |known: Option<Revision>, modified| known == Some(modified) && !is_other;
        for (key, object) in staged.objects {
            if !is_known(deleted.remove(&key), object.modified()) {
                self.put(key, object, &mut changes);
            }
        }
        self.changed_others = Vec::new();
        let gone: Vec<ObjectKey> = self.others.keys().filter(|key| !staged.others.contains_key(key)).cloned().collect();
        gone.into_iter().for_each(|key| self.set_other(key, None));
        for (key, other) in staged.others {
            if !is_known(self.any(&key).map(Any::modified), Any::Other(&other).modified()) {
                self.set_other(key, Some(other));
            }
        }
        for item in staged.coords {
            if !is_known(deleted_coords.remove(&item.key), item.modified) {
                self.put_coord(item, &mut changes);
            }
        }
        deleted.into_keys().for_each(|key| self.remove(key, &mut changes));
        deleted_coords.into_keys().for_each(|key| self.remove_coord(&key, &mut changes));
        self.at = at;
        changes
    }

    fn apply(&mut self, batch: Batch) -> Changes {
        let mut changes = Changes::default();
        self.changed_others = Vec::new();
        for event in batch.events {
            // A new watch may repeat known events.
            if event.revision() <= self.at {
                continue;
            }
            let key = ObjectKey::parse(event.key());
            if let Some(key) = key.is_none().then(|| ObjectKey::parse_other(event.key())).flatten() {
                let new = if let WatchEvent::Put(now) = &event { Some(Other::read(&key, now)) } else { None };
                self.set_other(key, new);
                continue;
            }
            match (event, key) {
                (WatchEvent::Put(now), Some(key)) => {
                    let object = Object::read(key.kind, self.cluster_id, &now);
                    self.put(key, object, &mut changes);
                }
                (WatchEvent::Put(now), None) => self.put_coord(now, &mut changes),
                (WatchEvent::Delete { .. }, Some(key)) => self.remove(key, &mut changes),
                (WatchEvent::Delete { key, .. }, None) => self.remove_coord(&key, &mut changes),
            }
        }
        self.at = self.at.max(batch.through);
        changes
    }
}

fn change<K: Ord>(index: &mut BTreeMap<K, BTreeSet<ObjectKey>>, under: K, key: &ObjectKey, enter: bool) {
    let keys = index.entry(under);
    if enter {
        keys.or_default().insert(key.clone());
    } else if let std::collections::btree_map::Entry::Occupied(mut keys) = keys {
        keys.get_mut().remove(key);
        if keys.get().is_empty() {
            keys.remove();
        }
    }
}

#[cfg(test)]
mod tests;
