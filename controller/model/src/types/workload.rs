//! ReplicaSets and Deployments.

use super::meta::{Condition, ObjectMeta};
use super::object::object;
use super::percent::IntOrPercent;
use super::pod::PodSpec;
use super::selector::LabelSelector;

// The brackets after a struct's name list the fields that Kubernetes defines, but that the struct keeps unparsed.
object! {
    /// A ReplicaSet: a number of pods from one template.
    ReplicaSet [] {
        /// `apps/v1`.
        api_version: String = "apiVersion",
        /// `ReplicaSet`.
        kind: String = "kind",
        /// The metadata.
        metadata: ObjectMeta = "metadata",
        /// The desired state.
        spec: ReplicaSetSpec = "spec",
        /// The observed state.
        status: ReplicaSetStatus = "status",
    }

    /// The desired state of a ReplicaSet.
    ReplicaSetSpec [] {
        /// The number of pods; by default 1.
        replicas: Option<i32> = "replicas",
        /// Seconds for which a pod must be ready to count as available.
        min_ready_seconds: i32 = "minReadySeconds",
        /// Selects its pods; immutable.
        selector: Option<LabelSelector> = "selector",
        /// The template of its pods.
        template: PodTemplateSpec = "template",
    }

    /// The template of pods.
    PodTemplateSpec [] {
        /// Their labels and annotations.
        metadata: ObjectMeta = "metadata",
        /// Their spec.
        spec: PodSpec = "spec",
    }

    /// The observed state of a ReplicaSet.
    ReplicaSetStatus ["terminatingReplicas"] {
        /// Active pods.
        replicas: i32 = "replicas",
        /// Active pods with all labels of the template.
        fully_labeled_replicas: i32 = "fullyLabeledReplicas",
        /// Ready pods.
        ready_replicas: i32 = "readyReplicas",
        /// Available pods: ready for `minReadySeconds`.
        available_replicas: i32 = "availableReplicas",
        /// The generation that the controller has seen.
        observed_generation: i64 = "observedGeneration",
        /// The conditions: ReplicaFailure.
        conditions: Vec<Condition> = "conditions",
    }

    /// A Deployment: a number of pods whose template can be changed by a rollout.
    Deployment [] {
        /// `apps/v1`.
        api_version: String = "apiVersion",
        /// `Deployment`.
        kind: String = "kind",
        /// The metadata.
        metadata: ObjectMeta = "metadata",
        /// The desired state.
        spec: DeploymentSpec = "spec",
        /// The observed state.
        status: DeploymentStatus = "status",
    }

    /// The desired state of a Deployment.
    DeploymentSpec [] {
        /// The number of pods; by default 1.
        replicas: Option<i32> = "replicas",
        /// Selects its ReplicaSets and pods; immutable.
        selector: Option<LabelSelector> = "selector",
        /// The template of its pods.
        template: PodTemplateSpec = "template",
        /// The strategy of rollouts.
        strategy: DeploymentStrategy = "strategy",
        /// Seconds for which a pod must be ready to count as available.
        min_ready_seconds: i32 = "minReadySeconds",
        /// The number of old ReplicaSets that are kept; by default 10.
        revision_history_limit: Option<i32> = "revisionHistoryLimit",
        /// Whether rollouts are paused.
        paused: bool = "paused",
        /// Seconds without progress after which a rollout has failed; by default 600.
        progress_deadline_seconds: Option<i32> = "progressDeadlineSeconds",
    }

    /// The strategy of rollouts.
    DeploymentStrategy [] {
        /// RollingUpdate or Recreate.
        r#type: String = "type",
        /// The bounds of a rolling update.
        rolling_update: Option<RollingUpdate> = "rollingUpdate",
    }

    /// The bounds of a rolling update.
    RollingUpdate [] {
        /// How many pods may be unavailable.
        max_unavailable: Option<IntOrPercent> = "maxUnavailable",
        /// How many pods there may be in excess.
        max_surge: Option<IntOrPercent> = "maxSurge",
    }

    /// The observed state of a Deployment.
    DeploymentStatus ["terminatingReplicas"] {
        /// The generation that the controller has seen.
        observed_generation: i64 = "observedGeneration",
        /// Active pods.
        replicas: i32 = "replicas",
        /// Active pods of the current template.
        updated_replicas: i32 = "updatedReplicas",
        /// Ready pods.
        ready_replicas: i32 = "readyReplicas",
        /// Available pods: ready for `minReadySeconds`.
        available_replicas: i32 = "availableReplicas",
        /// Desired pods that are not available.
        unavailable_replicas: i32 = "unavailableReplicas",
        /// The conditions: Progressing, Available, ReplicaFailure.
        conditions: Vec<Condition> = "conditions",
        /// The number of times that the name generated for a new ReplicaSet was already taken.
        collision_count: Option<i32> = "collisionCount",
    }
}

impl ReplicaSet {
    /// The desired number of pods.
    pub fn desired_replicas(&self) -> i32 {
        self.spec.replicas.unwrap_or(1)
    }
}

impl Deployment {
    /// The desired number of pods.
    pub fn desired_replicas(&self) -> i32 {
        self.spec.replicas.unwrap_or(1)
    }
}
