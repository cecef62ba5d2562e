//! The scheduler: binds pending pods to nodes.
//!
//! In reading order: `amounts` (resources), `profile` (what is kept of a pod), `filter` (which nodes are feasible),
//! `table` (the nodes, and the best one), `cache` (the scheduler's cache), `queues` (pending pods), the constraints of
//! a pod (`unsupported`, `volumes`, `spread`, `constraints`, `preferences`), `victims` (selects victims), `preemption`
//! (the transaction of a preemption), `batch` (the transaction of many binds), `attempt` (places one pod), `in_flight`
//! (responses), and here the scheduler.
//!
//! Each bind compares and rewrites the node's allocation key, so a bind that does not know of another one is refused.
//! The scheduler never predicts the key's next version: while a transaction to a node is in flight, it places no
//! other pod there. A prediction would not be safe: if the first of two binds is lost, and another writer changes the
//! allocation key, the second bind finds the predicted version without knowing of the change.
//!
//! A hard constraint that spans nodes, such as an anti-affinity in a zone, depends on the binds to all nodes. Two keys
//! order these like a readers-writer lock. A transaction with such a pod compares the key that all binds rewrite, so it
//! knows every earlier bind. Any other transaction compares the key that only the former rewrite, so it knows every
//! anti-affinity. To avoid refusals, a transaction with such a pod is the only one in flight.
//!
//! The scheduler does no I/O: its owner writes the transactions under the leader's fence, and passes the responses
//! back.

pub mod amounts;
pub(crate) mod profile;
pub mod filter;
pub mod table;
pub mod cache;
pub mod queues;
mod unsupported;
mod volumes;
mod spread;
mod constraints;
mod preferences;
mod victims;
mod preemption;
mod batch;
mod attempt;
mod in_flight;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod tests;

pub use preemption::BY_SCHEDULER;

/// The name of [`cache`] in version 0.1.0.
#[deprecated(note = "renamed to `cache`")]
pub mod view {
    pub use super::cache::*;
}

use crate::controllers::{Event, Now};
use attempt::Attempt;
use batch::{Batch, append_bounded, failed, uid_of, unschedulable, write_condition};
use cache::{CacheEvent, SchedulerCache};
use in_flight::InFlightBind;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{KeyValue, Revision, Txn};
use mechi_model::limits::{BINDS_MAX, IN_FLIGHT_MAX};
use mechi_model::types::fields;
use mechi_model::types::pod::Pod;
use preemption::{Abandoned, Preemption};
use queues::Queues;
use std::collections::BTreeMap;

/// The name of the election.
pub const COMPONENT: &str = "scheduler";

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

/// Binds pending pods to nodes.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    queues: Queues,
    in_flight: BTreeMap<u64, InFlightBind>,
    next_id: u64,
    /// The number of unfinished transactions of each node.
    busy: BTreeMap<String, usize>,
    /// The revision that the cache must reach before its allocation version of a node is valid again.
    settles: BTreeMap<String, Revision>,
    /// A preemption whose victims are being read. There is one at a time, and no pod is placed meanwhile.
    preemption: Option<Preemption>,
    counters: Counters,
    events: Vec<Event>,
}

/// A transaction and its id, under which the scheduler receives the response.
pub type Bind = (u64, Txn);

impl Scheduler {
    /// Takes the events of the cache.
    pub fn cache_changed(&mut self, cache: &mut SchedulerCache, events: &[CacheEvent], now: Now) {
        for event in events {
            match event {
                CacheEvent::Waits { key, created, priority } => self.queues.add(key, *created, *priority),
                CacheEvent::Waited(key) => self.queues.remove(key),
                CacheEvent::Node => self.queues.changed(filter::NODE, now.ms),
                CacheEvent::Room => self.queues.changed(filter::ROOM, now.ms),
                CacheEvent::Placements(node) => self.refresh(cache, node),
            }
        }
        match cache.take_other_changes() {
            0 => {}
            changes => self.queues.changed(changes, now.ms),
        }
        self.settle(cache, now);
    }

    /// Places pending pods. Returns the next transaction; `None` if [`IN_FLIGHT_MAX`] are in flight, no pod can be
    /// placed, or the victims of a preemption must be read first.
    ///
    /// - Shape: `token` is the leader's fencing token, which also goes into the nodes' allocation keys.
    pub fn plan(&mut self, cache: &mut SchedulerCache, token: Revision, now: Now) -> Option<Bind> {
        self.queues.activate_due(now.ms);
        if self.preemption.is_some()
            || self.in_flight.values().any(|in_flight| in_flight.spans_nodes)
            || self.in_flight.values().filter(|in_flight| in_flight.until.is_none()).count() >= IN_FLIGHT_MAX
        {
            return None;
        }
        let mut batch = Batch::new(token);
        while batch.pods.len() < BINDS_MAX {
            let Some((key, waiting)) = self.queues.take() else { break };
            let Some(item) = cache.waiting(&key).filter(|item| item.created == waiting.created).cloned() else {
                self.queues.remove(&key);
                continue;
            };
            let Ok(pod) = fields::read::<Pod>(&item.value) else {
                self.queues.remove(&key);
                continue;
            };
            // A pod may use the room that is reserved for itself and for nominated pods of lower priority.
            let released = cache.release_nominated(&key, waiting.priority);
            let next = self.attempt(cache, &mut batch, Attempt { key, item, pod, now });
            cache.restore_nominated(&released);
            if next.is_break() {
                break;
            }
        }
        self.send(cache, batch)
    }

    /// The victims that the caller has to read from the store for [`Scheduler::preempt`]. Until then no pod is
    /// placed.
    ///
    /// - Shape: at most [`mechi_model::limits::VICTIMS_MAX`]; empty if terminating pods already make enough room.
    pub fn victims(&self) -> Option<Vec<ObjectKey>> {
        let preemption = self.preemption.as_ref()?;
        Some(preemption.victims.iter().map(|(key, _)| key.clone()).collect())
    }

    /// Returns the transaction that preempts the victims; `None` if anything changed since they were selected.
    ///
    /// - Shape: `read` has the current state of [`Scheduler::victims`], in any order and without those that do not
    ///   exist; it is empty if the store did not answer. `token` as in [`Scheduler::plan`].
    pub fn preempt(
        &mut self,
        cache: &mut SchedulerCache,
        read: &[KeyValue],
        token: Revision,
        now: Now,
    ) -> Option<Bind> {
        let preemption = self.preemption.take()?;
        let Preemption { key, created, .. } = &preemption;
        let item = cache.waiting(key).filter(|item| item.created == *created).cloned()?;
        let index = cache.table.index_of(&preemption.node);
        let is_same = index.is_some_and(|index| cache.table.version(index) == Some(preemption.version));
        let done = if is_same { preemption.txn(cache.cluster_id(), &item, read, now) } else { Err(Abandoned::Stale) };
        let mut batch = Batch::new(token);
        match done {
            Err(Abandoned::Stale) => {
                // The cache does not have the change yet.
                self.queues.mark_unschedulable(key, 0, now.ms);
                return None;
            }
            Err(Abandoned::TooLarge) => {
                self.queues.mark_unschedulable(key, filter::NODE | filter::ROOM, now.ms);
                let message = format!("{} preemption: no transaction is large enough.", preemption.condition.message);
                let condition = unschedulable(message);
                let pod = fields::read::<Pod>(&item.value).ok()?;
                append_bounded(&mut self.events, vec![failed(key, uid_of(&pod, &item), item.modified, &condition)]);
                batch.txn = write_condition(key, &item, pod, false, condition, now)?;
            }
            Ok((txn, events)) => {
                batch.txn = txn;
                batch.pods.push((key.clone(), *created));
                batch.nodes.insert(preemption.node.clone(), preemption.version);
                batch.victims = Some(preemption.victims.len());
                batch.events.push(failed(key, fields::uid_of(&item), item.modified, &preemption.condition));
                batch.events.extend(events);
            }
        }
        self.send(cache, batch)
    }

    /// Takes the events since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// The pods with a transaction in flight, and the one whose victims are being read.
    pub fn in_flight(&self) -> impl Iterator<Item = (&ObjectKey, Revision)> {
        let flies =
            self.in_flight.values().flat_map(|in_flight| in_flight.pods.iter().map(|(key, created)| (key, *created)));
        flies.chain(self.preemption.iter().map(|preemption| (&preemption.key, preemption.created)))
    }

    /// The pods that a transaction in flight binds.
    pub fn binds(&self, id: u64) -> impl Iterator<Item = &ObjectKey> {
        let in_flight = self.in_flight.get(&id).into_iter();
        in_flight.flat_map(|in_flight| in_flight.pods[..in_flight.bound].iter().map(|(key, _)| key))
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
