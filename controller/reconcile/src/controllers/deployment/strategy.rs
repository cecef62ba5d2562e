//! Sizes a Deployment's ReplicaSets: at most `maxSurge` pods too many, at most `maxUnavailable` unavailable.
//!
//! - Source: Kubernetes' `pkg/controller/deployment/rolling.go` and `util/deployment_util.go`, for the numbers.

use super::sets::{Sets, count, most_when_scaled, size};
use crate::controllers::replica_set;
use mechi_model::cache::Cache;
use mechi_model::types::percent::IntOrPercent;
use mechi_model::types::resource::Stored;
use mechi_model::types::workload::{Deployment, ReplicaSet};

/// ReplicaSets with their new sizes.
pub(super) type Changes<'a> = Vec<(&'a Stored<ReplicaSet>, i32)>;

/// `maxSurge` and `maxUnavailable` as numbers of pods.
pub fn bounds(deployment: &Deployment) -> (i32, i32) {
    let desired = deployment.desired_replicas();
    if deployment.spec.strategy.r#type == "Recreate" {
        return (0, desired);
    }
    let Some(rolling) = &deployment.spec.strategy.rolling_update else { return (0, 1) };
    let share = |share: &Option<IntOrPercent>, up| share.as_ref().and_then(|share| share.of(desired, up)).unwrap_or(0);
    let (surge, missing) = (share(&rolling.max_surge, true), share(&rolling.max_unavailable, false));
    // If both were rounded down to 0, the rollout could never begin.
    if surge == 0 && missing == 0 { (0, 1) } else { (surge, missing.min(desired)) }
}

/// The size of the Deployment, and the most and the fewest pods that its strategy allows. Sums of sizes need 64 bits.
fn limits(deployment: &Deployment) -> (i64, i64, i64) {
    let (desired, (surge, missing)) = (i64::from(deployment.desired_replicas()), bounds(deployment));
    (desired, desired + i64::from(surge), desired - i64::from(missing))
}

/// The initial size of a new ReplicaSet.
pub(super) fn first(sets: &Sets<'_>, deployment: &Deployment) -> i32 {
    let (desired, most, _) = limits(deployment);
    if deployment.spec.strategy.r#type == "Recreate" {
        return if sets.occupied() == 0 { deployment.desired_replicas() } else { 0 };
    }
    count((most - sets.occupied()).min(desired))
}

/// One step of a rolling update: scales the new ReplicaSet up if there is room, otherwise old ones down if enough pods
/// are available.
pub(super) fn step<'a>(sets: &Sets<'a>, deployment: &Deployment) -> Changes<'a> {
    let Some(new) = sets.new else { return vec![] };
    let (desired, most, least) = limits(deployment);
    let next = (size(new) + (most - sets.occupied()).max(0)).min(desired);
    if next != size(new) {
        return vec![(new, count(next))];
    }
    down(sets, new, least)
}

fn down<'a>(sets: &Sets<'a>, new: &Stored<ReplicaSet>, least: i64) -> Changes<'a> {
    let available = |set: &ReplicaSet| i64::from(set.status.available_replicas);
    let mut may_go = sets.desired_replicas() - least - (size(new) - available(new));
    if may_go <= 0 {
        return vec![];
    }
    let mut left: Vec<_> = sets.old.iter().filter(|set| size(set) > 0).map(|set| (*set, size(set))).collect();
    // Unavailable pods first: without them nothing is lost.
    for (set, desired) in &mut left {
        let unavailable = (*desired - available(set)).clamp(0, may_go);
        (*desired, may_go) = (*desired - unavailable, may_go - unavailable);
    }
    // Then available pods, as far as enough others are available.
    let mut may_go = may_go.min(sets.all().map(|set| available(set)).sum::<i64>() - least);
    for (_, desired) in &mut left {
        let removed = (*desired).min(may_go).max(0);
        (*desired, may_go) = (*desired - removed, may_go - removed);
    }
    left.into_iter()
        .filter(|(set, desired)| size(set) != *desired)
        .map(|(set, desired)| (set, count(desired)))
        .collect()
}

/// One step of the strategy Recreate: scales all old ReplicaSets to 0, then the new one up once no old pod runs.
pub(super) fn recreate<'a>(cache: &Cache, sets: &Sets<'a>, deployment: &Deployment) -> Changes<'a> {
    let down: Changes<'a> = sets.old.iter().filter(|set| set.desired_replicas() > 0).map(|set| (*set, 0)).collect();
    if !down.is_empty() {
        return down;
    }
    // Terminating pods still run.
    let runs = sets.old.iter().any(|set| replica_set::owned(cache, set).any(|pod| !pod.has_ended()));
    let new = sets.new.filter(|new| !runs && new.desired_replicas() != deployment.desired_replicas());
    new.map(|new| (new, deployment.desired_replicas())).into_iter().collect()
}

/// Distributes a Deployment's new size over its ReplicaSets: to the only one with pods, or to each in proportion.
pub(super) fn proportion<'a>(sets: &Sets<'a>, deployment: &Deployment) -> Changes<'a> {
    let (desired, most, _) = limits(deployment);
    let active: Vec<&'a Stored<ReplicaSet>> = sets.all().filter(|set| size(set) > 0).collect();
    let only = match &active[..] {
        [] => sets.new.or(sets.old.last().copied()),
        [one] => Some(*one),
        _ => None,
    };
    if let Some(one) = only {
        // Other ReplicaSets may still have pods that they have not deleted yet.
        let others = sets.occupied() - size(one).max(one.status.replicas.into());
        let next = desired.min((most - others).max(size(one)));
        return if size(one) == next && !sets.is_scaled() { vec![] } else { vec![(one, count(next))] };
    }
    // After a finished rollout the new ReplicaSet gets everything.
    if let Some(new) =
        sets.new.filter(|new| i64::from(new.status.available_replicas) >= desired && size(new) == desired)
    {
        let old = sets.old.iter().filter(|set| size(set) > 0).map(|set| (*set, 0));
        return old.chain(sets.is_scaled().then_some((new, count(desired)))).collect();
    }
    let (most, total) = (if desired > 0 { most } else { 0 }, sets.desired_replicas());
    let mut to_add = most - total;
    if to_add > 0 {
        to_add = to_add.min(most - sets.occupied()).max(0);
    }
    // The largest first; among equals the newest first when scaling up, the oldest first when scaling down.
    let mut order = active;
    order.sort_by_key(|set| (-size(set), if to_add > 0 { -set.created } else { set.created }));
    let mut sizes: Vec<i64> = Vec::new();
    for set in &order {
        // Each keeps its share of the most pods that were allowed when it was last scaled, rounded to the nearest.
        let before = most_when_scaled(set).unwrap_or(total);
        let scaled = (size(set) * i64::from(count(most)) + before / 2) / before;
        let share = (scaled - size(set)).clamp(to_add.min(0), to_add.max(0));
        sizes.push(size(set) + share);
        to_add -= share;
    }
    // The largest takes the remainder of the rounding.
    if let Some(first) = sizes.first_mut() {
        *first += to_add;
    }
    order.into_iter().zip(sizes.into_iter().map(count)).collect()
}
