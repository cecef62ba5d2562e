//! The NodeRestriction admission plugin. A kubelet may write only the objects of its own node. It may not make changes
//! that would attract pods to its node, or give it access to the credentials of other pods.
//!
//! Each check returns why it refuses a write, as the end of a sentence that begins with the node's name.

use super::references;
use crate::ApiServer;
use crate::call::Call;
use crate::certificates::Request;
use crate::kinds::nodes::LEASES;
use mechi_model::json::Json;
use mechi_model::rules::account::{MIRROR, is_mirror};
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;
use std::collections::BTreeSet;

/// The labels in Kubernetes' own domains that a kubelet may set, in addition to all labels in [`KUBELET_DOMAINS`].
const KUBELET_LABELS: &str = "kubernetes.io/hostname kubernetes.io/arch kubernetes.io/os beta.kubernetes.io/arch \
    beta.kubernetes.io/os beta.kubernetes.io/instance-type topology.kubernetes.io/zone topology.kubernetes.io/region \
    failure-domain.beta.kubernetes.io/zone failure-domain.beta.kubernetes.io/region";

const KUBELET_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

/// The fields of a PersistentVolumeClaim that a kubelet writes while it resizes the volume.
const RESIZE_FIELDS: [&str; 4] =
    ["status.capacity", "status.conditions", "status.allocatedResources", "status.allocatedResourceStatuses"];

impl ApiServer {
    /// Refuses a kubelet's write if it breaks a restriction. `old` is null for a creation; `new` is null for a
    /// deletion.
    pub(crate) async fn restrict_node(&self, call: &Call, new: &Value, old: &Value) -> Result<()> {
        let Some(node) = call.user.node() else { return Ok(()) };
        let object = if old.is_null() { new } else { old };
        let is_own = object.name() == node;

        let refusal = match call.resource.builtin_kind() {
            "Pod" if old.is_null() => {
                let node_object = self.node(node).await?.unwrap_or_default();
                check_mirror_pod(node, new, &node_object)
            }
            "Pod" => check_pod(node, &call.subresource, new, old),
            "Node" if !is_own => Some(format!("is not allowed to modify node {:?}", object.name())),
            "Node" => check_own_node(new, old),
            "Lease" if !is_own || object.namespace() != LEASES => Some(format!("can only write its Lease in {LEASES}")),
            "CSINode" if !is_own => Some("can only write the CSINode with its own name".to_owned()),
            "ResourceSlice" if is_of_other_node(new, node) || is_of_other_node(old, node) => {
                Some("can only write ResourceSlices with spec.nodeName set to itself".to_owned())
            }
            "PersistentVolumeClaim" if without_resizing(new) != without_resizing(old) => {
                Some(format!("is not allowed to update fields other than {}", RESIZE_FIELDS.join(", ")))
            }
            "Event" if !is_own_event(node, new, old) => Some("can only write its own events".to_owned()),
            "CertificateSigningRequest" if old.is_null() => check_signing_request(&call.user.name, new),
            _ => None,
        };

        match refusal {
            Some(why) => Err(Status::forbidden(&call.resource, object.name(), &format!("node {node:?} {why}"))),
            None => Ok(()),
        }
    }
}

/// Refuses a kubelet's token request unless the token is bound to a pod on its node. `private` is the token's
/// `kubernetes.io` claim, which names the pod and the node.
pub(super) fn restrict_token(call: &Call, request: &Value, private: &Value) -> Result<()> {
    let Some(node) = call.user.node() else { return Ok(()) };
    let forbidden = |why: &str| Status::forbidden(&call.resource, &call.name, why);

    if !private.has("pod") || request.text("spec.boundObjectRef.uid").is_empty() {
        return Err(forbidden("node requested token not bound to a pod with a uid"));
    }
    if private.text("node.name") != node {
        return Err(forbidden("node requested token bound to a pod scheduled on a different node"));
    }
    Ok(())
}

/// Checks a pod that a kubelet creates.
fn check_mirror_pod(node: &str, pod: &Value, node_object: &Value) -> Option<String> {
    if !is_mirror(pod) {
        return Some(format!("can only create mirror pods, which have the annotation {MIRROR:?}"));
    }
    if pod.text("spec.nodeName") != node {
        return Some("can only create pods with spec.nodeName set to itself".to_owned());
    }
    if !is_owned_only_by(pod, node, node_object) {
        return Some("can only create pods with a single controller owner reference set to itself".to_owned());
    }

    // A kubelet may read every object that its pods refer to. If a mirror pod could refer to objects, the kubelet could
    // gain access to any Secret by creating a pod.
    let resource = references::first_resource_of_pod(pod)?;
    Some(format!("can not create pods that reference {resource}"))
}

fn is_owned_only_by(pod: &Value, node: &str, node_object: &Value) -> bool {
    let [owner] = pod.items("metadata.ownerReferences") else { return false };

    let is_node = owner["apiVersion"] == "v1" && owner["kind"] == "Node";
    let is_this_node = owner["name"] == node && owner["uid"] == *node_object.at("metadata.uid");
    is_node && is_this_node && owner.is("controller") && !owner.is("blockOwnerDeletion")
}

/// Checks the update or the deletion of a pod.
fn check_pod(node: &str, subresource: &str, new: &Value, old: &Value) -> Option<String> {
    if old.text("spec.nodeName") != node {
        return Some("can only write pods with spec.nodeName set to itself".to_owned());
    }
    if new.is_null() {
        return None;
    }
    if subresource != "status" {
        return Some("can only update the status of a pod".to_owned());
    }
    check_unchanged(new, old, &["metadata.labels", "status.resourceClaimStatuses"])
}

fn check_own_node(new: &Value, old: &Value) -> Option<String> {
    if new.is_null() {
        return None;
    }

    let reserved = changed_reserved_labels(new.at("metadata.labels"), old.at("metadata.labels"));
    if !reserved.is_empty() {
        return Some(format!("is not allowed to modify labels: {}", reserved.join(", ")));
    }

    // A kubelet may register with taints, owners and networks, and may not change them later.
    let fixed: &[&str] = if old.is_null() {
        &["spec.configSource"]
    } else {
        &["spec.configSource", "spec.taints", "metadata.ownerReferences", "spec.podCIDR", "spec.podCIDRs"]
    };
    check_unchanged(new, old, fixed)
}

/// Returns the sorted names of the reserved labels that were added, changed or removed.
fn changed_reserved_labels<'a>(new_labels: &'a Value, old_labels: &'a Value) -> Vec<&'a str> {
    let mut names = BTreeSet::new();
    // With an empty path, `entries` reads the value itself instead of one of its fields.
    for (name, _) in new_labels.entries("").chain(old_labels.entries("")) {
        if new_labels[name] != old_labels[name] && is_reserved(name) {
            names.insert(name.as_str());
        }
    }
    names.into_iter().collect()
}

/// Whether a label is in one of Kubernetes' domains and kubelets may not set it. Workloads trust such labels when they
/// select nodes.
fn is_reserved(label: &str) -> bool {
    let domain = label.split_once('/').map_or("", |(domain, _)| domain);
    let is_within = |parent: &str| domain == parent || domain.ends_with(&format!(".{parent}"));

    let is_of_kubernetes = is_within("kubernetes.io") || is_within("k8s.io");
    let is_of_kubelet = KUBELET_DOMAINS.into_iter().any(is_within)
        || KUBELET_LABELS.split_ascii_whitespace().any(|known| known == label);
    is_of_kubernetes && !is_of_kubelet
}

fn is_of_other_node(object: &Value, node: &str) -> bool {
    !object.is_null() && object.text("spec.nodeName") != node
}

/// Whether an event belongs to the node. The new event must name either this node or no host at all, and the event that
/// it replaces, if any, must name this node.
fn is_own_event(node: &str, new: &Value, old: &Value) -> bool {
    let new_hosts = hosts(new);
    let is_own = new_hosts.contains(&node) || new_hosts.iter().all(|host| host.is_empty());
    let was_own = old.is_null() || hosts(old).contains(&node);
    is_own && was_own
}

/// Returns the fields in which an event can name its host.
fn hosts(event: &Value) -> [&str; 3] {
    ["source.host", "deprecatedSource.host", "reportingInstance"].map(|path| event.text(path))
}

/// Checks that a kubelet requests a kubelet certificate only for its own user name.
fn check_signing_request(user: &str, new: &Value) -> Option<String> {
    let is_for_kubelets = new.text("spec.signerName").contains("kubelet");
    if !is_for_kubelets || Request::of(new).is_ok_and(|request| request.user == user) {
        return None;
    }
    Some(format!("can only create a node CSR with CN={user}"))
}

fn check_unchanged(new: &Value, old: &Value, paths: &[&str]) -> Option<String> {
    let changed = paths.iter().find(|path| new.at(path) != old.at(path))?;
    Some(format!("is not allowed to modify {changed}"))
}

/// Returns a PersistentVolumeClaim without the fields that a kubelet's write may change.
fn without_resizing(claim: &Value) -> Value {
    let mut rest = claim.clone();
    for path in RESIZE_FIELDS.into_iter().chain(["metadata.managedFields", "metadata.resourceVersion"]) {
        rest.set(path, Value::Null);
    }
    rest
}
