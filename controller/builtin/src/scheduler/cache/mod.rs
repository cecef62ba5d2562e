//! The scheduler's cache: nodes with their free resources, and as little as possible of each pod.
//!
//! A pending pod is kept as it is stored, since a bind writes all of it. For a bound pod, the cache keeps only the
//! node, priority, start time and *profile*: the requests, labels and other fields that affect where other pods can go.
//!
//! Three kinds of pods *occupy* a node:
//!
//! | pod | from | until |
//! | --- | --- | --- |
//! | bound | the cache shows its bind | it has ended or is gone |
//! | assumed | the scheduler places it | the cache shows the result of that transaction |
//! | nominated | the cache shows its nomination | it is placed, or loses the nomination |
//!
//! # Invariant
//!
//! A node's used resources and its pod counts (`peers`) reflect exactly the pods that occupy it. No pod is counted
//! twice.

mod state;
mod peers;
pub(super) mod objects;
mod update;

pub(super) use peers::{ByNode, Count};
pub(super) use state::PodState;
pub use update::Staged;

use super::amounts::Amounts;
use super::pending_pod::PodId;
use super::profile::Profile;
use super::table::{NodeIndex, Table};
use bytes::Bytes;
use mechi_model::keys::{self, ObjectKey};
use mechi_model::kv::{KeyValue, Revision};
use objects::Objects;
use peers::Peers;
use state::{AssumedPod, Interner, Occupant, Reservation};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The scheduler's cache.
#[derive(Clone, Debug, Default)]
pub struct SchedulerCache {
    cluster_id: u64,
    revision: Revision,
    pub(super) table: Table,
    pub(super) peers: Peers,
    pub(super) objects: Objects,
    pub(super) pods: BTreeMap<ObjectKey, PodState>,
    /// The pending pods that were placed, but are not yet seen bound.
    pub(super) assumed: BTreeMap<ObjectKey, AssumedPod>,
    /// The pending pods that occupy the node for which they are nominated.
    nominated: BTreeMap<ObjectKey, Reservation>,
    /// The number of bound pods of each priority.
    bound_by_priority: BTreeMap<i32, usize>,
    /// The versions of the nodes' allocation keys at `revision`. Every bind to a node increments the node's version.
    allocation_versions: BTreeMap<String, i64>,
    /// The versions of the keys `ALL_BINDS` and `SPANNING_BINDS`, which order binds across nodes.
    binds_versions: BTreeMap<Bytes, i64>,
    /// A bit set of the changes that the scheduler has not handled yet, such as a changed volume. They are not reported
    /// as [`CacheEvent`]s.
    other_changes: u8,
    elections: BTreeMap<Bytes, KeyValue>,
    interner: Interner,
}

/// A change in the scheduler's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheEvent {
    /// A pod became pending.
    Waits {
        /// Its key.
        key: ObjectKey,
        /// The revision at which it was created.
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

impl SchedulerCache {
    /// The election's key.
    pub fn election(&self, component: &str) -> Option<&KeyValue> {
        self.elections.get(keys::election(component).as_bytes())
    }

    /// The nodes.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// A node's allocation version; 0 without an allocation key.
    pub fn version(&self, node: &str) -> i64 {
        self.allocation_versions.get(node).copied().unwrap_or(0)
    }

    /// The version of the key `ALL_BINDS` or `SPANNING_BINDS`; 0 if no bind has written it yet.
    pub(super) fn binds_version(&self, key: &str) -> i64 {
        self.binds_versions.get(key.as_bytes()).copied().unwrap_or(0)
    }

    /// A pending pod as it is stored.
    pub fn waiting(&self, key: &ObjectKey) -> Option<&KeyValue> {
        Some(&self.pods.get(key)?.as_waiting()?.stored)
    }

    /// The pending pods, each with its creation revision.
    pub fn waits(&self) -> impl Iterator<Item = (&ObjectKey, Revision)> {
        self.pods.iter().filter_map(|(key, state)| Some((key, state.as_waiting()?.stored.created)))
    }

    /// The numbers of pending, bound and other pods.
    pub fn counts(&self) -> (usize, usize, usize) {
        let mut pending = 0;
        let mut bound = 0;
        let mut other = 0;
        for state in self.pods.values() {
            match state {
                PodState::Waiting(_) => pending += 1,
                PodState::Bound(_) => bound += 1,
                PodState::Ignored { .. } => other += 1,
            }
        }
        (pending, bound, other)
    }

    /// The number of pods that were placed, but are not yet seen bound.
    pub fn assumed(&self) -> usize {
        self.assumed.len()
    }

    /// Whether any bound or assumed pod has a lower priority.
    pub(super) fn has_pods_below(&self, priority: i32) -> bool {
        self.bound_by_priority.range(..priority).next().is_some()
            || self.assumed.values().any(|pod| pod.reservation.priority < priority)
    }

    /// Computes the used resources of each node from its pods, so that tests can check the invariant.
    pub fn used_anew(&self) -> BTreeMap<String, Amounts> {
        let mut used_by_node = BTreeMap::<String, Amounts>::new();
        for occupant in self.occupants().filter(|occupant| self.table.index_of(occupant.node).is_some()) {
            let used = used_by_node.entry(occupant.node.to_owned()).or_default();
            *used = used.plus(&occupant.profile.needs.amounts);
        }
        used_by_node
    }

    pub(super) fn take_other_changes(&mut self) -> u8 {
        std::mem::take(&mut self.other_changes)
    }
}

/// Which pods occupy which nodes.
impl SchedulerCache {
    /// Makes a pod that was placed occupy its node, until the result of the transaction is seen.
    pub(super) fn assume(&mut self, pod: &PodId, priority: i32, node: NodeIndex, profile: Arc<Profile>) {
        let reservation = Reservation {
            node: self.interner.node_name(&self.table.node(node).metadata.name),
            profile: self.interner.profile(profile),
            priority,
        };
        self.insert_assumed(pod.key.clone(), AssumedPod { created: pod.created, reservation });
    }

    fn insert_assumed(&mut self, key: ObjectKey, pod: AssumedPod) {
        assert!(!self.assumed.contains_key(&key), "{key} is placed while it is placed");
        self.unreserve_nominated(&key);
        self.occupy(pod.reservation.occupant(Count::ACTIVE));
        self.assumed.insert(key, pod);
    }

    /// Stops assuming a pod. Returns whether it was assumed.
    pub(super) fn forget(&mut self, pod: &PodId) -> bool {
        let is_assumed = self.assumed.get(&pod.key).is_some_and(|assumed| assumed.created == pod.created);
        if is_assumed {
            self.remove_assumed(&pod.key);
        }
        is_assumed
    }

    /// Stops assuming a pod, and reserves room on its nominated node again, if any. Returns the node on which it was
    /// assumed.
    fn remove_assumed(&mut self, key: &ObjectKey) -> Option<Arc<str>> {
        let pod = self.assumed.remove(key)?;
        self.vacate(pod.reservation.occupant(Count::ACTIVE));
        self.reserve_nominated(key);
        Some(pod.reservation.node)
    }

    /// Temporarily frees the room that the pod `key` may use: its own reservation, and those of nominated pods with a
    /// lower priority. Returns the affected pods, for [`SchedulerCache::restore_nominated`].
    pub(super) fn release_nominated(&mut self, key: &ObjectKey, priority: i32) -> Vec<ObjectKey> {
        let yielding =
            self.nominated.iter().filter(|(other, nominated)| *other == key || nominated.priority < priority);
        let released: Vec<ObjectKey> = yielding.map(|(other, _)| other.clone()).collect();

        for other in &released {
            self.unreserve_nominated(other);
        }
        released
    }

    /// Reserves the room again for those pods that were not placed meanwhile.
    pub(super) fn restore_nominated(&mut self, released: &[ObjectKey]) {
        for key in released {
            self.reserve_nominated(key);
        }
    }

    /// Makes a nominated pod occupy its nominated node, unless it already occupies a node.
    fn reserve_nominated(&mut self, key: &ObjectKey) {
        if self.assumed.contains_key(key) || self.nominated.contains_key(key) {
            return;
        }
        let Some(pod) = self.pods.get(key).and_then(PodState::as_waiting) else { return };
        let Some(reservation) = pod.nomination.clone() else { return };

        self.occupy(reservation.occupant(Count::NOMINATED));
        self.nominated.insert(key.clone(), reservation);
    }

    fn unreserve_nominated(&mut self, key: &ObjectKey) {
        if let Some(reservation) = self.nominated.remove(key) {
            self.vacate(reservation.occupant(Count::NOMINATED));
        }
    }

    /// Adds a pod to its node. If the node does not exist, the pod is added once the node appears.
    fn occupy(&mut self, occupant: Occupant<'_>) {
        if let Some(node) = self.table.index_of(occupant.node) {
            self.table.take(node, &occupant.profile.needs);
            self.peers.add(node, occupant.profile, occupant.count);
        }
    }

    /// Removes a pod from its node, if that exists.
    fn vacate(&mut self, occupant: Occupant<'_>) {
        if let Some(node) = self.table.index_of(occupant.node) {
            self.table.release(node, &occupant.profile.needs);
            self.peers.add(node, occupant.profile, -occupant.count);
        }
    }

    /// All bound, assumed and nominated pods.
    fn occupants(&self) -> impl Iterator<Item = Occupant<'_>> {
        let bound = self.pods.values().filter_map(PodState::bound_occupant);
        let assumed = self.assumed.values().map(|pod| pod.reservation.occupant(Count::ACTIVE));
        let nominated = self.nominated.values().map(|reservation| reservation.occupant(Count::NOMINATED));
        bound.chain(assumed).chain(nominated)
    }
}
