//! Applies a ServiceAccount to a new pod. The pod gets the account's name, its image pull secrets, and a volume that
//! contains a token, the CA certificate and the namespace.

use crate::digest::{fnv, letters, mix};
use crate::json::Json;
use serde_json::{Value, json};

/// Where clients of Kubernetes look for their credentials.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const VOLUME_PREFIX: &str = "kube-api-access-";

/// The lifetime of a mounted token, as in Kubernetes. The kubelet replaces the token before it expires.
const TOKEN_SECONDS: i64 = 3_607;

/// The annotation of a *mirror pod*: the object that shows a static pod, which a kubelet runs from a file.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// The name of the account under which a pod runs. `serviceAccount` is the older name of the field.
pub fn name(pod: &Value) -> &str {
    let names = [pod.text("spec.serviceAccountName"), pod.text("spec.serviceAccount")];
    names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
}

pub fn is_mirror(pod: &Value) -> bool {
    pod.at("metadata.annotations").get(MIRROR).is_some()
}

/// Admits a new pod. This is deterministic and idempotent, and leaves a mirror pod as it is.
///
/// `account` is the pod's ServiceAccount, see [`name`]. `None` is treated as an account with default settings.
pub fn admit(pod: &mut Value, account: Option<&Value>) {
    if is_mirror(pod) {
        return;
    }
    let account = account.unwrap_or(&Value::Null);

    let account_name = name(pod).to_owned();
    pod.set("spec.serviceAccountName", account_name.as_str());
    pod.set("spec.serviceAccount", account_name);

    if pod.items("spec.imagePullSecrets").is_empty() && !account.items("imagePullSecrets").is_empty() {
        pod.set("spec.imagePullSecrets", account["imagePullSecrets"].clone());
    }

    let pod_choice = pod.at("spec.automountServiceAccountToken").as_bool();
    let account_choice = account["automountServiceAccountToken"].as_bool();
    if pod_choice.or(account_choice).unwrap_or(true) {
        mount_token(pod);
    }
}

/// Mounts the token volume in each container that does not already use [`MOUNT_PATH`]. If any mount was added, also
/// adds the volume to the pod.
fn mount_token(pod: &mut Value) {
    let mut volume_names = pod.items("spec.volumes").iter().map(|volume| volume.text("name"));
    let existing_name = volume_names.find(|name| name.starts_with(VOLUME_PREFIX)).map(str::to_owned);
    let has_volume = existing_name.is_some();
    let name = existing_name.unwrap_or_else(|| new_volume_name(pod));

    let mut has_added_mount = false;
    for list in ["spec.initContainers", "spec.containers"] {
        for container in pod.items_mut(list) {
            let is_path_taken = container.items("volumeMounts").iter().any(|mount| mount["mountPath"] == MOUNT_PATH);
            if !is_path_taken {
                container.push("volumeMounts", json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH}));
                has_added_mount = true;
            }
        }
    }

    if has_added_mount && !has_volume {
        pod.push("spec.volumes", token_volume(&name));
    }
}

/// Names the token volume. Kubernetes uses a random suffix, but we hash the pod's name to keep simulations repeatable.
fn new_volume_name(pod: &Value) -> String {
    let pod_name = if pod.name().is_empty() { pod.text("metadata.generateName") } else { pod.name() };
    format!("{VOLUME_PREFIX}{}", letters(mix(fnv(pod_name.bytes())), 5))
}

fn token_volume(name: &str) -> Value {
    let namespace = json!({"apiVersion": "v1", "fieldPath": "metadata.namespace"});
    let sources = json!([
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": namespace}]}},
    ]);
    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": sources}})
}
