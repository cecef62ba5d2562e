//! Finds the constraints of a pod that the scheduler does not implement. Such a pod stays Pending with a message, since
//! a bind that ignored a constraint could put it where it must not run.

use super::cache::objects::{Objects, RUNTIME_CLASSES};
use super::profile::{PREFERRED, Profile, spec_field, volumes};
use crate::limits::PLACEMENT_TERMS_MAX;
use mechi_model::json::Json;
use mechi_model::types::fields;
use mechi_model::types::pod::Pod;
use serde_json::{Value, json};

/// The fields of a pod's spec that the scheduler cannot honour.
const UNSUPPORTED_FIELDS: [&str; 2] = ["resourceClaims", "schedulingGroup"];

/// The types of inline volumes that restrict which nodes can attach the disk, or how many pods can share it.
const UNSUPPORTED_DISKS: [&str; 8] = [
    "awsElasticBlockStore",
    "azureDisk",
    "cinder",
    "gcePersistentDisk",
    "iscsi",
    "portworxVolume",
    "rbd",
    "vsphereVolume",
];

pub(super) fn not_implemented(feature: &str) -> String {
    format!("this scheduler does not implement {feature}")
}

/// Checks that the scheduler can honour all constraints of a pod.
///
/// # Errors
///
/// A message that names the first unsupported constraint.
pub(super) fn check(objects: &Objects, pod: &Pod, profile: &Profile) -> Result<(), String> {
    check_fields(pod)?;
    check_disks(pod)?;
    check_terms(pod, profile)?;
    check_runtime_class(objects, pod)
}

fn check_fields(pod: &Pod) -> Result<(), String> {
    for name in UNSUPPORTED_FIELDS {
        let value = spec_field(pod, name);
        let is_empty = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
        if !is_empty {
            return Err(not_implemented(&format!("spec.{name}")));
        }
    }
    Ok(())
}

fn check_disks(pod: &Pod) -> Result<(), String> {
    for (position, volume) in volumes(pod).iter().enumerate() {
        if let Some(disk) = UNSUPPORTED_DISKS.iter().find(|disk| volume.has(disk)) {
            return Err(not_implemented(&format!("spec.volumes[{position}].{disk}")));
        }
    }
    Ok(())
}

/// Checks the number and the types of the terms of affinity and spread.
fn check_terms(pod: &Pod, profile: &Profile) -> Result<(), String> {
    let affinity = pod.spec.affinity.as_ref();
    let spread = spec_field(pod, "topologySpreadConstraints");
    if affinity.is_none() && spread.is_null() {
        return Ok(());
    }
    let constraints = json!({"spec": {"affinity": affinity, "topologySpreadConstraints": spread}});

    // Each term costs a pass over the nodes.
    let node_preferences = constraints.at("spec.affinity.nodeAffinity").items(PREFERRED);
    let term_count = profile.terms.len() + spread.as_array().map_or(0, Vec::len) + node_preferences.len();
    if term_count > PLACEMENT_TERMS_MAX {
        let terms = "terms of pod affinity, preferred node affinity and topology spread";
        return Err(format!("the pod has {term_count} {terms}, and may have {PLACEMENT_TERMS_MAX} at most"));
    }

    // A direct write to the store can leave a term of a wrong type, which would read as absent.
    match fields::type_error::<Pod>(&constraints) {
        Some(message) => Err(message),
        None => Ok(()),
    }
}

/// Kubernetes copies the constraints of a RuntimeClass into each new pod. Mechi's API server does not, so the pod's own
/// spec must repeat them.
fn check_runtime_class(objects: &Objects, pod: &Pod) -> Result<(), String> {
    let name = spec_field(pod, "runtimeClassName").as_str().unwrap_or_default();
    if name.is_empty() {
        return Ok(());
    }
    let Some((_, class)) = objects.get(RUNTIME_CLASSES, "", name) else {
        return Err(format!("RuntimeClass {name:?} not found"));
    };

    match first_unrepeated_field(&class, pod) {
        Some(path) => {
            Err(not_implemented(&format!("{path} of RuntimeClass {name:?}, unless the pod's spec repeats it")))
        }
        None => Ok(()),
    }
}

/// The path of the first constraint of a RuntimeClass that a pod does not have itself.
fn first_unrepeated_field(class: &Value, pod: &Pod) -> Option<&'static str> {
    let node_selector = &pod.spec.node_selector;
    let mut labels = class.entries("scheduling.nodeSelector");
    if !labels.all(|(name, required)| node_selector.get(name).is_some_and(|value| required == value)) {
        return Some("scheduling.nodeSelector");
    }

    let tolerations: Vec<Value> = pod.spec.tolerations.iter().map(|toleration| json!(toleration)).collect();
    if !class.items("scheduling.tolerations").iter().all(|required| tolerations.contains(required)) {
        return Some("scheduling.tolerations");
    }

    let overhead = class.at("overhead.podFixed");
    if !overhead.is_null() && overhead != spec_field(pod, "overhead") {
        return Some("overhead");
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new version of the schemas may bring a new constraint.
    #[test]
    fn every_field_of_a_pods_spec_is_implemented_refused_or_no_constraint() {
        const IMPLEMENTED: &str = "affinity containers hostNetwork initContainers nodeName nodeSelector overhead \
            preemptionPolicy priority priorityClassName resources runtimeClassName schedulerName schedulingGates \
            tolerations topologySpreadConstraints volumes";
        const NO_CONSTRAINT: &str = "activeDeadlineSeconds automountServiceAccountToken dnsConfig dnsPolicy \
            enableServiceLinks ephemeralContainers evictionResponders hostAliases hostIPC hostPID hostUsers hostname \
            hostnameOverride imagePullSecrets os readinessGates restartPolicy securityContext serviceAccount \
            serviceAccountName setHostnameAsFQDN shareProcessNamespace subdomain terminationGracePeriodSeconds";
        let messages = include_str!("../../../../proto/kubernetes/src/messages.txt");
        let spec = messages.lines().find_map(|line| line.strip_prefix("v1.PodSpec ")).expect("the message exists");
        let mut all: Vec<&str> = spec.split(' ').filter_map(|field| field.split(':').nth(1)).collect();
        let mut decided: Vec<&str> =
            IMPLEMENTED.split(' ').chain(NO_CONSTRAINT.split(' ')).chain(UNSUPPORTED_FIELDS).collect();
        all.sort_unstable();
        decided.sort_unstable();
        assert_eq!(all, decided);
    }
}
