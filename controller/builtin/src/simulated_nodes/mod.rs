//! Simulated nodes, thousands in one process. Each acts like a kubelet that runs no containers: it registers, keeps a
//! heartbeat, and takes the pods that are bound to it through the stages of a [script].
//!
//! A [`Fleet`] of nodes shares one cache, and batches its writes. It **watches** its nodes, their heartbeats and their
//! pods. It **writes** the status of those nodes and pods, the heartbeats, and the nodes' Lease objects, and it
//! confirms the deletion of pods.
//!
//! [`NODES_PER_LEASE`] nodes share a lease of the store for their heartbeats, since the nodes of a process end together
//! anyway. Like a kubelet, a node registers once: a deleted node stays deleted. A fleet stops simulating a node if a
//! real node takes its name.
//!
//! # Beside real nodes
//!
//! A simulated pod reports work that was never done. So while the cluster has a real node, the fleet simulates only the
//! pods whose toleration names the key [`SIMULATED`]. It taints its nodes with that key, and rejects every other pod
//! that is bound to them anyway, as a kubelet rejects a pod that does not fit. The taint alone would leave a gap until
//! it is written. The rejection leaves none: the cache shows a real node no later than any pod that is bound after it.
//! The taint and the rejections stay when the last real node is deleted, since it may be about to register again.
//!
//! # Stale caches and crashes
//!
//! Each write guards the pod or node that it is for. A pod's next stage follows from its stored status, so a restarted
//! fleet goes on with the pods that it finds. Only the timers of the stages start anew.

pub mod script;
mod addresses;
mod node;
mod lease;
mod stage;
mod pod;
mod journal;
mod kubelet;

pub use mechi_model::types::placement::SIMULATED;
pub use node::HOSTNAME;

use crate::audit::journals::Entry;
use crate::controllers::Now;
use addresses::Addresses;
use journal::Journal;
use kubelet::{NextStep, Timer};
use lease::RenewalSchedule;
use mechi_model::cache::{Cache, Change, Changes, Object, ReflectorCache as _};
use mechi_model::keys::{self, Coord, Kind, ObjectKey};
use mechi_model::kv::{Error, LeaseId, Outcome, Revision, Txn};
use mechi_model::limits::{FAKE_BATCH_MAX, IN_FLIGHT_MAX, NODES_PER_LEASE};
use mechi_model::queue::{Priority, Queue};
use mechi_model::types::pod::{Pod, Resources};
use mechi_model::types::resource::{Resource as _, Stored};
use script::{FullScript, Script};
use std::collections::{BTreeMap, BTreeSet};

/// The TTL of a heartbeat.
pub const HEARTBEAT_TTL_MS: u64 = 10_000;

/// The template of a fleet's nodes.
#[derive(Clone, Debug, Default)]
pub struct NodeTemplate {
    /// The capacity of each node: `cpu`, `memory`, `pods` and others.
    pub capacity: Resources,
    /// Labels of each node, in addition to those of a kubelet.
    pub labels: BTreeMap<String, String>,
    /// The script of pods without an annotation.
    pub script: Script,
}

/// A fleet's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Registered nodes.
    pub registered: u64,
    /// Stages of pods that were written.
    pub stages: u64,
    /// Committed transactions.
    pub committed: u64,
    /// Transactions that a guard refused.
    pub refused: u64,
    /// Transactions with an error or an unknown outcome.
    pub failed: u64,
}

/// A fleet of simulated nodes.
///
/// The caller grants a lease for each of its [groups](Fleet::groups), and keeps those alive. It passes each update of
/// the cache to [`Fleet::changed`], writes the transactions of [`Fleet::plan`], and passes their responses to
/// [`Fleet::answered`].
///
/// # Examples
///
/// ```
/// # mod mechi_controller { pub use {mechi_model::*, mechi_builtin::*}; }
/// use mechi_controller::cache::{Cache, Reflector, Request};
/// use mechi_controller::controllers::Now;
/// use mechi_controller::keys;
/// use mechi_controller::kv::memory::Memory;
/// use mechi_controller::simulated_nodes::{Fleet, HEARTBEAT_TTL_MS, NodeTemplate};
///
/// let mut store = Memory::new(1);
/// let now = Now::default();
/// let mut fleet = Fleet::new(NodeTemplate::default(), ["n1".to_owned(), "n2".to_owned()]);
/// for group in 0..fleet.groups() {
///     fleet.leased(group, store.grant(HEARTBEAT_TTL_MS, now.ms));
/// }
///
/// let mut cache = Cache::default();
/// let mut reflector = Reflector::default();
/// while let Request::List(range) = reflector.next_request(&cache) {
///     if let Some(changes) = reflector.listed(&mut cache, store.range(&range))? {
///         fleet.changed(&cache, &changes);
///     }
/// }
///
/// // The nodes register, each with a heartbeat.
/// while let Some((id, txn)) = fleet.plan(&cache, now) {
///     fleet.answered(id, &store.txn(&txn), now);
/// }
/// assert!(store.get(keys::heartbeat("n2").as_bytes()).is_some());
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Fleet {
    template: NodeTemplate,
    script: FullScript,
    addresses: Addresses,
    /// The nodes that are alive, by name.
    nodes: BTreeMap<String, SimulatedNode>,
    /// The nodes that are dead and will return, by name.
    outages: BTreeMap<String, Outage>,
    /// The names of the cluster's real nodes.
    real_nodes: BTreeSet<String>,
    /// The store's lease for each group of nodes.
    leases: Vec<Option<LeaseId>>,
    /// The nodes, pods and Lease objects that may need a write.
    queue: Queue<ObjectKey>,
    /// The next stage of each pod that has one.
    timers: BTreeMap<ObjectKey, Timer>,
    in_flight: BTreeMap<u64, InFlight>,
    next_id: u64,
    counters: Counters,
    journal: Journal,
}

#[derive(Clone, Copy, Debug)]
struct SimulatedNode {
    /// The group of nodes with which it shares a lease.
    group: usize,
    is_registered: bool,
    /// Whether the node's labels and address have been set. The fleet sets them only once, so that a user can change
    /// them afterwards.
    is_adopted: bool,
    renewals: RenewalSchedule,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    node: SimulatedNode,
    until_ms: u64,
}

/// A transaction in flight, and the objects that it is for.
#[derive(Clone, Debug, Default)]
struct InFlight {
    txn: Txn,
    keys: Vec<ObjectKey>,
}

impl Fleet {
    /// Creates nodes with these names. They register when they have a lease.
    pub fn new(template: NodeTemplate, names: impl IntoIterator<Item = String>) -> Self {
        let names: Vec<String> = names.into_iter().collect();
        let node_count = names.len();

        let mut nodes = BTreeMap::new();
        for (position, name) in names.into_iter().enumerate() {
            let node = SimulatedNode {
                group: position / NODES_PER_LEASE,
                is_registered: false,
                is_adopted: false,
                renewals: RenewalSchedule::new(position, node_count),
            };
            nodes.insert(name, node);
        }

        let leases = vec![None; nodes.len().div_ceil(NODES_PER_LEASE)];
        Self { script: template.script.into(), template, nodes, leases, ..Self::default() }
    }

    /// Replaces the template's script.
    pub fn with_script(self, script: FullScript) -> Self {
        Self { script, ..self }
    }

    /// Keeps a journal. The caller must take it ([`Fleet::take_journal`]) before it writes a planned transaction.
    pub fn with_journal(self) -> Self {
        Self { journal: Journal::open(self.nodes.keys()), ..self }
    }

    /// Takes the journal's lines since the last call; none without [`Fleet::with_journal`].
    pub fn take_journal(&mut self) -> Vec<Entry> {
        self.journal.take()
    }

    /// The number of leases that the fleet needs, each with a TTL of [`HEARTBEAT_TTL_MS`].
    pub fn groups(&self) -> usize {
        self.leases.len()
    }

    /// Gives a group its first lease, or another one after the last was lost.
    pub fn leased(&mut self, group: usize, lease: LeaseId) {
        self.leases[group] = Some(lease);
        for (name, _) in self.nodes.iter().filter(|(_, node)| node.group == group) {
            self.queue.add(node_key(name), Priority::Change);
        }
    }

    /// Kills a node as a power loss would: it stops writing. Its heartbeat would not expire, because it shares a lease
    /// with other nodes, so this returns a transaction that deletes the heartbeat. Returns `None` if the fleet has no
    /// such node.
    pub fn kill(&mut self, name: &str) -> Option<Txn> {
        let was_alive = self.nodes.remove(name).is_some();
        let was_in_outage = self.outages.remove(name).is_some();
        (was_alive || was_in_outage).then(|| Txn::new().delete(keys::heartbeat(name)))
    }

    /// As [`Fleet::kill`], but the node returns at `until_ms` and continues with its pods; `None` if it is dead
    /// already.
    pub fn kill_until(&mut self, name: &str, until_ms: u64) -> Option<Txn> {
        let node = *self.nodes.get(name)?;
        let txn = self.kill(name);
        self.outages.insert(name.to_owned(), Outage { node, until_ms });
        txn
    }

    /// Brings back the nodes whose outages have ended. They have missed changes, so they look at all their pods.
    fn end_outages(&mut self, cache: &Cache, now_ms: u64) {
        let ended = self.outages.iter().filter(|(_, outage)| outage.until_ms <= now_ms);
        let returning: Vec<(String, SimulatedNode)> = ended.map(|(name, outage)| (name.clone(), outage.node)).collect();

        for (name, node) in returning {
            self.queue.add(node_key(&name), Priority::Change);
            for pod in cache.on_node(&name) {
                self.queue.add(pod.key(), Priority::Change);
            }
            self.outages.remove(&name);
            self.nodes.insert(name, node);
        }
    }

    /// The counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }
}

/// Following the cache.
impl Fleet {
    /// Queues the nodes and pods that the cache's last update concerns.
    pub fn changed(&mut self, cache: &Cache, changes: &Changes) {
        for change in &changes.objects {
            if let Some(duplicate) = self.addresses.observe(change) {
                self.queue.add(duplicate, Priority::Change);
            }
            match change.key.kind {
                Kind::Pod => self.pod_changed(cache, &change.key),
                Kind::Node => self.node_changed(cache, change),
                Kind::Namespace if change.key.name() == lease::NAMESPACE => {
                    for name in self.nodes.keys() {
                        self.queue.add(lease::key(name), Priority::Review);
                    }
                }
                _ => {}
            }
        }

        for change in cache.any_changes(changes) {
            if lease::is_key(change.key) && self.nodes.contains_key(change.key.name()) {
                self.queue.add(change.key.clone(), Priority::Review);
            }
        }
        for key in &changes.coords {
            if let Coord::Heartbeat(name) = key {
                self.queue_node(name);
            }
        }
        self.queue.reached(cache.at());
    }

    fn pod_changed(&mut self, cache: &Cache, key: &ObjectKey) {
        if self.own_pod(cache, key).is_some() {
            self.queue.add(key.clone(), Priority::Change);
        } else {
            self.forget_pod(key);
        }
    }

    fn node_changed(&mut self, cache: &Cache, change: &Change) {
        let name = change.key.name();
        self.queue_node(name);

        // The transaction that `kill` returns is discarded: it has no guard, and could delete the real node's
        // heartbeat. The node stays queued, and its reconcile deletes the heartbeat only if it belongs to this fleet.
        let is_real = matches!(&change.new, Some(Object::Node(node)) if node::is_real(node));
        if is_real && self.kill(name).is_some() {
            tracing::warn!(node = name, "a real node has this name, so it is not simulated");
        }

        let had_real_node = self.has_real_node();
        if is_real {
            self.real_nodes.insert(name.to_owned());
        } else {
            self.real_nodes.remove(name);
        }
        if is_real && !had_real_node {
            self.queue_all(cache);
        }
    }

    fn has_real_node(&self) -> bool {
        !self.real_nodes.is_empty()
    }

    /// Queues all living nodes, and then their pods.
    fn queue_all(&mut self, cache: &Cache) {
        for name in self.nodes.keys() {
            self.queue.add(node_key(name), Priority::Change);
        }
        for pod in self.nodes.keys().flat_map(|name| cache.on_node(name)) {
            self.queue.add(pod.key(), Priority::Change);
        }
    }

    fn queue_node(&mut self, name: &str) {
        if self.nodes.contains_key(name) {
            self.queue.add(node_key(name), Priority::Change);
        }
    }

    /// A pod, if it is bound to a living node of the fleet.
    fn own_pod<'a>(&self, cache: &'a Cache, key: &ObjectKey) -> Option<&'a Stored<Pod>> {
        cache.get::<Pod>(key.namespace(), key.name()).filter(|pod| self.nodes.contains_key(&pod.spec.node_name))
    }

    /// Stops a pod that is gone, or whose node is dead.
    fn forget_pod(&mut self, key: &ObjectKey) {
        self.timers.remove(key);
        self.journal.record_stop(key);
    }
}

/// Batching the writes.
impl Fleet {
    /// The next transaction and its id; `None` if there is nothing to write, or [`IN_FLIGHT_MAX`] are in flight.
    pub fn plan(&mut self, cache: &Cache, now: Now) -> Option<(u64, Txn)> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        self.end_outages(cache, now.ms);

        let batch = self.collect_batch(cache, now);
        if batch.keys.is_empty() {
            return None;
        }

        let id = self.next_id;
        self.next_id += 1;
        let txn = batch.txn.clone();
        self.in_flight.insert(id, batch);
        Some((id, txn))
    }

    fn collect_batch(&mut self, cache: &Cache, now: Now) -> InFlight {
        let mut batch = InFlight::default();
        while batch.keys.len() < FAKE_BATCH_MAX {
            let Some(key) = self.queue.take(now.ms) else { break };
            match self.reconcile(cache, &key, now) {
                NextStep::Nothing => self.queue.done(&key, None),
                NextStep::WaitUntil(due_ms) => {
                    self.queue.add_at(key.clone(), due_ms);
                    self.queue.done(&key, None);
                }
                NextStep::Write(write) if batch.txn.fits_with(&write) => {
                    batch.txn = batch.txn.and(write);
                    batch.keys.push(key);
                }
                NextStep::Write(_) => {
                    self.retry(&key, None);
                    break;
                }
            }
        }
        batch
    }

    /// Takes the response to a transaction.
    pub fn answered(&mut self, id: u64, answer: &Result<Outcome, Error>, now: Now) {
        let Some(InFlight { txn, keys }) = self.in_flight.remove(&id) else { return };

        match answer {
            Ok(Outcome::Committed(revision)) => {
                self.counters.committed += 1;
                for key in keys {
                    self.counters.stages += u64::from(key.kind == Kind::Pod);
                    self.queue.done(&key, Some(*revision));
                }
            }
            Ok(Outcome::Refused { seen, .. }) => {
                self.counters.refused += 1;
                let failed_guards = txn.guards().iter().zip(seen).filter(|(guard, seen)| !guard.holds(seen));
                let conflicts = failed_guards.map(|(guard, seen)| (&guard.key()[..], seen.modified)).collect();
                self.retry_refused(&keys, &conflicts, now);
            }
            // If the transaction was committed after all, the guards of the next attempt show it.
            Err(_) => {
                self.counters.failed += 1;
                for key in keys {
                    self.queue.failed(&key, now.ms);
                }
            }
        }
    }

    /// Queues the objects of a refused batch again, so that one conflict does not delay the others. `conflicts`
    /// contains the keys whose guards have failed, with their revisions in the store.
    fn retry_refused(&mut self, keys: &[ObjectKey], conflicts: &BTreeMap<&[u8], Revision>, now: Now) {
        for key in keys {
            match conflicts.get(key.to_string().as_bytes()) {
                // Revision 0 means that the object is gone, so there is no revision to wait for. The backoff lets the
                // cache catch up.
                Some(0) => {
                    self.queue.failed(key, now.ms);
                }
                Some(&revision) => self.retry(key, Some(revision)),
                None => self.retry(key, None),
            }
        }
    }

    /// Returns a key to the queue. With `from_revision`, the key waits until the cache has reached that revision.
    fn retry(&mut self, key: &ObjectKey, from_revision: Option<Revision>) {
        self.queue.add(key.clone(), Priority::Change);
        self.queue.done(key, from_revision);
    }

    /// When to plan again, if nothing changes before.
    pub fn due_ms(&self) -> Option<u64> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let outage_ends = self.outages.values().map(|outage| outage.until_ms);
        outage_ends.chain(self.queue.next_due_ms()).min()
    }
}

fn node_key(name: &str) -> ObjectKey {
    ObjectKey::new(Kind::Node, "", name)
}

#[cfg(test)]
mod tests;
