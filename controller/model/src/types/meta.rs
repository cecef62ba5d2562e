//! Metadata and conditions.

use super::object::object;
use super::selector::Labels;
use super::time::Time;
use crate::keys::{Kind, ObjectKey};
use std::collections::BTreeMap;

// The brackets after a struct's name list the fields that Kubernetes defines, but that the struct keeps unparsed.
object! {
    /// An object's metadata.
    ///
    /// `resourceVersion` is not stored: it is the revision of the key's last change, and is set when an object is read.
    ObjectMeta ["selfLink", "managedFields"] {
        /// The name, unique within the namespace and kind.
        name: String = "name",
        /// The prefix of a generated name. The typed client stores it, and generates no name.
        generate_name: String = "generateName",
        /// Empty for nodes and namespaces.
        namespace: String = "namespace",
        /// Identifies the object for its whole life.
        uid: String = "uid",
        /// The revision of its last change.
        resource_version: String = "resourceVersion",
        /// Incremented by each change of the spec.
        generation: i64 = "generation",
        /// The time of the creation.
        creation_timestamp: Option<Time> = "creationTimestamp",
        /// Set while the object is terminating: the end of its grace period.
        deletion_timestamp: Option<Time> = "deletionTimestamp",
        /// The grace period in seconds.
        deletion_grace_period_seconds: Option<i64> = "deletionGracePeriodSeconds",
        /// Labels, which selectors match.
        labels: Labels = "labels",
        /// Annotations.
        annotations: BTreeMap<String, String> = "annotations",
        /// The owners. The garbage collector deletes the object when all are gone.
        owner_references: Vec<OwnerReference> = "ownerReferences",
        /// A terminating object stays until this is empty.
        finalizers: Vec<String> = "finalizers",
    }

    /// A reference to an owner.
    OwnerReference [] {
        /// The owner's API version.
        api_version: String = "apiVersion",
        /// The owner's kind.
        kind: String = "kind",
        /// The owner's name, in the same namespace.
        name: String = "name",
        /// The owner's uid.
        uid: String = "uid",
        /// Whether this owner is the controller; there is at most one.
        controller: bool = "controller",
        /// Whether a foreground deletion of the owner waits for this object.
        block_owner_deletion: bool = "blockOwnerDeletion",
    }

    /// A condition of a pod, node, ReplicaSet, Deployment or namespace.
    Condition ["observedGeneration"] {
        /// The type, for example Ready.
        r#type: String = "type",
        /// True, False or Unknown.
        status: String = "status",
        /// The reason, for programs.
        reason: String = "reason",
        /// The message, for users.
        message: String = "message",
        /// For nodes: the last report.
        last_heartbeat_time: Option<Time> = "lastHeartbeatTime",
        /// For pods: the last probe.
        last_probe_time: Option<Time> = "lastProbeTime",
        /// For Deployments: the last write.
        last_update_time: Option<Time> = "lastUpdateTime",
        /// When `status` last changed.
        last_transition_time: Option<Time> = "lastTransitionTime",
    }
}

impl ObjectMeta {
    /// The owner that is the controller.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references.iter().find(|owner| owner.controller)
    }

    /// Whether the object is terminating.
    pub fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

impl OwnerReference {
    /// The owner's key, given the dependent's namespace. `None` if the owner's kind has no [`Kind`] variant.
    pub fn key(&self, namespace: &str) -> Option<ObjectKey> {
        Some(ObjectKey::new(self.known_kind()?, namespace, &self.name))
    }

    /// The owner's [`Kind`]. The group is checked, too, because a custom kind may have the name of a built-in one.
    #[doc(hidden)]
    pub fn known_kind(&self) -> Option<Kind> {
        Kind::of_name(&self.kind).filter(|_| matches!(self.group(), "" | "apps" | "extensions"))
    }

    /// The owner's API group; empty for the core group.
    pub(crate) fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }
}

/// Whether the condition of this type has status True.
pub fn holds(conditions: &[Condition], r#type: &str) -> bool {
    conditions.iter().any(|condition| condition.r#type == r#type && condition.status == "True")
}

/// Sets a condition. The transition time changes only with the status. Returns whether anything changed.
pub fn set_condition(conditions: &mut Vec<Condition>, new: Condition, now: Time) -> bool {
    let Some(old) = conditions.iter_mut().find(|old| old.r#type == new.r#type) else {
        conditions.push(Condition { last_transition_time: Some(now), ..new });
        return true;
    };

    let is_same_status = old.status == new.status;
    if is_same_status && old.reason == new.reason && old.message == new.message {
        return false;
    }

    let since = if is_same_status { old.last_transition_time.unwrap_or(now) } else { now };
    *old = Condition { last_transition_time: Some(since), ..new };
    true
}
