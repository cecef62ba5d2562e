//! Gives a new pod its ServiceAccount: the name, a volume with a token, the CA and the namespace, and the account's
//! secrets for pulling images.

use crate::digest::{fnv, letters, mix};
use crate::json::Json;
use serde_json::{Value, json};

/// Where clients of Kubernetes look for their credentials.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const VOLUME_PREFIX: &str = "kube-api-access-";

/// The life of a mounted token, as in Kubernetes. The kubelet replaces the token before its end.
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
/// `account` is the ServiceAccount that [`name`] names. `None` counts as an account without settings.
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

/// Mounts the token's volume in each container that has nothing at its path, and adds the volume if one needs it.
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

/// Kubernetes draws the suffix at random. Here it is a hash, so that a simulation can repeat it.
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
