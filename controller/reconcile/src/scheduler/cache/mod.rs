//! The scheduler's cache: nodes with their free resources, and as little as possible of each pod.
//!
//! A pending pod is kept as it is stored, since a bind writes all of it. Of a running pod only its node, profile,
//! priority and start are kept. Invariant: a node's used resources and its peers are those of the pods that are bound
//! to it, of assumed pods (placed, but not yet seen bound), and of nominated pods that are not placed.

mod state;
mod peers;
pub(super) mod objects;
mod update;

pub(super) use peers::{ByNode, Count};
pub(super) use state::PodState;
pub use state::Staged;

use super::amounts::Amounts;
use super::profile::Profile;
use super::table::{NodeIndex, Table};
use bytes::Bytes;
use mechi_model::keys::{self, ObjectKey};
use mechi_model::kv::{KeyValue, Revision};
use objects::Objects;
use peers::Peers;
use state::{AssumedPod, NominatedPod, interned};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// A change in the scheduler's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheEvent {
    /// A pod became pending.
    Waits {
        /// Its key.
        key: ObjectKey,
        /// Its creation.
        created: Revision,
        /// Its priority.
        priority: i32,
    },
    /// A pod is not pending any more: bound, ended or deleted.
    Waited(ObjectKey),
    /// A node changed, appeared or disappeared.
    Node,
    /// Resources became free on some node.
    Room,
    /// A node's allocation version changed.
    Placements(String),
}

/// The name of [`CacheEvent`] in version 0.1.0.
#[deprecated(note = "renamed to `CacheEvent`")]
pub type Told = CacheEvent;

/// The scheduler's cache.
#[derive(Clone, Debug, Default)]
pub struct SchedulerCache {
    cluster_id: u64,
    at: Revision,
    pub(super) table: Table,
    pub(super) peers: Peers,
    pub(super) objects: Objects,
    pub(super) pods: BTreeMap<ObjectKey, PodState>,
    pub(super) assumed: BTreeMap<ObjectKey, AssumedPod>,
    /// Pending pods with a nomination that are not placed. Their requests count as used.
    nominated: BTreeMap<ObjectKey, NominatedPod>,
    /// The number of bound pods by priority: only pods above the lowest priority can preempt others.
    levels: BTreeMap<i32, usize>,
    versions: BTreeMap<String, i64>,
    /// The versions of the keys that count binds.
    binds: BTreeMap<Bytes, i64>,
    /// The kinds of changes for which the released [`CacheEvent`] has no variant, since they were last taken.
    other_changes: u8,
    elections: BTreeMap<Bytes, KeyValue>,
    names: HashSet<Arc<str>>,
    profiles: HashSet<Arc<Profile>>,
}

/// The name of [`SchedulerCache`] in version 0.1.0.
#[deprecated(note = "renamed to `SchedulerCache`")]
pub type View = SchedulerCache;

impl SchedulerCache {
    /// The election's key.
    pub fn election(&self, component: &str) -> Option<&KeyValue> {
        self.elections.get(keys::election(component).as_bytes())
    }

    /// The pending pods and their creation.
    pub fn waits(&self) -> impl Iterator<Item = (&ObjectKey, Revision)> {
        let waits = |(key, state): (_, &PodState)| match state {
            PodState::Waiting(pending) => Some((key, pending.item.created)),
            PodState::Bound { .. } | PodState::Idle { .. } => None,
        };
        self.pods.iter().filter_map(waits)
    }

    /// The nodes.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// A node's allocation version; 0 without an allocation key.
    pub fn version(&self, node: &str) -> i64 {
        self.versions.get(node).copied().unwrap_or(0)
    }

    /// The version of a key that counts binds; 0 before the first.
    pub(super) fn binds_version(&self, key: &str) -> i64 {
        self.binds.get(key.as_bytes()).copied().unwrap_or(0)
    }

    pub(super) fn take_other_changes(&mut self) -> u8 {
        std::mem::take(&mut self.other_changes)
    }

    /// The numbers of pending, bound and other pods.
    pub fn counts(&self) -> (usize, usize, usize) {
        self.pods.values().fold((0, 0, 0), |(waiting, bound, idle), state| match state {
            PodState::Waiting(_) => (waiting + 1, bound, idle),
            PodState::Bound { .. } => (waiting, bound + 1, idle),
            PodState::Idle { .. } => (waiting, bound, idle + 1),
        })
    }

    /// A pending pod as it is stored.
    pub fn waiting(&self, key: &ObjectKey) -> Option<&KeyValue> {
        match self.pods.get(key)? {
            PodState::Waiting(pending) => Some(&pending.item),
            _ => None,
        }
    }

    /// Adds a pod to its node, if that exists.
    fn occupy(&mut self, node: &str, profile: &Arc<Profile>, pod: Count) {
        if let Some(index) = self.table.index_of(node) {
            self.table.take(index, &profile.needs);
            self.peers.change(index, profile, pod, 1);
        }
    }

    /// Removes a pod from its node, if that exists.
    fn vacate(&mut self, node: &str, profile: &Arc<Profile>, pod: Count) {
        if let Some(index) = self.table.index_of(node) {
            self.table.release(index, &profile.needs);
            self.peers.change(index, profile, pod, -1);
        }
    }

    /// All bound, assumed and nominated pods with their nodes.
    fn occupants(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Profile>, Count)> {
        let assumed = self.assumed.values().map(|pod| (&pod.node, &pod.profile, Count::ACTIVE));
        let nominated = self.nominated.values().map(|pod| (&pod.node, &pod.profile, Count::NOMINATED));
        self.pods.values().filter_map(PodState::bound).chain(assumed).chain(nominated)
    }

    /// Reserves a node's resources for a pod that was placed there, until the bind is seen.
    pub(super) fn assume(
        &mut self,
        key: &ObjectKey,
        created: Revision,
        priority: i32,
        index: NodeIndex,
        profile: Arc<Profile>,
    ) {
        self.unreserve(key);
        let node = interned(&mut self.names, Arc::from(self.table.node(index).metadata.name.as_str()));
        let profile = interned(&mut self.profiles, profile);
        self.occupy(&node, &profile, Count::ACTIVE);
        let assumed = AssumedPod { created, node, profile, priority };
        let before = self.assumed.insert(key.clone(), assumed);
        assert!(before.is_none(), "{key} is placed while it is placed");
    }

    /// Releases the reservation of a placed pod. Returns whether there was one.
    pub(super) fn forget(&mut self, key: &ObjectKey, created: Revision) -> bool {
        let is_counted = self.assumed.get(key).is_some_and(|assumed| assumed.created == created);
        is_counted && self.unassume(key).is_some()
    }

    /// Releases the reservation of a placed pod. Returns its node.
    fn unassume(&mut self, key: &ObjectKey) -> Option<Arc<str>> {
        let AssumedPod { node, profile, .. } = self.assumed.remove(key)?;
        self.vacate(&node, &profile, Count::ACTIVE);
        self.reserve(key);
        Some(node)
    }

    /// Reserves room for a pending pod that is nominated and not placed.
    fn reserve(&mut self, key: &ObjectKey) {
        if self.assumed.contains_key(key) || self.nominated.contains_key(key) {
            return;
        }
        let Some(PodState::Waiting(pending)) = self.pods.get(key) else { return };
        let Some((node, profile)) = pending.nominated.clone() else { return };
        let nominated = NominatedPod { node, profile, priority: pending.priority };
        self.occupy(&nominated.node, &nominated.profile, Count::NOMINATED);
        self.nominated.insert(key.clone(), nominated);
    }

    /// Releases the room of a nominated pod.
    fn unreserve(&mut self, key: &ObjectKey) {
        if let Some(NominatedPod { node, profile, .. }) = self.nominated.remove(key) {
            self.vacate(&node, &profile, Count::NOMINATED);
        }
    }

    /// While a node for a pod is selected, releases the room of the pod itself and of nominated pods of
    /// lower priority. Returns them for [`SchedulerCache::restore_nominated`].
    pub(super) fn release_nominated(&mut self, key: &ObjectKey, priority: i32) -> Vec<ObjectKey> {
        let is_lifted =
            |(other, nominated): &(&ObjectKey, &NominatedPod)| *other == key || nominated.priority < priority;
        let released: Vec<ObjectKey> =
            self.nominated.iter().filter(is_lifted).map(|(other, _)| other.clone()).collect();
        released.iter().for_each(|other| self.unreserve(other));
        released
    }

    /// Reserves the room again for those that were not placed meanwhile.
    pub(super) fn restore_nominated(&mut self, released: &[ObjectKey]) {
        released.iter().for_each(|other| self.reserve(other));
    }

    /// Whether no bound pod has a lower priority.
    pub(super) fn is_lowest(&self, priority: i32) -> bool {
        self.levels.range(..priority).next().is_none()
            && self.assumed.values().all(|assumed| assumed.priority >= priority)
    }

    /// The number of pods that were placed, but are not yet seen bound.
    pub fn assumed(&self) -> usize {
        self.assumed.len()
    }

    /// Computes the used resources of each node from the pods: for tests.
    pub fn used_anew(&self) -> BTreeMap<String, Amounts> {
        let mut used: BTreeMap<String, Amounts> = BTreeMap::new();
        for (node, profile, _) in self.occupants().filter(|(node, ..)| self.table.index_of(node).is_some()) {
            let at = used.entry(node.to_string()).or_default();
            *at = at.plus(&profile.needs.amounts);
        }
        used
    }
}
