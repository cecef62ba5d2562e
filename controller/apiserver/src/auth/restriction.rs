//! NodeRestriction: a kubelet writes only the objects of its own node, and nothing that would draw pods to that node or
//! give it their credentials.

use super::references;
use crate::ApiServer;
use crate::call::Call;
use crate::certificates::Request;
use crate::kinds::nodes::LEASES;
use mechi_model::json::Json;
use mechi_model::objects::account::{MIRROR, is_mirror};
use mechi_model::objects::status::{Result, Status};
use serde_json::Value;
use std::collections::BTreeSet;

/// The labels in Kubernetes' own domains that a kubelet may set, beside those of [`KUBELET_DOMAINS`].
const KUBELET_LABELS: &str = "kubernetes.io/hostname kubernetes.io/arch kubernetes.io/os beta.kubernetes.io/arch \
    beta.kubernetes.io/os beta.kubernetes.io/instance-type topology.kubernetes.io/zone topology.kubernetes.io/region \
    failure-domain.beta.kubernetes.io/zone failure-domain.beta.kubernetes.io/region";

const KUBELET_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

/// The parts of a claim that a kubelet writes while it resizes the volume.
const RESIZING: [&str; 5] = [
    "status.capacity",
    "status.conditions",
    "status.allocatedResources",
    "status.allocatedResourceStatuses",
    "metadata.managedFields",
];

impl ApiServer {
    /// Refuses a kubelet's write to what is not its own. `old` is null for a creation, and `new` for a deletion.
    pub(crate) async fn restrict_node(&self, call: &Call, new: &Value, old: &Value) -> Result<()> {
        let Some(node) = call.user.node() else { return Ok(()) };
        let object = if old.is_null() { new } else { old };
        let is_own = object.name() == node;
        let why = match call.resource.builtin_kind() {
            "Pod" if old.is_null() => mirror_pod(node, new, &self.node(node).await?.unwrap_or_default()),
            "Pod" => pod(node, &call.subresource, new, old),
            "Node" if !is_own => Some(format!("is not allowed to modify node {:?}", object.name())),
            "Node" => own_node(new, old),
            "Lease" if !is_own || object.namespace() != LEASES => Some(format!("can only write its Lease in {LEASES}")),
            "CSINode" if !is_own => Some("can only write the CSINode with its own name".to_owned()),
            "ResourceSlice" if [new, old].iter().any(|one| !one.is_null() && one.text("spec.nodeName") != node) => {
                Some("can only write ResourceSlices with spec.nodeName set to itself".to_owned())
            }
            "PersistentVolumeClaim" if without(new, &RESIZING) != without(old, &RESIZING) => {
                Some(format!("is not allowed to update fields other than {}", RESIZING[..4].join(", ")))
            }
            "Event" if !is_own_event(node, new, old) => Some("can only write its own events".to_owned()),
            "CertificateSigningRequest" if old.is_null() => {
                let is_for_kubelets = new.text("spec.signerName").contains("kubelet");
                let is_other = is_for_kubelets && !Request::of(new).is_ok_and(|request| request.user == call.user.name);
                is_other.then(|| format!("can only create a node CSR with CN={}", call.user.name))
            }
            _ => None,
        };
        why.map_or(Ok(()), |why| Err(Status::forbidden(&call.resource, object.name(), &format!("node {node:?} {why}"))))
    }
}

/// A kubelet gets only tokens that end with one of its pods. `private` has the claims of the token.
pub(super) fn restrict_token(call: &Call, request: &Value, private: &Value) -> Result<()> {
    let Some(node) = call.user.node() else { return Ok(()) };
    let why = if !private.has("pod") || request.text("spec.boundObjectRef.uid").is_empty() {
        "node requested token not bound to a pod with a uid"
    } else if private.text("node.name") != node {
        "node requested token bound to a pod scheduled on a different node"
    } else {
        return Ok(());
    };
    Err(Status::forbidden(&call.resource, &call.name, why))
}

/// `owner` is the node's object.
fn mirror_pod(node: &str, pod: &Value, owner: &Value) -> Option<String> {
    let is_owned = matches!(pod.items("metadata.ownerReferences"), [only] if only["apiVersion"] == "v1"
        && only["kind"] == "Node" && only["name"] == node && only["uid"] == *owner.at("metadata.uid")
        && only.is("controller") && !only.is("blockOwnerDeletion"));
    if !is_mirror(pod) {
        Some(format!("can only create mirror pods, which have the annotation {MIRROR:?}"))
    } else if pod.text("spec.nodeName") != node {
        Some("can only create pods with spec.nodeName set to itself".to_owned())
    } else if !is_owned {
        Some("can only create pods with a single controller owner reference set to itself".to_owned())
    } else {
        references::first_of_pod(pod).map(|resource| format!("can not create pods that reference {resource}"))
    }
}

fn pod(node: &str, subresource: &str, new: &Value, old: &Value) -> Option<String> {
    if old.text("spec.nodeName") != node {
        return Some("can only write pods with spec.nodeName set to itself".to_owned());
    }
    match subresource {
        _ if new.is_null() => None,
        "status" => changed(new, old, &["metadata.labels", "status.resourceClaimStatuses"]),
        _ => Some("can only update the status of a pod".to_owned()),
    }
}

fn own_node(new: &Value, old: &Value) -> Option<String> {
    if new.is_null() {
        return None;
    }
    let labels = [new, old].map(|node| node.at("metadata.labels"));
    let names = labels.iter().flat_map(|labels| labels.entries("")).map(|(name, _)| &**name);
    let reserved: BTreeSet<_> = names.filter(|name| labels[0][name] != labels[1][name] && is_reserved(name)).collect();
    if !reserved.is_empty() {
        return Some(format!("is not allowed to modify labels: {}", Vec::from_iter(reserved).join(", ")));
    }
    let fixed = ["spec.configSource", "spec.taints", "metadata.ownerReferences", "spec.podCIDR", "spec.podCIDRs"];
    // A kubelet may register with taints.
    changed(new, old, if old.is_null() { &fixed[..1] } else { &fixed })
}

/// Whether a label is in Kubernetes' domains, and not one of a kubelet's. Workloads trust these to select nodes.
fn is_reserved(label: &str) -> bool {
    let domain = format!(".{}", label.split_once('/').map_or("", |(domain, _)| domain));
    let is_in = |domains: [&str; 2]| domains.iter().any(|known| domain.ends_with(&format!(".{known}")));
    is_in(["kubernetes.io", "k8s.io"])
        && !is_in(KUBELET_DOMAINS)
        && !KUBELET_LABELS.split_ascii_whitespace().any(|known| known == label)
}

fn is_own_event(node: &str, new: &Value, old: &Value) -> bool {
    let hosts = |event: &Value| {
        let all = ["source.host", "deprecatedSource.host", "reportingInstance"].map(|path| event.text(path));
        (all.contains(&node), all.iter().all(|host| host.is_empty()))
    };
    let ((is_own, is_unsigned), (was_own, _)) = (hosts(new), hosts(old));
    (is_own || is_unsigned) && (was_own || old.is_null())
}

fn changed(new: &Value, old: &Value, paths: &[&str]) -> Option<String> {
    paths.iter().find(|path| new.at(path) != old.at(path)).map(|path| format!("is not allowed to modify {path}"))
}

fn without(object: &Value, paths: &[&str]) -> Value {
    let mut rest = object.clone();
    paths.iter().chain(&["metadata.resourceVersion"]).for_each(|path| rest.set(path, Value::Null));
    rest
}
