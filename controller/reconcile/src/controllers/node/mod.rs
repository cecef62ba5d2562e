//! The node controller: marks nodes without a heartbeat as Unknown, and evicts their pods after a while, but not from
//! many nodes at once.
//!
//! In reading order: `health` (conditions and taints), `zone` (the brake on evictions), `evict` (evicts pods), and here
//! the order of the steps.
//!
//! A node's heartbeat is a key. A simulated node has it under a lease of the store, so it causes no writes. For a
//! kubelet the API server writes it, and removes it when the kubelet's Lease is not renewed any more. An agent that
//! returns first writes its heartbeat and then its condition Ready; in the other order the controller would overwrite
//! the condition. Each step is one transaction, computed from the result of the step before:
//!
//! ```text
//! heartbeat gone ─▶ Ready=Unknown, taint NoSchedule ─▶ zone's brake updated ─▶ taint NoExecute, one node every six seconds
//!                                                                               │ tolerationSeconds later
//! heartbeat, Ready=True ─▶ taints gone                    deletionTimestamp ◀───┘
//! ```
//!
//! - Source: Kubernetes' `pkg/controller/nodelifecycle/node_lifecycle_controller.go`, `pkg/controller/tainteviction`
//!   and `pkg/controller/podgc`, for conditions, taints, zones and messages.

mod health;
mod zone;
mod evict;

pub use evict::BY_TAINT;
pub(crate) use evict::{Stay, delete_with_reason, stay};
pub use health::{has_heartbeat, has_heartbeat as is_heard, no_execute_taint, no_execute_taint as sick_taint};
pub use zone::{Brake, Disruption, zone_of};

use super::{Now, Plan};
use mechi_model::api::change::{Rules as _, seen};
use mechi_model::cache::Cache;
use mechi_model::keys::{self, ObjectKey};
use mechi_model::kv::{Guard, Txn};
use mechi_model::limits::{EVICTION_SECONDS_MIN, NODE_STARTUP_SECONDS};
use mechi_model::types::node::Node;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;

/// Reconciles a node, or the pods of a deleted node.
///
/// - Units: no pod is evicted from a node that is not ready before `rests_until_ms`, in milliseconds of [`Now::ms`]. A
///   new leader waits for one heartbeat, since nodes may have lost their connection together with the former leader.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now, rests_until_ms: u64) -> Plan {
    let mut plan = Plan::default();
    let Some(node) = cache.get::<Node>("", key.name()) else {
        // A node that cannot be parsed still exists.
        if cache.object(key).is_none() {
            evict::delete_orphaned(cache, key, now, &mut plan);
        }
        return plan;
    };
    let has_beat = has_heartbeat(cache, key.name());
    // For a ready node in an undisturbed zone the other nodes need not be counted.
    let matters = !has_beat || !node.is_ready() || zone::is_disrupted(cache, node);
    let zone = matters.then(|| zone::Zone::of(cache, node));
    let is_stopped = zone.as_ref().is_some_and(zone::Zone::is_stopped);
    if update_health(node, has_beat, is_stopped, now, &mut plan) {
        return plan;
    }
    if zone.as_ref().is_some_and(|zone| zone.note(cache, node, &mut plan)) {
        return plan;
    }
    if !has_beat && health::ready(node).is_some_and(|ready| ready.status == "Unknown") {
        evict::mark_not_ready(cache, node, now, &mut plan);
    }
    if let Some(zone) = zone.filter(|_| plan.is_empty() && health::is_not_ready(node)) {
        if now.ms < rests_until_ms {
            plan.requeue_at(rests_until_ms);
        } else {
            taint(node, has_beat, &zone, now, &mut plan);
        }
    }
    if plan.is_empty() {
        evict::evict_intolerant(cache, node, has_beat, now, rests_until_ms, &mut plan);
    }
    plan
}

/// Updates a node's conditions and taints. Returns whether there is anything to write.
fn update_health(node: &Stored<Node>, has_beat: bool, is_stopped: bool, now: Now, plan: &mut Plan) -> bool {
    let mut new = node.to_object();
    if !has_beat {
        let began = node.metadata.creation_timestamp.unwrap_or(now.time);
        let patience = Time(began.0 + NODE_STARTUP_SECONDS);
        // The agent of a new node may still be starting.
        if health::ready(node).is_none() && now.time < patience {
            plan.requeue_at(now.ms_at(patience));
        } else {
            health::set_unknown(&mut new.status.conditions, now.time);
        }
    }
    health::taint(&mut new, is_stopped, now.time);
    let changes = new.spec != node.spec || new.status != node.status;
    if changes {
        if health::is_not_ready(&new) && !health::has_no_schedule_taint(node) {
            let message = format!("Node {} status is now: NodeNotReady", node.metadata.name);
            plan.event(false, "NodeNotReady", message);
        }
        plan.txns.push(rewrite(node, new, has_beat, Txn::new()));
    }
    changes
}

/// Gives a node that is not ready the NoExecute taint, if enough time has passed since the zone's last one.
fn taint(node: &Stored<Node>, has_beat: bool, zone: &zone::Zone, now: Now, plan: &mut Plan) {
    if no_execute_taint(node).is_some() || zone.is_stopped() {
        return;
    }
    let turn = zone.brake.tainted.map_or(now.time, |last| Time(last.0 + EVICTION_SECONDS_MIN));
    if now.time < turn {
        return plan.requeue_at(now.ms_at(turn));
    }
    let mut new = node.to_object();
    health::add_no_execute_taint(&mut new, now.time);
    plan.txns.push(rewrite(node, new, has_beat, zone.tainted(now.time)));
}

/// Writes a node and its allocation key, so that a bind which was computed from the old state is refused.
fn rewrite(node: &Stored<Node>, mut new: Node, has_beat: bool, txn: Txn) -> Txn {
    if new.spec != node.spec {
        new.metadata.generation += 1;
    }
    let txn = new.add_related_writes(txn.guard(seen(node)).put(node.key().to_string(), new.to_stored()));
    guard_no_heartbeat(node, has_beat, txn)
}

/// Guards that a node without a heartbeat still has none.
fn guard_no_heartbeat(node: &Node, has_beat: bool, txn: Txn) -> Txn {
    let key = keys::heartbeat(&node.metadata.name);
    if has_beat { txn } else { txn.guard(Guard::Absent { key: key.into() }) }
}

#[cfg(test)]
mod tests;
