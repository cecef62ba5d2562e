//! What the node controller does to pods: it marks them as not ready, evicts those that do not tolerate their node's
//! taints any longer, and deletes those whose node is gone.

use super::{NodeStep, health};
use crate::controllers::{Event, Now};
use mechi_model::cache::Cache;
use mechi_model::client::change::Rules as _;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::EVICT_BATCH_MAX;
use mechi_model::types::meta::{Condition, holds, set_condition};
use mechi_model::types::node::{Node, Taint};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use mechi_model::writes;

/// The reason of the condition `DisruptionTarget` of a pod that was evicted because of a taint.
pub const BY_TAINT: &str = "DeletionByTaintManager";

/// How long a pod may stay on a node. A shorter stay compares as less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stay {
    Until(Time),
    Forever,
}

/// How long a pod tolerates all NoExecute taints of a node.
pub(crate) fn allowed_stay(pod: &Pod, node: &Node) -> Stay {
    let taints = node.spec.taints.iter().filter(|taint| taint.effect == "NoExecute");
    taints.map(|taint| stay_under(pod, taint)).min().unwrap_or(Stay::Forever)
}

/// How long a pod tolerates one taint. The shortest of its matching tolerations counts, as in Kubernetes.
fn stay_under(pod: &Pod, taint: &Taint) -> Stay {
    // A taint without `timeAdded` is treated as added in 1970, so a limited toleration has already expired.
    let tainted_at = taint.time_added.unwrap_or_default();

    let tolerations = pod.spec.tolerations.iter().filter(|toleration| toleration.tolerates(taint));
    let stays = tolerations.map(|toleration| match toleration.toleration_seconds {
        Some(seconds) => Stay::Until(Time(tainted_at.0.saturating_add(seconds.max(0)))),
        None => Stay::Forever,
    });
    stays.min().unwrap_or(Stay::Until(tainted_at))
}

impl NodeStep<'_> {
    /// Marks the pods of a lost node as not ready, so that they get no traffic and rollouts do not count them. The
    /// node's agent marks them ready again when it is back.
    pub(super) fn mark_pods_not_ready(&mut self) {
        let is_unknown = health::ready_condition(self.node).is_some_and(|ready| ready.status == "Unknown");
        if self.has_heartbeat || !is_unknown {
            return;
        }

        let mut txn = Txn::new();
        for pod in self.cache.on_node(&self.node.metadata.name) {
            if pod.has_ended() || !holds(&pod.status.conditions, "Ready") {
                continue;
            }

            let write = mark_not_ready(pod, self.now.time);
            if !has_room(&txn, &write) {
                break;
            }
            txn = txn.and(write);
            self.record_about(&pod.key(), Event::warning("NodeNotReady", "Node is not ready"));
        }

        if !txn.is_empty() {
            self.plan.txns.push(txn);
        }
    }

    /// Evicts the pods whose tolerations have run out. Requeues the node for when the next toleration runs out.
    pub(super) fn evict_intolerant_pods(&mut self) {
        let node = self.node;
        if node.spec.taints.iter().all(|taint| taint.effect != "NoExecute") {
            return;
        }
        // A new leader gives nodes a grace period to send a heartbeat. A node that has only a user's taints gets no
        // grace period, since those do not depend on heartbeats.
        if health::no_execute_taint(node).is_some() && self.waits_for_grace_period() {
            return;
        }

        let now = self.now;
        let mut txn = Txn::new();
        for pod in self.cache.on_node(&node.metadata.name).filter(|pod| pod.is_active()) {
            let Stay::Until(deadline) = allowed_stay(pod, node) else { continue };
            if now.time < deadline {
                self.plan.requeue_at(now.ms_at(deadline));
                continue;
            }

            let message = "Taint manager: deleting due to NoExecute taint";
            let Some(deletion) = delete_with_reason(pod, None, BY_TAINT, message, now.time) else { continue };
            if !has_room(&txn, &deletion) {
                break;
            }
            txn = txn.and(deletion);

            let key = pod.key();
            let message = format!("Marking for deletion Pod {}/{}", key.namespace(), key.name());
            self.record_about(&key, Event::normal("TaintManagerEviction", message));
        }

        if !txn.is_empty() {
            self.plan.txns.push(txn);
        }
    }
}

/// Deletes the pods of a deleted node without a grace period: no agent is left to confirm that they have stopped.
pub(super) fn delete_orphaned_pods(cache: &Cache, node: &ObjectKey, now: Now) -> Option<Txn> {
    let mut txn = Txn::new();
    for pod in cache.on_node(node.name()) {
        let message = "PodGC: node no longer exists";
        let Some(deletion) = delete_with_reason(pod, Some(0), "DeletionByPodGC", message, now.time) else { continue };
        if !has_room(&txn, &deletion) {
            break;
        }
        txn = txn.and(deletion);
    }
    (!txn.is_empty()).then_some(txn)
}

/// Deletes a pod, with the reason in its condition `DisruptionTarget`; `None` if that was done already.
pub(crate) fn delete_with_reason(
    pod: &Stored<Pod>,
    grace_seconds: Option<i64>,
    reason: &str,
    message: &str,
    now: Time,
) -> Option<Txn> {
    let disruption = Condition {
        r#type: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Default::default()
    };
    let mut updated = pod.to_object();
    set_condition(&mut updated.status.conditions, disruption, now);

    let stays_as_terminating = updated.begin_deletion(grace_seconds, now);
    if !stays_as_terminating {
        return Some(writes::put(Some(pod), None));
    }
    (updated.to_stored() != pod.to_stored()).then(|| writes::put(Some(pod), Some(&updated)))
}

fn mark_not_ready(pod: &Stored<Pod>, now: Time) -> Txn {
    let mut updated = pod.to_object();
    for condition in updated.status.conditions.iter_mut().filter(|condition| condition.r#type == "Ready") {
        condition.status = "False".to_owned();
        condition.last_transition_time = Some(now);
    }
    writes::put(Some(pod), Some(&updated))
}

/// Whether a transaction can take the write of another pod. The next reconcile handles the rest.
fn has_room(txn: &Txn, write: &Txn) -> bool {
    txn.guards().len() < EVICT_BATCH_MAX && crate::controllers::has_room(txn, write, 0)
}
