//! Kind-specific behaviour that is not part of `mechi_model::rules`, mostly because it has to read the store.
//!
//! Every creation and update calls [`ApiServer::prepare`] and [`ApiServer::more_rules`], which dispatch by kind to the
//! modules here.

mod events;
mod pods;
mod security;
mod eviction;
mod claims;
pub(crate) mod unenforced;
pub(crate) mod nodes;
pub(crate) mod services;
pub(crate) mod endpoints;
mod api_services;
pub(crate) mod autoscalers;

use super::call::Call;
use super::{ApiServer, certificates, custom};
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::rules::FieldError;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::status::Result;
use serde_json::Value;

impl ApiServer {
    /// Runs the checks and fills in the fields that depend on other objects. Returns the guards and extra writes that
    /// must be committed together with the object.
    pub(crate) async fn prepare(&self, call: &Call, new: &mut Value, old: Option<&Value>) -> Result<Txn> {
        let old_or_null = old.unwrap_or(&Value::Null);
        self.restrict_node(call, new, old_or_null).await?;
        self.refuse_unenforced(call, new, old)?;
        self.review_pod_security(call, new, old).await?;

        match call.resource.builtin_kind() {
            // These kinds also write other keys.
            "Node" => return self.prepare_node(call, new, old_or_null).await,
            "Lease" => return self.prepare_lease(new, old_or_null).await,
            "Service" => return self.prepare_service(call, new, old).await,

            "APIService" if old.is_none() => self.prepare_api_service(call, new).await?,
            "Pod" => self.prepare_pod(call, new, old).await?,
            "Role" | "ClusterRole" | "RoleBinding" | "ClusterRoleBinding" => {
                self.prevent_escalation(call, new, old).await?;
            }
            "CertificateSigningRequest" => self.prepare_signing_request(call, new, old).await?,
            "CustomResourceDefinition" => self.establish(call, new).await?,
            "PersistentVolumeClaim" => self.admit_resize(call, new, old_or_null).await?,
            _ => {}
        }
        Ok(Txn::new())
    }

    /// Runs the validation that `mechi_model::rules` does not cover, such as that of custom resources and CRDs. Also
    /// refuses settings that our controllers do not support.
    pub(crate) fn more_rules(&self, resource: &Resource, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        const TEMPLATE_NODE_NAME: &str = "spec.template.spec.nodeName";

        let mut errors = Vec::new();
        match resource.builtin_kind() {
            // A custom resource has no built-in kind.
            "" => return custom::validate::validate(resource.schema(), new, old),
            "CustomResourceDefinition" => custom::crd::validate(new, old, &mut errors),
            "CertificateSigningRequest" | "ClusterTrustBundle" => {
                certificates::validate(new, old.unwrap_or(&Value::Null), &mut errors);
            }
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
                custom::rules::validate_conditions(new, old.unwrap_or(&Value::Null), &mut errors);
            }
            "HorizontalPodAutoscaler" if resource.version == "v1" => return autoscalers::validate_v1(new, old),
            "APIService" => api_services::validate(new, &mut errors),
            "Deployment" | "ReplicaSet" if self.has_controllers && new.has(TEMPLATE_NODE_NAME) => {
                errors.push(FieldError::forbidden(TEMPLATE_NODE_NAME, "only a bind sets it"));
            }
            _ => {}
        }
        errors
    }
}
