//! Applies a namespace's Pod Security labels to the writes of pods, of workloads and of the namespace itself.

use crate::ApiServer;
use crate::call::Call;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::{pod_security, resources};
use serde_json::Value;

impl ApiServer {
    /// Refuses a new pod below the enforced level of its namespace, and warns of one below the level of `warn`.
    pub(super) async fn enforce_pod_security(&self, call: &Call, pod: &Value) -> Result<()> {
        let namespace = self.namespace_or_null(call).await?;

        let level = pod_security::label(&namespace, pod_security::ENFORCE);
        pod_security::enforce(level, pod).map_err(|why| Status::forbidden(&call.resource, pod.name(), &why))?;

        if let Some(warning) = pod_security::warning(&namespace, pod) {
            call.warn(warning);
        }
        Ok(())
    }

    /// Adds the warnings for all other writes: of a template of pods, of a pod's images, and of a stricter level.
    pub(super) async fn warn_of_pod_security(&self, call: &Call, new: &Value, old: Option<&Value>) -> Result<()> {
        if !call.subresource.is_empty() {
            return Ok(());
        }

        let pod = match (call.resource.builtin_kind(), old) {
            ("Namespace", Some(old)) if pod_security::is_tightened(old, new) => {
                self.warn_of_existing_pods(call, new).await;
                return Ok(());
            }
            ("Pod", Some(old)) if !images(old).eq(images(new)) => new,
            (kind, _) => template(kind, new),
        };
        if pod.is_null() {
            return Ok(());
        }

        let namespace = self.namespace_or_null(call).await?;
        if let Some(warning) = pod_security::warning(&namespace, pod) {
            call.warn(warning);
        }
        Ok(())
    }

    /// Names the pods that a namespace would now refuse. The update goes on even if they cannot be read.
    async fn warn_of_existing_pods(&self, call: &Call, namespace: &Value) {
        let Ok(pods) = self.read_all(&resources::named("pods"), &call.name).await else {
            call.warn("the existing pods could not be listed, and are not checked against the new level".to_owned());
            return;
        };

        for warning in pod_security::warnings_about_existing(namespace, &pods) {
            call.warn(warning);
        }
    }

    /// Reads the call's namespace. A missing one has no labels here, and a later step refuses a creation in it.
    async fn namespace_or_null(&self, call: &Call) -> Result<Value> {
        let stored = self.read(&resources::named("namespaces"), "", &call.namespace).await?;
        Ok(stored.map(|stored| stored.object).unwrap_or_default())
    }
}

/// Returns an object's template of pods; null if it has none.
fn template<'a>(kind: &str, object: &'a Value) -> &'a Value {
    match kind {
        "DaemonSet" | "Deployment" | "Job" | "ReplicaSet" | "ReplicationController" | "StatefulSet" => {
            object.at("spec.template")
        }
        "CronJob" => object.at("spec.jobTemplate.spec.template"),
        "PodTemplate" => object.at("template"),
        _ => &Value::Null,
    }
}

fn images(pod: &Value) -> impl Iterator<Item = &str> {
    let containers = pod.items("spec.initContainers").iter().chain(pod.items("spec.containers"));
    containers.map(|container| container.text("image"))
}
