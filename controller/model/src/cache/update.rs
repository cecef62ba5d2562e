//! Applies a finished list or a batch of watch events to the cache and its indexes, and reports the changes.

use super::entry::Entry;
use super::{Any, Cache, Change, Changes, Contents, OtherChange, ReflectorCache};
use crate::keys::{Coord, ObjectKey};
use crate::kv::{Batch, KeyValue, Revision, WatchEvent};
use crate::stamps::{self, WORKLOAD_RESOURCES};
use crate::types::pod::Pod;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The pages of an unfinished list.
#[derive(Debug, Default)]
pub struct Staged {
    entries: Vec<(ObjectKey, Arc<Entry>)>,
    coords: Vec<KeyValue>,
}

impl ReflectorCache for Cache {
    type Changes = Changes;
    type Staged = Staged;

    fn at(&self) -> Revision {
        self.contents.at
    }

    fn cluster_id(&self) -> u64 {
        self.contents.cluster_id
    }

    fn stage(&self, staged: &mut Staged, cluster_id: u64, page: Vec<KeyValue>) {
        let is_same_cluster = cluster_id == self.contents.cluster_id;
        for item in page {
            let Some(key) = ObjectKey::parse_any(&item.key) else {
                staged.coords.push(item);
                continue;
            };

            // An unchanged object is shared with the cache, and not parsed again.
            let entry = match self.contents.entries.get(&key) {
                Some(cached) if is_same_cluster && cached.any().modified() == item.modified => cached.clone(),
                _ => Entry::read(&key, &item),
            };
            staged.entries.push((key, entry));
        }
    }

    fn replace(&mut self, staged: Staged, cluster_id: u64, at: Revision) -> Changes {
        Arc::make_mut(&mut self.contents).replace(staged, cluster_id, at)
    }

    fn apply(&mut self, batch: Batch) -> Changes {
        Arc::make_mut(&mut self.contents).apply(batch)
    }
}

impl Contents {
    fn begin_update(&mut self) -> Changes {
        self.other_changes = Vec::new();
        self.unsettled_uids.clear();
        Changes::default()
    }

    fn replace(&mut self, staged: Staged, cluster_id: u64, at: Revision) -> Changes {
        let mut changes = self.begin_update();
        self.stamps.clear();

        // Revisions of another cluster cannot be compared, so all of its keys count as changed.
        let is_same_cluster = cluster_id == self.cluster_id;
        let is_unchanged = |cached: Option<Revision>, listed: Revision| is_same_cluster && cached == Some(listed);

        // Start with all cached keys, and remove each key that the list contains. The remaining keys have been deleted
        // from the store.
        let mut unlisted_objects: BTreeMap<ObjectKey, Revision> =
            self.entries.iter().map(|(key, entry)| (key.clone(), entry.any().modified())).collect();
        let mut unlisted_coords: BTreeMap<Bytes, Revision> =
            self.coords.iter().map(|(key, item)| (key.clone(), item.modified)).collect();

        for (key, entry) in staged.entries {
            if !is_unchanged(unlisted_objects.remove(&key), entry.any().modified()) {
                self.set(key, Some(entry), &mut changes);
            }
        }
        for item in staged.coords {
            if !is_unchanged(unlisted_coords.remove(&item.key), item.modified) {
                self.put_coord(item, &mut changes);
            }
        }

        for key in unlisted_objects.into_keys() {
            self.set(key, None, &mut changes);
        }
        for key in unlisted_coords.into_keys() {
            self.remove_coord(&key, &mut changes);
        }

        self.cluster_id = cluster_id;
        self.at = at;
        changes
    }

    fn apply(&mut self, batch: Batch) -> Changes {
        let mut changes = self.begin_update();

        for event in batch.events {
            // A new watch may repeat known events.
            if event.revision() <= self.at {
                continue;
            }
            match (ObjectKey::parse_any(event.key()), event) {
                (Some(key), WatchEvent::Put(item)) => {
                    let entry = Entry::read(&key, &item);
                    self.set(key, Some(entry), &mut changes);
                }
                (Some(key), WatchEvent::Delete { .. }) => self.set(key, None, &mut changes),
                (None, WatchEvent::Put(item)) => self.put_coord(item, &mut changes),
                (None, WatchEvent::Delete { key, .. }) => self.remove_coord(&key, &mut changes),
            }
        }

        self.at = self.at.max(batch.through);
        changes
    }

    /// Inserts, replaces or removes an object, and records the change.
    fn set(&mut self, key: ObjectKey, new: Option<Arc<Entry>>, changes: &mut Changes) {
        let old = match &new {
            Some(new) => self.entries.insert(key.clone(), new.clone()),
            None => self.entries.remove(&key),
        };
        if old.is_none() && new.is_none() {
            return;
        }

        if let Some(old) = &old {
            self.update_indexes(&key, old.any(), Index::remove);
            if let Some(meta) = old.any().meta().filter(|_| WORKLOAD_RESOURCES.contains(&key.resource())) {
                self.unsettled_uids.insert(meta.uid.clone());
            }
        }
        if let Some(new) = &new {
            self.update_indexes(&key, new.any(), Index::insert);
        }

        if key.is_other() {
            self.other_changes.push(OtherChange { key, old, new });
        } else {
            let old = old.and_then(|entry| entry.object().cloned());
            let new = new.and_then(|entry| entry.object().cloned());
            changes.objects.push(Change { key, old, new });
        }
    }

    /// Calls `update`, which is [`Index::insert`] or [`Index::remove`], for each index entry of an object.
    fn update_indexes(&mut self, key: &ObjectKey, object: Any<'_>, update: fn(&mut Index, &str, &ObjectKey)) {
        if let Some(meta) = object.meta() {
            for owner in &meta.owner_references {
                update(&mut self.by_owner, &owner.uid, key);
            }
            if meta.controller().is_none() {
                update(&mut self.orphans, &format!("{}/{}", key.resource(), key.namespace()), key);
            }
            if WORKLOAD_RESOURCES.contains(&key.resource()) {
                update(&mut self.workloads, &meta.uid, key);
            }
        }
        if let Some(pod) = object.typed::<Pod>()
            && !pod.spec.node_name.is_empty()
        {
            update(&mut self.by_node, &pod.spec.node_name, key);
        }
        if key.is_other() {
            update(&mut self.by_resource, key.resource(), key);
        }
    }

    /// Stores a coordination key, such as an election or a heartbeat. Ignores keys of unknown purposes.
    fn put_coord(&mut self, item: KeyValue, changes: &mut Changes) {
        if let Some(uid) = stamps::uid_of(&item.key) {
            self.unsettled_uids.insert(uid.to_owned());
            self.stamps.insert(Bytes::copy_from_slice(&item.key), item.modified);
        } else if let Some(coord) = Coord::parse(&item.key) {
            self.coords.insert(item.key.clone(), item);
            changes.coords.push(coord);
        }
    }

    fn remove_coord(&mut self, key: &Bytes, changes: &mut Changes) {
        self.stamps.remove(key);
        if self.coords.remove(key).is_some() {
            let coord = Coord::parse(key).expect("the cache holds only coordination keys that it can name");
            changes.coords.push(coord);
        }
    }
}

/// A secondary index: maps a value, such as a node name, to the keys of the matching objects. Empty sets are removed.
#[derive(Clone, Debug, Default)]
pub(super) struct Index(BTreeMap<String, BTreeSet<ObjectKey>>);

impl Index {
    pub(super) fn get<'a>(&'a self, value: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.0.get(value).into_iter().flatten()
    }

    fn insert(&mut self, value: &str, key: &ObjectKey) {
        self.0.entry(value.to_owned()).or_default().insert(key.clone());
    }

    fn remove(&mut self, value: &str, key: &ObjectKey) {
        let Some(keys) = self.0.get_mut(value) else { return };
        keys.remove(key);
        if keys.is_empty() {
            self.0.remove(value);
        }
    }
}
