//! Applies lists and watch events to the scheduler's cache, and derives the events for the scheduler's queues.

use super::objects::Objects;
use super::state::{Interner, Occupant, PodState};
use super::{CacheEvent, SchedulerCache};
use crate::scheduler::filter::{PEERS, STORAGE};
use bytes::Bytes;
use mechi_model::cache::ReflectorCache;
use mechi_model::keys::{ALL_BINDS, Coord, Kind, ObjectKey, SPANNING_BINDS};
use mechi_model::kv::{Batch, KeyValue, Revision, WatchEvent};
use mechi_model::types::node::Node;
use mechi_model::types::resource::Stored;

/// The pages of an unfinished list, sorted by kind.
#[derive(Debug, Default)]
pub struct Staged {
    objects: Vec<(ObjectKey, KeyValue)>,
    coordination: Vec<KeyValue>,
    nodes: Vec<KeyValue>,
    /// Pods are parsed at once, so that the pages need not be kept.
    pods: Vec<(ObjectKey, PodState)>,
    interner: Interner,
}

/// What a key of the store means to the scheduler.
enum Subject {
    Pod(ObjectKey),
    Node(ObjectKey),
    /// One of the [`Objects`].
    Object(ObjectKey),
    /// Not an object. It may be a node's allocation key, an election key, or one of the two keys that order binds.
    Coordination,
    Irrelevant,
}

impl Subject {
    fn of(key: &[u8]) -> Self {
        if let Some(key) = Objects::key(key) {
            return Self::Object(key);
        }
        match ObjectKey::parse(key) {
            Some(key) if key.kind == Kind::Pod => Self::Pod(key),
            Some(key) if key.kind == Kind::Node => Self::Node(key),
            Some(_) => Self::Irrelevant,
            None => Self::Coordination,
        }
    }
}

impl ReflectorCache for SchedulerCache {
    type Changes = Vec<CacheEvent>;
    type Staged = Staged;

    fn at(&self) -> Revision {
        self.revision
    }

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    fn stage(&self, staged: &mut Staged, _: u64, page: Vec<KeyValue>) {
        for stored in page {
            match Subject::of(&stored.key) {
                Subject::Pod(key) => {
                    let state = PodState::parse(&key, &stored, &mut staged.interner);
                    staged.pods.push((key, state));
                }
                Subject::Node(_) => staged.nodes.push(stored),
                Subject::Object(key) => staged.objects.push((key, stored)),
                Subject::Coordination => staged.coordination.push(stored),
                Subject::Irrelevant => {}
            }
        }
    }

    fn replace(&mut self, staged: Staged, cluster_id: u64, at: Revision) -> Vec<CacheEvent> {
        let former_pods: Vec<ObjectKey> = self.pods.keys().cloned().collect();
        let mut assumed = std::mem::take(&mut self.assumed);
        if cluster_id != self.cluster_id {
            assumed.clear();
        }

        // Anything may have changed since the last revision.
        let other_changes = PEERS | STORAGE;
        *self = Self { cluster_id, revision: at, interner: staged.interner, other_changes, ..Self::default() };

        // The order matters: adding a node reads its allocation version, and adding a pod looks up its node.
        let mut events = Vec::new();
        for (key, stored) in staged.objects {
            self.objects.set(key, Some(&stored));
        }
        for stored in staged.coordination {
            self.put_coordination(stored, &mut events);
        }
        for stored in &staged.nodes {
            self.put_node(stored, &mut events);
        }
        for (key, state) in staged.pods {
            self.put_pod(key, state, &mut events);
        }

        // A placed pod keeps its room until the result of its transaction is known.
        for (key, pod) in assumed {
            if self.waiting(&key).is_some_and(|stored| stored.created == pod.created) {
                self.insert_assumed(key, pod);
            }
        }

        for key in former_pods {
            if !self.pods.contains_key(&key) {
                events.push(CacheEvent::Waited(key));
            }
        }
        events
    }

    fn apply(&mut self, batch: Batch) -> Vec<CacheEvent> {
        let mut events = Vec::new();
        for event in batch.events {
            if event.revision() <= self.revision {
                continue;
            }
            match event {
                WatchEvent::Put(stored) => self.apply_put(stored, &mut events),
                WatchEvent::Delete { key, .. } => self.apply_delete(&key, &mut events),
            }
        }

        self.revision = self.revision.max(batch.through);
        events
    }
}

impl SchedulerCache {
    fn apply_put(&mut self, stored: KeyValue, events: &mut Vec<CacheEvent>) {
        match Subject::of(&stored.key) {
            Subject::Pod(key) => {
                let state = PodState::parse(&key, &stored, &mut self.interner);
                self.put_pod(key, state, events);
            }
            Subject::Node(_) => self.put_node(&stored, events),
            Subject::Object(key) => self.other_changes |= self.objects.set(key, Some(&stored)),
            Subject::Coordination => self.put_coordination(stored, events),
            Subject::Irrelevant => {}
        }
    }

    fn apply_delete(&mut self, key: &Bytes, events: &mut Vec<CacheEvent>) {
        match Subject::of(key) {
            Subject::Pod(key) => self.remove_pod(&key, None, events),
            Subject::Node(key) => {
                self.remove_node(key.name());
                events.push(CacheEvent::Node);
            }
            Subject::Object(key) => self.other_changes |= self.objects.set(key, None),
            Subject::Coordination => self.remove_coordination(key, events),
            Subject::Irrelevant => {}
        }
    }

    fn put_pod(&mut self, key: ObjectKey, state: PodState, events: &mut Vec<CacheEvent>) {
        // A pod that is bound, relabelled or begins to terminate may satisfy another pod's affinity or spread
        // constraint.
        if let Some(occupant) = state.bound_occupant()
            && Some(occupant) != self.pods.get(&key).and_then(PodState::bound_occupant)
        {
            self.other_changes |= PEERS;
        }
        self.remove_pod(&key, Some(&state), events);

        match &state {
            PodState::Waiting(pod) => {
                events.push(CacheEvent::Waits {
                    key: key.clone(),
                    created: pod.stored.created,
                    priority: pod.priority,
                });
            }
            PodState::Bound(pod) => {
                // If it was assumed on another node, another scheduler has bound it.
                if self.remove_assumed(&key).is_some_and(|assumed_node| assumed_node != pod.node) {
                    events.push(CacheEvent::Room);
                }
                self.occupy(pod.occupant());
                *self.bound_by_priority.entry(pod.priority).or_default() += 1;
                events.push(CacheEvent::Waited(key.clone()));
            }
            PodState::Ignored { .. } => {
                if self.remove_assumed(&key).is_some() {
                    events.push(CacheEvent::Room);
                }
                events.push(CacheEvent::Waited(key.clone()));
            }
        }

        self.pods.insert(key.clone(), state);
        self.reserve_nominated(&key);
    }

    /// Removes a pod's state, because the pod was deleted or the `next` state replaces it.
    fn remove_pod(&mut self, key: &ObjectKey, next: Option<&PodState>, events: &mut Vec<CacheEvent>) {
        let Some(old) = self.pods.remove(key) else { return };

        self.unreserve_nominated(key);
        if let PodState::Bound(pod) = &old {
            self.vacate(pod.occupant());
            let count = self.bound_by_priority.get_mut(&pod.priority).expect("every bound pod is counted");
            *count -= 1;
            if *count == 0 {
                self.bound_by_priority.remove(&pod.priority);
            }
        }
        if let Some(reservation) = old.reservation()
            && Some(reservation) != next.and_then(PodState::reservation)
        {
            events.push(CacheEvent::Room);
        }

        // A new pod of the same name inherits neither the placement nor the position in the queues.
        let is_gone = next.is_none_or(|next| next.created() != old.created());
        if is_gone {
            if self.remove_assumed(key).is_some() {
                events.push(CacheEvent::Room);
            }
            events.push(CacheEvent::Waited(key.clone()));
        }
    }

    fn put_node(&mut self, stored: &KeyValue, events: &mut Vec<CacheEvent>) {
        let Ok(node) = Stored::<Node>::read(self.cluster_id, stored) else { return };
        let name = node.metadata.name.clone();

        let is_known = self.table.index_of(&name).is_some_and(|index| self.table.node(index).created == node.created);
        if is_known {
            self.table.enter(node);
        } else {
            self.remove_node(&name);
            let index = self.table.enter(node);
            self.table.set_version(index, Some(self.version(&name)));
            self.occupy_new_node(&name);
        }

        events.push(CacheEvent::Node);
        events.push(CacheEvent::Room);
    }

    /// Adds the pods that already name a newly seen node. They may have been bound to an earlier node with the same
    /// name.
    fn occupy_new_node(&mut self, name: &str) {
        let on_node = self.occupants().filter(|occupant| occupant.node == name);
        let pods: Vec<_> = on_node.map(|occupant| (occupant.profile.clone(), occupant.count)).collect();

        for (profile, count) in pods {
            self.occupy(Occupant { node: name, profile: &profile, count });
        }
    }

    fn remove_node(&mut self, name: &str) {
        if let Some(index) = self.table.index_of(name) {
            self.peers.remove_node(index);
            self.table.leave(name);
        }
    }

    fn put_coordination(&mut self, stored: KeyValue, events: &mut Vec<CacheEvent>) {
        match Coord::parse(&stored.key) {
            Some(Coord::Alloc(node)) => {
                self.allocation_versions.insert(node.clone(), stored.version);
                events.push(CacheEvent::Placements(node));
            }
            Some(Coord::Election(_)) => {
                self.elections.insert(stored.key.clone(), stored);
            }
            None if stored.key == ALL_BINDS || stored.key == SPANNING_BINDS => {
                self.binds_versions.insert(Bytes::copy_from_slice(&stored.key), stored.version);
            }
            _ => {}
        }
    }

    fn remove_coordination(&mut self, key: &Bytes, events: &mut Vec<CacheEvent>) {
        match Coord::parse(key) {
            Some(Coord::Alloc(node)) => {
                self.allocation_versions.remove(&node);
                events.push(CacheEvent::Placements(node));
            }
            Some(Coord::Election(_)) => {
                self.elections.remove(key);
            }
            _ => {
                self.binds_versions.remove(key);
            }
        }
    }
}
