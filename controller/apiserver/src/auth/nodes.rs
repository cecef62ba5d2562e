//! The Node authorizer: a kubelet may read what belongs to its node and to the pods that are bound to it.
//!
//! It allows most writes whatever their object, since a path does not name the object of a creation. `restriction`
//! then refuses those of other nodes.

use super::rules::Access;
use super::{Mentions, parse, references, undecided};
use crate::ApiServer;
use crate::kinds::nodes::LEASES;
use mechi_model::json::Json;
use mechi_model::objects::resources;
use mechi_model::objects::status::Result;
use serde_json::Value;

/// Which objects of a resource a node may use.
#[derive(Clone, Copy)]
enum Scope {
    All,
    /// The one with the node's name.
    Own,
    /// Those whose `spec.nodeName` is the node.
    Bound,
    /// Those that the node's pods use.
    Used,
}

/// A resource with its group, perhaps with a subresource; verbs; and their scope.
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
    /// Whether a node may do something. The inner error says why not; it is empty for what no node may do.
    pub(super) async fn decide_for_node(
        &self,
        node: &str,
        access: &Access<'_>,
    ) -> Result<std::result::Result<(), String>> {
        let Access { verb, group, resource, subresource, namespace, name, .. } = *access;
        let qualified = if group.is_empty() { resource.to_owned() } else { format!("{resource}.{group}") };
        let is_it = |(target, verbs, _): &&(&str, &str, Scope)| {
            target.split_once('/').unwrap_or((target, "")) == (&qualified, subresource)
                && verbs.split(' ').any(|known| known == verb)
        };
        // A dot in the path's resource must not stand for a group.
        let Some((.., scope)) = RULES.iter().find(is_it).filter(|_| !resource.contains('.')) else {
            return Ok(Err(String::new()));
        };
        let is_allowed = match scope {
            Scope::All => true,
            Scope::Own => (name == node || verb == "create") && (resource != "leases" || namespace == LEASES),
            Scope::Bound if access.node == node => true,
            Scope::Bound | Scope::Used if name.is_empty() => false,
            Scope::Bound => {
                let found = self.evidence(&resources::named(&qualified).key(namespace, name)).await?;
                found.is_some_and(|found| found.text("spec.nodeName") == node)
            }
            Scope::Used => self.is_used(node, resource, namespace, name).await?,
        };
        Ok(match scope {
            _ if is_allowed => Ok(()),
            Scope::Bound if name.is_empty() => Err(format!("can only {verb} {resource} with spec.nodeName={node}")),
            _ => Err(format!("no relationship found between node '{node}' and this object")),
        })
    }

    async fn is_used(&self, node: &str, resource: &str, namespace: &str, name: &str) -> Result<bool> {
        let volumes = resources::named("persistentvolumes");
        if resource == volumes.plural {
            let Some(volume) = self.evidence(&volumes.key("", name)).await? else { return Ok(false) };
            return self.is_mounted(node, &volume).await;
        }
        if self.is_used_by_pod(node, resource, namespace, name).await? {
            return Ok(true);
        }
        if resource == "secrets" {
            for volume in self.mentioning(&volumes.prefix(""), name).await? {
                if references::volume_needs(&volume, namespace, name) && self.is_mounted(node, &volume).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn is_mounted(&self, node: &str, volume: &Value) -> Result<bool> {
        let claim = volume.at("spec.claimRef");
        self.is_used_by_pod(node, "persistentvolumeclaims", claim.text("namespace"), claim.text("name")).await
    }

    async fn is_used_by_pod(&self, node: &str, resource: &str, namespace: &str, name: &str) -> Result<bool> {
        if namespace.is_empty() {
            return Ok(false);
        }
        let pods = self.mentioning(&resources::named("pods").prefix(namespace), node).await?;
        let mut own = pods.iter().filter(|pod| pod.text("spec.nodeName") == node);
        Ok(own.any(|pod| references::of_pod(pod, resource).iter().any(|used| used == name)))
    }

    /// The stored objects of a prefix that contain a string.
    async fn mentioning(&self, prefix: &str, text: &str) -> Result<Vec<Value>> {
        let (items, text) = (self.read_prefix(prefix).await.map_err(undecided)?, Mentions::of([text]));
        items.iter().filter(|item| text.are_in(item)).map(parse).collect()
    }
}
