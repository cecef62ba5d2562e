//! Counts the pods that a topology spread constraint selects, by domain.

use super::cache::{Count, SchedulerCache};
use super::profile::{Profile, Selector, field};
use super::table::{Domains, NodeIndex};
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use serde_json::Value;
use std::sync::Arc;

/// A constraint of a pod, with the present numbers of pods. Terminating pods do not count.
pub(super) struct Spread {
    pub(super) selected: Selected,
    pub(super) domains: Arc<Domains>,
    /// The pods of each domain, with the nominated ones.
    pub(super) counts: Vec<i64>,
    /// The most pods that a domain may have before it gets this one.
    pub(super) count_max: i64,
}

/// The pods that a constraint counts.
pub(super) struct Selected {
    namespace: String,
    selector: Selector,
}

impl Selected {
    /// Unlike in a term of an affinity, an empty selector counts no pod.
    pub(super) fn has(&self, pod: &Profile) -> bool {
        pod.namespace == self.namespace && !self.selector.is_empty() && self.selector.matches(&pod.labels)
    }
}

/// A pod's constraints that are hard, or those that are soft.
pub(super) fn constraints(pod: &Pod, is_hard: bool) -> impl Iterator<Item = &Value> {
    let all = field(pod, "topologySpreadConstraints").items("").iter();
    all.filter(move |one| (one.text("whenUnsatisfiable") != "ScheduleAnyway") == is_hard)
}

/// Counts for a pod's hard constraints, or for its soft ones.
pub(super) fn count(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, is_hard: bool) -> Vec<Spread> {
    let all: Vec<(&Value, Arc<Domains>)> =
        constraints(pod, is_hard).map(|one| (one, cache.table.domains(one.text("topologyKey")))).collect();
    if all.is_empty() {
        return Vec::new();
    }
    let suitability = cache.table.suitability(&pod.spec);
    let spread = |(constraint, domains): &(&Value, Arc<Domains>)| {
        let honors_affinity = constraint.text("nodeAffinityPolicy") != "Ignore";
        let honors_taints = constraint.text("nodeTaintsPolicy") == "Honor";
        let is_eligible = |node: &NodeIndex| {
            (!honors_affinity || suitability.is_selected[node.0 as usize])
                && (!honors_taints || suitability.is_tolerated[node.0 as usize])
                && all.iter().all(|(_, domains)| domains.of(*node).is_some())
        };
        let selected =
            Selected { namespace: profile.namespace.clone(), selector: Selector::of_pods(constraint, &profile.labels) };
        let groups = cache.peers.by_profile.iter().filter(|(other, _)| selected.has(other));
        let pods: Vec<(&NodeIndex, &Count)> =
            groups.flat_map(|(_, nodes)| nodes).filter(|(node, _)| is_eligible(node)).collect();
        // A nominated pod may never come, so it does not raise the minimum.
        let active = domains.sums(pods.iter().map(|(node, count)| (**node, count.active.into())));
        let nodes = domains.sums(cache.table.indexes().filter(is_eligible).map(|node| (node, 1)));
        let eligible = active.iter().zip(&nodes).filter(|(_, nodes)| **nodes > 0).map(|(active, _)| *active);
        let is_complete = eligible.clone().count() as i64 >= constraint.int("minDomains");
        let least = eligible.min().filter(|_| is_complete).unwrap_or(0);
        let own = i64::from(selected.selector.matches(&profile.labels));
        Spread {
            counts: domains.sums(pods.iter().map(|(node, count)| (**node, count.future()))),
            count_max: least + constraint.int("maxSkew") - own,
            domains: domains.clone(),
            selected,
        }
    };
    all.iter().map(spread).collect()
}
