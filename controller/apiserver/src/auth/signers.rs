//! Who requests, approves and signs a certificate.

use super::MASTERS;
use super::rules::Access;
use crate::call::Call;
use crate::{ApiServer, certificates, clock};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mechi_model::json::Json;
use mechi_model::objects::FieldError;
use mechi_model::objects::status::{Result, Status};
use serde_json::{Value, json};

impl ApiServer {
    /// Records who creates a CertificateSigningRequest, checks who changes it, and signs it with its approval.
    pub(crate) async fn prepare_signing_request(
        &self,
        call: &Call,
        new: &mut Value,
        old: Option<&Value>,
    ) -> Result<()> {
        let Some(old) = old else {
            let is_master = |request: certificates::Request| request.groups.iter().any(|group| group == MASTERS);
            if new.text("spec.signerName") == certificates::CLIENT
                && certificates::Request::of(new).is_ok_and(is_master)
            {
                let why = format!("use of {} signer with {MASTERS} group is not allowed", certificates::CLIENT);
                return Err(Status::forbidden(&call.resource, new.name(), &why));
            }
            // Approvers trust these fields.
            let user = call.user.to_json();
            for field in ["username", "uid", "groups", "extra"] {
                new.set(&format!("spec.{field}"), user[field].clone());
            }
            return Ok(());
        };
        new.copy("spec", old);
        let verb = match &*call.subresource {
            "approval" => "approve",
            "status" if new["status"] != old["status"] => {
                check_verdicts(call, new, old)?;
                "sign"
            }
            _ => return Ok(()),
        };
        let signer = old.text("spec.signerName");
        let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
        for name in [signer, &domain] {
            let access = Access { verb, group: &call.resource.group, resource: "signers", name, ..Default::default() };
            if self.decide(&call.user, &access).await?.is_allowed {
                // A dry run would hand out a certificate of which no record remains.
                if verb == "approve" && self.has_controllers && !call.is_dry_run() {
                    self.sign_request(new);
                }
                return Ok(());
            }
        }
        let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
        Err(Status::forbidden(&call.resource, &call.name, &why))
    }

    /// Gives an approved request to a built-in signer its certificate, or the condition `Failed`.
    fn sign_request(&self, request: &mut Value) {
        let is_open = request.condition("Approved")["status"] == "True"
            && ["Denied", "Failed"].iter().all(|verdict| request.condition(verdict).is_null())
            && !request.has("status.certificate");
        if !is_open || !certificates::SIGNERS.contains(&request.text("spec.signerName")) {
            return;
        }
        match certificates::issue(&self.shared_keys, request, clock::of_machine()) {
            Ok(pem) => request.set("status.certificate", BASE64_STANDARD.encode(pem)),
            Err(why) => {
                let now = clock::now().to_string();
                let failed = json!({
                    "type": "Failed", "status": "True", "reason": "SignerValidationFailure",
                    "message": format!("{why:#}"), "lastUpdateTime": now, "lastTransitionTime": now,
                });
                request.push("status.conditions", failed);
            }
        }
    }
}

/// Keeps a signer from approving or denying through the subresource `status`.
fn check_verdicts(call: &Call, new: &Value, old: &Value) -> Result<()> {
    for verdict in ["Approved", "Denied"] {
        let [new, old] = [new, old].map(|request| {
            request.items("status.conditions").iter().filter(|one| one["type"] == verdict).collect::<Vec<_>>()
        });
        let change = match new.len().cmp(&old.len()) {
            _ if new == old => continue,
            std::cmp::Ordering::Greater => "add",
            std::cmp::Ordering::Less => "remove",
            std::cmp::Ordering::Equal => "modify",
        };
        let detail = format!("updates may not {change} a condition of type {verdict:?}");
        return Err(Status::invalid(
            &call.resource,
            &call.name,
            &[FieldError::forbidden("status.conditions", &detail)],
        ));
    }
    Ok(())
}
