//! The Node authorizer: a kubelet may read what belongs to its node and to the pods that are bound to it.
//!
//! Most writes are allowed here for any object, because the path of a create request does not name its object. The
//! module `restriction` later sees the object, and refuses the write if the object belongs to another node.

use super::rbac::Decision;
use super::rules::Access;
use super::{Prefilter, references, undecided};
use crate::ApiServer;
use crate::kinds::nodes::LEASES;
use crate::storage::parse_object;
use mechi_model::json::Json;
use mechi_model::rules::resources;
use mechi_model::rules::status::Result;
use serde_json::Value;

/// Which objects of a resource a node may use.
#[derive(Clone, Copy)]
enum Scope {
    All,
    /// The object that has the node's name.
    Own,
    /// The objects whose `spec.nodeName` is the node.
    Bound,
    /// The objects that the node's pods use.
    Used,
}

/// What a node may do. Each row has a resource with its group and perhaps a subresource, the verbs, and their scope.
const RULES: [(&str, &str, Scope); 31] = [
    ("nodes", "get list watch", Scope::Own),
    ("nodes", "create update patch", Scope::All),
    ("nodes/status", "update patch", Scope::All),
    ("pods", "get list watch", Scope::Bound),
    ("pods", "create delete", Scope::All),
    ("pods/status", "update patch", Scope::All),
    ("pods/eviction", "create", Scope::All),
    ("secrets", "get list watch", Scope::Used),
    ("configmaps", "get list watch", Scope::Used),
    ("serviceaccounts", "get", Scope::Used),
    ("serviceaccounts/token", "create", Scope::Used),
    ("persistentvolumeclaims", "get", Scope::Used),
    ("persistentvolumeclaims/status", "get update patch", Scope::Used),
    ("persistentvolumes", "get", Scope::Used),
    ("resourceclaims.resource.k8s.io", "get", Scope::Used),
    ("resourceslices.resource.k8s.io", "get list watch update patch delete deletecollection", Scope::Bound),
    ("resourceslices.resource.k8s.io", "create", Scope::All),
    ("volumeattachments.storage.k8s.io", "get", Scope::Bound),
    ("leases.coordination.k8s.io", "get create update patch delete", Scope::Own),
    ("csinodes.storage.k8s.io", "get list watch create update patch delete", Scope::Own),
    ("events", "create update patch", Scope::All),
    ("events.events.k8s.io", "create update patch", Scope::All),
    ("services", "get list watch", Scope::All),
    ("endpoints", "get", Scope::All),
    ("csidrivers.storage.k8s.io", "get list watch", Scope::All),
    ("runtimeclasses.node.k8s.io", "get list watch", Scope::All),
    ("certificatesigningrequests.certificates.k8s.io", "get list watch create", Scope::All),
    ("clustertrustbundles.certificates.k8s.io", "get list watch", Scope::All),
    ("tokenreviews.authentication.k8s.io", "create", Scope::All),
    ("subjectaccessreviews.authorization.k8s.io", "create", Scope::All),
    ("localsubjectaccessreviews.authorization.k8s.io", "create", Scope::All),
];

impl ApiServer {
    /// Decides whether a node may make an access. If no row of `RULES` covers the access, the refusal's reason is
    /// empty.
    pub(super) async fn decide_for_node(&self, node: &str, access: &Access<'_>) -> Result<Decision> {
        let Access { verb, group, resource, namespace, name, .. } = *access;
        let qualified = if group.is_empty() { resource.to_owned() } else { format!("{resource}.{group}") };
        let Some(scope) = scope_of(&qualified, access) else { return Ok(Decision::refused(String::new())) };

        let is_allowed = match scope {
            Scope::All => true,
            Scope::Own => {
                let may_be_own = name == node || verb == "create";
                let is_foreign_lease = resource == "leases" && namespace != LEASES;
                may_be_own && !is_foreign_lease
            }
            Scope::Bound if access.node == node => true,
            Scope::Bound | Scope::Used if name.is_empty() => false,
            Scope::Bound => {
                let key = resources::named(&qualified).key(namespace, name);
                let object = self.read_for_decision(&key).await?;
                object.is_some_and(|object| object.text("spec.nodeName") == node)
            }
            Scope::Used => self.is_used(node, resource, namespace, name).await?,
        };
        if is_allowed {
            return Ok(Decision::allowed(String::new()));
        }

        let reason = match scope {
            Scope::Bound if name.is_empty() => format!("can only {verb} {resource} with spec.nodeName={node}"),
            _ => format!("no relationship found between node '{node}' and this object"),
        };
        Ok(Decision::refused(reason))
    }

    /// Whether a pod of the node uses an object, directly or through a PersistentVolume.
    async fn is_used(&self, node: &str, resource: &str, namespace: &str, name: &str) -> Result<bool> {
        let volumes = resources::named("persistentvolumes");
        if resource == volumes.plural {
            let Some(volume) = self.read_for_decision(&volumes.key("", name)).await? else { return Ok(false) };
            return self.is_mounted(node, &volume).await;
        }

        if self.is_used_by_pod(node, resource, namespace, name).await? {
            return Ok(true);
        }

        if resource == "secrets" {
            for volume in self.objects_mentioning(&volumes.prefix(""), name).await? {
                if references::volume_needs(&volume, namespace, name) && self.is_mounted(node, &volume).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether a pod of the node uses the claim of a PersistentVolume.
    async fn is_mounted(&self, node: &str, volume: &Value) -> Result<bool> {
        let claim = volume.at("spec.claimRef");
        self.is_used_by_pod(node, "persistentvolumeclaims", claim.text("namespace"), claim.text("name")).await
    }

    async fn is_used_by_pod(&self, node: &str, resource: &str, namespace: &str, name: &str) -> Result<bool> {
        if namespace.is_empty() {
            return Ok(false);
        }

        let pods = self.objects_mentioning(&resources::named("pods").prefix(namespace), node).await?;
        let mut on_node = pods.iter().filter(|pod| pod.text("spec.nodeName") == node);
        Ok(on_node.any(|pod| references::of_pod(pod, resource).iter().any(|used| used == name)))
    }

    /// Returns the objects under a key prefix whose JSON contains the string `text`.
    async fn objects_mentioning(&self, prefix: &str, text: &str) -> Result<Vec<Value>> {
        let items = self.read_prefix(prefix).await.map_err(undecided)?;
        let prefilter = Prefilter::of([text]);
        items.iter().filter(|item| prefilter.matches(item)).map(parse_object).collect()
    }
}

/// Looks an access up in [`RULES`]. `qualified` is its resource with the group.
fn scope_of(qualified: &str, access: &Access<'_>) -> Option<Scope> {
    // `RULES` joins resource and group with a dot, so a resource name with a dot could match a row of another group.
    if access.resource.contains('.') {
        return None;
    }

    for (target, verbs, scope) in RULES {
        let (resource, subresource) = target.split_once('/').unwrap_or((target, ""));
        let is_target = resource == qualified && subresource == access.subresource;
        if is_target && verbs.split(' ').any(|verb| verb == access.verb) {
            return Some(scope);
        }
    }
    None
}
