//! A node's conditions when its heartbeat is missing, and the taints that follow from conditions.

use mechi_model::api::defaults::{NOT_READY, UNREACHABLE};
use mechi_model::cache::Cache;
use mechi_model::keys;
use mechi_model::types::meta::{Condition, set_condition};
use mechi_model::types::node::{Node, Taint};
use mechi_model::types::time::Time;

/// The conditions that the node's agent reports.
const AGENTS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// The taint of a cordoned node.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// Conditions with their status, and the NoSchedule taints that follow from them.
const REPELLING: [(&str, &str, &str); 6] = [
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
];

/// Whether the node has a heartbeat.
pub fn has_heartbeat(cache: &Cache, node: &str) -> bool {
    cache.coord(&keys::heartbeat(node)).is_some()
}

pub(super) fn ready(node: &Node) -> Option<&Condition> {
    node.status.conditions.iter().find(|condition| condition.r#type == "Ready")
}

/// Whether the node has the condition Ready and it is not True.
pub(super) fn is_not_ready(node: &Node) -> bool {
    ready(node).is_some_and(|ready| ready.status != "True")
}

/// Sets the agent's conditions to Unknown.
pub(super) fn set_unknown(conditions: &mut Vec<Condition>, now: Time) {
    for r#type in AGENTS {
        let old = conditions.iter().find(|condition| condition.r#type == r#type);
        if old.is_none() && r#type != "Ready" || old.is_some_and(|old| old.status == "Unknown") {
            continue;
        }
        let (reason, message) = match old {
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
        };
        let new = Condition {
            r#type: r#type.to_owned(),
            status: "Unknown".to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            last_heartbeat_time: old.and_then(|old| old.last_heartbeat_time),
            ..Default::default()
        };
        set_condition(conditions, new, now);
    }
}

/// The NoExecute taint of a node that is not ready.
pub fn no_execute_taint(node: &Node) -> Option<&Taint> {
    node.spec.taints.iter().find(|taint| is_no_execute(taint))
}

fn is_no_execute(taint: &Taint) -> bool {
    taint.effect == "NoExecute" && (taint.key == NOT_READY || taint.key == UNREACHABLE)
}

/// Whether the node has the NoSchedule taint of a node that is not ready.
pub(super) fn has_no_schedule_taint(node: &Node) -> bool {
    let is_own = |taint: &Taint| taint.effect == "NoSchedule" && (taint.key == NOT_READY || taint.key == UNREACHABLE);
    node.spec.taints.iter().any(is_own)
}

/// Updates the NoSchedule taints. Removes the NoExecute taint when the node is ready again, or when evictions are
/// stopped: the pods' toleration times then start anew.
pub(super) fn taint(node: &mut Node, is_stopped: bool, now: Time) {
    let holds = |r#type: &str, status: &str| {
        let is = |condition: &Condition| condition.r#type == r#type && condition.status == status;
        node.status.conditions.iter().any(is)
    };
    let because = REPELLING.iter().filter(|(r#type, status, _)| holds(r#type, status)).map(|(_, _, key)| *key);
    let desired: Vec<&str> = because.chain(node.spec.unschedulable.then_some(UNSCHEDULABLE)).collect();
    let (is_known, is_not_ready) = (ready(node).is_some(), is_not_ready(node));
    let says = if holds("Ready", "False") { NOT_READY } else { UNREACHABLE };
    let is_ours = |taint: &Taint| {
        let is_condition =
            REPELLING.iter().any(|(r#type, _, key)| *key == taint.key && (*r#type != "Ready" || is_known));
        taint.effect == "NoSchedule" && (is_condition || taint.key == UNSCHEDULABLE)
    };
    node.spec.taints.retain(|taint| {
        if is_no_execute(taint) {
            is_not_ready && !is_stopped
        } else {
            !is_ours(taint) || desired.contains(&taint.key.as_str())
        }
    });
    // A change between not-ready and unreachable does not restart the toleration times.
    node.spec.taints.iter_mut().filter(|taint| is_no_execute(taint)).for_each(|taint| says.clone_into(&mut taint.key));
    for key in desired {
        add(node, key, "NoSchedule", now);
    }
}

/// Adds the NoExecute taint.
pub(super) fn add_no_execute_taint(node: &mut Node, now: Time) {
    let key = if ready(node).is_some_and(|ready| ready.status == "False") { NOT_READY } else { UNREACHABLE };
    add(node, key, "NoExecute", now);
}

fn add(node: &mut Node, key: &str, effect: &str, now: Time) {
    if !node.spec.taints.iter().any(|taint| taint.key == key && taint.effect == effect) {
        let (key, effect) = (key.to_owned(), effect.to_owned());
        node.spec.taints.push(Taint { key, effect, time_added: Some(now), ..Default::default() });
    }
}
