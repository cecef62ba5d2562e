//! Deletes objects. `mechi_model::rules::delete` decides whether an object is removed at once or marked as terminating.

use super::call::Call;
use super::limits::WRITE_TRIES_MAX;
use super::webhooks::admission::Phase;
use super::{ApiServer, clock};
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::rules::delete::delete;
use mechi_model::rules::status::{self, Result, Status};
use mechi_model::rules::write::unchanged;
use serde_json::{Value, json};

impl ApiServer {
    /// Deletes an object according to the request's `DeleteOptions`, and returns the body of the response.
    ///
    /// The body is the object itself if it remains as terminating, or if it is a Pod, a Service or a ServiceAccount.
    /// Otherwise the body is a `Status`.
    pub(crate) async fn delete(&self, call: &Call, options: &Value) -> Result<Value> {
        for _ in 0..WRITE_TRIES_MAX {
            if let Some(response) = self.try_delete(call, options).await? {
                return Ok(response);
            }
        }
        Err(Status::modified(&call.resource, &call.name))
    }

    /// Makes one attempt. Returns `None` if a guard failed.
    async fn try_delete(&self, call: &Call, options: &Value) -> Result<Option<Value>> {
        let resource = &call.resource;
        let kind = resource.builtin_kind();
        if kind == "Namespace" && matches!(&*call.name, "default" | "kube-system" | "kube-public") {
            return Err(Status::forbidden(resource, &call.name, "this namespace may not be deleted"));
        }

        let old = self.get(call).await?;
        self.restrict_node(call, &Value::Null, &old.object).await?;
        let (mut new, change) = delete(resource, &old, options, clock::now())?;
        for phase in [Phase::Mutating, Phase::Validating] {
            self.admit(call, phase, &mut Value::Null, &old.object).await?;
        }

        let Some(change) = change else { return Ok(Some(new)) };
        let remains_terminating = !change.removes;
        if kind == "Namespace" && self.has_controllers && !call.is_dry_run() {
            self.drop_events(&call.name, unchanged(call.key(), old.modified)).await?;
        }
        if !self.commit(call, change, Txn::new(), &mut new).await? {
            return Ok(None);
        }

        if remains_terminating {
            return Ok(Some(new));
        }
        let response = match kind {
            "Pod" => new,
            "Service" | "ServiceAccount" => old.object,
            _ => removal_status(call, &new),
        };
        Ok(Some(response))
    }
}

/// Returns the `Status` that names a removed object.
fn removal_status(call: &Call, removed: &Value) -> Value {
    let resource = &call.resource;

    let mut status = status::success();
    status.set("details", json!({"name": call.name, "kind": resource.plural, "uid": removed.at("metadata.uid")}));
    if !resource.group.is_empty() {
        status.set("details.group", &*resource.group);
    }
    status
}
