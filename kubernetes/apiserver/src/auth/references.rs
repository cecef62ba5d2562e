//! Finds the objects that a pod or a volume refers to.
//!
//! In the paths of this module, a `*` stands for every field, and a list stands for all its items.

use serde_json::Value;

/// For each resource, the paths in a pod that name objects of that resource.
const POD_REFERENCE_PATHS: [(&str, &[&str]); 5] = [
    (
        "secrets",
        &[
            "spec.imagePullSecrets.name",
            "spec.*.env.valueFrom.secretKeyRef.name",
            "spec.*.envFrom.secretRef.name",
            "spec.volumes.*.secretName",
            "spec.volumes.*.secretRef.name",
            "spec.volumes.csi.nodePublishSecretRef.name",
            "spec.volumes.projected.sources.secret.name",
        ],
    ),
    (
        "configmaps",
        &[
            "spec.*.env.valueFrom.configMapKeyRef.name",
            "spec.*.envFrom.configMapRef.name",
            "spec.volumes.configMap.name",
            "spec.volumes.projected.sources.configMap.name",
        ],
    ),
    ("persistentvolumeclaims", &["spec.volumes.persistentVolumeClaim.claimName"]),
    ("serviceaccounts", &["spec.serviceAccountName"]),
    ("resourceclaims", &["spec.resourceClaims.resourceClaimName", "status.resourceClaimStatuses.resourceClaimName"]),
];

/// The paths in a PersistentVolume that name Secrets which a node needs. Secrets that only a CSI driver's controller
/// needs are left out.
const VOLUME_SECRET_PATHS: [&str; 4] = [
    "spec.*.secretRef",
    "spec.csi.nodeStageSecretRef",
    "spec.csi.nodePublishSecretRef",
    "spec.csi.nodeExpandSecretRef",
];

/// Returns the names of the `resource` objects that a pod uses. They are all in the pod's namespace.
pub(super) fn of_pod(pod: &Value, resource: &str) -> Vec<String> {
    let Some((_, paths)) = POD_REFERENCE_PATHS.iter().find(|(known, _)| *known == resource) else { return Vec::new() };
    let mut names: Vec<String> =
        values_at(pod, paths).into_iter().filter_map(Value::as_str).map(str::to_owned).collect();

    // The claim of an ephemeral volume is named after the pod and the volume.
    if resource == "persistentvolumeclaims" {
        for volume in values_at(pod, &["spec.volumes"]) {
            if !volume["ephemeral"].is_null()
                && let Some(pod_name) = pod["metadata"]["name"].as_str()
                && let Some(volume_name) = volume["name"].as_str()
            {
                names.push(format!("{pod_name}-{volume_name}"));
            }
        }
    }
    names
}

/// Returns the first resource to which a pod refers, if there is any.
pub(super) fn first_resource_of_pod(pod: &Value) -> Option<&'static str> {
    for (resource, _) in POD_REFERENCE_PATHS {
        if !of_pod(pod, resource).is_empty() {
            return Some(resource);
        }
    }

    let has_token = !values_at(pod, &["spec.volumes.projected.sources.serviceAccountToken"]).is_empty();
    has_token.then_some("serviceaccounts")
}

/// Whether the node that mounts a PersistentVolume needs this Secret.
pub(super) fn volume_needs(volume: &Value, namespace: &str, name: &str) -> bool {
    let claim_namespace = &volume["spec"]["claimRef"]["namespace"];

    values_at(volume, &VOLUME_SECRET_PATHS).into_iter().any(|secret| {
        let secret_namespace = secret.get("namespace").unwrap_or(claim_namespace);
        secret["name"] == name && secret_namespace == namespace
    })
}

fn values_at<'a>(object: &'a Value, paths: &[&str]) -> Vec<&'a Value> {
    let mut found = Vec::new();
    for path in paths {
        collect(object, path, &mut found);
    }
    found
}

fn collect<'a>(value: &'a Value, path: &str, found: &mut Vec<&'a Value>) {
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    match (step, value) {
        (_, Value::Null) => {}
        (_, Value::Array(items)) => {
            for item in items {
                collect(item, path, found);
            }
        }
        ("", _) => found.push(value),
        ("*", Value::Object(fields)) => {
            for field in fields.values() {
                collect(field, rest, found);
            }
        }
        _ => collect(&value[step], rest, found),
    }
}
