//! The default storage class of a cluster with simulated nodes, and its provisioner. Its volumes hold no data.

use super::{CAPACITY, IS_DEFAULT_CLASS, REQUESTED_SIZE, claim_reference};
use crate::controllers::Now;
use crate::controllers::step::Step;
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::rules::resources::{STORAGE_CLASSES, VOLUMES};
use mechi_model::types::node::Node;
use mechi_model::types::placement::SIMULATED;
use mechi_model::writes;
use serde_json::{Value, json};

const CLASS_NAME: &str = "standard";
pub(super) const PROVISIONER: &str = "simulated.mechi.dev";

pub(in crate::controllers) fn class_key() -> ObjectKey {
    ObjectKey::of_resource(STORAGE_CLASSES, "", CLASS_NAME)
}

pub(super) fn is_simulated(volume: &Value) -> bool {
    volume.text("spec.csi.driver") == PROVISIONER
}

/// Creates the class if there is a simulated node, and no class at all.
pub(super) fn create_class(cache: &Cache, now: Now) -> Option<Txn> {
    if cache.keys_of(STORAGE_CLASSES).next().is_some() {
        return None;
    }
    let node = cache.all::<Node>().find(|node| node.metadata.labels.contains_key(SIMULATED))?;

    let class = json!({
        "metadata": {"name": CLASS_NAME, "annotations": {IS_DEFAULT_CLASS: "true"}},
        "provisioner": PROVISIONER,
        "allowVolumeExpansion": true,
    });
    writes::create(cache, STORAGE_CLASSES, class, &node.metadata.uid, now).ok()
}

/// Creates a volume that is reserved for the step's claim. The next step binds it.
pub(super) fn provision(step: &mut Step<'_>, class: &Value) {
    let claim = step.owner;
    let name = format!("pvc-{}", claim.meta.uid);
    let volume = new_volume(claim, class, &name);

    // If the volume exists but was not bound, it is terminating, or the claim has grown meanwhile.
    if let Some(existing) = step.cache.view_named(VOLUMES, "", &name) {
        step.edit(existing.key, |existing| existing.copy(CAPACITY, &volume));
        return;
    }

    match writes::create(step.cache, VOLUMES, volume, &claim.meta.uid, step.now) {
        Ok(creation) => {
            if step.add(creation) {
                step.plan.report("ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));
            }
        }
        Err(status) => step.plan.warn("ProvisioningFailed", status.message),
    }
}

fn new_volume(claim: View<'_>, class: &Value, name: &str) -> Value {
    // A real node could not mount the volume.
    let simulated_nodes = json!({"matchExpressions": [{"key": SIMULATED, "operator": "In", "values": ["true"]}]});

    let mut volume = json!({
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
        "spec": {
            "capacity": {"storage": claim.at(REQUESTED_SIZE)},
            "claimRef": claim_reference(claim),
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "csi": {"driver": PROVISIONER, "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [simulated_nodes]}},
        },
    });
    for path in ["spec.accessModes", "spec.volumeMode", "spec.storageClassName"] {
        volume.copy(path, &claim);
    }
    volume
}
