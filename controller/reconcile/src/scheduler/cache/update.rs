//! Applies lists and watch events to the scheduler's cache.

use super::super::filter::{PEERS, STORAGE};
use super::objects::Objects;
use super::state::{PodState, Staged, parse_pod};
use super::{CacheEvent, Count, SchedulerCache};
use bytes::Bytes;
use mechi_model::cache::ReflectorCache;
use mechi_model::keys::{ALL_BINDS, Coord, Kind, ObjectKey, SPANNING_BINDS};
use mechi_model::kv::{Batch, KeyValue, Revision, WatchEvent};
use mechi_model::types::node::Node;
use mechi_model::types::resource::Stored;
use std::collections::BTreeMap;

impl SchedulerCache {
    fn put(&mut self, key: ObjectKey, state: PodState, events: &mut Vec<CacheEvent>) {
        if state.bound().is_some() && state.bound() != self.pods.get(&key).and_then(PodState::bound) {
            self.other_changes |= PEERS;
        }
        self.remove(&key, Some(&state), events);
        match &state {
            PodState::Waiting(pending) => {
                let (created, priority) = (pending.item.created, pending.priority);
                events.push(CacheEvent::Waits { key: key.clone(), created, priority });
            }
            PodState::Bound { node, profile, priority, terminating, .. } => {
                let assumed = self.unassume(&key);
                self.occupy(node, profile, Count::bound(*terminating));
                *self.levels.entry(*priority).or_default() += 1;
                // Another scheduler bound it to another node.
                if assumed.is_some_and(|assumed| assumed != *node) {
                    events.push(CacheEvent::Room);
                }
                events.push(CacheEvent::Waited(key.clone()));
            }
            PodState::Idle { .. } => {
                if self.unassume(&key).is_some() {
                    events.push(CacheEvent::Room);
                }
                events.push(CacheEvent::Waited(key.clone()));
            }
        }
        self.pods.insert(key.clone(), state);
        self.reserve(&key);
    }

    /// Removes a pod that was deleted, or is replaced by its `next` state.
    fn remove(&mut self, key: &ObjectKey, next: Option<&PodState>, events: &mut Vec<CacheEvent>) {
        let Some(old) = self.pods.remove(key) else { return };
        self.unreserve(key);
        if let PodState::Bound { node, profile, priority, terminating, .. } = &old {
            self.vacate(node, profile, Count::bound(*terminating));
            let level = self.levels.get_mut(priority).expect("every bound pod is counted");
            *level -= 1;
            if *level == 0 {
                self.levels.remove(priority);
            }
        }
        if old.reserved().is_some() && old.reserved() != next.and_then(PodState::reserved) {
            events.push(CacheEvent::Room);
        }
        // The reservation was for the deleted pod, not for a new one of the same name.
        if next.is_none_or(|next| next.created() != old.created()) {
            if self.unassume(key).is_some() {
                events.push(CacheEvent::Room);
            }
            events.push(CacheEvent::Waited(key.clone()));
        }
    }

    fn enter(&mut self, item: &KeyValue, events: &mut Vec<CacheEvent>) {
        let Ok(node) = Stored::<Node>::read(self.cluster_id, item) else { return };
        let name = node.metadata.name.clone();
        let known = self.table.index_of(&name).map(|index| self.table.node(index).created);
        if known.is_some_and(|known| known != node.created) {
            self.leave(&name);
        }
        let is_new = known != Some(node.created);
        let index = self.table.enter(node);
        if is_new {
            // Pods may have been bound to this node before it was seen, or to a former one of the same name.
            let own = self.occupants().filter(|(node, ..)| ***node == *name);
            let own: Vec<_> = own.map(|(_, profile, pod)| (profile.clone(), pod)).collect();
            own.iter().for_each(|(profile, pod)| self.occupy(&name, profile, *pod));
            self.table.set_version(index, Some(self.versions.get(&name).copied().unwrap_or(0)));
        }
        events.extend([CacheEvent::Node, CacheEvent::Room]);
    }

    fn leave(&mut self, node: &str) {
        if let Some(index) = self.table.index_of(node) {
            self.peers.leave(index);
            self.table.leave(node);
        }
    }

    fn put_coord(&mut self, item: KeyValue, events: &mut Vec<CacheEvent>) {
        match Coord::parse(&item.key) {
            Some(Coord::Alloc(node)) => {
                self.versions.insert(node.clone(), item.version);
                events.push(CacheEvent::Placements(node));
            }
            Some(Coord::Election(_)) => drop(self.elections.insert(item.key.clone(), item)),
            None if item.key == ALL_BINDS || item.key == SPANNING_BINDS => {
                self.binds.insert(Bytes::copy_from_slice(&item.key), item.version);
            }
            _ => {}
        }
    }

    fn remove_coord(&mut self, key: &Bytes, events: &mut Vec<CacheEvent>) {
        match Coord::parse(key) {
            Some(Coord::Alloc(node)) => {
                self.versions.remove(&node);
                events.push(CacheEvent::Placements(node));
            }
            Some(Coord::Election(_)) => drop(self.elections.remove(key)),
            _ => drop(self.binds.remove(key)),
        }
    }
}

impl ReflectorCache for SchedulerCache {
    type Changes = Vec<CacheEvent>;
    type Staged = Staged;

    fn at(&self) -> Revision {
        self.at
    }

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    fn stage(&self, staged: &mut Staged, _: u64, page: Vec<KeyValue>) {
        for item in page {
            if let Some(key) = Objects::key(&item.key) {
                staged.objects.push((key, item));
                continue;
            }
            match ObjectKey::parse(&item.key) {
                Some(key) if key.kind == Kind::Pod => {
                    let state = parse_pod(&key, item, &mut staged.names, &mut staged.profiles);
                    staged.pods.push((key, state));
                }
                Some(key) if key.kind == Kind::Node => staged.nodes.push(item),
                Some(_) => {}
                None => staged.coords.push(item),
            }
        }
    }

    fn replace(&mut self, staged: Staged, cluster_id: u64, at: Revision) -> Vec<CacheEvent> {
        let mut events = Vec::new();
        let old: Vec<ObjectKey> = self.pods.keys().cloned().collect();
        // Reservations of placed pods stay until the result of their transaction is known.
        let assumed = if cluster_id == self.cluster_id { std::mem::take(&mut self.assumed) } else { BTreeMap::new() };
        *self = Self { cluster_id, at, names: staged.names, profiles: staged.profiles, ..Self::default() };
        self.other_changes = PEERS | STORAGE;
        for (key, item) in staged.objects {
            self.objects.set(key, Some(item));
        }
        staged.coords.into_iter().for_each(|item| self.put_coord(item, &mut events));
        staged.nodes.iter().for_each(|item| self.enter(item, &mut events));
        for (key, state) in staged.pods {
            self.put(key, state, &mut events);
        }
        for (key, assumed) in assumed {
            let waits = |state: &PodState| matches!(state, PodState::Waiting(pending) if pending.item.created == assumed.created);
            if self.pods.get(&key).is_some_and(waits) {
                self.unreserve(&key);
                self.occupy(&assumed.node, &assumed.profile, Count::ACTIVE);
                self.assumed.insert(key, assumed);
            }
        }
        let is_gone = |key: &ObjectKey| !self.pods.contains_key(key);
        events.extend(old.into_iter().filter(is_gone).map(CacheEvent::Waited));
        events
    }

    fn apply(&mut self, batch: Batch) -> Vec<CacheEvent> {
        let mut events = Vec::new();
        for event in batch.events {
            if event.revision() <= self.at {
                continue;
            }
            if let Some(key) = Objects::key(event.key()) {
                let item = if let WatchEvent::Put(item) = event { Some(item) } else { None };
                self.other_changes |= self.objects.set(key, item);
                continue;
            }
            let key = ObjectKey::parse(event.key());
            match (event, key) {
                (WatchEvent::Put(item), Some(key)) if key.kind == Kind::Pod => {
                    let state = parse_pod(&key, item, &mut self.names, &mut self.profiles);
                    self.put(key, state, &mut events);
                }
                (WatchEvent::Delete { .. }, Some(key)) if key.kind == Kind::Pod => self.remove(&key, None, &mut events),
                (WatchEvent::Put(item), Some(key)) if key.kind == Kind::Node => self.enter(&item, &mut events),
                (WatchEvent::Delete { .. }, Some(key)) if key.kind == Kind::Node => {
                    self.leave(key.name());
                    events.push(CacheEvent::Node);
                }
                (_, Some(_)) => {}
                (WatchEvent::Put(item), None) => self.put_coord(item, &mut events),
                (WatchEvent::Delete { key, .. }, None) => self.remove_coord(&key, &mut events),
            }
        }
        self.at = self.at.max(batch.through);
        events
    }
}
