//! Serves TokenReview, SubjectAccessReview and the related kinds, with which clients ask about users and permissions.

use super::User;
use super::rules::Access;
use super::tokens::Verdict;
use crate::call::Call;
use crate::limits::REVIEW_GROUPS_MAX;
use crate::{ApiServer, write};
use mechi_model::json::Json;
use mechi_model::rules::FieldError;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};

impl ApiServer {
    /// Returns a review with the answer as its status.
    pub(crate) async fn review(&self, call: &Call, mut review: Value) -> Result<Value> {
        write::accept(call, &mut review)?;

        let spec = &review["spec"];
        let status = match &*call.resource.kind {
            "SelfSubjectReview" => json!({"userInfo": call.user.to_json()}),
            "TokenReview" => self.review_token(spec).await?,
            "SelfSubjectRulesReview" => self.review_rules(&call.user, spec.text("namespace")).await?,
            "SelfSubjectAccessReview" => self.review_access(call, &call.user, &review).await?,
            "SubjectAccessReview" | "LocalSubjectAccessReview" => {
                let user = User::exact(spec.text("user"), &spec.texts("groups"));
                self.review_access(call, &user, &review).await?
            }
            _ => return Err(Status::no_such_path()),
        };

        review.set("status", status);
        mechi_model::rules::complete(&call.resource, &mut review);
        Ok(review)
    }

    async fn review_token(&self, spec: &Value) -> Result<Value> {
        let token = spec.text("token");
        if token.is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }

        Ok(match self.verify(token, &spec.texts("audiences")).await? {
            Verdict::Valid { user, audiences } => {
                json!({"authenticated": true, "user": user.to_json(), "audiences": audiences})
            }
            Verdict::Invalid { reason } => json!({"error": reason}),
        })
    }

    async fn review_rules(&self, user: &User, namespace: &str) -> Result<Value> {
        if namespace.is_empty() {
            return Err(Status::bad_request("no namespace on request"));
        }

        let held = self.held(user, namespace).await?;
        let (paths, resources): (Vec<_>, Vec<_>) = held.rules.into_iter().partition(|rule| rule.has("nonResourceURLs"));
        Ok(json!({"resourceRules": resources, "nonResourceRules": paths, "evaluationError": held.errors.join(", ")}))
    }

    async fn review_access(&self, call: &Call, user: &User, review: &Value) -> Result<Value> {
        if let Some(error) = first_error(call, user, review) {
            return Err(Status::invalid(&call.resource, "", &[error]));
        }

        let decision = self.decide(user, &reviewed_access(&review["spec"])).await?;
        Ok(json!({"allowed": decision.is_allowed, "reason": decision.reason}))
    }
}

/// Returns the access that a review asks about.
fn reviewed_access(spec: &Value) -> Access<'_> {
    if spec.has("nonResourceAttributes") {
        let attributes = &spec["nonResourceAttributes"];
        return Access { verb: attributes.text("verb"), path: Some(attributes.text("path")), ..Default::default() };
    }

    let attributes = &spec["resourceAttributes"];
    Access {
        verb: attributes.text("verb"),
        group: attributes.text("group"),
        resource: attributes.text("resource"),
        subresource: attributes.text("subresource"),
        namespace: attributes.text("namespace"),
        name: attributes.text("name"),
        ..Default::default()
    }
}

/// Validates a review of access, and returns its first error.
fn first_error(call: &Call, user: &User, review: &Value) -> Option<FieldError> {
    let metadata = &review["metadata"];
    let is_nonempty = |field: &&str| !metadata.text(field).is_empty() || metadata.entries(field).next().is_some();
    if ["name", "generateName", "labels", "annotations"].iter().any(is_nonempty) {
        return Some(FieldError::invalid("metadata", metadata, "must be empty"));
    }

    let spec = &review["spec"];
    let path_attributes = &spec["nonResourceAttributes"];
    let is_for_path = !path_attributes.is_null();
    let is_for_resource = spec.has("resourceAttributes");
    if is_for_path && is_for_resource {
        let detail = "cannot be specified in combination with resourceAttributes";
        return Some(FieldError::invalid("spec.nonResourceAttributes", path_attributes, detail));
    }
    if !is_for_path && !is_for_resource {
        let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        return Some(FieldError::invalid("spec.resourceAttributes", Value::Null, detail));
    }

    if user.name.is_empty() && user.groups.is_empty() {
        return Some(FieldError::invalid("spec.user", json!(""), "at least one of user or group must be specified"));
    }
    if spec.items("groups").len() > REVIEW_GROUPS_MAX {
        let detail = format!("must have at most {REVIEW_GROUPS_MAX} items");
        return Some(FieldError::invalid("spec.groups", user.groups.len(), &detail));
    }

    // The caller of a LocalSubjectAccessReview is authorized for one namespace, and may not ask about anything else.
    let is_local = call.resource.is_namespaced;
    if is_local && is_for_path {
        return Some(FieldError::invalid(
            "spec.nonResourceAttributes",
            path_attributes,
            "disallowed on this kind of request",
        ));
    }
    let namespace = spec.text("resourceAttributes.namespace");
    if is_local && namespace != call.namespace {
        let detail = "must match metadata.namespace";
        return Some(FieldError::invalid("spec.resourceAttributes.namespace", json!(namespace), detail));
    }
    None
}
