//! What a pod's claims ask of its node, or why the pod has to wait for them.
//!
//! The scheduler binds no claims. A claim is in one of these states:
//!
//! | claim | what the scheduler does |
//! | --- | --- |
//! | bound | keeps the pod on nodes that can reach the volume |
//! | unbound, and its class waits for the first consumer | selects the node, and nominates the pod for it |
//! | unbound, with a selected node | keeps the nomination, and waits for the provisioner |
//! | any other | waits |

use super::cache::objects::{CSI_NODES, Objects};
use super::filter::{Obstacle, matches_selector};
use super::pending_pod::Nomination;
use super::profile::{Profile, claim_name, volumes};
use super::unsupported::not_implemented;
use crate::controllers::fields::set_annotation;
use mechi_model::json::Json;
use mechi_model::kv::{Guard, KeyValue, Txn};
use mechi_model::rules::resources::{CLAIMS, STORAGE_CLASSES, VOLUMES};
use mechi_model::types::node::Node;
use mechi_model::types::pod::{NodeSelector, Pod};
use serde::Deserialize as _;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The annotation of a claim that tells its provisioner the node.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// The annotation of a claim whose volume is bound to it.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

/// The provisioner of a class whose volumes an administrator creates.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The labels that keep a volume in some zones or regions, each with its older name.
const ZONE_LABELS: [[&str; 2]; 2] = [
    ["topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone"],
    ["topology.kubernetes.io/region", "failure-domain.beta.kubernetes.io/region"],
];

/// A reason for a pod to wait that does not depend on any node.
pub(super) struct Wait {
    pub(super) cause: String,
    pub(super) nomination: Nomination,
}

impl From<String> for Wait {
    fn from(cause: String) -> Self {
        Self { cause, nomination: Nomination::Remove }
    }
}

/// A pod's claims and their requirements on its node, when no claim forces the pod to wait.
#[derive(Default)]
pub(super) struct Volumes {
    claims: Vec<Claim>,
    /// The names of the claims that only one pod may use.
    pub(super) exclusive_claims: Vec<String>,
    requirements: Vec<NodeRequirement>,
}

struct Claim {
    stored: KeyValue,
    object: Value,
    state: ClaimState,
}

#[derive(PartialEq, Eq)]
enum ClaimState {
    Bound,
    /// Its provisioner waits for the scheduler to select a node.
    NeedsNode,
    /// Its provisioner is creating a volume for this node.
    Provisioning(String),
}

/// What a node must match, and the obstacle if it does not.
struct NodeRequirement {
    selector: NodeSelector,
    obstacle: Obstacle,
}

impl Volumes {
    pub(super) fn of(objects: &Objects, pod: &Pod, profile: &Profile) -> Result<Self, Wait> {
        let mut csi_drivers = BTreeSet::new();
        for volume in volumes(pod) {
            if let Some(driver) = volume.at("csi.driver").as_str() {
                csi_drivers.insert(driver.to_owned());
            }
            if volume.has("ephemeral")
                && let Some(name) = claim_name(pod, volume)
            {
                check_ephemeral_claim(objects, pod, &profile.namespace, &name)?;
            }
        }

        let mut result = Self::default();
        for name in &profile.claims {
            result.add_claim(objects, &profile.namespace, name, &mut csi_drivers)?;
        }
        result.avoid_volume_limits(objects, &csi_drivers);

        // Wait for the provisioner only once every claim has a node. If a claim still needs one, the pod is placed
        // again, and `add_claim` has restricted it to the node that was already selected.
        let every_claim_has_node = result.are_ready();
        if every_claim_has_node && let Some(node) = result.provisioning_node() {
            return Err(Wait { cause: provisioning_message(node), nomination: Nomination::Keep });
        }
        Ok(result)
    }

    /// Adds a claim with what it requires of the node, and adds its driver to `csi_drivers`.
    fn add_claim(
        &mut self,
        objects: &Objects,
        namespace: &str,
        name: &str,
        csi_drivers: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        let (stored, claim) = usable_claim(objects, namespace, name)?;
        if claim.texts("spec.accessModes").contains(&"ReadWriteOncePod") {
            self.exclusive_claims.push(name.to_owned());
        }

        let state = if let Some(volume_name) = bound_volume_name(&claim) {
            let (_, volume) = objects.get(VOLUMES, "", volume_name).ok_or_else(|| lost_message(name, volume_name))?;
            self.require_volume_topology(&volume);
            if let Some(driver) = volume.at("spec.csi.driver").as_str() {
                csi_drivers.insert(driver.to_owned());
            }
            ClaimState::Bound
        } else {
            let class = class_that_waits_for_node(objects, &claim)?;
            self.require_class_topology(&class);
            csi_drivers.insert(class.text("provisioner").to_owned());
            match claim.at("metadata.annotations")[SELECTED_NODE].as_str() {
                Some(node) => ClaimState::Provisioning(node.to_owned()),
                None => ClaimState::NeedsNode,
            }
        };

        if let ClaimState::Provisioning(node) = &state {
            self.require(json!([match_node_names("In", &[node])]), Obstacle::VolumeBinding);
        }
        self.claims.push(Claim { stored: stored.clone(), object: claim, state });
        Ok(())
    }

    /// The selected node of the last claim whose volume is being provisioned.
    fn provisioning_node(&self) -> Option<&str> {
        self.claims.iter().rev().find_map(|claim| match &claim.state {
            ClaimState::Provisioning(node) => Some(node.as_str()),
            ClaimState::Bound | ClaimState::NeedsNode => None,
        })
    }

    /// Requires that a node matches one of these node selector terms. Terms that cannot be read match no node.
    fn require(&mut self, terms: Value, obstacle: Obstacle) {
        let selector = NodeSelector::deserialize(json!({"nodeSelectorTerms": terms})).unwrap_or_default();
        self.requirements.push(NodeRequirement { selector, obstacle });
    }

    /// Requires the node affinity of a volume, and the zones and regions in its labels.
    fn require_volume_topology(&mut self, volume: &Value) {
        if volume.has("spec.nodeAffinity.required") {
            self.require(volume.at("spec.nodeAffinity.required.nodeSelectorTerms").clone(), Obstacle::VolumeAffinity);
        }

        for synonyms in ZONE_LABELS {
            for value in synonyms.iter().filter_map(|label| volume.at("metadata.labels")[label].as_str()) {
                // A label lists several zones as `a__b`.
                let zones: Vec<&str> = value.split("__").collect();
                self.require(zone_terms(synonyms, &zones), Obstacle::VolumeZone);
            }
        }
    }

    /// Requires one of the topologies in which a class can provision.
    fn require_class_topology(&mut self, class: &Value) {
        let mut terms = Vec::new();
        for topology in class.items("allowedTopologies") {
            let expressions: Vec<Value> = topology
                .items("matchLabelExpressions")
                .iter()
                .map(|label| json!({"key": label["key"], "operator": "In", "values": label["values"]}))
                .collect();
            terms.push(json!({"matchExpressions": expressions}));
        }

        if !terms.is_empty() {
            self.require(terms.into(), Obstacle::VolumeBinding);
        }
    }

    /// Excludes the nodes that limit the volumes of any of these drivers, since the scheduler does not count volumes.
    fn avoid_volume_limits(&mut self, objects: &Objects, csi_drivers: &BTreeSet<String>) {
        if csi_drivers.is_empty() {
            return;
        }

        let is_limited = |driver: &Value| csi_drivers.contains(driver.text("name")) && driver.has("allocatable.count");
        let limited_nodes: Vec<Value> =
            objects.all(CSI_NODES).filter(|node| node.items("spec.drivers").iter().any(is_limited)).collect();
        if !limited_nodes.is_empty() {
            let names: Vec<&str> = limited_nodes.iter().map(Json::name).collect();
            self.require(json!([match_node_names("NotIn", &names)]), Obstacle::VolumeLimit);
        }
    }

    pub(super) fn allows_all_nodes(&self) -> bool {
        self.requirements.is_empty()
    }

    /// The first requirement that a node fails.
    pub(super) fn obstacle(&self, node: &Node) -> Option<Obstacle> {
        let failed = self.requirements.iter().find(|requirement| !matches_selector(&requirement.selector, node))?;
        Some(failed.obstacle)
    }

    /// Whether the pod can be bound at once. If not, its claims first need their node.
    pub(super) fn are_ready(&self) -> bool {
        self.claims.iter().all(|claim| claim.state != ClaimState::NeedsNode)
    }

    /// Guards all claims of the pod, and writes the selected `node` into the claims that still need one.
    ///
    /// A terminating claim is removed as soon as no bound pod uses it, so the bind must fail if a claim's deletion has
    /// begun since it was read.
    pub(super) fn txn(&self, node: &str) -> Txn {
        let mut txn = Txn::new();
        for Claim { stored, object, state } in &self.claims {
            txn = txn.guard(Guard::Seen { key: stored.key.clone(), modified: stored.modified });

            if *state == ClaimState::NeedsNode {
                let mut claim = object.clone();
                set_annotation(&mut claim, SELECTED_NODE, node);
                txn = txn.put(stored.key.clone(), claim.to_string());
            }
        }
        txn
    }
}

/// The message for a nominated pod that waits for its volumes to be provisioned.
pub(super) fn provisioning_message(node: &str) -> String {
    format!("waiting for a volume to be provisioned for node {node:?}")
}

fn lost_message(claim: &str, volume: &str) -> String {
    format!("persistentvolumeclaim {claim:?} bound to non-existent persistentvolume {volume:?}")
}

/// The node selector terms for nodes in these zones, under either name of the label.
fn zone_terms(synonyms: [&str; 2], zones: &[&str]) -> Value {
    let mut terms = Vec::new();
    for label in synonyms {
        terms.push(json!({"matchExpressions": [{"key": label, "operator": "In", "values": zones}]}));
    }

    // A node without any zone or region label is assumed to be in a single-zone cluster, so it matches too.
    let unlabelled: Vec<Value> =
        ZONE_LABELS.as_flattened().iter().map(|label| json!({"key": label, "operator": "DoesNotExist"})).collect();
    terms.push(json!({"matchExpressions": unlabelled}));
    terms.into()
}

/// A node selector term for the nodes that have these names, or with `NotIn` for the others.
fn match_node_names(operator: &str, names: &[&str]) -> Value {
    json!({"matchFields": [{"key": "metadata.name", "operator": operator, "values": names}]})
}

/// A claim as it is stored and as JSON, unless it is missing, terminating or lost.
fn usable_claim<'a>(objects: &'a Objects, namespace: &str, name: &str) -> Result<(&'a KeyValue, Value), String> {
    let Some((stored, claim)) = objects.get(CLAIMS, namespace, name) else {
        return Err(format!("persistentvolumeclaim {name:?} not found"));
    };
    if claim.is_terminating() {
        return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
    }
    if claim.text("status.phase") == "Lost" {
        return Err(lost_message(name, claim.text("spec.volumeName")));
    }
    Ok((stored, claim))
}

/// The name of a claim's volume, once the binding is complete. Before that, the name is only a request.
fn bound_volume_name(claim: &Value) -> Option<&str> {
    let name = claim.text("spec.volumeName");
    let is_bound =
        claim.text("status.phase") == "Bound" || claim.at("metadata.annotations").get(BIND_COMPLETED).is_some();
    (is_bound && !name.is_empty()).then_some(name)
}

/// Checks that the claim of an ephemeral volume exists, and is the pod's own.
fn check_ephemeral_claim(objects: &Objects, pod: &Pod, namespace: &str, name: &str) -> Result<(), String> {
    let Some((_, claim)) = objects.get(CLAIMS, namespace, name) else {
        return Err(format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"));
    };

    let owners = claim.items("metadata.ownerReferences");
    if !owners.iter().any(|owner| owner.is("controller") && owner.text("uid") == pod.metadata.uid) {
        let pod_name = &pod.metadata.name;
        return Err(format!(
            "PVC {namespace}/{name} was not created for pod {namespace}/{pod_name} (pod is not owner)"
        ));
    }
    Ok(())
}

/// The class of an unbound claim, if its provisioner waits for a node. Any other claim has to be bound first.
fn class_that_waits_for_node(objects: &Objects, claim: &Value) -> Result<Value, String> {
    let class = objects.get(STORAGE_CLASSES, "", claim.text("spec.storageClassName")).map(|(_, class)| class);
    let class = class.unwrap_or_default();

    let waits_for_node = class.text("volumeBindingMode") == "WaitForFirstConsumer";
    if !waits_for_node || !claim.text("spec.volumeName").is_empty() {
        return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
    }
    if class.text("provisioner") == NO_PROVISIONER {
        let feature = format!("the choice of an existing volume for persistentvolumeclaim {:?}", claim.name());
        return Err(not_implemented(&feature));
    }
    Ok(class)
}

#[cfg(test)]
mod tests;
