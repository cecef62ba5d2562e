//! The volume controller: binds claims to volumes, releases the volumes of deleted claims, and creates the claims of
//! ephemeral volumes. It also provisions volumes for simulated nodes.
//!
//! # Stale caches and crashes
//!
//! One transaction binds both a claim and its volume, and compares both versions. So no volume gets two claims, and no
//! crash leaves a binding half done. A provisioned volume is named after its claim's uid, so a claim never gets two.

mod simulated;
mod claim;

pub(super) use simulated::class_key as simulated_class_key;

use super::step::Step;
use super::{Now, Plan};
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::rules::resources::{CLAIMS, VOLUMES};
use mechi_model::types::pod::Pod;
use mechi_model::writes;
use serde_json::{Value, json};

/// The annotation that marks a storage class as a default.
const IS_DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The path of the size that a claim requests.
const REQUESTED_SIZE: &str = "spec.resources.requests.storage";

/// The path of a volume's size.
const CAPACITY: &str = "spec.capacity.storage";

/// Reconciles a claim, a volume, a pod with ephemeral volumes, or the storage class of simulated nodes.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    match key.resource() {
        CLAIMS => Step::run(cache, key, now, claim::reconcile),
        VOLUMES => Plan::writing(reconcile_volume(cache, key, now)),
        "pods" => Plan::writing(create_ephemeral_claim(cache, key, now)),
        _ => Plan::writing(simulated::create_class(cache, now)),
    }
}

/// Updates the phase of a volume without a claim, and reclaims a simulated one.
fn reconcile_volume(cache: &Cache, key: &ObjectKey, now: Now) -> Option<Txn> {
    let volume = cache.view(key)?;
    let object = cache.any(key)?;

    let phase = unbound_phase(cache, &volume)?;
    if volume.text("status.phase") != phase {
        return writes::edit(key, object, |volume| set_phase(volume, phase, now));
    }

    // Only simulated volumes are deleted here. A real volume is left to its provisioner, which first deletes its data.
    let is_reclaimed = phase == "Released" && volume.text("spec.persistentVolumeReclaimPolicy") == "Delete";
    if is_reclaimed && simulated::is_simulated(&volume) {
        let default_policy = "";
        return writes::delete(key, object, default_policy, now);
    }
    None
}

/// The phase that an unbound volume should have: Available if it was never bound, and Released if its claim is gone.
/// Returns `None` to leave the phase alone, if the claim still exists or the volume has failed.
fn unbound_phase(cache: &Cache, volume: &Value) -> Option<&'static str> {
    let claim_ref = volume.at("spec.claimRef");
    let claim_uid = claim_ref.text("uid");
    if claim_uid.is_empty() {
        return Some("Available");
    }

    // If the claim exists, its own reconcile sets the volume's phase. A claim that cannot be parsed has an unknown uid,
    // so it is assumed to be this volume's claim.
    let claim = cache.any(&ObjectKey::of_resource(CLAIMS, claim_ref.text("namespace"), claim_ref.text("name")));
    let has_claim = claim.is_some_and(|claim| claim.meta().is_none_or(|meta| meta.uid == claim_uid));
    if has_claim || volume.text("status.phase") == "Failed" {
        return None;
    }
    Some("Released")
}

fn set_phase(volume: &mut Value, phase: &str, now: Now) {
    if volume.text("status.phase") != phase {
        volume.set("status.phase", phase);
        volume.set("status.lastPhaseTransitionTime", now.time.to_string());
    }
}

/// The `claimRef` of a volume that is bound to this claim.
fn claim_reference(claim: View<'_>) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace(),
        "name": claim.name(),
        "uid": claim.meta.uid,
    })
}

/// The volumes of a pod whose claims live as long as the pod.
pub(super) fn ephemeral_volumes(pod: &Pod) -> impl Iterator<Item = &Value> {
    let volumes = pod.spec.extra.get("volumes").and_then(|list| list.as_array()).map_or(&[][..], Vec::as_slice);
    volumes.iter().filter(|volume| volume.has("ephemeral"))
}

pub(super) fn ephemeral_claim_name(pod: &Pod, volume: &Value) -> String {
    format!("{}-{}", pod.metadata.name, volume.text("name"))
}

/// Creates the next missing claim of a pod's ephemeral volumes.
fn create_ephemeral_claim(cache: &Cache, key: &ObjectKey, now: Now) -> Option<Txn> {
    let pod = cache.get::<Pod>(key.namespace(), key.name()).filter(|pod| pod.is_active())?;

    for volume in ephemeral_volumes(pod) {
        let name = ephemeral_claim_name(pod, volume);
        if cache.lifecycle(&ObjectKey::of_resource(CLAIMS, &pod.metadata.namespace, &name)).is_some() {
            continue;
        }

        let claim = ephemeral_claim(pod, volume.at("ephemeral.volumeClaimTemplate"), &name);
        if let Ok(creation) = writes::create(cache, CLAIMS, claim, &pod.metadata.uid, now) {
            return Some(creation);
        }
    }
    None
}

/// A claim from a template. The pod owns it, so the garbage collector deletes it with the pod.
fn ephemeral_claim(pod: &Pod, template: &Value, name: &str) -> Value {
    let owner = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "name": pod.metadata.name,
        "uid": pod.metadata.uid,
        "controller": true,
        "blockOwnerDeletion": true,
    });

    let mut claim =
        json!({"metadata": {"name": name, "namespace": pod.metadata.namespace, "ownerReferences": [owner]}});
    for path in ["metadata.labels", "metadata.annotations", "spec"] {
        claim.copy(path, template);
    }
    claim
}
