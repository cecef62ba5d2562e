//! What a pod's claims ask of its node, or why the pod has to wait for them.
//!
//! The scheduler binds no claims. For one whose class waits for its first consumer, it selects the node, nominates the
//! pod for it, and waits for the provisioner.

use super::cache::objects::{CLAIMS, CSI_NODES, Objects, STORAGE_CLASSES, VOLUMES};
use super::filter::{Obstacle, matches_selector};
use super::profile::{Profile, claim_name, volumes};
use super::unsupported::not_implemented;
use mechi_model::json::Json;
use mechi_model::kv::{Guard, KeyValue, Txn};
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

/// Why a pod can go to no node, whatever the nodes are like.
pub(super) struct Wait {
    pub(super) why: String,
    /// Whether a nomination stays, since a volume is being created for that node.
    pub(super) stays: bool,
}

impl From<String> for Wait {
    fn from(why: String) -> Self {
        Self { why, stays: false }
    }
}

/// The claims of a pod that can be placed.
#[derive(Default)]
pub(super) struct Volumes {
    /// What the node must match, and the obstacle if it does not.
    selectors: Vec<(NodeSelector, Obstacle)>,
    /// The claims that only one pod may use.
    pub(super) exclusive: Vec<String>,
    /// All claims as they were read.
    claims: Vec<KeyValue>,
    /// The claims that wait for a node.
    unselected: Vec<(KeyValue, Value)>,
}

impl Volumes {
    pub(super) fn of(objects: &Objects, pod: &Pod, profile: &Profile) -> Result<Self, Wait> {
        let (mut all, mut drivers, mut provisioned) = (Self::default(), BTreeSet::new(), None);
        for volume in volumes(pod) {
            drivers.extend(volume.at("csi.driver").as_str().map(str::to_owned));
            if let Some(name) = claim_name(pod, volume).filter(|_| volume.has("ephemeral")) {
                check_ephemeral(objects, pod, &profile.namespace, &name)?;
            }
        }
        for name in &profile.claims {
            let (item, claim) = usable_claim(objects, &profile.namespace, name)?;
            all.claims.push(item.clone());
            if claim.texts("spec.accessModes").contains(&"ReadWriteOncePod") {
                all.exclusive.push(name.clone());
            }
            let (volume, annotations) = (claim.text("spec.volumeName"), claim.at("metadata.annotations"));
            if !volume.is_empty()
                && (claim.text("status.phase") == "Bound" || annotations.get(BIND_COMPLETED).is_some())
            {
                let (_, volume) = objects.get(VOLUMES, "", volume).ok_or_else(|| lost(name, volume))?;
                all.follow_volume(&volume);
                drivers.extend(volume.at("spec.csi.driver").as_str().map(str::to_owned));
                continue;
            }
            let class = waiting_class(objects, &claim)?;
            drivers.insert(class.text("provisioner").to_owned());
            all.follow_class(&class);
            match annotations[SELECTED_NODE].as_str() {
                Some(node) => {
                    all.require(json!([by_name("In", &[node])]), Obstacle::VolumeBinding);
                    provisioned = Some(provisioning(node));
                }
                None => all.unselected.push((item.clone(), claim)),
            }
        }
        all.avoid_limits(objects, &drivers);
        match provisioned {
            Some(why) if all.unselected.is_empty() => Err(Wait { why, stays: true }),
            _ => Ok(all),
        }
    }

    /// Terms that cannot be read match no node.
    fn require(&mut self, terms: Value, obstacle: Obstacle) {
        let selector = NodeSelector::deserialize(json!({"nodeSelectorTerms": terms}));
        self.selectors.push((selector.unwrap_or_default(), obstacle));
    }

    fn follow_volume(&mut self, volume: &Value) {
        if volume.has("spec.nodeAffinity.required") {
            self.require(volume.at("spec.nodeAffinity.required.nodeSelectorTerms").clone(), Obstacle::VolumeAffinity);
        }
        for names in ZONE_LABELS {
            for zones in names.iter().filter_map(|name| volume.at("metadata.labels")[name].as_str()) {
                let zones: Vec<&str> = zones.split("__").collect();
                let [new, old] = names.map(|key| json!([{"key": key, "operator": "In", "values": zones}]));
                // A node without any such label is in a cluster of one zone.
                let none = ZONE_LABELS.as_flattened().iter().map(|key| json!({"key": key, "operator": "DoesNotExist"}));
                let terms = [new, old, none.collect()].map(|all| json!({"matchExpressions": all}));
                self.require(json!(terms), Obstacle::VolumeZone);
            }
        }
    }

    fn follow_class(&mut self, class: &Value) {
        let requirement = |one: &Value| json!({"key": one["key"], "operator": "In", "values": one["values"]});
        let term = |term: &Value| {
            let all: Value = term.items("matchLabelExpressions").iter().map(requirement).collect();
            json!({"matchExpressions": all})
        };
        if !class.items("allowedTopologies").is_empty() {
            self.require(class.items("allowedTopologies").iter().map(term).collect(), Obstacle::VolumeBinding);
        }
    }

    /// Excludes the nodes that limit the volumes of any of these drivers: the scheduler does not count volumes.
    fn avoid_limits(&mut self, objects: &Objects, drivers: &BTreeSet<String>) {
        if drivers.is_empty() {
            return;
        }
        let limits = |driver: &Value| drivers.contains(driver.text("name")) && driver.has("allocatable.count");
        let nodes: Vec<Value> =
            objects.all(CSI_NODES).filter(|node| node.items("spec.drivers").iter().any(limits)).collect();
        if !nodes.is_empty() {
            let names: Vec<&str> = nodes.iter().map(Json::name).collect();
            self.require(json!([by_name("NotIn", &names)]), Obstacle::VolumeLimit);
        }
    }

    pub(super) fn allows_all(&self) -> bool {
        self.selectors.is_empty()
    }

    pub(super) fn obstacle(&self, node: &Node) -> Option<Obstacle> {
        self.selectors.iter().find(|(selector, _)| !matches_selector(selector, node)).map(|(_, obstacle)| *obstacle)
    }

    /// Whether the pod can be bound at once; otherwise its claims first need their node.
    pub(super) fn are_ready(&self) -> bool {
        self.unselected.is_empty()
    }

    /// Guards all claims, and gives the node to those that wait for one. A claim is removed as soon as no bound pod
    /// uses it, so a bind must not overtake its deletion.
    pub(super) fn txn(&self, node: &str) -> Txn {
        let seen =
            |txn: Txn, item: &KeyValue| txn.guard(Guard::Seen { key: item.key.clone(), modified: item.modified });
        self.unselected.iter().fold(self.claims.iter().fold(Txn::new(), seen), |txn, (item, claim)| {
            let mut annotations = claim.at("metadata.annotations").as_object().cloned().unwrap_or_default();
            annotations.insert(SELECTED_NODE.to_owned(), node.into());
            let mut claim = claim.clone();
            claim.set("metadata.annotations", annotations);
            txn.put(item.key.clone(), claim.to_string())
        })
    }
}

/// Why a pod waits that is nominated for the node of its new volumes.
pub(super) fn provisioning(node: &str) -> String {
    format!("waiting for a volume to be provisioned for node {node:?}")
}

fn by_name(operator: &str, names: &[&str]) -> Value {
    json!({"matchFields": [{"key": "metadata.name", "operator": operator, "values": names}]})
}

fn lost(claim: &str, volume: &str) -> String {
    format!("persistentvolumeclaim {claim:?} bound to non-existent persistentvolume {volume:?}")
}

fn usable_claim<'a>(objects: &'a Objects, namespace: &str, name: &str) -> Result<(&'a KeyValue, Value), String> {
    match objects.get(CLAIMS, namespace, name) {
        None => Err(format!("persistentvolumeclaim {name:?} not found")),
        Some((_, claim)) if claim.is_terminating() => Err(format!("persistentvolumeclaim {name:?} is being deleted")),
        Some((_, claim)) if claim.text("status.phase") == "Lost" => Err(lost(name, claim.text("spec.volumeName"))),
        Some(found) => Ok(found),
    }
}

/// The claim of an ephemeral volume must be the pod's own.
fn check_ephemeral(objects: &Objects, pod: &Pod, namespace: &str, name: &str) -> Result<(), String> {
    let Some((_, claim)) = objects.get(CLAIMS, namespace, name) else {
        return Err(format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"));
    };
    let mut owners = claim.items("metadata.ownerReferences").iter();
    match owners.any(|owner| owner.is("controller") && owner.text("uid") == pod.metadata.uid) {
        true => Ok(()),
        false => Err(format!(
            "PVC {namespace}/{name} was not created for pod {namespace}/{} (pod is not owner)",
            pod.metadata.name
        )),
    }
}

/// The class of an unbound claim, if its provisioner waits for a node.
fn waiting_class(objects: &Objects, claim: &Value) -> Result<Value, String> {
    let class = objects.get(STORAGE_CLASSES, "", claim.text("spec.storageClassName")).map(|(_, class)| class);
    let waits = |class: &Value| {
        class.text("volumeBindingMode") == "WaitForFirstConsumer" && claim.text("spec.volumeName").is_empty()
    };
    match class.filter(waits) {
        None => Err("pod has unbound immediate PersistentVolumeClaims".to_owned()),
        Some(class) if class.text("provisioner") == NO_PROVISIONER => Err(not_implemented(&format!(
            "the choice of an existing volume for persistentvolumeclaim {:?}",
            claim.name()
        ))),
        Some(class) => Ok(class),
    }
}

#[cfg(test)]
mod tests;
