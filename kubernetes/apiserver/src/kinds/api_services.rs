//! Validates APIServices, and maintains their condition `Available`. Unlike kube-apiserver, this server does not proxy
//! requests to their Services.

use crate::call::Call;
use crate::patch::Patch;
use crate::{ApiServer, clock};
use mechi_model::json::Json;
use mechi_model::rules::status::Result;
use mechi_model::rules::{FieldError, names, resources};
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

    /// Brings the condition `Available` of every APIService up to date.
    pub(crate) async fn update_api_services(&self) -> Result<()> {
        let resource = resources::named("apiservices.apiregistration.k8s.io");
        for old in self.read_all(&resource, "").await? {
            let condition = self.availability(&old).await?;
            if condition == *old.condition("Available") {
                continue;
            }

            let call = Call { subresource: "status".to_owned(), ..Call::own(resource.clone(), "", old.name()) };
            let mut patch = json!({"status": {"conditions": [condition]}});
            patch.copy("metadata.resourceVersion", &old);
            self.update(&call, &Patch::Strategic(patch)).await?;
        }
        Ok(())
    }

    /// Returns the condition `Available` that an APIService should have now.
    async fn availability(&self, object: &Value) -> Result<Value> {
        let (reason, message) = self.check_service(object.at("spec.service")).await?;
        let status = if matches!(reason, "Local" | "Passed") { "True" } else { "False" };
        let mut condition = json!({"type": "Available", "status": status, "reason": reason, "message": message});

        let old = object.condition("Available");
        if old["status"] == status {
            condition.copy("lastTransitionTime", old);
        }
        condition.fill("lastTransitionTime", clock::now().to_string());
        Ok(condition)
    }

    /// Checks the Service of an APIService, and returns the reason and the message of the condition.
    async fn check_service(&self, reference: &Value) -> Result<(&'static str, String)> {
        if reference.is_null() {
            return Ok(("Local", "Local APIServices are always available".to_owned()));
        }

        let name = format!("service/{} in {:?}", reference.text("name"), reference.text("namespace"));
        let Some(service) = self.service(reference).await? else {
            return Ok(("ServiceNotFound", format!("{name} is not present")));
        };

        let port = reference.int("port");
        let endpoints = self.ready_endpoints(&service, port).await?;
        if service.text("spec.type") == "ExternalName" {
            return Ok(("Passed", format!("{name} has an external name")));
        }

        Ok(match endpoints {
            None => ("ServicePortError", format!("{name} is not listening on port {port}")),
            Some(ready) if ready.is_empty() => ("MissingEndpoints", format!("{name} has no ready endpoints")),
            Some(_) => ("Passed", format!("{name} has ready endpoints; mechi-control passes no requests on to them")),
        })
    }
}

/// Checks the rules that involve several fields. `mechi_model::rules` checks the individual fields.
pub(super) fn validate(object: &Value, errors: &mut Vec<FieldError>) {
    let group = object.text("spec.group");
    let version = object.text("spec.version");
    if object.name() != format!("{version}.{group}") {
        let detail = format!("must be `spec.version+\".\"+spec.group`: \"{version}.{group}\"");
        errors.push(FieldError::invalid("metadata.name", object.at("metadata.name"), &detail));
    }

    match (group, version) {
        ("", "v1") => {}
        ("", _) => errors.push(FieldError::required("spec.group", "only v1 may have an empty group")),
        _ => names::subdomain("spec.group", group, errors),
    }

    validate_tls(object, errors);
}

fn validate_tls(object: &Value, errors: &mut Vec<FieldError>) {
    const BUNDLE: &str = "spec.caBundle";
    const INSECURE: &str = "spec.insecureSkipTLSVerify";
    let invalid = |path: &str, detail: &str| FieldError::invalid(path, object.at(path), detail);

    let is_local = !object.has("spec.service");
    if is_local && object.has(BUNDLE) {
        errors.push(invalid(BUNDLE, "local APIs may not have a caBundle"));
    } else if is_local && object.is(INSECURE) {
        errors.push(invalid(INSECURE, "local APIs may not have insecureSkipTLSVerify"));
    } else if object.is(INSECURE) && object.has(BUNDLE) {
        errors.push(invalid(INSECURE, "may not be true if caBundle is present"));
    }
}
