//! Applies a namespace's Pod Security labels to the writes of pods, of workloads and of the namespace itself.

use crate::ApiServer;
use crate::call::Call;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::{pod_security, resources};
use serde_json::Value;

impl ApiServer {
    /// Refuses a pod that violates its namespace's `enforce` level, and warns if it violates the `warn` level.
    pub(super) async fn enforce_pod_security(&self, call: &Call, pod: &Value) -> Result<()> {
        let namespace = self.namespace_or_null(call).await?;

        let level = pod_security::label(&namespace, pod_security::ENFORCE);
        pod_security::enforce(level, pod).map_err(|why| Status::forbidden(&call.resource, pod.name(), &why))?;

        if let Some(warning) = pod_security::warning(&namespace, pod) {
            call.warn(warning);
        }
        Ok(())
    }

    /// Checks a pod again if its images or AppArmor profiles change. Warns about a write that contains a pod template,
    /// or tightens a namespace's level.
    pub(super) async fn review_pod_security(&self, call: &Call, new: &Value, old: Option<&Value>) -> Result<()> {
        if !call.subresource.is_empty() {
            return Ok(());
        }

        let pod = match (call.resource.builtin_kind(), old) {
            ("Namespace", Some(old)) if pod_security::is_tightened(old, new) => {
                self.warn_of_existing_pods(call, new).await;
                return Ok(());
            }
            ("Pod", Some(old)) if runs_otherwise(old, new) => {
                return self.enforce_pod_security(call, new).await;
            }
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

    /// Warns about existing pods that violate a namespace's new level. A failure to list them does not fail the update.
    async fn warn_of_existing_pods(&self, call: &Call, namespace: &Value) {
        let Ok(pods) = self.read_all(&resources::named("pods"), &call.name).await else {
            call.warn("the existing pods could not be listed, and are not checked against the new level".to_owned());
            return;
        };

        for warning in pod_security::warnings_about_existing(namespace, &pods) {
            call.warn(warning);
        }
    }

    /// Reads the call's namespace. Returns null, which has no labels, if the namespace is missing; a later step refuses
    /// to create objects there.
    async fn namespace_or_null(&self, call: &Call) -> Result<Value> {
        let stored = self.read(&resources::named("namespaces"), "", &call.namespace).await?;
        Ok(stored.map(|stored| stored.object).unwrap_or_default())
    }
}

/// Returns an object's pod template, or null if it has none.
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

/// Whether an update changes a pod's images or AppArmor profiles.
fn runs_otherwise(old: &Value, new: &Value) -> bool {
    let profiles = pod_security::app_armor_annotations;
    !images(old).eq(images(new)) || !profiles(old).eq(profiles(new))
}

fn images(pod: &Value) -> impl Iterator<Item = &str> {
    let containers = pod.items("spec.initContainers").iter().chain(pod.items("spec.containers"));
    containers.map(|container| container.text("image"))
}
