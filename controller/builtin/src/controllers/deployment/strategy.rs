//! Sizes a Deployment's ReplicaSets: at most `maxSurge` pods too many, and at most `maxUnavailable` unavailable.
//!
//! The numbers follow Kubernetes' `pkg/controller/deployment/rolling.go` and `util/deployment_util.go`.

use super::annotations::recorded_pods_max;
use super::replica_sets::{ReplicaSets, clamp_replicas, footprint, size};
use crate::controllers::replica_set;
use mechi_model::cache::Cache;
use mechi_model::types::resource::Stored;
use mechi_model::types::workload::{Deployment, ReplicaSet};

/// A ReplicaSet with the size that it should get.
pub(super) struct Resize<'a> {
    pub(super) set: &'a Stored<ReplicaSet>,
    pub(super) replicas: i32,
}

impl<'a> Resize<'a> {
    fn new(set: &'a Stored<ReplicaSet>, size: i64) -> Self {
        Self { set, replicas: clamp_replicas(size) }
    }
}

/// `maxSurge` and `maxUnavailable` as numbers of pods.
pub fn bounds(deployment: &Deployment) -> (i32, i32) {
    let desired = deployment.desired_replicas();
    if is_recreate(deployment) {
        return (0, desired);
    }
    let Some(rolling) = &deployment.spec.strategy.rolling_update else { return (0, 1) };

    // A percentage is rounded up for `maxSurge` (`true`), and down for `maxUnavailable` (`false`).
    let surge = rolling.max_surge.as_ref().and_then(|amount| amount.of(desired, true)).unwrap_or(0);
    let unavailable = rolling.max_unavailable.as_ref().and_then(|amount| amount.of(desired, false)).unwrap_or(0);
    if surge == 0 && unavailable == 0 {
        // The rollout could neither add nor remove a pod, so allow one unavailable pod.
        return (0, 1);
    }
    (surge, unavailable.min(desired))
}

pub(super) fn is_recreate(deployment: &Deployment) -> bool {
    deployment.spec.strategy.r#type == "Recreate"
}

/// The numbers of pods that a Deployment allows, over all its ReplicaSets.
#[derive(Clone, Copy)]
struct Limits {
    desired: i64,
    pods_max: i64,
    available_min: i64,
}

impl Limits {
    fn of(deployment: &Deployment) -> Self {
        let desired = i64::from(deployment.desired_replicas());
        let (surge, unavailable) = bounds(deployment);
        Self { desired, pods_max: desired + i64::from(surge), available_min: desired - i64::from(unavailable) }
    }
}

/// The size with which the new ReplicaSet is created.
pub(super) fn initial_size(sets: &ReplicaSets<'_>, deployment: &Deployment) -> i32 {
    if is_recreate(deployment) {
        return if sets.total_footprint() == 0 { deployment.desired_replicas() } else { 0 };
    }

    let limits = Limits::of(deployment);
    let room = limits.pods_max - sets.total_footprint();
    clamp_replicas(room.min(limits.desired))
}

/// The ReplicaSets that the next step has to write, with their sizes.
pub(super) fn next_sizes<'a>(cache: &Cache, sets: &ReplicaSets<'a>, deployment: &Deployment) -> Vec<Resize<'a>> {
    let limits = Limits::of(deployment);
    if sets.is_deployment_rescaled(deployment) {
        // A ReplicaSet that keeps its size is written, too: its annotations must record the Deployment's new size.
        return distribute(sets, limits);
    }

    let mut resizes = if deployment.spec.paused {
        distribute(sets, limits)
    } else if is_recreate(deployment) {
        recreate(cache, sets, limits)
    } else {
        rolling_update(sets, limits)
    };
    resizes.retain(|resize| resize.replicas != resize.set.desired_replicas());
    resizes
}

/// One step of a rolling update: scales the new ReplicaSet up if there is room, and otherwise the old ones down.
fn rolling_update<'a>(sets: &ReplicaSets<'a>, limits: Limits) -> Vec<Resize<'a>> {
    let Some(new) = sets.new else { return Vec::new() };

    let room = (limits.pods_max - sets.total_footprint()).max(0);
    let new_size = (size(new) + room).min(limits.desired);
    if new_size != size(new) {
        return vec![Resize::new(new, new_size)];
    }
    scale_down_old(sets, new, limits)
}

/// Scales the old ReplicaSets down, the oldest first, as long as enough pods stay available.
fn scale_down_old<'a>(sets: &ReplicaSets<'a>, new: &ReplicaSet, limits: Limits) -> Vec<Resize<'a>> {
    // New pods that are not available yet may never become so. They therefore do not allow removing any old pod.
    let new_unavailable = size(new) - available(new);
    let mut removable = sets.total_size() - new_unavailable - limits.available_min;
    if removable <= 0 {
        return Vec::new();
    }
    let mut sizes: Vec<_> = sets.old.iter().filter(|set| size(set) > 0).map(|set| (*set, size(set))).collect();

    // Remove unavailable pods first, since that costs no availability.
    for (set, next_size) in &mut sizes {
        let removed = (*next_size - available(set)).clamp(0, removable);
        *next_size -= removed;
        removable -= removed;
    }

    // Then remove available pods, down to the minimum.
    let total_available: i64 = sets.all().map(|set| available(set)).sum();
    removable = removable.min(total_available - limits.available_min);
    for (_, next_size) in &mut sizes {
        let removed = removable.min(*next_size).max(0);
        *next_size -= removed;
        removable -= removed;
    }

    sizes.into_iter().map(|(set, next_size)| Resize::new(set, next_size)).collect()
}

/// One step of the strategy Recreate: scales all old ReplicaSets to 0, and the new one up once no old pod runs.
fn recreate<'a>(cache: &Cache, sets: &ReplicaSets<'a>, limits: Limits) -> Vec<Resize<'a>> {
    let scale_downs = scale_old_to_zero(sets);
    if !scale_downs.is_empty() {
        return scale_downs;
    }

    // A terminating pod still runs, but its ReplicaSet's status does not count it. A set of size 0 gets no new pod,
    // so a stale cache can only make the rollout wait.
    let has_old_pods = sets.old.iter().any(|set| replica_set::owned(cache.advice(), set).any(|pod| !pod.has_ended()));
    match sets.new {
        Some(new) if !has_old_pods && size(new) != limits.desired => vec![Resize::new(new, limits.desired)],
        _ => Vec::new(),
    }
}

/// Distributes the Deployment's size over its ReplicaSets, without advancing a rollout.
fn distribute<'a>(sets: &ReplicaSets<'a>, limits: Limits) -> Vec<Resize<'a>> {
    let active: Vec<&Stored<ReplicaSet>> = sets.all().filter(|set| size(set) > 0).collect();

    // Outside a rollout, one ReplicaSet gets all pods: the one that has some, or else the newest.
    if active.len() <= 1 {
        let Some(set) = active.first().copied().or_else(|| sets.all().last()) else { return Vec::new() };
        // The others may still have pods that they have not deleted yet.
        let room = limits.pods_max - (sets.total_footprint() - footprint(set));
        return vec![Resize::new(set, limits.desired.min(room.max(size(set))))];
    }

    // Once the new ReplicaSet has all desired pods available, the old ones are not needed.
    if let Some(new) = sets.new
        && size(new) == limits.desired
        && available(new) >= limits.desired
    {
        let mut resizes = scale_old_to_zero(sets);
        resizes.push(Resize::new(new, limits.desired));
        return resizes;
    }

    distribute_proportionally(sets, active, limits)
}

/// Scales the ReplicaSets of a rollout so that each keeps its share.
fn distribute_proportionally<'a>(
    sets: &ReplicaSets<'a>,
    mut active: Vec<&'a Stored<ReplicaSet>>,
    limits: Limits,
) -> Vec<Resize<'a>> {
    let pods_max = if limits.desired > 0 { limits.pods_max } else { 0 };
    let total_size = sets.total_size();

    // The pods that are still to be added; negative when scaling down.
    let mut difference = pods_max - total_size;
    if difference > 0 {
        let room = pods_max - sets.total_footprint();
        difference = difference.min(room).max(0);
    }

    // The largest comes first. Among equals, the newest is the first to grow, and the oldest the first to shrink.
    active.sort_by_key(|set| (-size(set), if difference > 0 { -set.created } else { set.created }));

    let mut sizes = Vec::new();
    for set in &active {
        // Each keeps its share of the pods that were allowed when it was last scaled, rounded to the nearest pod.
        let former_pods_max = recorded_pods_max(set).unwrap_or(total_size);
        let proportional_size =
            (size(set) * i64::from(clamp_replicas(pods_max)) + former_pods_max / 2) / former_pods_max;

        // No ReplicaSet moves against the overall direction, or by more than is left to distribute.
        let change = (proportional_size - size(set)).clamp(difference.min(0), difference.max(0));
        sizes.push(size(set) + change);
        difference -= change;
    }

    // The largest ReplicaSet absorbs the rounding error.
    if let Some(largest) = sizes.first_mut() {
        *largest += difference;
    }
    active.into_iter().zip(sizes).map(|(set, size)| Resize::new(set, size)).collect()
}

fn scale_old_to_zero<'a>(sets: &ReplicaSets<'a>) -> Vec<Resize<'a>> {
    sets.old.iter().filter(|set| size(set) > 0).map(|set| Resize::new(set, 0)).collect()
}

fn available(set: &ReplicaSet) -> i64 {
    set.status.available_replicas.into()
}
