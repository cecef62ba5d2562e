//! Which objects a pod or a volume refers to.

use serde_json::Value;

/// The paths of the names of each resource in a pod. A `*` stands for every field, and a list for all its items.
const OF_PODS: [(&str, &str); 5] = [
    (
        "secrets",
        "spec.imagePullSecrets.name spec.*.env.valueFrom.secretKeyRef.name spec.*.envFrom.secretRef.name \
         spec.volumes.*.secretName spec.volumes.*.secretRef.name spec.volumes.csi.nodePublishSecretRef.name \
         spec.volumes.projected.sources.secret.name",
    ),
    (
        "configmaps",
        "spec.*.env.valueFrom.configMapKeyRef.name spec.*.envFrom.configMapRef.name spec.volumes.configMap.name \
         spec.volumes.projected.sources.configMap.name",
    ),
    ("persistentvolumeclaims", "spec.volumes.persistentVolumeClaim.claimName"),
    ("serviceaccounts", "spec.serviceAccountName"),
    ("resourceclaims", "spec.resourceClaims.resourceClaimName status.resourceClaimStatuses.resourceClaimName"),
];

/// The Secrets of a PersistentVolume that a node needs. Those of a CSI driver's controller are not among them.
const OF_VOLUMES: &str =
    "spec.*.secretRef spec.csi.nodeStageSecretRef spec.csi.nodePublishSecretRef spec.csi.nodeExpandSecretRef";

/// The names of the objects of a resource that a pod uses in its namespace.
pub(super) fn of_pod(pod: &Value, resource: &str) -> Vec<String> {
    let paths = OF_PODS.iter().find(|(known, _)| *known == resource).map_or("", |(_, paths)| paths);
    let mut names: Vec<_> = all(pod, paths).into_iter().filter_map(Value::as_str).map(str::to_owned).collect();
    if resource == "persistentvolumeclaims" {
        let own = all(pod, "spec.volumes").into_iter().filter(|volume| !volume["ephemeral"].is_null());
        names.extend(
            own.filter_map(|volume| {
                Some(format!("{}-{}", pod["metadata"]["name"].as_str()?, volume["name"].as_str()?))
            }),
        );
    }
    names
}

/// What a mirror pod refers to, and must not: a kubelet could otherwise give itself any Secret.
pub(super) fn first_of_pod(pod: &Value) -> Option<&'static str> {
    let has_token = !all(pod, "spec.volumes.projected.sources.serviceAccountToken").is_empty();
    let mut resources = OF_PODS.iter().map(|(resource, _)| *resource);
    resources.find(|resource| !of_pod(pod, resource).is_empty()).or(has_token.then_some("serviceaccounts"))
}

/// Whether the node that mounts a PersistentVolume needs this Secret.
pub(super) fn volume_needs(volume: &Value, namespace: &str, name: &str) -> bool {
    all(volume, OF_VOLUMES).into_iter().any(|secret| {
        let place = secret.get("namespace").unwrap_or(&volume["spec"]["claimRef"]["namespace"]);
        secret["name"] == name && place == namespace
    })
}

fn all<'a>(object: &'a Value, paths: &str) -> Vec<&'a Value> {
    let mut found = Vec::new();
    paths.split_ascii_whitespace().for_each(|path| collect(object, path, &mut found));
    found
}

fn collect<'a>(value: &'a Value, path: &str, found: &mut Vec<&'a Value>) {
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    match (step, value) {
        (_, Value::Null) => {}
        (_, Value::Array(items)) => items.iter().for_each(|item| collect(item, path, found)),
        ("", _) => found.push(value),
        ("*", Value::Object(fields)) => fields.values().for_each(|field| collect(field, rest, found)),
        _ => collect(&value[step], rest, found),
    }
}
