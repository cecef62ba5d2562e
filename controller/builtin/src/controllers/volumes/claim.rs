//! Reconciles a claim: finds a volume for it and binds the two, or has one provisioned, or says why the claim waits.

use super::simulated::{self, is_simulated};
use super::{CAPACITY, IS_DEFAULT_CLASS, REQUESTED_SIZE, claim_reference, set_phase};
use crate::controllers::fields;
use crate::controllers::step::Step;
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::rules::quantities;
use mechi_model::rules::resources::{STORAGE_CLASSES, VOLUMES};
use mechi_model::types::node::Node;
use mechi_model::types::placement::matches_selector;
use mechi_model::types::pod::NodeSelector;
use serde::Deserialize;
use serde_json::Value;

/// The annotation in which the scheduler names the node of the claim's first pod.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

pub(super) fn reconcile(step: &mut Step<'_>) {
    let claim = step.owner;
    if claim.text("status.phase") != "Pending" {
        return maintain_binding(step);
    }
    if claim.is_terminating() {
        return;
    }

    let class = step.cache.view_named(STORAGE_CLASSES, "", claim.text("spec.storageClassName"));
    let waits_for_pod = class.is_some_and(|class| class.text("volumeBindingMode") == "WaitForFirstConsumer")
        && fields::annotation(&claim, SELECTED_NODE).is_empty();
    let requested_volume = claim.text("spec.volumeName");

    if let Some(volume) = best_volume(step.cache, claim, waits_for_pod) {
        bind(step, volume);
    } else if !requested_volume.is_empty() {
        step.plan.warn("FailedBinding", format!("volume {requested_volume:?} is missing, bound or unsuitable"));
    } else if waits_for_pod {
        step.plan.report("WaitForFirstConsumer", "waiting for first consumer to be created before binding");
    } else if let Some(class) = class {
        request_provisioning(step, &class);
    } else {
        handle_missing_class(step);
    }
}

/// Keeps an already bound claim consistent with its volume. The claim becomes Lost if the volume is gone or belongs to
/// another claim.
fn maintain_binding(step: &mut Step<'_>) {
    let claim = step.owner;
    match step.cache.view_named(VOLUMES, "", claim.text("spec.volumeName")) {
        Some(volume) if is_reserved_for(&volume, claim) => bind(step, volume),
        _ => step.updated_owner.set("status.phase", "Lost"),
    }
}

/// The volume for a pending claim: one that is reserved for it, or else the smallest free one that suits it.
fn best_volume<'a>(cache: &'a Cache, claim: View<'_>, waits_for_pod: bool) -> Option<View<'a>> {
    let requested_volume = claim.text("spec.volumeName");
    // If the class waits for the first pod, a free volume is chosen only once that pod's node is known, unless the user
    // has named the volume.
    let may_take_free = !waits_for_pod || !requested_volume.is_empty();
    let is_free = |volume: &Value| !volume.has("spec.claimRef");

    cache
        .views(VOLUMES, "")
        .filter(|volume| requested_volume.is_empty() || requested_volume == volume.name())
        .filter(|volume| !volume.is_terminating())
        .filter(|volume| {
            is_reserved_for(volume, claim) || (may_take_free && is_free(volume) && suits(cache, volume, &claim))
        })
        .filter(|volume| is_large_enough(volume, &claim))
        .min_by_key(|volume| (is_free(volume), bytes_at(volume, CAPACITY)))
}

/// Whether a volume is bound to a claim, or reserved for any claim of that name.
fn is_reserved_for(volume: &Value, claim: View<'_>) -> bool {
    let claim_ref = volume.at("spec.claimRef");
    let has_name = claim_ref.text("namespace") == claim.namespace() && claim_ref.text("name") == claim.name();
    let uid = claim_ref.text("uid");
    has_name && (uid.is_empty() || uid == claim.meta.uid)
}

/// Whether a volume has what a claim asks for, apart from its size.
fn suits(cache: &Cache, volume: &Value, claim: &Value) -> bool {
    let equal_paths = ["spec.storageClassName", "spec.volumeMode", "spec.volumeAttributesClassName"];
    let offered_modes = volume.items("spec.accessModes");

    equal_paths.iter().all(|path| volume.text(path) == claim.text(path))
        && claim.items("spec.accessModes").iter().all(|mode| offered_modes.contains(mode))
        && fields::selector(claim).is_none_or(|selector| selector.matches(&fields::labels(volume)))
        && is_usable_on_selected_node(cache, volume, claim)
}

/// Whether the volume's affinity admits the node of the claim's first pod. Also true if there is no affinity, or no
/// node has been selected.
fn is_usable_on_selected_node(cache: &Cache, volume: &Value, claim: &Value) -> bool {
    let node_name = fields::annotation(claim, SELECTED_NODE);
    let affinity = volume.at("spec.nodeAffinity.required");
    if node_name.is_empty() || affinity.is_null() {
        return true;
    }

    let Ok(selector) = NodeSelector::deserialize(affinity) else { return true };
    cache.get::<Node>("", node_name).is_some_and(|node| matches_selector(&selector, node))
}

fn is_large_enough(volume: &Value, claim: &Value) -> bool {
    bytes_at(volume, CAPACITY) >= bytes_at(claim, REQUESTED_SIZE)
}

fn bytes_at(object: &Value, path: &str) -> i64 {
    quantities::parse(object.at(path)).map_or(0, |quantity| quantity.units())
}

/// Binds the claim and the volume to each other, writing only what is still missing.
fn bind(step: &mut Step<'_>, volume: View<'_>) {
    let claim = step.owner;
    assert!(!volume.has("spec.claimRef") || is_reserved_for(&volume, claim), "{} has another claim", volume.key);

    let mut bound = volume.object.clone();
    if bound.text("spec.claimRef.uid").is_empty() {
        bound.set("spec.claimRef", claim_reference(claim));
    }
    set_phase(&mut bound, "Bound", step.now);
    // A simulated volume grows with its claim.
    if is_simulated(&bound) && !is_large_enough(&bound, &claim) {
        bound.set(CAPACITY, claim.at(REQUESTED_SIZE).clone());
    }
    if bound != *volume.object && !step.edit(volume.key, |volume| volume.clone_from(&bound)) {
        return;
    }

    let updated = &mut step.updated_owner;
    updated.set("spec.volumeName", volume.name());
    updated.set("status.phase", "Bound");
    updated.set("status.accessModes", bound.at("spec.accessModes").clone());
    fields::set_annotation(updated, "pv.kubernetes.io/bind-completed", "yes");
    if claim.text("spec.volumeName").is_empty() {
        fields::set_annotation(updated, "pv.kubernetes.io/bound-by-controller", "yes");
    }
    // When a real volume grows, its driver reports the new size in the claim.
    if claim.text("status.phase") != "Bound" || is_simulated(&bound) {
        updated.set("status.capacity", bound.at("spec.capacity").clone());
    }
}

/// Creates a simulated volume, or asks the class's provisioner for a real one.
fn request_provisioning(step: &mut Step<'_>, class: &Value) {
    let provisioner = class.text("provisioner");
    // Older provisioners read only the second name.
    for name in ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"] {
        fields::set_annotation(&mut step.updated_owner, name, provisioner);
    }
    if provisioner == simulated::PROVISIONER {
        return simulated::provision(step, class);
    }

    let message = format!("waiting for a volume from the provisioner {provisioner:?} or a user");
    step.plan.report("ExternalProvisioning", message);
}

/// Assigns the default class if `storageClassName` is unset, and otherwise reports why the claim waits. An empty string
/// differs from unset: it explicitly asks for no class.
fn handle_missing_class(step: &mut Step<'_>) {
    let class_name = step.owner.object.at("spec.storageClassName").as_str();
    if class_name.is_none()
        && let Some(class) = default_class(step.cache)
    {
        return step.updated_owner.set("spec.storageClassName", class.name());
    }

    match class_name {
        None | Some("") => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            step.plan.report("FailedBinding", message);
        }
        Some(name) => step.plan.warn("ProvisioningFailed", format!("storageclass.storage.k8s.io {name:?} not found")),
    }
}

/// The newest default class. The class of simulated nodes is chosen only if there is no other.
fn default_class(cache: &Cache) -> Option<View<'_>> {
    let defaults =
        cache.views(STORAGE_CLASSES, "").filter(|class| fields::annotation(class, IS_DEFAULT_CLASS) == "true");
    defaults.max_by_key(|class| {
        let is_real = class.text("provisioner") != simulated::PROVISIONER;
        (is_real, class.object.text("metadata.creationTimestamp"))
    })
}
