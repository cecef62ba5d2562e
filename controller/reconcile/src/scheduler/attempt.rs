//! One attempt to place a pod: it ends with a bind, the begin of a preemption, or the reason why the pod waits.

use super::batch::{Batch, append_bounded, bind, event, failed, nominate, uid_of, unschedulable, write_condition};
use super::cache::SchedulerCache;
use super::constraints::{Absent, Constraints, spans_nodes};
use super::filter::{self, Obstacle};
use super::preemption::Preemption;
use super::profile::Profile;
use super::table::NodeIndex;
use super::victims::{self, Choice};
use super::volumes::{Volumes, Wait, provisioning};
use super::{Scheduler, preferences, unsupported};
use crate::controllers::Now;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::KeyValue;
use mechi_model::limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use mechi_model::types::pod::Pod;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

/// A pending pod that the scheduler has taken from its queues.
pub(super) struct Attempt {
    pub(super) key: ObjectKey,
    pub(super) item: KeyValue,
    pub(super) pod: Pod,
    pub(super) now: Now,
}

impl Scheduler {
    /// Adds the result of an attempt to the batch. Breaks if the batch has to be sent, or a response has to arrive,
    /// before another pod is placed.
    ///
    /// - Shape: reservations for the pod itself and for pods of lower priority are released.
    pub(super) fn attempt(
        &mut self,
        cache: &mut SchedulerCache,
        batch: &mut Batch,
        attempt: Attempt,
    ) -> ControlFlow<()> {
        let (pod, profile) = (&attempt.pod, Profile::of(attempt.key.namespace(), &attempt.pod));
        let checked = unsupported::check(&cache.objects, pod, &profile).map_err(Wait::from);
        let volumes = match checked.and_then(|()| Volumes::of(&cache.objects, pod, &profile)) {
            Ok(volumes) => volumes,
            Err(Wait { why, stays }) => {
                let message = waits_everywhere(cache, &why);
                return self.explain(batch, attempt, message, filter::STORAGE, stays);
            }
        };
        let spans = spans_nodes(pod, &profile, &volumes);
        if spans && self.in_flight.values().any(|in_flight| !in_flight.nodes.is_empty()) {
            return self.postpone(&attempt);
        }
        let constraints = Constraints::new(cache, pod, &profile, volumes);
        let (mut nodes, mut obstacles) =
            (cache.table.feasible(&pod.spec, &profile.needs), BTreeMap::<Obstacle, usize>::new());
        if !constraints.is_empty() {
            nodes.retain(|node| {
                let obstacle = constraints.obstacle(cache, *node, &Absent::default());
                obstacle.inspect(|obstacle| *obstacles.entry(*obstacle).or_default() += 1).is_none()
            });
        }
        if nodes.is_empty() {
            return self.fit_nowhere(cache, batch, attempt, (&profile, &constraints), &obstacles);
        }
        let points = preferences::points(cache, pod, &profile, &nodes);
        // A pod with preferences waits for its best node, since the timing of responses must not decide its place.
        if points.is_empty() {
            nodes.retain(|node| cache.table.is_idle(*node));
        }
        match cache.table.pick(&nodes, &points, &profile.needs, attempt.item.created as u64) {
            Some(node) if cache.table.is_idle(node) => {
                self.place(cache, batch, attempt, (profile, spans), &constraints.volumes, node)
            }
            _ => self.postpone(&attempt),
        }
    }

    /// Makes the pod the first of a later transaction.
    fn postpone(&mut self, attempt: &Attempt) -> ControlFlow<()> {
        self.queues.requeue(&attempt.key);
        Break(())
    }

    /// Binds the pod, or nominates it while its volumes are provisioned.
    fn place(
        &mut self,
        cache: &mut SchedulerCache,
        batch: &mut Batch,
        attempt: Attempt,
        (profile, spans): (Profile, bool),
        volumes: &Volumes,
        index: NodeIndex,
    ) -> ControlFlow<()> {
        let Attempt { key, item, pod, now } = &attempt;
        let node = cache.table.node(index).metadata.name.clone();
        let write = match volumes.are_ready() {
            true => bind(key, item, pod.clone(), &node, *now),
            false => {
                let condition = unschedulable(waits_everywhere(cache, &provisioning(&node)));
                nominate(key, item, pod.clone(), &node, condition, *now)
            }
        };
        let txn = write.and(volumes.txn(&node));
        if !batch.has_room_for(&txn) {
            if !batch.txn.is_empty() {
                return self.postpone(&attempt);
            }
            let limits = format!("{TXN_OPERATIONS_MAX} operations and {TXN_BYTES_MAX} bytes");
            let message = waits_everywhere(cache, &format!("the pod and its claims exceed a transaction of {limits}"));
            return self.explain(batch, attempt, message, filter::STORAGE, false);
        }
        batch.add(cache, index, txn);
        batch.spans_nodes |= spans;
        batch.pods.push((key.clone(), item.created));
        cache.assume(key, item.created, pod.spec.priority.unwrap_or(0), index, Arc::new(profile));
        if !volumes.are_ready() {
            // Later pods of the batch would count on this one as if it were bound.
            return Break(());
        }
        batch.bound += 1;
        let message = format!("Successfully assigned {}/{} to {node}", key.namespace(), key.name());
        batch.events.push(event(key, uid_of(pod, item), item.modified, "Scheduled", message));
        Continue(())
    }

    /// Begins a preemption, or explains why none helps. A preemption begins only with an empty batch, since the pods
    /// that were placed before it are not in flight yet, and their nodes not marked as busy.
    ///
    /// - Shape: `obstacles` are those of the nodes that have room for the pod.
    fn fit_nowhere(
        &mut self,
        cache: &SchedulerCache,
        batch: &mut Batch,
        attempt: Attempt,
        (profile, constraints): (&Profile, &Constraints),
        obstacles: &BTreeMap<Obstacle, usize>,
    ) -> ControlFlow<()> {
        let (pod, created) = (&attempt.pod, attempt.item.created);
        let reasons = cache.table.reasons(&pod.spec, &profile.needs);
        let sentence = filter::sentence_with(cache.table.len(), &reasons, obstacles);
        match victims::select(cache, pod, &profile.needs, constraints, created as u64) {
            Choice::Victims(index, victims) if batch.txn.is_empty() => {
                self.counters.unschedulable += 1;
                self.preemption = Some(Preemption {
                    created,
                    priority: pod.spec.priority.unwrap_or(0),
                    key: attempt.key,
                    node: cache.table.node(index).metadata.name.clone(),
                    version: cache.table.version(index).expect("victims are selected only where it is known"),
                    victims,
                    condition: unschedulable(sentence),
                });
                Break(())
            }
            Choice::Victims(..) | Choice::Soon => self.postpone(&attempt),
            Choice::Nothing { message, stays } => {
                let bits = reasons.keys().map(filter::Reason::bit).chain(obstacles.keys().map(|one| one.bits()));
                let helps = bits.fold(if cache.table.is_empty() { filter::NODE } else { 0 }, |all, bits| all | bits);
                self.explain(batch, attempt, format!("{sentence}{message}"), helps, stays)
            }
        }
    }

    /// Writes to the pod's status why it waits, and sets it aside until a change that `helps`.
    fn explain(
        &mut self,
        batch: &mut Batch,
        attempt: Attempt,
        message: String,
        helps: u8,
        stays: bool,
    ) -> ControlFlow<()> {
        let Attempt { key, item, pod, now } = attempt;
        let condition = unschedulable(message);
        let event = failed(&key, uid_of(&pod, &item), item.modified, &condition);
        match write_condition(&key, &item, pod, stays, condition, now) {
            Some(txn) if batch.has_room_for(&txn) => {
                batch.txn = std::mem::take(&mut batch.txn).and(txn);
                batch.explained.push(key.clone());
            }
            Some(_) if !batch.txn.is_empty() => {
                self.queues.requeue(&key);
                return Break(());
            }
            _ => {}
        }
        self.counters.unschedulable += 1;
        self.queues.mark_unschedulable(&key, helps, now.ms);
        append_bounded(&mut self.events, vec![event]);
        Continue(())
    }
}

/// Kubernetes' message for a reason that holds on all nodes.
fn waits_everywhere(cache: &SchedulerCache, why: &str) -> String {
    let nodes = cache.table.len();
    let unhelpful = (nodes > 0).then(|| filter::unhelpful(nodes, &[(victims::UNHELPFUL.to_owned(), nodes)].into()));
    format!("0/{nodes} nodes are available: {why}.{}", unhelpful.unwrap_or_default())
}
