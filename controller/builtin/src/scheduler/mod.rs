//! The scheduler: chooses a node for each pending pod, and binds the pod to it.
//!
//! It **watches** pods, nodes, namespaces, and the objects of storage. It **writes** the node and the condition
//! `PodScheduled` of pending pods, and deletes the victims of a preemption. Each pod goes through these stages:
//!
//! ```text
//! queue ─▶ filter the nodes ─▶ score them ─▶ add the bind to a batch ─▶ response ─▶ the cache shows the bind
//!               │ none is left
//!               └─▶ preempt pods of lower priority, or say in the pod's status why it waits
//! ```
//!
//! The scheduler does no I/O: its caller writes the transactions, and passes the responses back.
//!
//! # Stale caches and crashes
//!
//! A node must never get more pods than fit, even from a former leader or a stale cache. So each node has an
//! *allocation key*, whose version every bind compares and increments. The store refuses a bind that does not know of
//! an earlier one. Everything that the scheduler holds in memory is rebuilt from the store after a crash.
//!
//! The scheduler never predicts the key's next version: while a transaction to a node is in flight, it places no other
//! pod there. A prediction would not be safe. If the first of two binds is lost, and another writer changes the
//! allocation key, the second bind finds the predicted version without knowing of the change.
//!
//! A hard constraint that spans nodes, such as an anti-affinity in a zone, depends on the binds to all nodes. We call a
//! bind with such a constraint *spanning*. Two keys act as a readers-writer lock: every bind rewrites `ALL_BINDS`, and
//! a spanning bind also rewrites `SPANNING_BINDS`. A spanning bind compares `ALL_BINDS`, so it fails if the scheduler
//! has missed any bind. Other binds compare `SPANNING_BINDS`, so they fail if the scheduler has missed a new
//! anti-affinity. To avoid refusals, no other bind is in flight together with a spanning one.

// What the scheduler knows.
pub mod amounts;
pub(crate) mod profile;
pub mod table;
pub mod cache;
pub mod queues;

// Where a pod may run, and where it should.
pub mod filter;
mod unsupported;
mod volumes;
mod spread;
mod constraints;
mod preferences;
mod victims;

// From the decision to the store.
mod pending_pod;
mod attempt;
mod preemption;
mod batch;
mod in_flight;

#[cfg(test)]
mod fixture;
#[doc(hidden)]
pub mod role;
#[cfg(test)]
mod tests;

pub use preemption::BY_SCHEDULER;

use crate::controllers::{Event, Now};
use batch::{Batch, Purpose};
use cache::{CacheEvent, SchedulerCache};
use in_flight::InFlight;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{KeyValue, Revision, Txn};
use mechi_model::limits::{BINDS_MAX, IN_FLIGHT_MAX, PENDING_EVENTS_MAX};
use pending_pod::{Nomination, PendingPod, PodId, unschedulable};
use preemption::{Abandoned, Preemption};
use queues::Queues;
use std::collections::BTreeMap;

/// The name of the election.
pub const COMPONENT: &str = "scheduler";

/// A transaction and its id, under which the scheduler receives the response.
pub type Bind = (u64, Txn);

/// Binds pending pods to nodes.
///
/// The caller drives it in a loop:
///
/// 1. It passes each update of the cache to [`Scheduler::cache_changed`].
/// 2. It calls [`Scheduler::plan`] until that returns `None`, and writes each transaction.
/// 3. If [`Scheduler::victims`] names pods, it reads them from the store, and passes them to [`Scheduler::preempt`].
/// 4. It passes each response to [`Scheduler::answered`].
///
/// # Examples
///
/// ```
/// # mod mechi_controller { pub use {mechi_model::*, mechi_builtin::*}; }
/// use mechi_controller::cache::{Reflector, Request};
/// use mechi_controller::controllers::Now;
/// use mechi_controller::keys::{self, Kind, ObjectKey};
/// use mechi_controller::kv::{Txn, memory::Memory};
/// use mechi_controller::scheduler::{COMPONENT, Scheduler, cache::SchedulerCache};
/// use mechi_controller::types::{fields, pod::Pod};
///
/// // A store with a node and a pending pod.
/// let node = r#"{"metadata": {"name": "n1"}, "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "9"}}}"#;
/// let pod = r#"{"metadata": {"namespace": "shop", "name": "web"}, "spec": {"containers": [{"name": "web"}]}}"#;
/// let node_key = ObjectKey::new(Kind::Node, "", "n1").to_string();
/// let pod_key = ObjectKey::new(Kind::Pod, "shop", "web").to_string();
/// let mut store = Memory::new(1);
/// store.txn(&Txn::new().put(node_key, node).put(pod_key.clone(), pod))?;
///
/// // Only the leader may bind. A real replica gets its fencing token from an `Elector`.
/// store.txn(&Txn::new().put(keys::election(COMPONENT), "this replica"))?;
/// let token = store.revision();
///
/// let now = Now::default();
/// let mut scheduler = Scheduler::default();
/// let mut cache = SchedulerCache::default();
/// let mut reflector = Reflector::default();
/// while let Request::List(range) = reflector.next_request(&cache) {
///     if let Some(events) = reflector.listed(&mut cache, store.range(&range))? {
///         scheduler.cache_changed(&mut cache, &events, now);
///     }
/// }
///
/// while let Some((id, txn)) = scheduler.plan(&mut cache, token, now) {
///     scheduler.answered(&mut cache, id, store.txn(&txn), now);
/// }
///
/// let stored = store.get(pod_key.as_bytes()).expect("the pod exists");
/// assert_eq!(fields::read::<Pod>(&stored.value).expect("a valid pod").spec.node_name, "n1");
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    queues: Queues,
    /// The unfinished transactions, by id.
    in_flight: BTreeMap<u64, InFlight>,
    next_id: u64,
    /// The number of unfinished transactions of each node that has any.
    in_flight_by_node: BTreeMap<String, usize>,
    /// For each node, the revision that the cache must reach before the node's allocation version can be trusted again.
    version_valid_from: BTreeMap<String, Revision>,
    /// A preemption whose victims are being read. There is one at a time, and no pod is placed meanwhile.
    preemption: Option<Preemption>,
    counters: Counters,
    events: Vec<Event>,
}

/// A scheduler's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Bound pods.
    pub bound: u64,
    /// Attempts that found no node for a pod.
    pub unschedulable: u64,
    /// Nominations of pods for a node.
    pub preempting: u64,
    /// Preempted pods.
    pub preempted: u64,
    /// Committed transactions.
    pub committed: u64,
    /// Transactions that a guard refused.
    pub refused: u64,
    /// Transactions with an error or an unknown outcome.
    pub failed: u64,
}

impl Scheduler {
    /// Updates the queues with the events of the cache, and finishes the transactions whose results it now shows.
    pub fn cache_changed(&mut self, cache: &mut SchedulerCache, events: &[CacheEvent], now: Now) {
        for event in events {
            match event {
                CacheEvent::Waits { key, created, priority } => self.queues.add(key, *created, *priority),
                CacheEvent::Waited(key) => self.queues.remove(key),
                CacheEvent::Node => self.queues.changed(filter::NODE, now.ms),
                CacheEvent::Room => self.queues.changed(filter::ROOM, now.ms),
                CacheEvent::Placements(node) => self.refresh_version(cache, node),
            }
        }

        let other_changes = cache.take_other_changes();
        if other_changes != 0 {
            self.queues.changed(other_changes, now.ms);
        }

        self.finish_visible(cache, now);
    }

    /// Places pending pods, and returns the transaction that binds them. `token` is the leader's fencing token.
    ///
    /// Returns `None` if no pod can be placed, if [`IN_FLIGHT_MAX`] transactions await their responses, or if the
    /// victims of a preemption must be read first.
    pub fn plan(&mut self, cache: &mut SchedulerCache, token: Revision, now: Now) -> Option<Bind> {
        self.queues.activate_due(now.ms);
        if !self.may_begin_batch() {
            return None;
        }

        let mut batch = Batch::new(token);
        while batch.pods.len() < BINDS_MAX {
            let Some((key, waiting)) = self.queues.take() else { break };
            let id = PodId { key, created: waiting.created };
            let Some(pending) = PendingPod::read(cache, &id) else {
                self.queues.remove(&id.key);
                continue;
            };

            // A pod may use the room that is reserved for itself and for nominated pods of lower priority.
            let released = cache.release_nominated(&id.key, waiting.priority);
            let flow = self.attempt(cache, &mut batch, &pending, now);
            cache.restore_nominated(&released);
            if flow.is_break() {
                break;
            }
        }
        self.send(cache, batch)
    }

    fn may_begin_batch(&self) -> bool {
        let has_spanning_batch = self.in_flight.values().any(|in_flight| in_flight.batch.spans_nodes);
        let unanswered = self.in_flight.values().filter(|in_flight| in_flight.response.is_none()).count();
        self.preemption.is_none() && !has_spanning_batch && unanswered < IN_FLIGHT_MAX
    }

    /// The victims that the caller has to read from the store for [`Scheduler::preempt`]. Until then no pod is placed.
    ///
    /// There are at most [`mechi_model::limits::VICTIMS_MAX`], and none if terminating pods already make enough room.
    pub fn victims(&self) -> Option<Vec<ObjectKey>> {
        let preemption = self.preemption.as_ref()?;
        Some(preemption.victims.iter().map(|victim| victim.key.clone()).collect())
    }

    /// Returns the transaction that preempts the victims; `None` if anything has changed since they were selected.
    ///
    /// `read` contains the current state of the [`Scheduler::victims`] that still exist, in any order. It is empty if
    /// the store did not answer. `token` is the leader's fencing token.
    pub fn preempt(
        &mut self,
        cache: &mut SchedulerCache,
        read: &[KeyValue],
        token: Revision,
        now: Now,
    ) -> Option<Bind> {
        let preemption = self.preemption.take()?;
        let pending = PendingPod::read(cache, &preemption.pod)?;

        let node_version = cache.table.index_of(&preemption.node).and_then(|node| cache.table.version(node));
        let result = if node_version == Some(preemption.version) {
            preemption.txn(cache.cluster_id(), &pending.stored, read, now)
        } else {
            Err(Abandoned::Stale)
        };

        let mut batch = Batch::new(token);
        match result {
            Ok((txn, victim_events)) => {
                batch.purpose = Purpose::Preemption { victim_count: preemption.victims.len() };
                batch.txn = txn;
                batch.pods.push(preemption.pod);
                batch.node_versions.insert(preemption.node, preemption.version);
                batch.events.push(pending.failure_event(&preemption.condition));
                batch.events.extend(victim_events);
            }
            // With no kind of change to wait for (0), the pod only backs off, which gives the cache time to catch up.
            Err(Abandoned::Stale) => self.queues.mark_unschedulable(&pending.key, 0, now.ms),
            Err(Abandoned::TooLarge) => {
                let message = format!("{} preemption: no transaction is large enough.", preemption.condition.message);
                let condition = unschedulable(message);
                self.queues.mark_unschedulable(&pending.key, filter::NODE | filter::ROOM, now.ms);
                self.record(pending.failure_event(&condition));
                batch.txn = pending.write_condition(condition, Nomination::Remove, now)?;
            }
        }
        self.send(cache, batch)
    }

    /// Keeps an event until the caller takes it. At the bound, new events are dropped.
    fn record(&mut self, event: Event) {
        if self.events.len() < PENDING_EVENTS_MAX {
            self.events.push(event);
        }
    }

    /// Takes the events since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// The pods with a transaction in flight, and the pod whose victims are being read, each with its creation
    /// revision.
    pub fn in_flight(&self) -> impl Iterator<Item = (&ObjectKey, Revision)> {
        let sent = self.in_flight.values().flat_map(|in_flight| &in_flight.batch.pods);
        let preempting = self.preemption.iter().map(|preemption| &preemption.pod);
        sent.chain(preempting).map(|pod| (&pod.key, pod.created))
    }

    /// The pods that a transaction in flight binds.
    pub fn binds(&self, id: u64) -> impl Iterator<Item = &ObjectKey> {
        let pods = self.in_flight.get(&id).map_or(&[][..], |in_flight| in_flight.batch.bound_pods());
        pods.iter().map(|pod| &pod.key)
    }

    /// The counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The queues.
    pub fn queues(&self) -> &Queues {
        &self.queues
    }

    /// The number of unfinished transactions.
    pub fn unfinished(&self) -> usize {
        self.in_flight.len()
    }
}
