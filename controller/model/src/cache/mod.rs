//! A local copy of all objects at one revision, with the indexes that reconcilers need.
//!
//! A reconciler reads many objects for each decision. Reading them from the store would be slow and would mix
//! revisions, so a [`Reflector`] keeps one [`Cache`] up to date for all reconcilers of a process. The cache may lag
//! behind the store. This is safe, because a transaction commits only if the objects that it guards are unchanged.
//!
//! # A controller for these kinds
//!
//! A controller follows the store in a cache, queues the keys of the objects that change, and reconciles each key with
//! a transaction. The cache may be stale, so the transaction guards what it was computed from. This controller gives
//! every pod a label:
//!
//! ```
//! # use mechi_model as mechi_controller;
//! use mechi_controller::api::change::{self, UpdateScope};
//! use mechi_controller::api::{self, Api, status::Status};
//! use mechi_controller::cache::{Cache, Reflector, ReflectorCache, Request};
//! use mechi_controller::keys::{Kind, ObjectKey, ROOT, prefix_end};
//! use mechi_controller::kv::{Kv, Local, Outcome, Txn, Watch};
//! use mechi_controller::queue::{Priority, Queue};
//! use mechi_controller::types::{node::Namespace, pod::Pod, time::Time};
//!
//! /// Builds the transaction that brings a pod to its desired state; `None` if it is there already, or gone.
//! fn reconcile(cache: &Cache, key: &ObjectKey) -> Result<Option<Txn>, Status> {
//!     let Some(pod) = cache.get::<Pod>(key.namespace(), key.name()) else { return Ok(None) };
//!     let mut desired = pod.to_object();
//!     desired.metadata.labels.insert("team".into(), key.namespace().into());
//!     change::update(pod, desired, UpdateScope::Spec)
//! }
//!
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! // A store in memory, with one pod.
//! let store = Local::new(1);
//! let objects = Api::new(store.clone());
//! let now = Time(1_800_000_000);
//! let is_strict = true;
//! objects.create(api::read::<Namespace>(br#"{"metadata": {"name": "shop"}}"#, is_strict)?, now).await?;
//! let pod = br#"{
//!     "metadata": {"namespace": "shop", "name": "web"},
//!     "spec": {"containers": [{"name": "web", "image": "web:1"}]}
//! }"#;
//! objects.create(api::read::<Pod>(pod, is_strict)?, now).await?;
//!
//! let mut cache = Cache::default();
//! let mut reflector = Reflector::default();
//! let mut queue = Queue::default();
//! let now_ms = 0;
//!
//! // A real controller loops for ever. This one stops when its cache shows the label.
//! while !cache.all::<Pod>().any(|pod| pod.metadata.labels.contains_key("team")) {
//!     // 1. Follow the store: first with a list, and then with a watch.
//!     let changes = match reflector.next_request(&cache) {
//!         Request::List(range) => reflector.listed(&mut cache, store.range(range).await)?.unwrap_or_default(),
//!         Request::Watch(from) => {
//!             let mut watch = store.watch(ROOT.into(), prefix_end(ROOT).into(), from).await?;
//!             reflector.watched(&mut cache, watch.next().await)?
//!         }
//!     };
//!
//!     // 2. Queue the pods that have changed.
//!     for changed in changes.objects {
//!         if changed.key.kind == Kind::Pod {
//!             queue.add(changed.key, Priority::Change);
//!         }
//!     }
//!     queue.reached(cache.at());
//!
//!     // 3. Reconcile them.
//!     while let Some(key) = queue.take(now_ms) {
//!         let Some(txn) = reconcile(&cache, &key)? else {
//!             queue.done(&key, None);
//!             continue;
//!         };
//!         match store.txn(&txn).await? {
//!             Outcome::Committed(revision) => queue.done(&key, Some(revision)),
//!             // The pod has changed since the cache saw it. The watch delivers that change, which queues it again.
//!             Outcome::Refused { .. } => queue.done(&key, None),
//!         }
//!     }
//! }
//!
//! assert_eq!(objects.get::<Pod>("shop", "web").await?.metadata.labels["team"], "shop");
//! # anyhow::Ok(()) })?;
//! # anyhow::Ok(())
//! ```
//!
//! On Mechi or etcd, replace `Local` by [`Etcd`](crate::kv::Etcd), and first call
//! [`format::check`](crate::format::check). A controller for production keeps its watch open, retries after errors, and
//! with several replicas fences its transactions by an [election](crate::elect). Restart it after you have replaced the
//! cluster, which a watch does not notice.
//!
//! # Invariants
//!
//! - The changes of one revision are applied to the cache atomically.
//! - An object is in the indexes exactly as long as it is in the cache.
//! - An object is identified by its key and its creation revision. An object that has replaced another of the same name
//!   is a different one.

mod object;
mod entry;
mod reads;
mod any;
mod update;

pub use mechi_runtime::reflector::{Reflector, ReflectorCache, Request};
pub use object::{Cached, Object};
pub use update::Staged;
#[doc(hidden)]
pub use {
    entry::{Any, AnyChange, View},
    reads::{Label, Reads},
};

use crate::keys::{Coord, Kind, ObjectKey};
use crate::kv::{KeyValue, Revision};
use crate::stamps;
use crate::types::pod::Pod;
use crate::types::resource::Stored;
use bytes::Bytes;
use entry::Entry;
use reads::{Recorder, Scope};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use update::Index;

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

/// What one update of the cache has changed.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// The changed objects whose kind is a [`Kind`].
    pub objects: Vec<Change>,
    /// The changed coordination keys, which hold the control plane's own state, such as elections and heartbeats.
    pub coords: Vec<Coord>,
}

/// A change to an object of an *other* kind: a kind without a struct or a [`Kind`] variant, such as Secret.
#[derive(Clone, Debug)]
struct OtherChange {
    key: ObjectKey,
    old: Option<Arc<Entry>>,
    new: Option<Arc<Entry>>,
}

/// All objects at one revision.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::cache::{Cache, Reflector, Request};
/// use mechi_controller::kv::{Txn, memory::Memory};
/// use mechi_controller::types::pod::Pod;
///
/// let mut store = Memory::new(1);
/// store.txn(&Txn::new().put("/mechi-control/pods/shop/web", r#"{"spec": {"nodeName": "node-0"}}"#))?;
/// store.txn(&Txn::new().put("/mechi-control/pods/shop/db", "{}"))?;
///
/// let mut cache = Cache::default();
/// let mut reflector = Reflector::default();
/// while let Request::List(range) = reflector.next_request(&cache) {
///     reflector.listed(&mut cache, store.range(&range))?;
/// }
///
/// assert_eq!(cache.get::<Pod>("shop", "web").unwrap().spec.node_name, "node-0");
/// assert_eq!(cache.in_namespace::<Pod>("shop").count(), 2);
/// assert_eq!(cache.on_node("node-0").count(), 1);
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Cache {
    /// Shared only with the recording caches of a running reconcile.
    contents: Arc<Contents>,
    recorder: Option<Recorder>,
}

#[derive(Clone, Debug, Default)]
struct Contents {
    cluster_id: u64,
    at: Revision,
    entries: BTreeMap<ObjectKey, Arc<Entry>>,
    coords: BTreeMap<Bytes, KeyValue>,
    /// The objects of other kinds that the last update changed. They are kept here because adding a field to the public
    /// [`Changes`] would break its users.
    other_changes: Vec<OtherChange>,
    /// Objects by the uid of each of their owners.
    by_owner: Index,
    /// Objects of other kinds, by resource. `entries` cannot serve this lookup, as it sorts them by namespace first.
    by_resource: Index,
    /// Pods by the node that they are bound to.
    by_node: Index,
    /// Objects without a controller, by resource and namespace.
    orphans: Index,
    /// The revision of each stamp.
    stamps: BTreeMap<Bytes, Revision>,
    /// The workloads that exist, by uid.
    workloads: Index,
    /// The uids of the workloads that the last update has removed, or whose stamps it has touched.
    unsettled_uids: BTreeSet<String>,
}

impl Cache {
    /// The id of the cluster; 0 before the first list.
    pub fn cluster(&self) -> u64 {
        self.contents.cluster_id
    }

    /// An object of any [`Kind`].
    pub fn object(&self, key: &ObjectKey) -> Option<&Object> {
        self.entry(key)?.1.object()
    }

    /// Looks up one object, and records that.
    fn entry(&self, key: &ObjectKey) -> Option<(&ObjectKey, &Entry)> {
        let found = self.contents.entries.get_key_value(key);
        self.note_object(key, found.map_or(0, |(_, entry)| entry.any().modified()));
        found.map(|(key, entry)| (key, &**entry))
    }

    /// The objects that an index has for a value. The caller records the read.
    fn indexed<'a>(
        &'a self,
        index: &'a Index,
        value: &str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Entry)> + use<'a> {
        index.get(value).map(|key| (key, &*self.contents.entries[key]))
    }

    /// An object of one kind; `None` also if it cannot be parsed.
    pub fn get<T: Cached>(&self, namespace: &str, name: &str) -> Option<&Stored<T>> {
        self.object(&ObjectKey::new(T::KIND, namespace, name)).and_then(T::of)
    }

    /// All objects of a kind, in the order of their keys.
    pub fn all<T: Cached>(&self) -> impl Iterator<Item = &Stored<T>> {
        self.keys(T::KIND).filter_map(|(_, object)| T::of(object))
    }

    /// All objects of a kind with their keys, including those that cannot be parsed.
    pub fn keys(&self, kind: Kind) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        self.note(Scope::Resource(kind.resource()));

        let from_first = self.contents.entries.range(ObjectKey::start_of_kind(kind)..);
        // Keys of other kinds use `Kind::Namespace` as a placeholder, and sort after the real namespaces. They have no
        // struct, so we stop at the first entry without one.
        from_first.take_while(move |(key, _)| key.kind == kind).map_while(|(key, entry)| Some((key, entry.object()?)))
    }

    /// All objects of a kind in a namespace.
    pub fn in_namespace<T: Cached>(&self, namespace: &str) -> impl Iterator<Item = &Stored<T>> {
        self.keys_in_namespace(T::KIND, namespace).filter_map(|(_, object)| T::of(object))
    }

    /// All objects of a kind in a namespace with their keys, including those that cannot be parsed.
    pub fn keys_in_namespace(&self, kind: Kind, namespace: &str) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        self.listed(kind.resource(), namespace, None).filter_map(|(key, entry)| Some((key, entry.object()?)))
    }

    /// All objects of a kind whose owner references have this uid.
    pub fn owned_by<'a, T: Cached>(&'a self, uid: &str) -> impl Iterator<Item = &'a Stored<T>> + use<'a, T> {
        self.any_dependents(uid).filter_map(|(_, object)| object.typed())
    }

    /// The keys of all objects of a [`Kind`] whose owner references have this uid.
    pub fn dependents_of<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.any_dependents(uid).map(|(key, _)| key).filter(|key| !key.is_other())
    }

    /// The pods that are bound to a node.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Stored<Pod>> {
        self.note(Scope::PodsOfNode(node));
        self.indexed(&self.contents.by_node, node).filter_map(|(_, entry)| entry.any().typed())
    }

    /// Looks up a coordination key, such as an election or a heartbeat. [`Coord`] lists all types.
    pub fn coord(&self, key: &str) -> Option<&KeyValue> {
        let item = self.contents.coords.get(key.as_bytes());
        if self.recorder.is_some()
            && let Some(coord) = Coord::parse(key.as_bytes())
        {
            self.note(Scope::Coord(&coord));
            self.note_key(key, item.map_or(0, |item| item.modified));
        }
        item
    }
}

#[doc(hidden)]
impl Cache {
    /// Reads all heartbeats as one list. The result tells whether a node has one.
    pub fn heartbeats(&self) -> impl Fn(&str) -> bool {
        self.note(Scope::Heartbeats);
        |node| self.contents.coords.contains_key(crate::keys::heartbeat(node).as_bytes())
    }

    /// Reads a stamp: its revision, or 0.
    pub fn stamp(&self, key: &str) -> Revision {
        let revision = self.contents.stamps.get(key.as_bytes()).copied().unwrap_or(0);
        self.note_key(key, revision);
        revision
    }

    /// The uid of each stamp.
    pub fn stamped_uids(&self) -> impl Iterator<Item = &str> {
        self.contents.stamps.keys().filter_map(|key| stamps::uid_of(key))
    }

    /// Whether a workload has this uid. Once it is gone, it does not return.
    pub fn has_workload(&self, uid: &str) -> bool {
        self.contents.workloads.get(uid).next().is_some()
    }

    /// The uids whose stamps the last update may have left without a workload.
    pub fn abandoned_stamps(&self) -> impl Iterator<Item = &str> {
        self.contents.unsettled_uids.iter().map(String::as_str).filter(|uid| !self.has_workload(uid))
    }
}

#[cfg(test)]
mod tests;
