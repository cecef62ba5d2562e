//! S13: a pod is preempted only in the transaction that nominates a pod of higher priority, whose policy allows
//! preemption, for the victim's node.

use super::rules::Found;
use crate::scheduler::BY_SCHEDULER;
use mechi_model::cache::{Cached as _, Changes, Object};
use mechi_model::types::pod::Pod;

/// Checks the pods that a revision preempted. A victim without a grace period is deleted at once and is not checked.
pub(super) fn check(changes: &Changes, found: &mut Vec<Found>) {
    for change in &changes.objects {
        let Some(Object::Pod(victim)) = &change.new else { continue };
        let old = change.old.as_ref().and_then(Pod::of).filter(|old| old.created == victim.created);
        if old.is_some_and(|old| old.metadata.is_terminating()) || !makes_room(victim) {
            continue;
        }
        let mut changed = changes.objects.iter().filter_map(|change| change.new.as_ref().and_then(Pod::of));
        if !changed.any(|pod| is_for(pod, victim)) {
            let node = &victim.spec.node_name;
            let text = format!("it has to make room on {node}, and nobody more urgent is nominated for it");
            found.push(("S13", change.key.to_string(), text));
        }
    }
}

fn makes_room(pod: &Pod) -> bool {
    let is_why = |condition: &mechi_model::types::meta::Condition| {
        condition.r#type == "DisruptionTarget" && condition.status == "True" && condition.reason == BY_SCHEDULER
    };
    pod.metadata.is_terminating() && pod.status.conditions.iter().any(is_why)
}

fn is_for(pod: &Pod, victim: &Pod) -> bool {
    let priority = |pod: &Pod| pod.spec.priority.unwrap_or(0);
    pod.spec.node_name.is_empty()
        && pod.status.nominated_node_name == victim.spec.node_name
        && pod.spec.preemption_policy != "Never"
        && priority(pod) > priority(victim)
}
