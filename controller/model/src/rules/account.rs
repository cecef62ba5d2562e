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

/// Marks the object that shows a static pod, which a kubelet runs from a file.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// The name of the account under which a pod runs.
pub fn name(pod: &Value) -> &str {
    let names = [pod.text("spec.serviceAccountName"), pod.text("spec.serviceAccount")];
    names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
}

pub fn is_mirror(pod: &Value) -> bool {
    pod.at("metadata.annotations").get(MIRROR).is_some()
}

/// Admits a new pod. Deterministic and idempotent; a mirror pod stays as it is.
///
/// - Shape: `account` is the ServiceAccount of [`name`]. `None` counts as one without settings.
pub fn admit(pod: &mut Value, account: Option<&Value>) {
    if is_mirror(pod) {
        return;
    }
    let (account, name) = (account.unwrap_or(&Value::Null), name(pod).to_owned());
    pod.set("spec.serviceAccountName", &*name);
    pod.set("spec.serviceAccount", name);
    if pod.items("spec.imagePullSecrets").is_empty() && !account.items("imagePullSecrets").is_empty() {
        pod.set("spec.imagePullSecrets", account["imagePullSecrets"].clone());
    }
    let wishes = [pod.at("spec.automountServiceAccountToken"), &account["automountServiceAccountToken"]];
    if wishes.into_iter().find_map(Value::as_bool).unwrap_or(true) {
        mount_token(pod);
    }
}

/// Mounts the volume in each container that has nothing at its path.
fn mount_token(pod: &mut Value) {
    let mut names = pod.items("spec.volumes").iter().map(|volume| volume.text("name"));
    let existing = names.find(|name| name.starts_with(VOLUME_PREFIX)).map(str::to_owned);
    let name = existing.clone().unwrap_or_else(|| {
        let own = if pod.name().is_empty() { pod.text("metadata.generateName") } else { pod.name() };
        format!("{VOLUME_PREFIX}{}", letters(mix(fnv(own.bytes())), 5))
    });
    let mut is_needed = false;
    for list in ["spec.initContainers", "spec.containers"] {
        for container in pod.items_mut(list) {
            if container.items("volumeMounts").iter().all(|mount| mount["mountPath"] != MOUNT_PATH) {
                container.push("volumeMounts", json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH}));
                is_needed = true;
            }
        }
    }
    if is_needed && existing.is_none() {
        let namespace = json!({"apiVersion": "v1", "fieldPath": "metadata.namespace"});
        let sources = json!([
            {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
            {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": namespace}]}},
        ]);
        pod.push("spec.volumes", json!({"name": name, "projected": {"defaultMode": 0o644, "sources": sources}}));
    }
}
