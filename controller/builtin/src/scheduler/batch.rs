//! One transaction of the scheduler: many binds and the conditions of unschedulable pods, or one preemption.

use super::COMPONENT;
use super::cache::SchedulerCache;
use super::pending_pod::PodId;
use super::table::NodeIndex;
use crate::controllers::Event;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::keys::{self, ALL_BINDS, ObjectKey, SPANNING_BINDS};
use mechi_model::kv::{Guard, Revision, Txn};
use mechi_model::limits::TXN_OPERATIONS_MAX;
use serde_json::json;
use std::collections::BTreeMap;

/// The guards to leave room for when a pod is added: one for the allocation key of the pod's node, and the two that
/// [`Batch::seal`] adds.
const RESERVED_GUARDS: usize = 3;

/// The writes to leave room for when a pod is added: the allocation key of the pod's node, `ALL_BINDS` and
/// `SPANNING_BINDS`.
const RESERVED_WRITES: usize = 3;

/// A transaction, and what the scheduler has to do when its result is known.
#[derive(Clone, Debug, Default)]
pub(super) struct Batch {
    /// The leader's fencing token.
    token: Revision,
    pub(super) purpose: Purpose,
    pub(super) txn: Txn,
    /// The pods that it binds, followed by at most one that it only nominates.
    pub(super) pods: Vec<PodId>,
    pub(super) bound_count: usize,
    /// The nodes of `pods`, each with the expected version of its allocation key. Every bind to a node compares and
    /// rewrites this key, so the store refuses a bind that was planned without knowing of an earlier one.
    pub(super) node_versions: BTreeMap<String, i64>,
    /// Whether any pod in `pods` has a hard constraint that depends on other nodes, such as an anti-affinity in a zone.
    pub(super) spans_nodes: bool,
    /// The unschedulable pods whose conditions it writes.
    pub(super) unschedulable: Vec<ObjectKey>,
    /// The events to record once it is committed.
    pub(super) events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Purpose {
    #[default]
    Binds,
    Preemption {
        victim_count: usize,
    },
}

impl Batch {
    pub(super) fn new(token: Revision) -> Self {
        Self { token, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.txn.is_empty()
    }

    pub(super) fn bound_pods(&self) -> &[PodId] {
        &self.pods[..self.bound_count]
    }

    /// Whether the guards and writes of another pod fit, leaving room for those that [`Batch::seal`] adds.
    pub(super) fn has_room_for(&self, part: &Txn) -> bool {
        let guard_count = self.txn.guards().len() + part.guards().len() + RESERVED_GUARDS;
        let write_count = self.txn.writes().len() + part.writes().len() + self.node_versions.len() + RESERVED_WRITES;
        self.txn.fits_with(part) && guard_count <= TXN_OPERATIONS_MAX && write_count <= TXN_OPERATIONS_MAX
    }

    /// Adds the write that binds or nominates a pod, guarded by the allocation version of its node.
    pub(super) fn add_placement(&mut self, cache: &SchedulerCache, pod: PodId, node: NodeIndex, write: Txn) {
        assert_eq!(self.pods.len(), self.bound_count, "a nominated pod is the last of its batch");
        let name = &cache.table.node(node).metadata.name;
        let version = cache.table.version(node).expect("pods are placed only where it is known");

        let guard = Guard::Version { key: keys::alloc(name).into(), version };
        self.txn = std::mem::take(&mut self.txn).guard(guard).and(write);
        self.node_versions.insert(name.clone(), version);
        self.pods.push(pod);
    }

    /// Adds the write of an unschedulable pod's condition.
    pub(super) fn add_condition(&mut self, key: ObjectKey, write: Txn) {
        self.txn = std::mem::take(&mut self.txn).and(write);
        self.unschedulable.push(key);
    }

    /// Completes the transaction: guards it with the leader's fencing token, orders it against other binds, and
    /// rewrites the allocation keys. For the ordering, `ALL_BINDS` and `SPANNING_BINDS` act as a readers-writer lock.
    pub(super) fn seal(&mut self, cache: &SchedulerCache) {
        let mut txn = std::mem::take(&mut self.txn).fenced(COMPONENT, self.token);

        if self.purpose == Purpose::Binds && !self.node_versions.is_empty() {
            let unchanged = |key: &'static str| Guard::Version { key: key.into(), version: cache.binds_version(key) };
            txn = if self.spans_nodes {
                // Take the write lock: this batch conflicts with all other binds.
                txn.guard(unchanged(ALL_BINDS)).put(ALL_BINDS, "").put(SPANNING_BINDS, "")
            } else {
                // Take the read lock: this batch conflicts only with batches that span nodes.
                txn.guard(unchanged(SPANNING_BINDS)).put(ALL_BINDS, "")
            };
        }

        // Guards use only the key's version. The value tells the auditor which leader made the bind, and which revision
        // its cache had reached.
        let stamp = json!({"component": COMPONENT, "token": self.token, "at": cache.at()}).to_string();
        for node in self.node_versions.keys() {
            txn = txn.put(keys::alloc(node), stamp.clone());
        }
        self.txn = txn;
    }
}
