//! Evicts pods that do not tolerate their node's taints any longer, and deletes pods whose node is gone.

use super::guard_no_heartbeat;
use crate::controllers::{Now, Plan};
use mechi_model::api::change::{Rules as _, seen};
use mechi_model::cache::Cache;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Guard, Txn};
use mechi_model::limits::EVICT_BATCH_MAX;
use mechi_model::types::meta::{Condition, holds, set_condition};
use mechi_model::types::node::{Node, Taint};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;

/// The reason of the condition `DisruptionTarget` of a pod that was evicted because of a taint.
pub const BY_TAINT: &str = "DeletionByTaintManager";

/// How long a pod may stay on a node with NoExecute taints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stay {
    Forever,
    Until(Time),
}

/// How long a pod may stay on a node. A taint without `timeAdded` counts from 1970.
pub(crate) fn stay(pod: &Pod, node: &Node) -> Stay {
    let mut until: Option<Time> = None;
    for taint in node.spec.taints.iter().filter(|taint| taint.effect == "NoExecute") {
        match tolerated(pod, taint) {
            Stay::Forever => {}
            Stay::Until(time) => until = Some(until.map_or(time, |other| other.min(time))),
        }
    }
    until.map_or(Stay::Forever, Stay::Until)
}

fn tolerated(pod: &Pod, taint: &Taint) -> Stay {
    let since = taint.time_added.unwrap_or_default();
    let tolerations = pod.spec.tolerations.iter().filter(|toleration| toleration.tolerates(taint));
    // The shortest tolerationSeconds counts, as in Kubernetes.
    let mut seconds = None;
    let mut is_tolerated = false;
    for toleration in tolerations {
        is_tolerated = true;
        seconds = match (seconds, toleration.toleration_seconds) {
            (Some(one), Some(other)) => Some(i64::min(one, other)),
            (one, other) => one.or(other),
        };
    }
    match seconds {
        _ if !is_tolerated => Stay::Until(since),
        Some(seconds) => Stay::Until(Time(since.0.saturating_add(seconds.max(0)))),
        None => Stay::Forever,
    }
}

/// Evicts pods that do not tolerate their node's taints any longer. Requeues the node for the next pod's time.
pub(super) fn evict_intolerant(
    cache: &Cache,
    node: &Stored<Node>,
    has_beat: bool,
    now: Now,
    rests_until_ms: u64,
    plan: &mut Plan,
) {
    if node.spec.taints.iter().all(|taint| taint.effect != "NoExecute") {
        return;
    }
    if super::no_execute_taint(node).is_some() && now.ms < rests_until_ms {
        return plan.requeue_at(rests_until_ms);
    }
    let mut txn = guard_no_heartbeat(node, has_beat, Txn::new().guard(seen(node)));
    for pod in cache.on_node(&node.metadata.name).filter(|pod| pod.is_active()) {
        let Stay::Until(time) = stay(pod, node) else { continue };
        if time > now.time {
            plan.requeue_at(now.ms_at(time));
            continue;
        }
        let message = "Taint manager: deleting due to NoExecute taint";
        let Some(more) = delete_with_reason(pod, None, BY_TAINT, message, now.time) else { continue };
        if txn.writes().len() == EVICT_BATCH_MAX || !txn.fits_with(&more) {
            break;
        }
        txn = txn.and(more);
        let key = pod.key();
        let message = format!("Marking for deletion Pod {}/{}", key.namespace(), key.name());
        plan.event_about(cache, &key, false, "TaintManagerEviction", message);
    }
    if !txn.is_empty() {
        plan.txns.push(txn);
    }
}

/// Marks the pods of a node in state Unknown as not ready, so that they get no traffic and rollouts do not count them.
/// The node's agent marks them ready when it is back.
pub(super) fn mark_not_ready(cache: &Cache, node: &Stored<Node>, now: Now, plan: &mut Plan) {
    let mut txn = guard_no_heartbeat(node, false, Txn::new().guard(seen(node)));
    for pod in cache.on_node(&node.metadata.name).filter(|pod| !pod.has_ended()) {
        if !holds(&pod.status.conditions, "Ready") {
            continue;
        }
        let mut new = pod.to_object();
        let is_ready = |condition: &&mut Condition| condition.r#type == "Ready";
        for condition in new.status.conditions.iter_mut().filter(is_ready) {
            "False".clone_into(&mut condition.status);
            condition.last_transition_time = Some(now.time);
        }
        let more = Txn::new().guard(seen(pod)).put(pod.key().to_string(), new.to_stored());
        if txn.writes().len() == EVICT_BATCH_MAX || !txn.fits_with(&more) {
            break;
        }
        txn = txn.and(more);
        plan.event_about(cache, &pod.key(), true, "NodeNotReady", "Node is not ready".to_owned());
    }
    if !txn.is_empty() {
        plan.txns.push(txn);
    }
}

/// Deletes the pods of a deleted node at once: there is no agent that could confirm that they stopped.
pub(super) fn delete_orphaned(cache: &Cache, node: &ObjectKey, now: Now, plan: &mut Plan) {
    let mut txn = Txn::new().guard(Guard::Absent { key: node.to_string().into() });
    for pod in cache.on_node(node.name()) {
        let message = "PodGC: node no longer exists";
        let Some(more) = delete_with_reason(pod, Some(0), "DeletionByPodGC", message, now.time) else { continue };
        if txn.writes().len() == EVICT_BATCH_MAX || !txn.fits_with(&more) {
            break;
        }
        txn = txn.and(more);
    }
    if !txn.is_empty() {
        plan.txns.push(txn);
    }
}

/// Deletes a pod, with the reason in its condition `DisruptionTarget`; `None` if that was done already.
pub(crate) fn delete_with_reason(
    pod: &Stored<Pod>,
    grace: Option<i64>,
    reason: &str,
    message: &str,
    now: Time,
) -> Option<Txn> {
    let mut new = pod.to_object();
    let why = Condition {
        r#type: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Default::default()
    };
    set_condition(&mut new.status.conditions, why, now);
    let txn = Txn::new().guard(seen(pod));
    if !new.begin_deletion(grace, now) {
        return Some(txn.delete(pod.key().to_string()));
    }
    let stored = new.to_stored();
    (stored != pod.to_stored()).then(|| txn.put(pod.key().to_string(), stored))
}
