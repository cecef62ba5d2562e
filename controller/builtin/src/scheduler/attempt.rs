//! One attempt to place a pod: filters the nodes, scores those that are left, and adds the result to the batch.
//!
//! An attempt ends in one of four ways. The pod is placed on a node. A preemption begins for it. It is marked as
//! unschedulable. Or it is postponed until the batch is sent or a response has arrived.

use super::batch::Batch;
use super::cache::SchedulerCache;
use super::constraints::{Absent, Constraints, spans_nodes};
use super::filter::{self, Obstacle};
use super::pending_pod::{Nomination, PendingPod, unschedulable};
use super::preemption::Preemption;
use super::profile::Profile;
use super::table::NodeIndex;
use super::victims::{self, Choice};
use super::volumes::{Volumes, Wait, provisioning_message};
use super::{Scheduler, preferences, unsupported};
use crate::controllers::Now;
use mechi_model::limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use mechi_model::types::pod::Pod;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

impl Scheduler {
    /// Tries to place a pod that was taken from the queues. Breaks if no other pod may be added to this batch.
    ///
    /// The caller has released the reservations for the pod itself and for nominated pods of lower priority.
    pub(super) fn attempt(
        &mut self,
        cache: &mut SchedulerCache,
        batch: &mut Batch,
        pending: &PendingPod,
        now: Now,
    ) -> ControlFlow<()> {
        assert!(self.queues.is_in_flight(&pending.key), "{} was not taken from the queues", pending.key);
        Attempt { scheduler: self, cache, batch, pending, now }.run()
    }
}

struct Attempt<'a> {
    scheduler: &'a mut Scheduler,
    cache: &'a mut SchedulerCache,
    batch: &'a mut Batch,
    pending: &'a PendingPod,
    now: Now,
}

/// The result of filtering the nodes.
struct Filtered {
    /// The nodes on which the pod can run, including those with a transaction in flight.
    feasible: Vec<NodeIndex>,
    /// For each obstacle, the number of nodes that have room for the pod but are ruled out by that obstacle.
    obstacles: BTreeMap<Obstacle, usize>,
}

impl Attempt<'_> {
    fn run(mut self) -> ControlFlow<()> {
        let pod = &self.pending.pod;
        let profile = Profile::of(self.pending.key.namespace(), pod);
        let volumes = match check_prerequisites(self.cache, pod, &profile) {
            Ok(volumes) => volumes,
            Err(wait) => return self.mark_unschedulable_everywhere(&wait),
        };

        // A constraint that spans nodes, such as an anti-affinity in a zone, can be checked only once the results of
        // all earlier binds are known.
        let spans_nodes = spans_nodes(pod, &profile, &volumes);
        if spans_nodes && !self.scheduler.in_flight_by_node.is_empty() {
            return self.postpone();
        }

        let constraints = Constraints::new(self.cache, pod, &profile, volumes);
        let Filtered { feasible, obstacles } = self.filter(&profile, &constraints);
        if feasible.is_empty() {
            return self.try_preemption(&profile, &constraints, &obstacles);
        }

        match self.best_node(&profile, &feasible) {
            Some(node) => self.place(node, profile, &constraints.volumes, spans_nodes),
            None => self.postpone(),
        }
    }

    fn filter(&mut self, profile: &Profile, constraints: &Constraints) -> Filtered {
        let mut feasible = self.cache.table.feasible(&self.pending.pod.spec, &profile.needs);
        let mut obstacles = BTreeMap::new();

        if !constraints.is_empty() {
            feasible.retain(|&node| match constraints.obstacle(self.cache, node, &Absent::default()) {
                Some(obstacle) => {
                    *obstacles.entry(obstacle).or_default() += 1;
                    false
                }
                None => true,
            });
        }
        Filtered { feasible, obstacles }
    }

    /// The best of the feasible nodes; `None` if the pod has to wait for a transaction in flight to that node.
    fn best_node(&mut self, profile: &Profile, nodes: &[NodeIndex]) -> Option<NodeIndex> {
        let points = preferences::points(self.cache, &self.pending.pod, profile, nodes);
        self.cache.table.pick(nodes, &points, &profile.needs, self.pending.seed())
    }

    /// Binds the pod, or nominates it while its volumes are provisioned.
    fn place(self, node: NodeIndex, profile: Profile, volumes: &Volumes, spans_nodes: bool) -> ControlFlow<()> {
        let pending = self.pending;
        let node_name = self.cache.table.node(node).metadata.name.clone();

        let pod_write = if volumes.are_ready() {
            pending.bind(&node_name, self.now)
        } else {
            let message = message_for_all_nodes(self.cache, &provisioning_message(&node_name));
            pending.nominate(&node_name, unschedulable(message), self.now)
        };
        let write = pod_write.and(volumes.txn(&node_name));

        if !self.batch.has_room_for(&write) {
            if !self.batch.is_empty() {
                return self.postpone();
            }
            let limits = format!("{TXN_OPERATIONS_MAX} operations and {TXN_BYTES_MAX} bytes");
            let cause = format!("the pod and its claims exceed a transaction of {limits}");
            return self.mark_unschedulable_everywhere(&Wait::from(cause));
        }

        self.batch.add_placement(self.cache, pending.id(), node, write);
        self.batch.spans_nodes |= spans_nodes;
        self.cache.assume(&pending.id(), pending.priority(), node, Arc::new(profile));
        if !volumes.are_ready() {
            // The pod is only nominated, but the cache now treats it as bound. End the batch, so that no other pod in
            // it relies on this pod being there.
            return Break(());
        }

        self.batch.bound_count += 1;
        self.batch.events.push(pending.scheduled_event(&node_name));
        Continue(())
    }

    /// Begins a preemption for a pod that fits nowhere, or records why preemption would not help.
    fn try_preemption(
        self,
        profile: &Profile,
        constraints: &Constraints,
        obstacles: &BTreeMap<Obstacle, usize>,
    ) -> ControlFlow<()> {
        let pending = self.pending;
        let table = &self.cache.table;
        let reasons = table.reasons(&pending.pod.spec, &profile.needs);
        let summary = filter::sentence_with_obstacles(table.len(), &reasons, obstacles);

        match victims::select(self.cache, &pending.pod, &profile.needs, constraints, pending.seed()) {
            // The pods in the batch are not in flight yet, so their nodes still look idle. The batch must go first.
            Choice::Victims(..) if !self.batch.is_empty() => self.postpone(),
            Choice::Victims(node, victims) => {
                self.scheduler.counters.unschedulable += 1;
                self.scheduler.preemption = Some(Preemption {
                    pod: pending.id(),
                    priority: pending.priority(),
                    node: table.node(node).metadata.name.clone(),
                    version: table.version(node).expect("victims are selected only where it is known"),
                    victims,
                    condition: unschedulable(summary),
                });
                Break(())
            }
            Choice::AfterResponse => self.postpone(),
            Choice::Nothing { message, nomination } => {
                let helpful_changes = filter::helpful_changes(table.len(), &reasons, obstacles);
                self.mark_unschedulable(format!("{summary}{message}"), helpful_changes, nomination)
            }
        }
    }

    /// Marks the pod as unschedulable for a cause that does not depend on the node.
    fn mark_unschedulable_everywhere(self, wait: &Wait) -> ControlFlow<()> {
        let message = message_for_all_nodes(self.cache, &wait.cause);
        let helpful_changes = filter::STORAGE;
        self.mark_unschedulable(message, helpful_changes, wait.nomination)
    }

    /// Writes to the pod's status why it waits, and sets it aside. `helpful_changes` is a bit set of the kinds of
    /// changes after which the pod is tried again.
    fn mark_unschedulable(self, message: String, helpful_changes: u8, nomination: Nomination) -> ControlFlow<()> {
        let pending = self.pending;
        let condition = unschedulable(message);
        let event = pending.failure_event(&condition);

        // A pod that is too large even for an empty batch gets only the event.
        if let Some(write) = pending.write_condition(condition, nomination, self.now) {
            if self.batch.has_room_for(&write) {
                self.batch.add_condition(pending.key.clone(), write);
            } else if !self.batch.is_empty() {
                return self.postpone();
            }
        }

        self.scheduler.counters.unschedulable += 1;
        self.scheduler.queues.mark_unschedulable(&pending.key, helpful_changes, self.now.ms);
        self.scheduler.record(event);
        Continue(())
    }

    /// Ends the batch, and returns the pod to the active queue for a later batch.
    fn postpone(self) -> ControlFlow<()> {
        self.scheduler.queues.requeue(&self.pending.key);
        Break(())
    }
}

/// Checks what does not depend on a node: that the pod's constraints are implemented, and that its claims are usable.
fn check_prerequisites(cache: &SchedulerCache, pod: &Pod, profile: &Profile) -> Result<Volumes, Wait> {
    unsupported::check(&cache.objects, pod, profile)?;
    Volumes::of(&cache.objects, pod, profile)
}

/// Kubernetes' message for a cause that holds on all nodes.
fn message_for_all_nodes(cache: &SchedulerCache, cause: &str) -> String {
    let node_count = cache.table.len();
    let mut message = format!("0/{node_count} nodes are available: {cause}.");
    if node_count > 0 {
        let causes = BTreeMap::from([(victims::UNHELPFUL.to_owned(), node_count)]);
        message.push_str(&filter::preemption_sentence(node_count, &causes));
    }
    message
}
