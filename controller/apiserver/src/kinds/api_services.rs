//! APIServices: their validation, and the condition `Available`. No request is passed on to their Services.

use crate::call::Call;
use crate::patch::Patch;
use crate::{ApiServer, clock};
use mechi_model::json::Json;
use mechi_model::objects::status::Result;
use mechi_model::objects::{FieldError, names, resources};
use serde_json::{Value, json};

impl ApiServer {
    pub(super) async fn prepare_api_service(&self, call: &Call, new: &mut Value) -> Result<()> {
        if new.has("spec.service") {
            call.warn("mechi-control stores an APIService, and passes no requests on to its Service".to_owned());
        }
        let condition = self.availability(new).await?;
        new.set("status.conditions", [condition]);
        Ok(())
    }

    /// Updates the conditions that have become false or true.
    pub(crate) async fn update_api_services(&self) -> Result<()> {
        let resource = resources::named("apiservices.apiregistration.k8s.io");
        for old in self.read_all(&resource, "").await? {
            let condition = self.availability(&old).await?;
            if condition != *old.condition("Available") {
                let call = Call { subresource: "status".to_owned(), ..Call::own(resource.clone(), "", old.name()) };
                let mut patch = json!({"status": {"conditions": [condition]}});
                patch.copy("metadata.resourceVersion", &old);
                self.update(&call, &Patch::Strategic(patch)).await?;
            }
        }
        Ok(())
    }

    async fn availability(&self, object: &Value) -> Result<Value> {
        let (reason, message) = self.check_service(object.at("spec.service")).await?;
        let status = if matches!(reason, "Local" | "Passed") { "True" } else { "False" };
        let mut condition = json!({"type": "Available", "status": status, "reason": reason, "message": message});
        if object.condition("Available")["status"] == status {
            condition.copy("lastTransitionTime", object.condition("Available"));
        }
        condition.fill("lastTransitionTime", clock::now().to_string());
        Ok(condition)
    }

    /// The reason and the message of the condition.
    async fn check_service(&self, reference: &Value) -> Result<(&'static str, String)> {
        if reference.is_null() {
            return Ok(("Local", "Local APIServices are always available".to_owned()));
        }
        let name = format!("service/{} in {:?}", reference.text("name"), reference.text("namespace"));
        let Some(service) = self.service(reference).await? else {
            return Ok(("ServiceNotFound", format!("{name} is not present")));
        };
        let port = reference.int("port");
        Ok(match self.ready_endpoints(&service, port).await? {
            _ if service.text("spec.type") == "ExternalName" => ("Passed", format!("{name} has an external name")),
            None => ("ServicePortError", format!("{name} is not listening on port {port}")),
            Some(ready) if ready.is_empty() => ("MissingEndpoints", format!("{name} has no ready endpoints")),
            Some(_) => ("Passed", format!("{name} has ready endpoints; mechi-control passes no requests on to them")),
        })
    }
}

/// The rules that concern several fields. The table of `objects` has the others.
pub(super) fn validate(object: &Value, errors: &mut Vec<FieldError>) {
    let (group, version) = (object.text("spec.group"), object.text("spec.version"));
    if object.name() != format!("{version}.{group}") {
        let detail = format!("must be `spec.version+\".\"+spec.group`: \"{version}.{group}\"");
        errors.push(FieldError::invalid("metadata.name", object.at("metadata.name"), &detail));
    }
    match (group, version) {
        ("", "v1") => {}
        ("", _) => errors.push(FieldError::required("spec.group", "only v1 may have an empty group")),
        _ => names::subdomain("spec.group", group, errors),
    }
    let (is_insecure, has_bundle) = (object.is("spec.insecureSkipTLSVerify"), object.has("spec.caBundle"));
    let (path, detail) = match (object.has("spec.service"), is_insecure, has_bundle) {
        (false, _, true) => ("spec.caBundle", "local APIs may not have a caBundle"),
        (false, true, _) => ("spec.insecureSkipTLSVerify", "local APIs may not have insecureSkipTLSVerify"),
        (true, true, true) => ("spec.insecureSkipTLSVerify", "may not be true if caBundle is present"),
        _ => return,
    };
    errors.push(FieldError::invalid(path, object.at(path), detail));
}
