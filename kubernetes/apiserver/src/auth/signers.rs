//! Decides who may request, approve and sign a certificate.

use super::MASTERS;
use super::rules::Access;
use crate::call::Call;
use crate::{ApiServer, certificates, clock};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mechi_model::json::Json;
use mechi_model::rules::FieldError;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};
use std::cmp::Ordering;

impl ApiServer {
    /// Prepares the write of a CertificateSigningRequest. A creation records the requesting user. An update is checked
    /// against the user's permissions for the signer, and an approval also issues the certificate.
    pub(crate) async fn prepare_signing_request(
        &self,
        call: &Call,
        new: &mut Value,
        old: Option<&Value>,
    ) -> Result<()> {
        let Some(old) = old else { return prepare_new_request(call, new) };

        // No update changes what was requested.
        new.copy("spec", old);

        let signer = old.text("spec.signerName");
        match &*call.subresource {
            "approval" => {
                self.authorize_for_signer(call, "approve", signer).await?;

                // Do not sign in a dry run: the client would get a valid certificate without any record of it.
                if self.has_controllers && !call.is_dry_run() {
                    self.sign_request(new);
                }
            }
            "status" if new["status"] != old["status"] => {
                check_approval_unchanged(call, new, old)?;
                self.authorize_for_signer(call, "sign", signer).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that the user may apply `verb` to the signer, or to all signers of the signer's domain.
    async fn authorize_for_signer(&self, call: &Call, verb: &str, signer: &str) -> Result<()> {
        let whole_domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
        for name in [signer, &whole_domain] {
            let access = Access { verb, group: &call.resource.group, resource: "signers", name, ..Default::default() };
            if self.decide(&call.user, &access).await?.is_allowed {
                return Ok(());
            }
        }

        let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
        Err(Status::forbidden(&call.resource, &call.name, &why))
    }

    /// Issues the certificate if the request is approved and names a built-in signer. Adds the condition `Failed` if
    /// the signer rejects the request.
    fn sign_request(&self, request: &mut Value) {
        let is_approved = request.condition("Approved")["status"] == "True";
        let is_refused = !request.condition("Denied").is_null() || !request.condition("Failed").is_null();
        let awaits_certificate = is_approved && !is_refused && !request.has("status.certificate");
        if !awaits_certificate || !certificates::SIGNERS.contains(&request.text("spec.signerName")) {
            return;
        }

        match certificates::issue(&self.shared_keys, request, clock::of_machine()) {
            Ok(pem) => request.set("status.certificate", BASE64_STANDARD.encode(pem)),
            Err(why) => {
                let now = clock::now().to_string();
                let failed = json!({
                    "type": "Failed",
                    "status": "True",
                    "reason": "SignerValidationFailure",
                    "message": format!("{why:#}"),
                    "lastUpdateTime": now,
                    "lastTransitionTime": now,
                });
                request.push("status.conditions", failed);
            }
        }
    }
}

/// Refuses a request for an administrator's certificate, and records who asks.
fn prepare_new_request(call: &Call, new: &mut Value) -> Result<()> {
    if new.text("spec.signerName") == certificates::CLIENT
        && let Ok(request) = certificates::Request::of(new)
        && request.groups.iter().any(|group| group == MASTERS)
    {
        let why = format!("use of {} signer with {MASTERS} group is not allowed", certificates::CLIENT);
        return Err(Status::forbidden(&call.resource, new.name(), &why));
    }

    // Approvers trust these fields, so overwrite whatever the client sent.
    let user = call.user.to_json();
    for field in ["username", "uid", "groups", "extra"] {
        new.set(&format!("spec.{field}"), user[field].clone());
    }
    Ok(())
}

/// Keeps a signer from approving or denying through the subresource `status`.
fn check_approval_unchanged(call: &Call, new: &Value, old: &Value) -> Result<()> {
    for verdict in ["Approved", "Denied"] {
        let new_conditions = conditions_of_type(new, verdict);
        let old_conditions = conditions_of_type(old, verdict);
        if new_conditions == old_conditions {
            continue;
        }

        let change = match new_conditions.len().cmp(&old_conditions.len()) {
            Ordering::Greater => "add",
            Ordering::Less => "remove",
            Ordering::Equal => "modify",
        };
        let detail = format!("updates may not {change} a condition of type {verdict:?}");
        let error = FieldError::forbidden("status.conditions", &detail);
        return Err(Status::invalid(&call.resource, &call.name, &[error]));
    }
    Ok(())
}

fn conditions_of_type<'a>(request: &'a Value, r#type: &str) -> Vec<&'a Value> {
    request.items("status.conditions").iter().filter(|condition| condition["type"] == r#type).collect()
}
