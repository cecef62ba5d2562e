//! Scores the feasible nodes by a pod's soft constraints, and by where the other replicas of its owner are.
//!
//! Each preference gives the worst node 0 points and the best one its full weight. The weights are those of Kubernetes'
//! plugins, beside 200 points for a node's free resources.

use super::cache::{ByNode, Count, SchedulerCache};
use super::profile::{Effect, Profile};
use super::spread;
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
    // A pod of a DaemonSet has one node, and must not cost a survey of all.
    if nodes.len() < 2 {
        return points;
    }
    let suitability = cache.table.suitability(&pod.spec);
    for (all, sign, full) in
        [(&suitability.preferred, 1, NODE_AFFINITY_POINTS), (&suitability.disliked, -1, TAINTS_POINTS)]
    {
        if !all.is_empty() {
            add(&mut points, nodes.iter().map(|node| sign * all[node.0 as usize]).collect(), full);
        }
    }
    add(&mut points, by_pod_affinity(cache, profile, nodes), POD_AFFINITY_POINTS);
    let spread = by_spread(cache, pod, profile, nodes).or_else(|| by_replicas(cache, profile, nodes));
    add(&mut points, spread.unwrap_or_default(), SPREAD_POINTS);
    points
}

/// Scales scores to the range from 0 to `full`, and adds them.
fn add(points: &mut Vec<i64>, scores: Vec<i64>, full: i64) {
    let (Some(&least), Some(&most)) = (scores.iter().min(), scores.iter().max()) else { return };
    if least < most {
        points.resize(scores.len(), 0);
        points.iter_mut().zip(scores).for_each(|(points, score)| *points += (score - least) * full / (most - least));
    }
}

/// Adds up the pod's preferred terms, and the terms of other pods that select it.
fn by_pod_affinity(cache: &mut SchedulerCache, profile: &Profile, nodes: &[NodeIndex]) -> Vec<i64> {
    let mut by_key: BTreeMap<&str, Vec<(&ByNode, i64)>> = BTreeMap::new();
    for term in &profile.terms {
        let Effect::Weighs(weight) = term.effect else { continue };
        let groups = cache.peers.by_profile.iter().filter(|(other, _)| cache.objects.selects(term, other));
        by_key.entry(&term.topology_key).or_default().extend(groups.map(|(_, pods)| (pods, weight)));
    }
    for (term, pods) in &cache.peers.by_term {
        let weight = match term.effect {
            Effect::Weighs(weight) => weight,
            Effect::Attracts => 1,
            Effect::Repels => continue,
        };
        if cache.objects.selects(term, profile) {
            by_key.entry(&term.topology_key).or_default().push((pods, weight));
        }
    }
    let mut scores = Vec::new();
    for (key, groups) in by_key {
        let domains = cache.table.domains(key);
        let weighted = groups
            .into_iter()
            .flat_map(|(pods, weight)| pods.iter().map(move |(node, count)| (*node, weight * count.all())));
        let sums = domains.sums(weighted);
        scores.resize(nodes.len(), 0);
        scores
            .iter_mut()
            .zip(nodes)
            .for_each(|(score, node)| *score += domains.of(*node).map_or(0, |domain| sums[domain]));
    }
    scores
}

/// Prefers few pods in the domains of the soft constraints; `None` if the pod has none. A node that lacks a topology
/// key is the worst.
fn by_spread(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let all = Some(spread::count(cache, pod, profile, false)).filter(|all| !all.is_empty())?;
    let pods = |node: &NodeIndex| all.iter().map(|one| Some(one.counts[one.domains.of(*node)?])).sum::<Option<i64>>();
    let pods: Vec<Option<i64>> = nodes.iter().map(pods).collect();
    let worst = pods.iter().flatten().max().map_or(0, |most| most + 1);
    Some(pods.into_iter().map(|pods| -pods.unwrap_or(worst)).collect())
}

/// Prefers few pods of the same owner on the node and in its zone; `None` if there are none anywhere.
fn by_replicas(cache: &mut SchedulerCache, profile: &Profile, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let replicas = cache.peers.by_owner.get(profile.owner.as_ref()?)?;
    let replicas = || replicas.iter().map(|(node, count)| (*node, Count::future(*count)));
    let zones = cache.table.domains(ZONE);
    let by_zone = zones.sums(replicas());
    let mut by_node = vec![0; cache.table.index_end()];
    replicas().for_each(|(node, count)| by_node[node.0 as usize] = count);
    // The nodes without a zone count as one, or they would get all replicas that a zone's count keeps away.
    let unzoned = by_node.iter().sum::<i64>() - by_zone.iter().sum::<i64>();
    let pods = |node: &NodeIndex| by_node[node.0 as usize] + zones.of(*node).map_or(unzoned, |zone| by_zone[zone]);
    Some(nodes.iter().map(|node| -pods(node)).collect())
}
