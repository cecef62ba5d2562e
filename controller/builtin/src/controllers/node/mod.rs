//! The node controller: marks nodes without a heartbeat as Unknown, and evicts their pods after a while, but not from
//! many nodes at once. Each zone has a *brake*: a stored record that spaces out evictions, and stops them when too many
//! nodes are lost.
//!
//! It writes the conditions and taints of nodes, the brakes, and the pods that it marks as not ready or evicts. Each of
//! these steps is one transaction, computed from the result of the step before:
//!
//! ```text
//! heartbeat gone ─▶ Ready=Unknown, taint NoSchedule ─▶ zone's brake updated ─▶ taint NoExecute, one node at a time
//!                                                                               │ tolerationSeconds later
//! heartbeat, Ready=True ─▶ taints gone                    deletionTimestamp ◀───┘
//! ```
//!
//! A node's heartbeat is a key. A simulated node attaches the key to a lease of the store, so renewing it causes no
//! writes. For a kubelet, the API server writes the key, and removes it when the kubelet's Lease is not renewed any
//! more. When a node comes back, its agent writes the heartbeat before its condition Ready; in the other order the
//! controller would overwrite the condition.
//!
//! # Stale caches and crashes
//!
//! Each step reads the node, its heartbeat and its zone's brake, and so guards them: a stale cache cannot harm a node
//! that is back. The other nodes only advise. The times that the controller waits for are
//! stored, in the taint and in the zone's brake, so a new leader goes on where the last one stopped.
//!
//! Conditions, taints, zones and messages follow Kubernetes' `pkg/controller/nodelifecycle`,
//! `pkg/controller/tainteviction` and `pkg/controller/podgc`.

mod health;
mod zone;
mod evict;

pub use evict::BY_TAINT;
pub(crate) use evict::{Stay, allowed_stay, delete_with_reason};
pub use health::{has_heartbeat, no_execute_taint};
pub use zone::{Brake, Disruption, zone_of};

use super::{Event, InvolvedObject, Now, Plan};
use mechi_model::cache::Cache;
use mechi_model::client::change::Rules as _;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::{EVICTION_SECONDS_MIN, NODE_STARTUP_SECONDS};
use mechi_model::types::node::Node;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use mechi_model::writes;
use zone::Zone;

/// Reconciles a node, or the pods of a deleted node.
///
/// Evictions from nodes that are not ready are paused until `evictions_from_ms`, in milliseconds of [`Now::ms`]. A new
/// leader pauses them for one heartbeat period, since nodes may have lost their connection together with the former
/// leader.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> Plan {
    super::reconciler::recorded(cache, now, |cache| decide(cache, key, now, evictions_from_ms)).0
}

pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> Plan {
    let Some(node) = cache.get::<Node>("", key.name()) else {
        // A node that cannot be parsed still exists.
        let is_deleted = cache.object(key).is_none();
        return if is_deleted { Plan::writing(evict::delete_orphaned_pods(cache, key, now)) } else { Plan::default() };
    };

    let mut step = NodeStep {
        cache,
        now,
        evictions_from_ms,
        node,
        has_heartbeat: has_heartbeat(cache, key.name()),
        plan: Plan::default(),
    };
    step.run();
    step.plan
}

/// One reconcile of a node that exists.
struct NodeStep<'a> {
    cache: &'a Cache,
    now: Now,
    /// The end of a new leader's grace period.
    evictions_from_ms: u64,
    node: &'a Stored<Node>,
    has_heartbeat: bool,
    plan: Plan,
}

impl NodeStep<'_> {
    /// Takes the first step that has something to write.
    fn run(&mut self) {
        // `Zone::of` reads all nodes, so skip it for a healthy node in an undisturbed zone.
        let is_healthy = self.has_heartbeat && self.node.is_ready();
        let needs_zone_state = !is_healthy || zone::is_disrupted(self.cache, self.node);
        let zone = needs_zone_state.then(|| Zone::of(self.cache, self.node));

        self.update_health(zone.as_ref().is_some_and(Zone::stops_evictions));
        if self.plan.is_empty()
            && let Some(zone) = &zone
        {
            self.update_brake(zone);
        }
        if self.plan.is_empty() {
            self.mark_pods_not_ready();
        }
        if self.plan.is_empty()
            && let Some(zone) = &zone
        {
            self.add_no_execute_taint(zone);
        }
        if self.plan.is_empty() {
            self.evict_intolerant_pods();
        }
    }

    /// Makes the node's conditions follow its heartbeat, and its taints follow the conditions.
    fn update_health(&mut self, are_evictions_stopped: bool) {
        let node = self.node;
        let now = self.now.time;
        let mut updated = node.to_object();

        if !self.has_heartbeat {
            // The agent of a new node may still be starting.
            let startup_end = Time(node.metadata.creation_timestamp.unwrap_or(now).0 + NODE_STARTUP_SECONDS);
            if health::ready_condition(node).is_none() && now < startup_end {
                self.plan.requeue_at(self.now.ms_at(startup_end));
            } else {
                health::set_unknown(&mut updated.status.conditions, now);
            }
        }
        health::sync_taints(&mut updated, are_evictions_stopped, now);
        if updated.spec == node.spec && updated.status == node.status {
            return;
        }

        if health::is_not_ready(&updated) && !health::has_no_schedule_taint(node) {
            self.plan.report("NodeNotReady", format!("Node {} status is now: NodeNotReady", node.metadata.name));
        }
        self.write_node(updated, Txn::new());
    }

    /// Stores the zone's state if it has changed.
    fn update_brake(&mut self, zone: &Zone) {
        let Some(txn) = zone.state_txn() else { return };
        self.plan.txns.push(txn);

        if let Some(event) = zone.transition_event() {
            self.record_about(&self.node.key(), event);
        }
    }

    /// Gives a node that is not ready the NoExecute taint, once enough time has passed since the zone's last such
    /// taint.
    fn add_no_execute_taint(&mut self, zone: &Zone) {
        if !health::is_not_ready(self.node) || self.waits_for_grace_period() {
            return;
        }
        if no_execute_taint(self.node).is_some() || zone.stops_evictions() {
            return;
        }

        let now = self.now.time;
        let next_taint_at = zone.last_taint().map_or(now, |last| Time(last.0 + EVICTION_SECONDS_MIN));
        if now < next_taint_at {
            return self.plan.requeue_at(self.now.ms_at(next_taint_at));
        }

        let mut updated = self.node.to_object();
        health::add_no_execute_taint(&mut updated, now);
        self.write_node(updated, zone.taint_time_txn(now));
    }

    /// Whether a new leader's grace period still lasts. If so, the node is requeued for its end.
    fn waits_for_grace_period(&mut self) -> bool {
        let waits = self.now.ms < self.evictions_from_ms;
        if waits {
            self.plan.requeue_at(self.evictions_from_ms);
        }
        waits
    }

    /// Plans `txn` together with a write of the node. That also writes the node's allocation key, which every bind
    /// compares, so that the store refuses a bind which was computed from the old taints.
    fn write_node(&mut self, mut updated: Node, txn: Txn) {
        if updated.spec != self.node.spec {
            updated.metadata.generation += 1;
        }

        let txn = txn.and(writes::put(Some(self.node), Some(&updated)));
        self.plan.txns.push(updated.add_related_writes(txn));
    }

    fn record_about(&mut self, key: &ObjectKey, event: Event) {
        self.plan.notes.push(event.involving(InvolvedObject::of(self.cache.advice(), key)));
    }
}

#[cfg(test)]
mod tests;
