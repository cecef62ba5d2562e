//! The volume controller: binds claims to volumes, releases the volumes of deleted claims, and provides a storage class
//! for simulated nodes.
//!
//! One transaction binds both a claim and its volume, and compares both versions. So no volume gets two claims.

use super::step::{Step, put, selector};
use super::{Now, Plan, writes};
use mechi_model::api::change::alive;
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::objects::quantities;
use mechi_model::objects::resources::{CLAIMS, STORAGE_CLASSES, VOLUMES};
use mechi_model::types::node::Node;
use mechi_model::types::placement::{SIMULATED, matches_selector};
use mechi_model::types::pod::{NodeSelector, Pod};
use mechi_model::types::resource::Stored;
use mechi_model::types::selector::Labels;
use serde::Deserialize;
use serde_json::{Value, json};

/// The class that simulated nodes bring along, and its provisioner. Its volumes hold no data.
pub(super) const CLASS: &str = "standard";
const PROVISIONER: &str = "simulated.mechi.dev";

const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const REQUEST: &str = "spec.resources.requests.storage";
const CAPACITY: &str = "spec.capacity.storage";

/// Reconciles a claim, a volume, a pod with ephemeral volumes, or the class [`CLASS`].
pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let txn = match key.resource() {
        CLAIMS => return Step::guarding(cache, key, now, claim),
        VOLUMES => cache.view(key).and_then(|found| volume(cache, found, now)),
        "pods" => cache.get::<Pod>(key.namespace(), key.name()).and_then(|pod| ephemeral_claim(cache, pod, now)),
        _ => class(cache, now),
    };
    Plan { txns: txn.into_iter().collect(), ..Plan::default() }
}

/// The volumes of a pod whose claims live as long as the pod.
pub(super) fn ephemeral(pod: &Pod) -> impl Iterator<Item = &Value> {
    pod.spec.extra.get("volumes").into_iter().flat_map(|all| all.items("")).filter(|volume| volume.has("ephemeral"))
}

/// Creates the next missing claim of a pod's ephemeral volumes.
fn ephemeral_claim(cache: &Cache, pod: &Stored<Pod>, now: Now) -> Option<Txn> {
    let meta = &pod.metadata;
    ephemeral(pod).filter(|_| pod.is_active()).find_map(|volume| {
        let name = format!("{}-{}", meta.name, volume.text("name"));
        if cache.any(&ObjectKey::of_resource(CLAIMS, &meta.namespace, &name)).is_some() {
            return None;
        }
        let owner = json!({
            "apiVersion": "v1", "kind": "Pod", "name": meta.name, "uid": meta.uid, "controller": true,
            "blockOwnerDeletion": true,
        });
        let mut claim = json!({"metadata": {"name": name, "namespace": meta.namespace, "ownerReferences": [owner]}});
        for path in ["metadata.labels", "metadata.annotations", "spec"] {
            claim.copy(path, volume.at("ephemeral.volumeClaimTemplate"));
        }
        writes::create(cache, CLAIMS, claim, &meta.uid, now).ok().map(|txn| txn.guard(alive(pod)))
    })
}

/// Creates the class, unless there is any other.
fn class(cache: &Cache, now: Now) -> Option<Txn> {
    if cache.keys_of(STORAGE_CLASSES).next().is_some() {
        return None;
    }
    let node = cache.all::<Node>().find(|node| node.metadata.labels.contains_key(SIMULATED))?;
    let metadata = json!({"name": CLASS, "annotations": {IS_DEFAULT: "true"}});
    let class = json!({"metadata": metadata, "provisioner": PROVISIONER, "allowVolumeExpansion": true});
    writes::create(cache, STORAGE_CLASSES, class, &node.metadata.uid, now).ok()
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object.at("metadata.annotations")[name].text("")
}

fn bytes(object: &Value, path: &str) -> i64 {
    quantities::parse(object.at(path)).map_or(0, |quantity| quantity.units())
}

fn is_simulated(volume: &Value) -> bool {
    volume.text("spec.csi.driver") == PROVISIONER
}

/// Whether a volume is bound to a claim, or reserved for a claim of its name.
fn is_for(volume: &Value, claim: View<'_>) -> bool {
    let named = volume.at("spec.claimRef");
    (named.text("namespace"), named.text("name")) == (claim.namespace(), claim.name())
        && [&*claim.meta.uid, ""].contains(&named.text("uid"))
}

fn volume(cache: &Cache, volume: View<'_>, now: Now) -> Option<Txn> {
    let named = volume.at("spec.claimRef");
    let claim = cache.any(&ObjectKey::of_resource(CLAIMS, named.text("namespace"), named.text("name")));
    let phase = match claim {
        _ if named.text("uid").is_empty() => "Available",
        // The claim's reconcile completes the binding.
        Some(claim) if claim.meta().is_none_or(|meta| meta.uid == named.text("uid")) => return None,
        _ if volume.text("status.phase") == "Failed" => return None,
        _ => "Released",
    };
    let object = cache.any(volume.key)?;
    if volume.text("status.phase") != phase {
        return writes::edit(volume.key, object, |volume| set_phase(volume, phase, now));
    }
    // Any other volume is deleted by its provisioner, which first deletes its data.
    let is_spent = phase == "Released" && volume.text("spec.persistentVolumeReclaimPolicy") == "Delete";
    (is_spent && is_simulated(&volume)).then(|| writes::delete(volume.key, object, "", now))?
}

fn set_phase(volume: &mut Value, phase: &str, now: Now) {
    if volume.text("status.phase") != phase {
        volume.set("status.phase", phase);
        volume.set("status.lastPhaseTransitionTime", now.time.to_string());
    }
}

fn claim(step: &mut Step<'_>) {
    let (cache, claim) = (step.cache, step.owner);
    let named = claim.text("spec.volumeName");
    if claim.text("status.phase") != "Pending" {
        return match cache.view_named(VOLUMES, "", named).filter(|volume| is_for(volume, claim)) {
            Some(volume) => bind(step, volume),
            None => step.new.set("status.phase", "Lost"),
        };
    }
    if claim.is_terminating() {
        return;
    }
    let class = cache.view_named(STORAGE_CLASSES, "", claim.text("spec.storageClassName"));
    let node = annotation(&claim, "volume.kubernetes.io/selected-node");
    let waits = node.is_empty() && class.is_some_and(|class| class.text("volumeBindingMode") == "WaitForFirstConsumer");
    let is_free = |volume: &Value| {
        !volume.has("spec.claimRef") && (!waits || !named.is_empty()) && suits(cache, volume, &claim, node)
    };
    let candidates = cache.views(VOLUMES, "").filter(|volume| {
        let is_large = || bytes(volume, CAPACITY) >= bytes(&claim, REQUEST);
        [volume.name(), ""].contains(&named)
            && !volume.is_terminating()
            && (is_for(volume, claim) || is_free(volume))
            && is_large()
    });
    if let Some(volume) = candidates.min_by_key(|volume| (!volume.has("spec.claimRef"), bytes(volume, CAPACITY))) {
        return bind(step, volume);
    }
    let mut wait = |is_warning, reason, why: String| step.plan.event(is_warning, reason, why);
    match class {
        _ if !named.is_empty() => {
            wait(true, "FailedBinding", format!("volume {named:?} is missing, bound or unsuitable"))
        }
        Some(_) if waits => {
            wait(false, "WaitForFirstConsumer", "waiting for first consumer to be created before binding".into())
        }
        Some(class) if class.text("provisioner") == PROVISIONER => provision(step, &class),
        Some(class) => {
            let provisioner = class.text("provisioner");
            wait(
                false,
                "ExternalProvisioning",
                format!("waiting for a volume from the provisioner {provisioner:?} or a user"),
            );
            put(&mut step.new, "metadata.annotations", "volume.kubernetes.io/storage-provisioner", provisioner);
        }
        None => match (claim.at("spec.storageClassName").as_str(), default_class(cache)) {
            (None, Some(class)) => step.new.set("spec.storageClassName", class.name()),
            (None | Some(""), _) => {
                let why = "no persistent volumes available for this claim and no storage class is set";
                wait(false, "FailedBinding", why.to_owned());
            }
            (Some(name), _) => {
                wait(true, "ProvisioningFailed", format!("storageclass.storage.k8s.io {name:?} not found"))
            }
        },
    }
}

/// The newest default class. The simulated one yields to any other.
fn default_class(cache: &Cache) -> Option<View<'_>> {
    let defaults = cache.views(STORAGE_CLASSES, "").filter(|class| annotation(class, IS_DEFAULT) == "true");
    defaults
        .max_by_key(|class| (class.text("provisioner") != PROVISIONER, class.object.text("metadata.creationTimestamp")))
}

/// Whether a volume has what a claim asks for, apart from its size, and can be used on the claim's node if it has one.
fn suits(cache: &Cache, volume: &Value, claim: &Value, node: &str) -> bool {
    let same = ["spec.storageClassName", "spec.volumeMode", "spec.volumeAttributesClassName"];
    let labels = || Labels::deserialize(volume.at("metadata.labels")).unwrap_or_default();
    let required = NodeSelector::deserialize(volume.at("spec.nodeAffinity.required")).ok();
    let required = required.filter(|_| !node.is_empty() && volume.has("spec.nodeAffinity.required"));
    same.iter().all(|path| volume.text(path) == claim.text(path))
        && claim.items("spec.accessModes").iter().all(|mode| volume.items("spec.accessModes").contains(mode))
        && selector(claim).is_none_or(|selector| selector.matches(&labels()))
        && required
            .is_none_or(|required| cache.get::<Node>("", node).is_some_and(|node| matches_selector(&required, node)))
}

fn reference(claim: View<'_>) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace(), "name": claim.name(),
        "uid": claim.meta.uid,
    })
}

/// Binds both sides, as far as they are not bound yet. A simulated volume grows with its claim.
fn bind(step: &mut Step<'_>, volume: View<'_>) {
    let (claim, mut new) = (step.owner, volume.object.clone());
    if new.text("spec.claimRef.uid").is_empty() {
        new.set("spec.claimRef", reference(claim));
    }
    set_phase(&mut new, "Bound", step.now);
    if is_simulated(&new) && bytes(&new, CAPACITY) < bytes(&claim, REQUEST) {
        new.set(CAPACITY, claim.at(REQUEST).clone());
    }
    if new != *volume.object && !step.edit(volume.key, |volume| volume.clone_from(&new)) {
        return;
    }
    // Another volume has its new size only once its driver says so in the claim.
    if claim.text("status.phase") != "Bound" || is_simulated(&new) {
        step.new.set("status.capacity", new.at("spec.capacity").clone());
    }
    step.new.set("spec.volumeName", volume.name());
    step.new.set("status.phase", "Bound");
    step.new.set("status.accessModes", new.at("spec.accessModes").clone());
    put(&mut step.new, "metadata.annotations", "pv.kubernetes.io/bind-completed", "yes");
}

/// Creates a volume that is reserved for the claim; the next step binds it.
fn provision(step: &mut Step<'_>, class: &Value) {
    let (claim, name) = (step.owner, format!("pvc-{}", step.owner.meta.uid));
    let simulated = json!([{"matchExpressions": [{"key": SIMULATED, "operator": "In", "values": ["true"]}]}]);
    let mut volume = json!({
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
        "spec": {
            "capacity": {"storage": claim.at(REQUEST)}, "claimRef": reference(claim),
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"], "csi": {"driver": PROVISIONER, "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": simulated}},
        },
    });
    ["spec.accessModes", "spec.volumeMode", "spec.storageClassName"].iter().for_each(|path| volume.copy(path, &claim));
    // The volume exists, and is terminating or too small.
    if step.cache.view_named(VOLUMES, "", &name).is_some() {
        step.edit(&ObjectKey::of_resource(VOLUMES, "", &name), |old| old.copy(CAPACITY, &volume));
        return;
    }
    match writes::create(step.cache, VOLUMES, volume, &claim.meta.uid, step.now) {
        Ok(txn) => {
            let is_created = step.add(Some(txn));
            step.reported(is_created, "ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));
        }
        Err(status) => step.plan.event(true, "ProvisioningFailed", status.message),
    }
}
