//! Admission webhooks. They are called one after the other, in the order of their configurations' names.
//!
//! A webhook sees a write if its rules, its selectors and its match conditions all apply. It may deny the write, and a
//! mutating one may patch the object. If it cannot be called, its `failurePolicy` decides.

use super::{ReviewType, Simulated};
use crate::call::Call;
use crate::custom::rules;
use crate::kinds::unenforced::ADVICE;
use crate::kubelet::{is_for_kubelet, is_proxied};
use crate::limits::WEBHOOK_SECONDS_MAX;
use crate::patch::Patch;
use crate::{ApiServer, selector, write};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_model::json::Json;
use mechi_model::rules::resources::{self, Resource};
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const ADMISSION_REVIEW: ReviewType = ReviewType { api_version: "admission.k8s.io/v1", kind: "AdmissionReview" };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Mutating,
    Validating,
}

impl Phase {
    /// Returns the resource that configures the webhooks of this phase.
    fn configurations(self) -> Arc<Resource> {
        resources::named(match self {
            Self::Mutating => "mutatingwebhookconfigurations.admissionregistration.k8s.io",
            Self::Validating => "validatingwebhookconfigurations.admissionregistration.k8s.io",
        })
    }
}

impl ApiServer {
    /// Calls the webhooks of a phase for a write.
    ///
    /// `old` is null for a creation, and `new` is null for a deletion. For a connection such as `exec`, `new` is the
    /// connection's options; for an eviction, it is the `Eviction`.
    pub(crate) async fn admit(&self, call: &Call, phase: Phase, new: &mut Value, old: &Value) -> Result<()> {
        // A broken webhook must not prevent its own removal.
        if call.resource.group == "admissionregistration.k8s.io" {
            return Ok(());
        }

        let configurations = self.read_all(&phase.configurations(), "").await?;
        let mut reinvocable = Vec::new();
        for configuration in &configurations {
            for hook in configuration.items("webhooks") {
                self.invoke(call, phase, hook, new, old).await?;
                if hook["reinvocationPolicy"] == "IfNeeded" {
                    reinvocable.push((hook, new.clone()));
                }
            }
        }

        // A webhook with the policy `IfNeeded` is called once more if a later webhook has changed the object.
        for (hook, object_after_hook) in reinvocable {
            if object_after_hook != *new {
                self.invoke(call, phase, hook, new, old).await?;
            }
        }
        Ok(())
    }

    /// Calls one webhook if it applies, and acts on its response.
    async fn invoke(&self, call: &Call, phase: Phase, hook: &Value, new: &mut Value, old: &Value) -> Result<()> {
        let Some(request) = self.request_for(call, hook, new, old).await? else { return Ok(()) };

        let variables = [("object", &request["object"]), ("oldObject", &request["oldObject"]), ("request", &request)];
        match rules::conditions_hold(hook.items("matchConditions"), &variables) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(why) => return apply_failure_policy(hook, &why),
        }

        let timeout = Duration::from_secs((hook.int("timeoutSeconds") as u64).min(WEBHOOK_SECONDS_MAX));
        let response = match self.call_webhook(&hook["clientConfig"], timeout, ADMISSION_REVIEW, &request).await {
            Ok(response) => response,
            Err(why) if why.is::<Simulated>() => {
                if !self.accepts_unenforced {
                    apply_failure_policy(hook, &format!("{why}; to skip the webhook, {ADVICE}"))?;
                }
                call.warn(format!("webhook {} is skipped: {why}", hook["name"]));
                return Ok(());
            }
            Err(why) => return apply_failure_policy(hook, &format!("{why:#}")),
        };

        for warning in response.texts("warnings") {
            call.warn(warning.to_owned());
        }
        if !response.is("allowed") {
            return Err(denial(hook, &response["status"]));
        }

        let may_patch = phase == Phase::Mutating && !new.is_null() && !has_subresource_kind(call);
        if !may_patch || !response.has("patch") {
            return Ok(());
        }
        let Some(patch) = decode_patch(&response) else {
            return apply_failure_policy(hook, "its patch is not a JSON patch in base64");
        };
        *new = self.patched_by_webhook(call, &request["object"], &patch).await?;
        Ok(())
    }

    /// Applies a webhook's patch to the object that was sent to it. Returns the result in the call's version, with
    /// defaults.
    async fn patched_by_webhook(&self, call: &Call, sent: &Value, patch: &Patch) -> Result<Value> {
        let mut object = patch.applied_to(&call.resource, sent.clone())?;
        self.convert(&call.resource, std::slice::from_mut(&mut object), &call.resource.api_version()).await?;

        // Ignore unknown fields that the webhook added: the client's `fieldValidation` applies only to the client's
        // input.
        let mut lenient = call.clone();
        lenient.query.set("fieldValidation", "Ignore");
        write::accept(&lenient, &mut object)?;

        mechi_model::rules::complete(&call.resource, &mut object);
        Ok(object)
    }

    /// Builds the request for a webhook, with the objects converted to a version that its rules cover. Returns `None`
    /// if the webhook does not apply.
    async fn request_for(&self, call: &Call, hook: &Value, new: &Value, old: &Value) -> Result<Option<Value>> {
        let resource = &call.resource;
        let operation = operation(call, new, old);
        let Some(covered) = self.covered_version(call, hook, operation).await? else { return Ok(None) };
        if !self.selectors_match(call, hook, new, old).await? {
            return Ok(None);
        }

        let mut objects = [new.clone(), old.clone()];
        let (group, kind, name) = if has_subresource_kind(call) {
            let group = new.text("apiVersion").split_once('/').map_or("", |(group, _)| group);
            (group, new.text("kind"), &*call.name)
        } else {
            self.convert(resource, &mut objects, &covered.api_version()).await?;
            (&*resource.group, &*resource.kind, new_or_else_old(new, old).name())
        };

        let kind_in = |version: &str| json!({"group": group, "version": version, "kind": kind});
        let resource_in =
            |version: &str| json!({"group": resource.group, "version": version, "resource": resource.plural});
        Ok(Some(json!({
            "kind": kind_in(&covered.version),
            "resource": resource_in(&covered.version),
            "subResource": call.subresource,
            "requestKind": kind_in(&resource.version),
            "requestResource": resource_in(&resource.version),
            "name": name,
            "namespace": call.namespace,
            "operation": operation,
            "userInfo": call.user.to_json(),
            "object": objects[0],
            "oldObject": objects[1],
            "dryRun": call.is_dry_run(),
        })))
    }

    /// Returns a version of the call's resource that the webhook's rules cover, preferring the call's own version.
    async fn covered_version(&self, call: &Call, hook: &Value, operation: &str) -> Result<Option<Arc<Resource>>> {
        let mut candidates = vec![call.resource.clone()];
        if hook["matchPolicy"] == "Equivalent" {
            candidates.extend(self.versions(&call.resource.qualified()).await?);
        }

        let is_covered = |version: &str| hook.items("rules").iter().any(|rule| covers(rule, call, operation, version));
        Ok(candidates.into_iter().find(|candidate| is_covered(&candidate.version)))
    }

    /// Whether a webhook selects the old or the new object, and the object's namespace if it has one.
    async fn selectors_match(&self, call: &Call, hook: &Value, new: &Value, old: &Value) -> Result<bool> {
        let namespace = if call.resource.is_namespaced {
            let stored = self.read(&resources::named("namespaces"), "", &call.namespace).await?;
            stored.map(|stored| stored.object)
        } else if call.resource.builtin_kind() == "Namespace" {
            Some(new_or_else_old(new, old).clone())
        } else {
            None
        };

        let selects_object = |object: &Value| !object.is_null() && selector::selects(&hook["objectSelector"], object);
        let selects_namespace =
            namespace.is_none_or(|namespace| selector::selects(&hook["namespaceSelector"], &namespace));
        Ok((selects_object(new) || selects_object(old)) && selects_namespace)
    }
}

fn new_or_else_old<'a>(new: &'a Value, old: &'a Value) -> &'a Value {
    if new.is_null() { old } else { new }
}

fn operation(call: &Call, new: &Value, old: &Value) -> &'static str {
    if is_for_kubelet(call) || is_proxied(call) {
        "CONNECT"
    } else if old.is_null() {
        "CREATE"
    } else if new.is_null() {
        "DELETE"
    } else {
        "UPDATE"
    }
}

/// Whether the call's object has a different kind than its resource, such as an `Eviction` for `pods`.
fn has_subresource_kind(call: &Call) -> bool {
    is_for_kubelet(call) || is_proxied(call) || call.subresource == "eviction"
}

/// Whether a rule of a webhook applies to a call, in this version of its resource.
fn covers(rule: &Value, call: &Call, operation: &str, version: &str) -> bool {
    let scope = if call.resource.is_namespaced { "Namespaced" } else { "Cluster" };

    lists(rule, "operations", operation)
        && lists(rule, "apiGroups", &call.resource.group)
        && lists(rule, "apiVersions", version)
        && lists_resource(rule, &call.resource, &call.subresource)
        && stands_for(rule.text("scope"), scope)
}

/// Whether a list in a rule has a value, or a wildcard.
pub(crate) fn lists(rule: &Value, field: &str, value: &str) -> bool {
    rule.items(field).iter().any(|listed| listed == "*" || listed == value)
}

/// Whether a rule lists a resource's subresource, which is empty for the resource itself.
pub(crate) fn lists_resource(rule: &Value, resource: &Resource, subresource: &str) -> bool {
    rule.items("resources").iter().filter_map(Value::as_str).any(|listed| {
        let (listed_plural, listed_subresource) = listed.split_once('/').unwrap_or((listed, ""));
        stands_for(listed_plural, &resource.plural) && stands_for(listed_subresource, subresource)
    })
}

fn stands_for(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

/// Fails the write because a webhook has failed, unless the webhook's policy is to ignore that.
fn apply_failure_policy(hook: &Value, why: &str) -> Result<()> {
    match hook.text("failurePolicy") {
        "Ignore" => Ok(()),
        _ => Err(Status::internal(format!("failed calling webhook {}: {why}", hook["name"]))),
    }
}

fn decode_patch(response: &Value) -> Option<Patch> {
    let json = BASE64_STANDARD.decode(response.text("patch")).ok()?;
    serde_json::from_slice(&json).ok().map(Patch::Json)
}

/// Returns the error for a write that a webhook has denied with this `status`.
fn denial(hook: &Value, status: &Value) -> Status {
    let explanation = match (status.text("message"), status.text("reason")) {
        ("", "") => " without explanation".to_owned(),
        ("", reason) => format!(": {reason}"),
        (message, _) => format!(": {message}"),
    };
    let message = format!("admission webhook {} denied the request{explanation}", hook["name"]);

    let code = u16::try_from(status.int("code")).ok().filter(|code| (400..600).contains(code)).unwrap_or(400);
    Status { details: status["details"].clone(), ..Status::new(code, status.text("reason"), message) }
}
