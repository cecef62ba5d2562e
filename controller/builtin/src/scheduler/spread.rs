//! Counts the pods that a topology spread constraint selects, by domain.
//!
//! A *domain* is a group of nodes with the same value of a label, such as a zone. A constraint limits the *skew*: how
//! many more of the selected pods a domain may contain than the emptiest domain.

use super::cache::{Count, SchedulerCache};
use super::profile::{Profile, Selector, spec_field};
use super::table::{Domains, NodeIndex};
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use serde_json::Value;
use std::sync::Arc;

/// Whether a constraint filters nodes, or only scores them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Strictness {
    Hard,
    Soft,
}

/// A constraint of a pod, with the present numbers of pods.
pub(super) struct Spread {
    pub(super) selected: SelectedPods,
    pub(super) domains: Arc<Domains>,
    /// The number of selected pods in each domain. Nominated pods count, but terminating ones do not.
    pub(super) counts: Vec<i64>,
    /// The most pods that a domain may already contain and still accept the new pod.
    pub(super) count_max: i64,
}

/// The pods that a constraint counts.
pub(super) struct SelectedPods {
    namespace: String,
    selector: Selector,
}

impl SelectedPods {
    /// Unlike in a term of an affinity, an empty selector selects no pod.
    pub(super) fn contains(&self, pod: &Profile) -> bool {
        pod.namespace == self.namespace && !self.selector.is_empty() && self.selector.matches(&pod.labels)
    }
}

/// A pod's constraints of one strictness.
pub(super) fn constraints(pod: &Pod, strictness: Strictness) -> impl Iterator<Item = &Value> {
    let strictness_of = |constraint: &Value| match constraint.text("whenUnsatisfiable") {
        "ScheduleAnyway" => Strictness::Soft,
        _ => Strictness::Hard,
    };
    let all = spec_field(pod, "topologySpreadConstraints").as_array().into_iter().flatten();
    all.filter(move |constraint| strictness_of(constraint) == strictness)
}

/// Counts the pods for each of a pod's constraints of one strictness.
pub(super) fn count(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, strictness: Strictness) -> Vec<Spread> {
    let constraints: Vec<&Value> = constraints(pod, strictness).collect();
    if constraints.is_empty() {
        return Vec::new();
    }
    let all_domains: Vec<Arc<Domains>> =
        constraints.iter().map(|constraint| cache.table.domains(constraint.text("topologyKey"))).collect();
    let suitability = cache.table.suitability(&pod.spec);

    let mut spreads = Vec::new();
    for (constraint, domains) in constraints.into_iter().zip(&all_domains) {
        // A node counts only if it has the labels of all constraints, and passes the policies of this one.
        let honors_affinity = constraint.text("nodeAffinityPolicy") != "Ignore";
        let honors_taints = constraint.text("nodeTaintsPolicy") == "Honor";
        let is_eligible = |node: NodeIndex| {
            (!honors_affinity || suitability.is_selected[node.position()])
                && (!honors_taints || suitability.is_tolerated[node.position()])
                && all_domains.iter().all(|domains| domains.of(node).is_some())
        };
        spreads.push(count_one(cache, profile, constraint, domains, is_eligible));
    }
    spreads
}

fn count_one(
    cache: &SchedulerCache,
    profile: &Profile,
    constraint: &Value,
    domains: &Arc<Domains>,
    is_eligible: impl Fn(NodeIndex) -> bool,
) -> Spread {
    let selector = Selector::of_pods(constraint, &profile.labels);
    let selected = SelectedPods { namespace: profile.namespace.clone(), selector };
    let pods: Vec<(NodeIndex, Count)> = cache
        .peers
        .by_profile
        .iter()
        .filter(|(other, _)| selected.contains(other))
        .flat_map(|(_, by_node)| by_node)
        .map(|(&node, &count)| (node, count))
        .filter(|&(node, _)| is_eligible(node))
        .collect();

    // A nominated pod may never be bound, so it does not raise the minimum.
    let active_pods = domains.sums(pods.iter().map(|&(node, count)| (node, count.active.into())));
    let eligible_nodes = domains.sums(cache.table.indexes().filter(|&node| is_eligible(node)).map(|node| (node, 1)));
    let minimum = pods_in_emptiest_domain(&active_pods, &eligible_nodes, constraint.int("minDomains"));

    // The pod adds to its domain only if the constraint selects it.
    let own_count = i64::from(selected.selector.matches(&profile.labels));
    Spread {
        selected,
        domains: domains.clone(),
        counts: domains.sums(pods.iter().map(|&(node, count)| (node, count.active_or_nominated()))),
        count_max: minimum + constraint.int("maxSkew") - own_count,
    }
}

/// The number of pods in the emptiest domain that has an eligible node. If fewer than `min_domains` domains have such a
/// node, the missing domains count as empty.
fn pods_in_emptiest_domain(pods: &[i64], eligible_nodes: &[i64], min_domains: i64) -> i64 {
    let eligible: Vec<i64> =
        pods.iter().zip(eligible_nodes).filter(|(_, nodes)| **nodes > 0).map(|(pods, _)| *pods).collect();
    if (eligible.len() as i64) < min_domains {
        return 0;
    }
    eligible.into_iter().min().unwrap_or(0)
}
