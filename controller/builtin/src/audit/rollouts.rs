//! Safety rule S6, for ready pods: a rollout's deletions never leave more pods unavailable than `maxUnavailable`
//! allows.
//!
//! A single revision cannot show that. Between the decision to scale down and the deletion, other pods may fail, be
//! evicted, or be deleted by users, and the decision rests on counts that lag.
//!
//! So the check keeps a [`Baseline`] for each Deployment. The baseline is renewed whenever the Deployment is *settled*:
//! all counts in the statuses are right, and no surplus pod is left. From then on, the number of ready pods may fall
//! below the baseline's floor only by the number of pods lost to such other causes. A change of the Deployment's size
//! is not a rollout, so nothing is reported from then until the Deployment is settled again.

use super::violations::Violations;
use crate::controllers::deployment::bounds;
use mechi_model::cache::{Cache, Cached as _, Change, Changes, Object};
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::Revision;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Resource as _;
use mechi_model::types::workload::{Deployment, ReplicaSet};
use std::collections::{BTreeMap, BTreeSet};

/// The annotation that records the Deployment's `replicas` at the time when a ReplicaSet was last scaled.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";

/// What the check remembers of all Deployments.
#[derive(Debug, Default)]
pub(super) struct Rollouts {
    /// The true numbers of pods, by the uid of their ReplicaSet.
    pod_counts: BTreeMap<String, PodCount>,
    baselines: BTreeMap<ObjectKey, Baseline>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PodCount {
    active: i64,
    ready: i64,
}

/// How many ready pods a Deployment must keep.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    /// The creation revision, which distinguishes the Deployment from others with the same name.
    created: Revision,
    /// The number of ready pods that must stay.
    floor: i64,
    /// The ready pods lost since the baseline was taken, not counting those that their ReplicaSet deleted.
    lost: i64,
    /// Whether the baseline is invalid. Nothing is reported then, until the Deployment is settled again.
    is_void: bool,
}

/// What one revision has done to a Deployment.
#[derive(Clone, Copy, Debug, Default)]
struct Impact {
    /// The ready pods that a ReplicaSet has deleted.
    deleted: i64,
    /// The ready pods that were lost in another way.
    lost: i64,
    /// Whether the Deployment was scaled, or has lost or adopted a whole ReplicaSet.
    voids_baseline: bool,
}

/// An active pod of a ReplicaSet.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Replica<'a> {
    set_uid: &'a str,
    is_ready: bool,
}

impl<'a> Replica<'a> {
    fn of(object: &'a Object) -> Option<Self> {
        let pod = Pod::of(object).filter(|pod| pod.is_active())?;
        let set = pod.metadata.controller().filter(|owner| owner.known_kind() == Some(Kind::ReplicaSet))?;
        Some(Self { set_uid: &set.uid, is_ready: pod.is_ready() })
    }
}

impl Rollouts {
    /// Starts from the cache's current state, without checking that state.
    pub(super) fn begin(cache: &Cache) -> Self {
        let mut rollouts = Self::default();
        for (_, pod) in cache.keys(Kind::Pod) {
            rollouts.add_to_counts(pod, 1);
        }
        rollouts
    }

    /// Checks a revision.
    pub(super) fn check(&mut self, cache: &Cache, changes: &Changes, violations: &mut Violations) {
        for change in &changes.objects {
            if let Some(old) = &change.old {
                self.add_to_counts(old, -1);
            }
            if let Some(new) = &change.new {
                self.add_to_counts(new, 1);
            }
        }

        for (key, impact) in impacts_by_deployment(cache, changes) {
            self.check_deployment(cache, key, impact, violations);
        }
    }

    /// Changes the counts of an object's ReplicaSet, if the object is an active pod of one.
    fn add_to_counts(&mut self, object: &Object, difference: i64) {
        let Some(replica) = Replica::of(object) else { return };

        let count = self.pod_counts.entry(replica.set_uid.to_owned()).or_default();
        count.active += difference;
        if replica.is_ready {
            count.ready += difference;
        }
        if count.active == 0 {
            self.pod_counts.remove(replica.set_uid);
        }
    }

    fn check_deployment(&mut self, cache: &Cache, key: ObjectKey, impact: Impact, violations: &mut Violations) {
        let former_baseline = self.baselines.remove(&key);
        let Some(deployment) = cache.get::<Deployment>(key.namespace(), key.name()) else { return };
        let created = deployment.created;

        let Census { ready, is_settled } = self.take_census(cache, deployment);
        let (_, unavailable_max) = bounds(deployment);
        let ready_min = i64::from(deployment.desired_replicas()) - i64::from(unavailable_max);

        let mut baseline = former_baseline.filter(|baseline| baseline.created == created).unwrap_or(Baseline {
            created,
            floor: 0,
            lost: 0,
            is_void: true,
        });
        baseline.floor = baseline.floor.min(ready_min);
        baseline.lost += impact.lost;
        baseline.is_void |= impact.voids_baseline;

        if impact.deleted > 0 && !baseline.is_void && ready < baseline.floor - baseline.lost {
            let text = format!(
                "{} ready pods are deleted, which leaves {ready}; {} must stay, and {} were lost otherwise",
                impact.deleted, baseline.floor, baseline.lost
            );
            violations.report("S6", &deployment.key(), text);
        }

        if is_settled {
            baseline = Baseline { created, floor: ready_min.min(ready), lost: 0, is_void: false };
        }
        self.baselines.insert(key, baseline);
    }

    fn take_census(&self, cache: &Cache, deployment: &Deployment) -> Census {
        let uid = &deployment.metadata.uid;
        let deployment_size = deployment.desired_replicas().to_string();

        let mut census = Census { ready: 0, is_settled: true };
        for set in cache.owned_by::<ReplicaSet>(uid) {
            if set.metadata.controller().is_none_or(|controller| controller.uid != *uid) {
                continue;
            }
            let count = self.pod_counts.get(&set.metadata.uid).copied().unwrap_or_default();
            census.ready += count.ready;

            let is_scaled_for_current_size =
                set.desired_replicas() == 0 || set.metadata.annotations.get(DESIRED_REPLICAS) == Some(&deployment_size);
            let has_surplus = count.active > set.desired_replicas().into();
            let is_status_right = i64::from(set.status.ready_replicas) == count.ready;
            census.is_settled &= is_scaled_for_current_size && !has_surplus && is_status_right;
        }
        census
    }
}

/// The true state of a Deployment's pods.
struct Census {
    ready: i64,
    is_settled: bool,
}

/// The Deployments that a revision concerns, and what it has done to each.
fn impacts_by_deployment(cache: &Cache, changes: &Changes) -> BTreeMap<ObjectKey, Impact> {
    // The ReplicaSet controller rewrites the ReplicaSet in the revision that deletes a pod. That distinguishes its
    // deletions from all others.
    let written_sets: BTreeSet<&str> = changes
        .objects
        .iter()
        .filter_map(|change| ReplicaSet::of(change.new.as_ref()?))
        .map(|set| set.metadata.uid.as_str())
        .collect();

    let mut impacts = BTreeMap::<ObjectKey, Impact>::new();
    for change in &changes.objects {
        match change.key.kind {
            Kind::Pod => {
                let Some(deployment) = deployment_of_pod(cache, change) else { continue };
                let impact = impacts.entry(deployment).or_default();
                let Some(replica) = formerly_ready_replica(change) else { continue };

                let is_deleted = change.new.as_ref().and_then(Object::meta).is_none_or(|meta| meta.is_terminating());
                if is_deleted && written_sets.contains(replica.set_uid) {
                    impact.deleted += 1;
                } else {
                    impact.lost += 1;
                }
            }
            Kind::ReplicaSet => {
                let is_gone_or_moved = is_removed_or_reassigned(change);
                for set in change.old.iter().chain(&change.new).filter_map(ReplicaSet::of) {
                    if let Some(deployment) = deployment_of_set(set) {
                        impacts.entry(deployment).or_default().voids_baseline |= is_gone_or_moved;
                    }
                }
            }
            Kind::Deployment => {
                let size = |state: &Option<Object>| Some(Deployment::of(state.as_ref()?)?.desired_replicas());
                let is_scaled = size(&change.old) != size(&change.new);
                impacts.entry(change.key.clone()).or_default().voids_baseline |= is_scaled;
            }
            Kind::Node | Kind::Namespace => {}
        }
    }
    impacts
}

/// Whether a change removes an object, or gives it another controller.
fn is_removed_or_reassigned(change: &Change) -> bool {
    let Some(old) = &change.old else { return false };
    let Some(new) = change.new.as_ref().filter(|new| new.created() == old.created()) else { return true };
    controller_uid(old) != controller_uid(new)
}

fn controller_uid(object: &Object) -> Option<&str> {
    Some(&object.meta()?.controller()?.uid)
}

/// The ready pod that a ReplicaSet loses by a change.
fn formerly_ready_replica(change: &Change) -> Option<Replica<'_>> {
    let old = Replica::of(change.old.as_ref()?)?;
    let new = change.new.as_ref().and_then(Replica::of);
    (old.is_ready && new != Some(old)).then_some(old)
}

fn deployment_of_pod(cache: &Cache, change: &Change) -> Option<ObjectKey> {
    let pod = change.new.as_ref().or(change.old.as_ref())?.meta()?;
    let set = cache.get::<ReplicaSet>(change.key.namespace(), &pod.controller()?.name)?;
    deployment_of_set(set)
}

fn deployment_of_set(set: &ReplicaSet) -> Option<ObjectKey> {
    let owner = set.metadata.controller().filter(|owner| owner.known_kind() == Some(Kind::Deployment))?;
    Some(ObjectKey::new(Kind::Deployment, &set.metadata.namespace, &owner.name))
}
