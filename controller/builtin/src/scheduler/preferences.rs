//! Scores the feasible nodes by a pod's soft constraints, and by where the other replicas of its owner are.
//!
//! Each preference computes a raw score for each node, where more is better. The worst node then gets 0 points, and the
//! best one the preference's full weight. The weights are those of Kubernetes' plugins. For comparison, a node's free
//! resources earn it up to 200 points.

use super::cache::{ByNode, SchedulerCache};
use super::profile::{Effect, Profile};
use super::spread::{self, Strictness};
use super::table::NodeIndex;
use mechi_model::types::pod::Pod;
use std::collections::BTreeMap;

const TAINTS_POINTS: i64 = 300;
const NODE_AFFINITY_POINTS: i64 = 200;
const POD_AFFINITY_POINTS: i64 = 200;
const SPREAD_POINTS: i64 = 200;

/// Replicas are spread over nodes, and over the domains of this label.
const ZONE: &str = "topology.kubernetes.io/zone";

/// The points of each of these nodes; empty if no preference tells them apart.
pub(super) fn points(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, nodes: &[NodeIndex]) -> Vec<i64> {
    let mut points = Vec::new();
    // With one node there is nothing to rank. Returning early spares each DaemonSet pod a scan of all nodes.
    if nodes.len() < 2 {
        return points;
    }

    let suitability = cache.table.suitability(&pod.spec);
    if let Some(weights) = &suitability.preferred_weights {
        let scores: Vec<i64> = nodes.iter().map(|node| weights[node.position()]).collect();
        add_scaled(&mut points, &scores, NODE_AFFINITY_POINTS);
    }
    if let Some(taints) = &suitability.soft_taints {
        let scores: Vec<i64> = nodes.iter().map(|node| -taints[node.position()]).collect();
        add_scaled(&mut points, &scores, TAINTS_POINTS);
    }
    if let Some(scores) = score_pod_affinity(cache, profile, nodes) {
        add_scaled(&mut points, &scores, POD_AFFINITY_POINTS);
    }
    // A pod's own constraints replace the default of spreading replicas.
    if let Some(scores) = score_spread(cache, pod, profile, nodes).or_else(|| score_replicas(cache, profile, nodes)) {
        add_scaled(&mut points, &scores, SPREAD_POINTS);
    }
    points
}

/// Scales scores to the range from 0 to `full_points`, and adds them to `points`. If all scores are equal, `points` is
/// untouched, so it stays empty until some preference tells the nodes apart.
fn add_scaled(points: &mut Vec<i64>, scores: &[i64], full_points: i64) {
    let Some(&worst) = scores.iter().min() else { return };
    let Some(&best) = scores.iter().max() else { return };
    if worst == best {
        return;
    }

    points.resize(scores.len(), 0);
    for (points, score) in points.iter_mut().zip(scores) {
        *points += (score - worst) * full_points / (best - worst);
    }
}

/// Pods that each add a weight to their topology domain, such as their zone.
struct WeightedPods<'a> {
    by_node: &'a ByNode,
    weight: i64,
}

/// Adds up the pod's preferred terms, and the terms of other pods that select it. `None` if there are none.
fn score_pod_affinity(cache: &mut SchedulerCache, profile: &Profile, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let mut by_topology_key = BTreeMap::<&str, Vec<WeightedPods<'_>>>::new();

    for term in &profile.terms {
        let Effect::Weighs(weight) = term.effect else { continue };
        for (other, by_node) in &cache.peers.by_profile {
            if cache.objects.selects(term, other) {
                by_topology_key.entry(&term.topology_key).or_default().push(WeightedPods { by_node, weight });
            }
        }
    }

    for (term, by_node) in &cache.peers.by_term {
        let weight = match term.effect {
            Effect::Weighs(weight) => weight,
            // If another pod requires affinity to the new pod, the new pod slightly prefers to be near it, as in
            // Kubernetes.
            Effect::Attracts => 1,
            Effect::Repels => continue,
        };
        if cache.objects.selects(term, profile) {
            by_topology_key.entry(&term.topology_key).or_default().push(WeightedPods { by_node, weight });
        }
    }
    if by_topology_key.is_empty() {
        return None;
    }

    let mut scores = vec![0; nodes.len()];
    for (topology_key, groups) in by_topology_key {
        let domains = cache.table.domains(topology_key);
        let weights = groups
            .iter()
            .flat_map(|group| group.by_node.iter().map(|(&node, count)| (node, group.weight * count.all())));
        let sums = domains.sums(weights);

        for (score, &node) in scores.iter_mut().zip(nodes) {
            *score += domains.of(node).map_or(0, |domain| sums[domain]);
        }
    }
    Some(scores)
}

/// Prefers nodes whose domains contain few of the pods that the soft spread constraints select. `None` if the pod has
/// no such constraint.
fn score_spread(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let spreads = spread::count(cache, pod, profile, Strictness::Soft);
    if spreads.is_empty() {
        return None;
    }

    let pods_in_same_domains = |&node: &NodeIndex| -> Option<i64> {
        spreads.iter().map(|spread| spread.domains.of(node).map(|domain| spread.counts[domain])).sum()
    };
    let counts: Vec<Option<i64>> = nodes.iter().map(pods_in_same_domains).collect();

    // A node that lacks a topology key is worse than all others.
    let worst = counts.iter().flatten().max().map_or(0, |most| most + 1);
    Some(counts.into_iter().map(|count| -count.unwrap_or(worst)).collect())
}

/// Prefers the nodes and zones with the fewest pods of the same owner. `None` if the owner has no pod on any node.
fn score_replicas(cache: &mut SchedulerCache, profile: &Profile, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let replicas = cache.peers.by_owner.get(profile.owner.as_ref()?)?;

    let mut by_node = vec![0; cache.table.index_end()];
    for (node, count) in replicas {
        by_node[node.position()] = count.active_or_nominated();
    }
    let zones = cache.table.domains(ZONE);
    let by_zone = zones.sums(replicas.iter().map(|(&node, count)| (node, count.active_or_nominated())));

    // The nodes without a zone count as one zone. Otherwise they would escape the penalty for a crowded zone, and
    // attract too many replicas.
    let without_zone = by_node.iter().sum::<i64>() - by_zone.iter().sum::<i64>();
    let score = |&node: &NodeIndex| {
        let in_zone = zones.of(node).map_or(without_zone, |zone| by_zone[zone]);
        -(by_node[node.position()] + in_zone)
    };
    Some(nodes.iter().map(score).collect())
}
