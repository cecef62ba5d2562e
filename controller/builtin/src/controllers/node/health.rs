//! A node's conditions when its heartbeat is missing, and the taints that follow from conditions.

use mechi_model::cache::Cache;
use mechi_model::client::defaults::{NOT_READY, UNREACHABLE};
use mechi_model::keys;
use mechi_model::types::meta::{Condition, set_condition};
use mechi_model::types::node::{Node, Taint};
use mechi_model::types::time::Time;

/// The conditions that the node's agent reports.
const AGENT_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// The taint of a cordoned node.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// A NoSchedule taint that a node has exactly while one of its conditions has a certain status.
struct TaintRule {
    condition: &'static str,
    status: &'static str,
    key: &'static str,
}

const TAINT_RULES: [TaintRule; 6] = [
    TaintRule { condition: "Ready", status: "False", key: NOT_READY },
    TaintRule { condition: "Ready", status: "Unknown", key: UNREACHABLE },
    TaintRule { condition: "MemoryPressure", status: "True", key: "node.kubernetes.io/memory-pressure" },
    TaintRule { condition: "DiskPressure", status: "True", key: "node.kubernetes.io/disk-pressure" },
    TaintRule { condition: "PIDPressure", status: "True", key: "node.kubernetes.io/pid-pressure" },
    TaintRule { condition: "NetworkUnavailable", status: "True", key: "node.kubernetes.io/network-unavailable" },
];

/// Whether the node has a heartbeat.
pub fn has_heartbeat(cache: &Cache, node: &str) -> bool {
    cache.coord(&keys::heartbeat(node)).is_some()
}

/// The condition Ready; `None` if the node has never reported.
pub(super) fn ready_condition(node: &Node) -> Option<&Condition> {
    node.status.conditions.iter().find(|condition| condition.r#type == "Ready")
}

/// Whether the node has the condition Ready, with a status other than True.
pub(super) fn is_not_ready(node: &Node) -> bool {
    ready_condition(node).is_some_and(|ready| ready.status != "True")
}

fn has_condition(node: &Node, r#type: &str, status: &str) -> bool {
    node.status.conditions.iter().any(|condition| condition.r#type == r#type && condition.status == status)
}

/// Sets the agent's conditions to Unknown. A condition that the agent has never reported stays absent, except for
/// Ready.
pub(super) fn set_unknown(conditions: &mut Vec<Condition>, now: Time) {
    for r#type in AGENT_CONDITIONS {
        let old = conditions.iter().find(|condition| condition.r#type == r#type);
        let (reason, message) = match old {
            Some(old) if old.status == "Unknown" => continue,
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None if r#type == "Ready" => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
            None => continue,
        };

        let unknown = Condition {
            r#type: r#type.to_owned(),
            status: "Unknown".to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            last_heartbeat_time: old.and_then(|old| old.last_heartbeat_time),
            ..Default::default()
        };
        set_condition(conditions, unknown, now);
    }
}

/// The NoExecute taint of a node that is not ready.
pub fn no_execute_taint(node: &Node) -> Option<&Taint> {
    node.spec.taints.iter().find(|taint| is_readiness_taint(taint, "NoExecute"))
}

/// Whether the node has the NoSchedule taint of a node that is not ready.
pub(super) fn has_no_schedule_taint(node: &Node) -> bool {
    node.spec.taints.iter().any(|taint| is_readiness_taint(taint, "NoSchedule"))
}

/// Whether a taint has this effect, and says that the node is not ready or unreachable.
fn is_readiness_taint(taint: &Taint, effect: &str) -> bool {
    taint.effect == effect && (taint.key == NOT_READY || taint.key == UNREACHABLE)
}

/// Makes a node's taints follow its conditions. It never adds the NoExecute taint: that taint evicts pods, so it is
/// added separately, at a limited rate per zone.
pub(super) fn sync_taints(node: &mut Node, are_evictions_stopped: bool, now: Time) {
    sync_no_execute_taint(node, are_evictions_stopped);
    sync_no_schedule_taints(node, now);
}

fn sync_no_execute_taint(node: &mut Node, are_evictions_stopped: bool) {
    // Removing the taint also resets the pods' `tolerationSeconds`, which count from when it was added.
    if !is_not_ready(node) || are_evictions_stopped {
        node.spec.taints.retain(|taint| !is_readiness_taint(taint, "NoExecute"));
        return;
    }

    // When a node changes between not-ready and unreachable, the taint is renamed rather than replaced, so that the
    // pods' `tolerationSeconds` keep running.
    let key = no_execute_key(node);
    for taint in &mut node.spec.taints {
        if is_readiness_taint(taint, "NoExecute") {
            taint.key = key.to_owned();
        }
    }
}

fn sync_no_schedule_taints(node: &mut Node, now: Time) {
    let mut desired_keys = Vec::new();
    let mut obsolete_keys = Vec::new();
    for rule in TAINT_RULES {
        // A new node may be registered with the taint not-ready. It keeps the taint until its agent reports the
        // condition Ready.
        let is_undecided = rule.condition == "Ready" && ready_condition(node).is_none();
        if has_condition(node, rule.condition, rule.status) {
            desired_keys.push(rule.key);
        } else if !is_undecided {
            obsolete_keys.push(rule.key);
        }
    }
    if node.spec.unschedulable {
        desired_keys.push(UNSCHEDULABLE);
    } else {
        obsolete_keys.push(UNSCHEDULABLE);
    }

    node.spec.taints.retain(|taint| taint.effect != "NoSchedule" || !obsolete_keys.contains(&taint.key.as_str()));
    for key in desired_keys {
        add_taint(node, key, "NoSchedule", now);
    }
}

pub(super) fn add_no_execute_taint(node: &mut Node, now: Time) {
    add_taint(node, no_execute_key(node), "NoExecute", now);
}

fn no_execute_key(node: &Node) -> &'static str {
    if has_condition(node, "Ready", "False") { NOT_READY } else { UNREACHABLE }
}

/// Adds a taint, unless the node has it.
fn add_taint(node: &mut Node, key: &str, effect: &str, now: Time) {
    if node.spec.taints.iter().any(|taint| taint.key == key && taint.effect == effect) {
        return;
    }
    let taint = Taint { key: key.to_owned(), effect: effect.to_owned(), time_added: Some(now), ..Default::default() };
    node.spec.taints.push(taint);
}
