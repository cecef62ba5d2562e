//! Tracks each of the scheduler's transactions from when it is sent until the cache shows its result.
//!
//! ```text
//! sent ─▶ answered: committed, refused or failed ─▶ finished: the cache has reached the response's revision
//!  ▲ │
//!  └─┘ the outcome is unknown, so it is sent again
//! ```
//!
//! Until a transaction is finished, its pods are assumed to be on their nodes, and stay out of the queues. Then the
//! cache alone says what happened: a pod that it still shows as pending is queued again.
//!
//! Every bind compares and increments its node's *allocation version*. Once a transaction is sent, that version is
//! unknown, which keeps other pods off the node. If the bind commits, the new version is known at once. In every other
//! case it is read from the cache when the transaction is finished.

use super::batch::{Batch, Purpose};
use super::cache::SchedulerCache;
use super::pending_pod::PodId;
use super::{Bind, Scheduler, filter};
use crate::controllers::Now;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::kv::{Error, Outcome, Revision, Txn};

/// A transaction that was sent, and is not finished.
#[derive(Clone, Debug)]
pub(super) struct InFlight {
    pub(super) batch: Batch,
    pub(super) response: Option<Response>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Response {
    is_committed: bool,
    /// The cache shows the result once it has reached this revision.
    visible_at: Revision,
}

impl Scheduler {
    /// Registers a batch as in flight, and returns its transaction; `None` if it writes nothing.
    pub(super) fn send(&mut self, cache: &mut SchedulerCache, mut batch: Batch) -> Option<Bind> {
        if batch.is_empty() {
            return None;
        }
        batch.seal(cache);

        for (name, &version) in &batch.node_versions {
            let node = cache.table.index_of(name).expect("the cache has not changed since the pod was placed");
            assert_eq!(cache.table.version(node), Some(version), "the version of {name} is never predicted");
            cache.table.set_version(node, None);
            *self.in_flight_by_node.entry(name.clone()).or_default() += 1;
        }

        let id = self.next_id;
        self.next_id += 1;
        let txn = batch.txn.clone();
        self.in_flight.insert(id, InFlight { batch, response: None });
        Some((id, txn))
    }

    /// Takes the response to a transaction. If its outcome is unknown, it returns the transaction, which the caller
    /// must write again. After any other error, the caller waits before it plans again.
    pub fn answered(
        &mut self,
        cache: &mut SchedulerCache,
        id: u64,
        answer: Result<Outcome, Error>,
        now: Now,
    ) -> Option<Txn> {
        let mut in_flight = self.in_flight.remove(&id)?;

        let response = match answer {
            Err(Error::Unknown(_)) => {
                // Resending is safe: if the first attempt was committed, its own writes make the guards fail.
                self.counters.failed += 1;
                let txn = in_flight.batch.txn.clone();
                self.in_flight.insert(id, in_flight);
                return Some(txn);
            }
            Ok(Outcome::Committed(revision)) => {
                self.on_committed(cache, &mut in_flight.batch);
                Response { is_committed: true, visible_at: revision }
            }
            Ok(Outcome::Refused { revision, .. }) => {
                self.counters.refused += 1;
                Response { is_committed: false, visible_at: revision }
            }
            Err(_) => {
                self.counters.failed += 1;
                Response { is_committed: false, visible_at: cache.at() }
            }
        };

        for node in in_flight.batch.node_versions.keys() {
            let valid_from = self.version_valid_from.entry(node.clone()).or_default();
            *valid_from = response.visible_at.max(*valid_from);
        }
        in_flight.response = Some(response);
        self.in_flight.insert(id, in_flight);

        // The cache may have the result already.
        self.cache_changed(cache, &[], now);
        None
    }

    fn on_committed(&mut self, cache: &mut SchedulerCache, batch: &mut Batch) {
        self.counters.committed += 1;
        for event in batch.events.drain(..) {
            self.record(event);
        }

        match batch.purpose {
            Purpose::Binds => {
                self.counters.bound += batch.bound_count as u64;
                // The guard held and the write incremented the version, so the new version is known.
                for (name, version) in &batch.node_versions {
                    if let Some(node) = cache.table.index_of(name) {
                        cache.table.set_version(node, Some(version + 1));
                    }
                }
            }
            // The version stays unknown, so the node gets no pods until the cache shows the victims and the nomination.
            Purpose::Preemption { victim_count } => {
                self.counters.preempting += 1;
                self.counters.preempted += victim_count as u64;
            }
        }
    }

    /// Finishes the transactions whose results the cache shows.
    pub(super) fn finish_visible(&mut self, cache: &mut SchedulerCache, now: Now) {
        let revision = cache.at();

        let ids: Vec<u64> = self.in_flight.keys().copied().collect();
        for id in ids {
            if let Some(response) = self.in_flight[&id].response
                && response.visible_at <= revision
            {
                let in_flight = self.in_flight.remove(&id).expect("it was just seen");
                self.finish(cache, &in_flight.batch, response.is_committed, now);
            }
        }

        let caught_up = self.version_valid_from.iter().filter(|(_, valid_from)| **valid_from <= revision);
        let nodes: Vec<String> = caught_up.map(|(node, _)| node.clone()).collect();
        for node in nodes {
            self.refresh_version(cache, &node);
        }
    }

    fn finish(&mut self, cache: &mut SchedulerCache, batch: &Batch, is_committed: bool, now: Now) {
        let has_preempted = is_committed && batch.purpose != Purpose::Binds;
        for pod in &batch.pods {
            // The cache stops assuming a pod when it sees the bind. If the pod is still assumed, it was not bound, and
            // its room becomes free.
            if cache.forget(pod) {
                self.queues.changed(filter::ROOM, now.ms);
            }

            let is_pending = cache.waiting(&pod.key).is_some_and(|stored| stored.created == pod.created);
            if !is_pending || !self.is_known_to_queues(pod) {
                continue;
            }
            if has_preempted {
                // The pod is nominated, and waits until its victims have stopped.
                self.queues.mark_unschedulable(&pod.key, filter::NODE | filter::ROOM, now.ms);
            } else {
                self.queues.requeue(&pod.key);
            }
        }

        // The conditions of these pods were not written, so they get another attempt soon.
        if !is_committed {
            for key in &batch.unschedulable {
                self.queues.back_off(key, now.ms);
            }
        }

        for node in batch.node_versions.keys() {
            let count = self.in_flight_by_node.get_mut(node).expect("each transaction counts each of its nodes");
            *count -= 1;
            if *count == 0 {
                self.in_flight_by_node.remove(node);
            }
            self.refresh_version(cache, node);
        }
    }

    /// Takes a node's allocation version from the cache, unless the cache may lack a write of this scheduler.
    pub(super) fn refresh_version(&mut self, cache: &mut SchedulerCache, name: &str) {
        let is_cache_behind = self.version_valid_from.get(name).is_some_and(|valid_from| cache.at() < *valid_from);
        if is_cache_behind || self.in_flight_by_node.contains_key(name) {
            return;
        }

        self.version_valid_from.remove(name);
        if let Some(node) = cache.table.index_of(name) {
            let version = cache.version(name);
            cache.table.set_version(node, Some(version));
        }
    }

    /// Forgets the transactions in flight, when the leadership is lost or won. Their pods are queued again.
    pub fn reset(&mut self, cache: &mut SchedulerCache) {
        if let Some(preemption) = self.preemption.take()
            && self.is_known_to_queues(&preemption.pod)
        {
            self.queues.requeue(&preemption.pod.key);
        }

        for in_flight in std::mem::take(&mut self.in_flight).into_values() {
            for pod in &in_flight.batch.pods {
                cache.forget(pod);
                if self.is_known_to_queues(pod) {
                    self.queues.requeue(&pod.key);
                }
            }
        }

        // The cache's version may be stale. That is safe, because the store then refuses the next bind.
        let busy_nodes = std::mem::take(&mut self.in_flight_by_node).into_keys();
        let lagging_nodes = std::mem::take(&mut self.version_valid_from).into_keys();
        for node in busy_nodes.chain(lagging_nodes) {
            self.refresh_version(cache, &node);
        }
    }

    /// Whether the queues know this pod, rather than a different pod with the same name.
    fn is_known_to_queues(&self, pod: &PodId) -> bool {
        self.queues.get(&pod.key).is_some_and(|waiting| waiting.created == pod.created)
    }
}
