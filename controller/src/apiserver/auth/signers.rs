//! Who requests, approves and signs a certificate.

use super::rules::Access;
use crate::apiserver::ApiServer;
use crate::apiserver::call::Call;
use crate::json::Json;
use crate::objects::FieldError;
use crate::objects::status::{Result, Status};
use serde_json::Value;

impl ApiServer {
    /// Records who creates a CertificateSigningRequest, and checks who changes it.
    pub(crate) async fn prepare_signing_request(
        &self,
        call: &Call,
        new: &mut Value,
        old: Option<&Value>,
    ) -> Result<()> {
        let Some(old) = old else {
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
                return Ok(());
            }
        }
        let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
        Err(Status::forbidden(&call.resource, &call.name, &why))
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
