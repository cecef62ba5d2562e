//! Finds the constraints of a pod that the scheduler does not implement. Such a pod stays Pending.

use super::cache::objects::{Objects, RUNTIME_CLASSES};
use super::profile::{PREFERRED, Profile, field, volumes};
use crate::limits::PLACEMENT_TERMS_MAX;
use mechi_model::json::Json;
use mechi_model::types::fields;
use mechi_model::types::pod::Pod;
use serde_json::{Value, json};

/// Fields of a pod's spec.
const FIELDS: [&str; 2] = ["resourceClaims", "schedulingGroup"];

/// Disks in a pod's own volumes, which only some nodes and only so many pods can have.
const DISKS: [&str; 8] = [
    "awsElasticBlockStore",
    "azureDisk",
    "cinder",
    "gcePersistentDisk",
    "iscsi",
    "portworxVolume",
    "rbd",
    "vsphereVolume",
];

pub(super) fn not_implemented(what: &str) -> String {
    format!("this scheduler does not implement {what}")
}

/// - Errors: why the pod cannot be placed.
pub(super) fn check(objects: &Objects, pod: &Pod, profile: &Profile) -> Result<(), String> {
    let is_set = |value: &Value| !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty());
    if let Some(name) = FIELDS.iter().find(|name| is_set(field(pod, name))) {
        return Err(not_implemented(&format!("spec.{name}")));
    }
    for (n, volume) in volumes(pod).iter().enumerate() {
        if let Some(disk) = DISKS.iter().find(|disk| volume.has(disk)) {
            return Err(not_implemented(&format!("spec.volumes[{n}].{disk}")));
        }
    }
    check_terms(pod, profile)?;
    match field(pod, "runtimeClassName").as_str() {
        None | Some("") => Ok(()),
        Some(name) => check_runtime_class(objects, pod, name),
    }
}

/// Bounds the work of a placement. Terms of a wrong type, which only a direct write to the store can have, would
/// otherwise read as absent.
fn check_terms(pod: &Pod, profile: &Profile) -> Result<(), String> {
    let (affinity, spread) = (pod.spec.affinity.as_ref(), field(pod, "topologySpreadConstraints"));
    if affinity.is_none() && spread.is_null() {
        return Ok(());
    }
    let spec = json!({"spec": {"affinity": affinity, "topologySpreadConstraints": spread}});
    let preferred = spec.at("spec.affinity.nodeAffinity").items(PREFERRED);
    let terms = profile.terms.len() + spread.items("").len() + preferred.len();
    if terms > PLACEMENT_TERMS_MAX {
        let what = "terms of pod affinity, preferred node affinity and topology spread";
        return Err(format!("the pod has {terms} {what}, and may have {PLACEMENT_TERMS_MAX} at most"));
    }
    fields::type_error::<Pod>(&spec).map_or(Ok(()), Err)
}

/// Kubernetes copies a class's constraints into the pod when it is created. This API server does not, so the pod must
/// have them itself.
fn check_runtime_class(objects: &Objects, pod: &Pod, name: &str) -> Result<(), String> {
    let (_, class) =
        objects.get(RUNTIME_CLASSES, "", name).ok_or_else(|| format!("RuntimeClass {name:?} not found"))?;
    let selects = |(key, value): (&String, &Value)| pod.spec.node_selector.get(key).is_some_and(|own| value == own);
    let tolerations = json!(pod.spec.tolerations);
    let lacking = [
        ("scheduling.nodeSelector", !class.entries("scheduling.nodeSelector").all(selects)),
        (
            "scheduling.tolerations",
            !class.items("scheduling.tolerations").iter().all(|one| tolerations.items("").contains(one)),
        ),
        ("overhead", class.has("overhead.podFixed") && class.at("overhead.podFixed") != field(pod, "overhead")),
    ];
    match lacking.iter().find(|(_, is_lacking)| *is_lacking) {
        Some((path, _)) => {
            Err(not_implemented(&format!("{path} of RuntimeClass {name:?}, unless the pod's spec repeats it")))
        }
        None => Ok(()),
    }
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
        let mut decided: Vec<&str> = IMPLEMENTED.split(' ').chain(NO_CONSTRAINT.split(' ')).chain(FIELDS).collect();
        all.sort_unstable();
        decided.sort_unstable();
        assert_eq!(all, decided);
    }
}
