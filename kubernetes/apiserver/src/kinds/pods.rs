//! Admission of pods (service account, Pod Security and priority), and the subresource `binding`.

use crate::ApiServer;
use crate::call::Call;
use crate::clock;
use crate::patch::Patch;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::{account, priority, resources};
use serde_json::{Value, json};

impl ApiServer {
    /// Admits a new pod. For an update, checks that `spec.nodeName` is set only through the subresource `binding`.
    pub(super) async fn prepare_pod(&self, call: &Call, pod: &mut Value, old: Option<&Value>) -> Result<()> {
        let Some(old) = old else {
            self.require_account(call, pod).await?;
            self.enforce_pod_security(call, pod).await?;
            return self.set_priority(call, pod).await;
        };

        let gets_node = pod.has("spec.nodeName") && !old.has("spec.nodeName");
        if gets_node && call.subresource != "binding" {
            let why = "only a binding sets spec.nodeName of an existing pod";
            return Err(Status::forbidden(&call.resource, pod.name(), why));
        }
        Ok(())
    }

    /// Applies a new pod's ServiceAccount to the pod. Returns false if the pod must be refused for a missing account.
    pub(crate) async fn admit_account(&self, pod: &mut Value) -> Result<bool> {
        if !self.admits_service_accounts || account::is_mirror(pod) {
            return Ok(true);
        }

        let stored = self.read(&resources::named("serviceaccounts"), pod.namespace(), account::name(pod)).await?;
        account::admit(pod, stored.as_ref().map(|stored| &stored.object));

        // Allow a missing account if it is `default`, which a controller creates shortly after the namespace.
        Ok(stored.is_some() || account::name(pod) == "default")
    }

    async fn require_account(&self, call: &Call, pod: &mut Value) -> Result<()> {
        if self.admit_account(pod).await? {
            return Ok(());
        }
        // If the namespace is missing too, let a later step refuse the pod: that error is more useful.
        if self.namespace_of(call).await?.is_none() {
            return Ok(());
        }

        let namespace = &call.namespace;
        let name = account::name(pod);
        let why = format!("error looking up service account {namespace}/{name}: serviceaccount {name:?} not found");
        Err(Status::forbidden(&call.resource, pod.name(), &why))
    }

    async fn set_priority(&self, call: &Call, pod: &mut Value) -> Result<()> {
        let classes = self.read_all(&resources::named(resources::PRIORITIES), "").await?;
        priority::admit(pod, classes.iter()).map_err(|why| Status::forbidden(&call.resource, pod.name(), &why))
    }

    /// Binds a pod to the node that a `Binding` names.
    pub(crate) async fn bind(&self, call: &Call, binding: &Value) -> Result<()> {
        let pod = self.get(call).await?.object;
        let node = binding.text("target.name");
        if node.is_empty() {
            return Err(Status::bad_request("target.name of the Binding is required"));
        }
        if pod.has("spec.nodeName") {
            let why = format!("pod {} is already assigned to node {:?}", call.name, pod.text("spec.nodeName"));
            return Err(Status::conflict(&call.resource, &call.name, &why));
        }

        // The nulls remove what an earlier failure to schedule the pod has left in the condition.
        let scheduled = json!({
            "type": "PodScheduled",
            "status": "True",
            "lastTransitionTime": clock::now().to_string(),
            "reason": null,
            "message": null,
        });
        let mut patch = json!({"spec": {"nodeName": node}, "status": {"conditions": [scheduled]}});

        // With the resource version, the patch fails if the pod has changed since the check above.
        patch.copy("metadata.resourceVersion", &pod);
        self.update(call, &Patch::Strategic(patch)).await?;
        Ok(())
    }
}
