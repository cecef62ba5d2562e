//! S13: a pod is preempted only in the transaction that nominates another pod for the victim's node. The nominated pod
//! must have a higher priority, and a policy that allows preemption.

use super::violations::{Violations, disrupted_pod};
use crate::scheduler::BY_SCHEDULER;
use mechi_model::cache::{Cached as _, Changes};
use mechi_model::types::pod::Pod;

/// Checks the pods that a revision has preempted. A victim without a grace period is gone at once, and is not checked.
pub(super) fn check(changes: &Changes, violations: &mut Violations) {
    for change in &changes.objects {
        let Some(victim) = disrupted_pod(change, BY_SCHEDULER) else { continue };

        let mut written_pods = changes.objects.iter().filter_map(|change| Pod::of(change.new.as_ref()?));
        if !written_pods.any(|pod| may_preempt(pod, victim)) {
            let node = &victim.spec.node_name;
            let text = format!("it has to make room on {node}, and nobody more urgent is nominated for it");
            violations.report("S13", &change.key, text);
        }
    }
}

fn may_preempt(pod: &Pod, victim: &Pod) -> bool {
    let is_nominated = pod.spec.node_name.is_empty() && pod.status.nominated_node_name == victim.spec.node_name;
    let has_higher_priority = pod.spec.priority.unwrap_or(0) > victim.spec.priority.unwrap_or(0);
    is_nominated && has_higher_priority && pod.spec.preemption_policy != "Never"
}
