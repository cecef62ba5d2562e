//! The annotations of a Deployment's ReplicaSets.
//!
//! The controller keeps its own records in some of them, under Kubernetes' names. The others are copies of the
//! Deployment's: `kubectl rollout history` reads the cause of each change there, and `kubectl rollout undo` replaces
//! the Deployment's annotations by those of the ReplicaSet to which it returns.

use crate::limits::REVISION_HISTORY_BYTES_MAX;
use mechi_model::limits::{ANNOTATIONS_BYTES_MAX, OBJECT_BYTES_MAX};
use mechi_model::types::resource::Resource as _;
use mechi_model::types::workload::{Deployment, ReplicaSet};

/// The annotation with a ReplicaSet's revision in the rollout history.
pub const REVISION: &str = "deployment.kubernetes.io/revision";

/// The revisions that a ReplicaSet had before rollbacks, separated by commas.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";

/// The Deployment's `replicas` at the time when a ReplicaSet was last scaled.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";

/// The Deployment's `replicas` plus `maxSurge` when a ReplicaSet was last scaled.
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";

/// The annotations that describe only the object that has them, and are never copied.
const NOT_INHERITED: [&str; 6] = [
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "kubectl.kubernetes.io/last-applied-configuration",
    "deprecated.deployment.rollback.to",
];

/// A ReplicaSet's revision in the rollout history; 0 without one.
pub(super) fn revision(set: &ReplicaSet) -> i64 {
    set.metadata.annotations.get(REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Gives a ReplicaSet a revision, and adds its former one to its history.
pub(super) fn set_revision(set: &mut ReplicaSet, revision: i64) {
    let annotations = &mut set.metadata.annotations;
    let Some(former) = annotations.insert(REVISION.to_owned(), revision.to_string()) else { return };

    let history = match annotations.get(REVISION_HISTORY) {
        Some(earlier) => format!("{earlier},{former}"),
        None => former,
    };
    // Drop the oldest revisions until the list fits.
    let mut newest = history.as_str();
    while newest.len() > REVISION_HISTORY_BYTES_MAX {
        newest = newest.split_once(',').map_or("", |(_, rest)| rest);
    }
    annotations.insert(REVISION_HISTORY.to_owned(), newest.to_owned());
}

/// Copies the new ReplicaSet's revision to the Deployment.
pub(super) fn copy_revision(new: &ReplicaSet, deployment: &mut Deployment) {
    if let Some(number) = new.metadata.annotations.get(REVISION) {
        deployment.metadata.annotations.insert(REVISION.to_owned(), number.clone());
    }
}

/// Whether a ReplicaSet has all annotations of its Deployment that it should inherit.
pub(super) fn has_inherited(set: &ReplicaSet, deployment: &Deployment) -> bool {
    inheritable(deployment).all(|(name, value)| set.metadata.annotations.get(name) == Some(value))
}

/// Copies a Deployment's annotations to its new ReplicaSet.
///
/// As in Kubernetes, the ReplicaSet keeps annotations that the Deployment no longer has, since another program may have
/// set them. But it drops them if it would otherwise become too large to be updated.
pub(super) fn inherit(set: &mut ReplicaSet, deployment: &Deployment) {
    for (name, value) in inheritable(deployment) {
        set.metadata.annotations.insert(name.clone(), value.clone());
    }

    let annotation_bytes: usize = set.metadata.annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
    if annotation_bytes > ANNOTATIONS_BYTES_MAX || set.to_stored().len() > OBJECT_BYTES_MAX {
        let current = &deployment.metadata.annotations;
        set.metadata.annotations.retain(|name, _| current.contains_key(name) || NOT_INHERITED.contains(&name.as_str()));
    }
}

fn inheritable(deployment: &Deployment) -> impl Iterator<Item = (&String, &String)> {
    deployment.metadata.annotations.iter().filter(|(name, _)| !NOT_INHERITED.contains(&name.as_str()))
}

/// Records the Deployment's current size in a ReplicaSet that is being scaled. That lets a later step tell a change of
/// `replicas` from a rollout, and scale the ReplicaSet in proportion.
pub(super) fn record_deployment_size(set: &mut ReplicaSet, deployment: &Deployment) {
    let desired = deployment.desired_replicas();
    let (surge, _) = super::bounds(deployment);

    let annotations = &mut set.metadata.annotations;
    annotations.insert(DESIRED_REPLICAS.to_owned(), desired.to_string());
    annotations.insert(MAX_REPLICAS.to_owned(), desired.saturating_add(surge).to_string());
}

/// The Deployment's `replicas` at the time when a ReplicaSet was last scaled.
pub(super) fn recorded_replicas(set: &ReplicaSet) -> Option<i32> {
    set.metadata.annotations.get(DESIRED_REPLICAS)?.parse().ok()
}

/// The Deployment's `replicas` plus `maxSurge` when a ReplicaSet was last scaled. It is always positive.
pub(super) fn recorded_pods_max(set: &ReplicaSet) -> Option<i64> {
    let pods_max: i32 = set.metadata.annotations.get(MAX_REPLICAS)?.parse().ok()?;
    (pods_max > 0).then_some(pods_max.into())
}
