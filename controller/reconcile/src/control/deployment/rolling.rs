//! Sizes a Deployment's ReplicaSets: at most `maxSurge` pods too many, at most `maxUnavailable` unavailable.
//!
//! - Source: Kubernetes' `pkg/controller/deployment/rolling.go` and `util/deployment_util.go`, for the numbers.

use super::sets::Sets;
use crate::control::replica_set;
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

/// The initial size of a new ReplicaSet.
pub(super) fn first(sets: &Sets<'_>, deployment: &Deployment) -> i32 {
    let desired = deployment.desired_replicas();
    if deployment.spec.strategy.r#type == "Recreate" {
        return if sets.old.iter().all(|set| set.desired_replicas() == 0 && set.status.replicas == 0) {
            desired
        } else {
            0
        };
    }
    let (surge, _) = bounds(deployment);
    (desired + surge - sets.occupied()).clamp(0, desired)
}

/// One step of a rolling update: scales the new ReplicaSet up if there is room, otherwise old ones down if enough pods
/// are available.
pub(super) fn step<'a>(sets: &Sets<'a>, deployment: &Deployment) -> Changes<'a> {
    let Some(new) = sets.new else { return vec![] };
    let (desired, (surge, missing)) = (deployment.desired_replicas(), bounds(deployment));
    let room = desired + surge - sets.occupied();
    let next = match new.desired_replicas() {
        now if now > desired => desired,
        now if now < desired && room > 0 => (now + room).min(desired),
        now => now,
    };
    if next != new.desired_replicas() {
        return vec![(new, next)];
    }
    down(sets, new, desired - missing)
}

fn down<'a>(sets: &Sets<'a>, new: &Stored<ReplicaSet>, least: i32) -> Changes<'a> {
    let not_yet = new.desired_replicas() - new.status.available_replicas;
    let mut may_go = sets.desired_replicas() - least - not_yet;
    let mut changes: Changes<'a> = Vec::new();
    if may_go <= 0 {
        return changes;
    }
    let mut left: Vec<(&'a Stored<ReplicaSet>, i32)> =
        sets.old.iter().filter(|set| set.desired_replicas() > 0).map(|set| (*set, set.desired_replicas())).collect();
    // Unavailable pods first: without them nothing is lost.
    for (set, desired) in &mut left {
        let unavailable = (*desired - set.status.available_replicas).clamp(0, may_go);
        (*desired, may_go) = (*desired - unavailable, may_go - unavailable);
    }
    // Then available pods, as far as enough others are available.
    let available: i32 = sets.all().map(|set| set.status.available_replicas).sum();
    let mut may_go = may_go.min(available - least);
    for (_, desired) in &mut left {
        let removed = (*desired).min(may_go).max(0);
        (*desired, may_go) = (*desired - removed, may_go - removed);
    }
    changes.extend(left.into_iter().filter(|(set, desired)| set.desired_replicas() != *desired));
    changes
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
    let (desired, (surge, _)) = (deployment.desired_replicas(), bounds(deployment));
    let active: Vec<&'a Stored<ReplicaSet>> = sets.all().filter(|set| set.desired_replicas() > 0).collect();
    let only = match &active[..] {
        [] => sets.new.or(sets.old.last().copied()),
        [one] => Some(*one),
        _ => None,
    };
    if let Some(one) = only {
        let is_noted = !sets.is_scaled();
        // Other ReplicaSets may still have pods that they have not deleted yet.
        let others = sets.occupied() - one.desired_replicas().max(one.status.replicas);
        let next = if desired > one.desired_replicas() {
            desired.min((desired + surge - others).max(one.desired_replicas()))
        } else {
            desired
        };
        return if one.desired_replicas() == next && is_noted { vec![] } else { vec![(one, next)] };
    }
    // After a finished rollout the new ReplicaSet gets everything.
    if let Some(new) =
        sets.new.filter(|new| new.status.available_replicas >= desired && new.desired_replicas() == desired)
    {
        let old = sets.old.iter().filter(|set| set.desired_replicas() > 0).map(|set| (*set, 0));
        return old.chain(sets.is_scaled().then_some((new, desired))).collect();
    }
    let most = if desired > 0 { desired + surge } else { 0 };
    let total = sets.desired_replicas();
    let mut to_add = most - total;
    if to_add > 0 {
        to_add = to_add.min(most - sets.occupied()).max(0);
    }
    // The largest first; among equals the newest first when scaling up, the oldest first when scaling down.
    let mut order = active;
    order.sort_by_key(|set| (-set.desired_replicas(), if to_add > 0 { -set.created } else { set.created }));
    let mut sizes: Vec<i32> = Vec::new();
    let whole = to_add;
    for set in &order {
        let share = (i64::from(set.desired_replicas()) * i64::from(whole) / i64::from(total.max(1))) as i32;
        let share = if whole > 0 { share.clamp(0, to_add) } else { share.clamp(to_add, 0) };
        sizes.push(set.desired_replicas() + share);
        to_add -= share;
    }
    // The largest takes the remainder of the rounding.
    if let Some(first) = sizes.first_mut() {
        *first = (*first + to_add).max(0);
    }
    order.into_iter().zip(sizes).collect()
}
