//! The scheduler's transactions in flight. A transaction is finished when the cache has reached its result. Until then
//! the scheduler places no pod on its nodes.

use super::batch::{Batch, append_bounded};
use super::cache::SchedulerCache;
use super::preemption::Preemption;
use super::{Bind, COMPONENT, Scheduler, filter};
use crate::controllers::{Event, Now};
use mechi_model::cache::ReflectorCache as _;
use mechi_model::keys::{self, ALL_BINDS, ObjectKey, SPANNING_BINDS};
use mechi_model::kv::{Error, Guard, Outcome, Revision, Txn};
use std::collections::BTreeMap;

/// A transaction in flight: a batch of binds, or a preemption.
#[derive(Clone, Debug)]
pub(super) struct InFlightBind {
    pub(super) txn: Txn,
    pub(super) pods: Vec<(ObjectKey, Revision)>,
    /// Its nodes, with the allocation versions that it compares.
    pub(super) nodes: BTreeMap<String, i64>,
    /// As in [`Batch`].
    pub(super) bound: usize,
    pub(super) spans_nodes: bool,
    explained: Vec<ObjectKey>,
    /// For a preemption the number of victims; `None` for binds.
    pub(super) victims: Option<usize>,
    /// After the response: the revision that the cache must reach before the transaction is finished.
    pub(super) until: Option<Revision>,
    is_committed: bool,
    /// Events to record once it is committed.
    events: Vec<Event>,
}

impl Scheduler {
    /// Takes a node's allocation version from the cache, unless the cache may be older than the last write.
    pub(super) fn refresh(&mut self, cache: &mut SchedulerCache, node: &str) {
        let settled = self.settles.get(node).is_none_or(|until| *until <= cache.at());
        if settled && !self.busy.contains_key(node) {
            self.settles.remove(node);
            let version = cache.version(node);
            if let Some(index) = cache.table.index_of(node) {
                cache.table.set_version(index, Some(version));
            }
        }
    }

    /// Finishes the transactions whose result the cache shows.
    pub(super) fn settle(&mut self, cache: &mut SchedulerCache, now: Now) {
        let at = cache.at();
        let is_known = |in_flight: &InFlightBind| in_flight.until.is_some_and(|until| until <= at);
        let known: Vec<u64> =
            self.in_flight.iter().filter(|(_, in_flight)| is_known(in_flight)).map(|(id, _)| *id).collect();
        for id in known {
            let in_flight = self.in_flight.remove(&id).expect("it was just seen");
            for (key, created) in &in_flight.pods {
                // A pod that the cache shows as bound is counted there. Any other was not bound, and its reservation is
                // released.
                if cache.forget(key, *created) {
                    self.queues.changed(filter::ROOM, now.ms);
                }
                let waits = cache.waiting(key).is_some_and(|item| item.created == *created);
                if !waits || self.queues.get(key).is_none_or(|waiting| waiting.created != *created) {
                    continue;
                }
                if in_flight.victims.is_some() && in_flight.is_committed {
                    // The pod is nominated, and waits until its victims have stopped.
                    self.queues.mark_unschedulable(key, filter::NODE | filter::ROOM, now.ms);
                } else {
                    self.queues.requeue(key);
                }
            }
            if !in_flight.is_committed {
                // These pods do not say yet why they wait.
                in_flight.explained.iter().for_each(|key| self.queues.back_off(key, now.ms));
            }
            for node in in_flight.nodes.into_keys() {
                let left = self.busy.get_mut(&node).expect("each transaction in flight counts each of its nodes");
                *left -= 1;
                if *left == 0 {
                    self.busy.remove(&node);
                }
                self.refresh(cache, &node);
            }
        }
        let due: Vec<String> =
            self.settles.iter().filter(|(_, until)| **until <= at).map(|(node, _)| node.clone()).collect();
        due.iter().for_each(|node| self.refresh(cache, node));
    }

    /// Registers a batch as in flight.
    pub(super) fn send(&mut self, cache: &mut SchedulerCache, batch: Batch) -> Option<Bind> {
        if batch.txn.is_empty() {
            return None;
        }
        let mut txn = batch.txn.fenced(COMPONENT, batch.token);
        if batch.victims.is_none() && !batch.nodes.is_empty() {
            let key = if batch.spans_nodes { ALL_BINDS } else { SPANNING_BINDS };
            txn = txn.guard(Guard::Version { key: key.into(), version: cache.binds_version(key) }).put(ALL_BINDS, "");
            if batch.spans_nodes {
                txn = txn.put(SPANNING_BINDS, "");
            }
        }
        let stamp = serde_json::json!({"component": COMPONENT, "token": batch.token, "at": cache.at()}).to_string();
        for node in batch.nodes.keys() {
            txn = txn.put(keys::alloc(node), stamp.clone());
            let index = cache.table.index_of(node).expect("the cache did not change since the pod was placed");
            cache.table.set_version(index, None);
            *self.busy.entry(node.clone()).or_default() += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        let Batch { pods, nodes, bound, spans_nodes, explained, victims, events, .. } = batch;
        let in_flight = InFlightBind {
            txn: txn.clone(),
            pods,
            nodes,
            bound,
            spans_nodes,
            explained,
            victims,
            until: None,
            is_committed: false,
            events,
        };
        self.in_flight.insert(id, in_flight);
        Some((id, txn))
    }

    /// Takes the response to a transaction. Returns the transaction if its outcome is unknown: it must be written
    /// again. After any other error the caller waits before it plans again.
    pub fn answered(
        &mut self,
        cache: &mut SchedulerCache,
        id: u64,
        answer: Result<Outcome, Error>,
        now: Now,
    ) -> Option<Txn> {
        let in_flight = self.in_flight.get_mut(&id)?;
        let until = match answer {
            Err(Error::Unknown(_)) => {
                self.counters.failed += 1;
                return Some(in_flight.txn.clone());
            }
            Ok(Outcome::Committed(revision)) => {
                self.counters.committed += 1;
                in_flight.is_committed = true;
                append_bounded(&mut self.events, std::mem::take(&mut in_flight.events));
                if let Some(victims) = in_flight.victims {
                    // The cache must first have the victims and the nomination.
                    self.counters.preempting += 1;
                    self.counters.preempted += victims as u64;
                } else {
                    self.counters.bound += in_flight.bound as u64;
                    // The transaction found the compared version and incremented it, so the new version is known.
                    for (node, version) in &in_flight.nodes {
                        if let Some(index) = cache.table.index_of(node) {
                            cache.table.set_version(index, Some(version + 1));
                        }
                    }
                }
                revision
            }
            Ok(Outcome::Refused { revision, .. }) => {
                self.counters.refused += 1;
                revision
            }
            Err(_) => {
                self.counters.failed += 1;
                cache.at()
            }
        };
        in_flight.until = Some(until);
        for node in in_flight.nodes.keys().cloned() {
            let settles = self.settles.entry(node).or_default();
            *settles = (*settles).max(until);
        }
        self.cache_changed(cache, &[], now);
        None
    }

    /// Forgets the transactions in flight, when the leadership is lost or won.
    pub fn reset(&mut self, cache: &mut SchedulerCache) {
        if let Some(Preemption { key, created, .. }) = self.preemption.take()
            && self.queues.get(&key).is_some_and(|waiting| waiting.created == created)
        {
            self.queues.requeue(&key);
        }
        for in_flight in std::mem::take(&mut self.in_flight).into_values() {
            for (key, created) in &in_flight.pods {
                cache.forget(key, *created);
                if self.queues.get(key).is_some_and(|waiting| waiting.created == *created) {
                    self.queues.requeue(key);
                }
            }
        }
        let nodes: Vec<String> =
            std::mem::take(&mut self.busy).into_keys().chain(std::mem::take(&mut self.settles).into_keys()).collect();
        nodes.iter().for_each(|node| self.refresh(cache, node));
    }
}
