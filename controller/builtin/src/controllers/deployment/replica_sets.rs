//! A Deployment's ReplicaSets. The *new* ReplicaSet has the Deployment's current template, and all others are *old*.
//! This module finds the new ReplicaSet, builds it, and keeps it up to date.

use super::annotations::{self, revision};
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::client::defaults::Defaults as _;
use mechi_model::digest::{fnv, letters};
use mechi_model::identity::derived;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::types::meta::{ObjectMeta, OwnerReference};
use mechi_model::types::pod::PodSpec;
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use mechi_model::types::workload::{Deployment, PodTemplateSpec, ReplicaSet, ReplicaSetSpec};

/// The label that tells the pods of one template from those of another.
pub const HASH_LABEL: &str = "pod-template-hash";

/// The ReplicaSets that a Deployment controls.
pub(super) struct ReplicaSets<'a> {
    /// The ReplicaSet of the current template.
    pub(super) new: Option<&'a Stored<ReplicaSet>>,
    /// The others, oldest first.
    pub(super) old: Vec<&'a Stored<ReplicaSet>>,
}

impl<'a> ReplicaSets<'a> {
    pub(super) fn of(cache: &'a Cache, deployment: &Deployment) -> Self {
        let uid = &deployment.metadata.uid;
        let mut sets: Vec<&Stored<ReplicaSet>> = cache
            .owned_by::<ReplicaSet>(uid)
            .filter(|set| set.metadata.namespace == deployment.metadata.namespace)
            .filter(|set| set.metadata.controller().is_some_and(|controller| controller.uid == *uid))
            .collect();
        sets.sort_by_key(|set| set.created);

        // Compare templates rather than names: the hash in a name may collide, or come from another version of Mechi.
        let new_position = sets.iter().position(|set| {
            !set.metadata.is_terminating() && is_same_template(&set.spec.template, &deployment.spec.template)
        });
        let new = new_position.map(|position| sets.remove(position));
        Self { new, old: sets }
    }

    /// The old ones, and then the new one.
    pub(super) fn all(&self) -> impl Iterator<Item = &'a Stored<ReplicaSet>> + '_ {
        self.old.iter().copied().chain(self.new)
    }

    /// The sum of their desired sizes.
    pub(super) fn total_size(&self) -> i64 {
        self.all().map(|set| size(set)).sum()
    }

    /// The sum of their [`footprint`]s, which `maxSurge` limits.
    pub(super) fn total_footprint(&self) -> i64 {
        self.all().map(|set| footprint(set)).sum()
    }

    /// Whether the Deployment's `replicas` has changed since its ReplicaSets were last scaled.
    pub(super) fn is_deployment_rescaled(&self, deployment: &Deployment) -> bool {
        self.all()
            .filter(|set| size(set) > 0)
            .filter_map(|set| annotations::recorded_replicas(set))
            .any(|recorded| recorded != deployment.desired_replicas())
    }

    /// Brings the new ReplicaSet up to date: gives it the highest revision, and the Deployment's annotations and
    /// `minReadySeconds`. Returns `None` if nothing needs to change.
    pub(super) fn updated_new_set(&self, new: &Stored<ReplicaSet>, deployment: &Deployment) -> Option<ReplicaSet> {
        // A rollback reuses an earlier ReplicaSet, which still has its old revision number.
        let next_revision = self.highest_old_revision().saturating_add(1);
        let has_highest_revision = revision(new) >= next_revision;
        let has_same_min_ready = new.spec.min_ready_seconds == deployment.spec.min_ready_seconds;
        if has_highest_revision && has_same_min_ready && annotations::has_inherited(new, deployment) {
            return None;
        }

        let mut updated = new.to_object();
        if !has_highest_revision {
            annotations::set_revision(&mut updated, next_revision);
        }
        if !has_same_min_ready {
            updated.spec.min_ready_seconds = deployment.spec.min_ready_seconds;
            updated.metadata.generation += 1;
        }
        annotations::inherit(&mut updated, deployment);
        Some(updated)
    }

    fn highest_old_revision(&self) -> i64 {
        self.old.iter().map(|set| revision(set)).max().unwrap_or(0)
    }
}

/// A ReplicaSet's desired number of pods, in 64 bits, so that sums do not overflow.
pub(super) fn size(set: &ReplicaSet) -> i64 {
    set.desired_replicas().into()
}

/// The larger of a ReplicaSet's desired and actual number of pods. Pods that it has yet to delete therefore still
/// count.
pub(super) fn footprint(set: &ReplicaSet) -> i64 {
    size(set).max(set.status.replicas.into())
}

/// Whether a ReplicaSet has no pods, and wants none.
pub(super) fn is_empty(set: &ReplicaSet) -> bool {
    set.desired_replicas() == 0 && set.status.replicas == 0
}

/// Clamps a number of pods to the range of a field such as `replicas`.
pub(super) fn clamp_replicas(pods: i64) -> i32 {
    pods.max(0).try_into().unwrap_or(i32::MAX)
}

/// Builds the ReplicaSet of the current template. `None` if the Deployment has no selector.
pub(super) fn new_set(
    cache: &Cache,
    sets: &ReplicaSets<'_>,
    deployment: &Stored<Deployment>,
    replicas: i32,
    now: Time,
) -> Option<ReplicaSet> {
    // The hash in the selector keeps each ReplicaSet from adopting the pods of the others.
    let hash = template_hash(&deployment.spec.template, deployment.status.collision_count.unwrap_or(0));
    let mut selector = deployment.spec.selector.clone()?;
    selector.match_labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let mut template = deployment.spec.template.clone();
    template.metadata.labels.insert(HASH_LABEL.to_owned(), hash.clone());

    let name = format!("{}-{hash}", deployment.metadata.name);
    let metadata = ObjectMeta {
        uid: derived(&deployment.metadata.uid, cache.at(), now, &name),
        name,
        namespace: deployment.metadata.namespace.clone(),
        generation: 1,
        creation_timestamp: Some(now),
        labels: template.metadata.labels.clone(),
        owner_references: vec![owner_reference(deployment)],
        ..Default::default()
    };
    let spec = ReplicaSetSpec {
        replicas: Some(replicas),
        min_ready_seconds: deployment.spec.min_ready_seconds,
        selector: Some(selector),
        template,
        ..Default::default()
    };

    let mut set = ReplicaSet { metadata, spec, ..Default::default() };
    annotations::set_revision(&mut set, sets.highest_old_revision().saturating_add(1));
    annotations::record_deployment_size(&mut set, deployment);
    annotations::inherit(&mut set, deployment);
    Some(set)
}

/// Returns the ReplicaSet with updated owner references if the Deployment adopts or releases it, and otherwise `None`.
pub(super) fn with_new_owners(set: &Stored<ReplicaSet>, deployment: &Deployment) -> Option<ReplicaSet> {
    if set.metadata.is_terminating() {
        return None;
    }
    let uid = &deployment.metadata.uid;
    let controller = set.metadata.controller();

    let is_adopted = controller.is_none() && selects(deployment, &set.metadata);
    let is_released = controller.is_some_and(|controller| controller.uid == *uid)
        && !selects(deployment, &set.metadata)
        && is_relabelled(set);
    if !is_adopted && !is_released {
        return None;
    }

    let mut updated = set.to_object();
    updated.metadata.owner_references.retain(|owner| owner.uid != *uid);
    if is_adopted {
        updated.metadata.owner_references.push(owner_reference(deployment));
    }
    Some(updated)
}

/// Whether a Deployment's selector matches a ReplicaSet. An empty selector, which the API refuses, matches none.
fn selects(deployment: &Deployment, set: &ObjectMeta) -> bool {
    deployment.spec.selector.as_ref().is_some_and(|selector| !selector.is_empty() && selector.matches(&set.labels))
}

/// Whether a user may have changed a ReplicaSet's labels to take it out of its Deployment. Only such a ReplicaSet is
/// released.
///
/// A ReplicaSet with the labels that [`new_set`] gave it is kept: a selector that misses it would also miss its
/// replacement, and the controller would create ReplicaSets forever. A ReplicaSet without labels is kept too: no
/// selector ever matched it, so it belongs to the Deployment by its owner reference alone.
fn is_relabelled(set: &ReplicaSet) -> bool {
    let labels = &set.metadata.labels;
    let is_original = labels.contains_key(HASH_LABEL) && *labels == set.spec.template.metadata.labels;
    !is_original && !labels.is_empty()
}

fn owner_reference(deployment: &Deployment) -> OwnerReference {
    OwnerReference {
        api_version: Kind::Deployment.api_version().to_owned(),
        kind: Kind::Deployment.name().to_owned(),
        name: deployment.metadata.name.clone(),
        uid: deployment.metadata.uid.clone(),
        controller: true,
        block_owner_deletion: true,
        ..Default::default()
    }
}

/// The template's hash in names and labels. A higher collision count gives another hash.
fn template_hash(template: &PodTemplateSpec, collision_count: i32) -> String {
    let text = serde_json::to_vec(template).expect("objects have text as keys");
    letters(fnv(text.into_iter().chain(collision_count.to_le_bytes())), 10)
}

/// Whether two templates are equal, apart from the hash label.
fn is_same_template(left: &PodTemplateSpec, right: &PodTemplateSpec) -> bool {
    // A template may have been stored without defaults, or with the defaults of another version of Mechi.
    let with_defaults = |spec: &PodSpec| {
        let mut spec = spec.clone();
        spec.fill_in();
        spec
    };
    let labels_without_hash = |template: &PodTemplateSpec| {
        let mut labels = template.metadata.labels.clone();
        labels.remove(HASH_LABEL);
        labels
    };

    // Filling in the defaults needs copies, so compare the stored specs first.
    let is_same_spec = left.spec == right.spec || with_defaults(&left.spec) == with_defaults(&right.spec);
    is_same_spec
        && left.metadata.annotations == right.metadata.annotations
        && left.metadata.finalizers == right.metadata.finalizers
        && labels_without_hash(left) == labels_without_hash(right)
}

/// The template of the revision `number`, to roll back to. As in kubectl, 0 means the previous revision.
pub fn undo(cache: &Cache, key: &ObjectKey, number: i64) -> Option<PodTemplateSpec> {
    let deployment = cache.get::<Deployment>(key.namespace(), key.name())?;
    let sets = ReplicaSets::of(cache, deployment);

    let candidates = sets.old.iter().filter(|set| number == 0 || revision(set) == number);
    let target = candidates.max_by_key(|set| revision(set))?;

    let mut template = target.spec.template.clone();
    template.metadata.labels.remove(HASH_LABEL);
    Some(template)
}
