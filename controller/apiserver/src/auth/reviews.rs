//! Answers questions about users and permissions.

use super::User;
use super::rules::Access;
use crate::call::Call;
use crate::limits::REVIEW_GROUPS_MAX;
use crate::{ApiServer, write};
use mechi_model::json::Json;
use mechi_model::objects::FieldError;
use mechi_model::objects::status::{Result, Status};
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
                self.review_access(call, &User::exact(spec.text("user"), &spec.texts("groups")), &review).await?
            }
            _ => return Err(Status::no_such_path()),
        };
        review.set("status", status);
        mechi_model::objects::complete(&call.resource, &mut review);
        Ok(review)
    }

    async fn review_token(&self, spec: &Value) -> Result<Value> {
        if spec.text("token").is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        Ok(match self.verify(spec.text("token"), &spec.texts("audiences")).await? {
            Ok(token) => json!({"authenticated": true, "user": token.user.to_json(), "audiences": token.audiences}),
            Err(why) => json!({"error": why}),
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
        if let Some(error) = mistake(call, user, review) {
            return Err(Status::invalid(&call.resource, "", &[error]));
        }
        let (of_resource, of_path) = (review.at("spec.resourceAttributes"), review.at("spec.nonResourceAttributes"));
        let access = if of_path.is_null() {
            let [verb, group, resource, subresource, namespace, name] =
                ["verb", "group", "resource", "subresource", "namespace", "name"].map(|field| of_resource.text(field));
            Access { verb, group, resource, subresource, namespace, name, ..Default::default() }
        } else {
            Access { verb: of_path.text("verb"), path: Some(of_path.text("path")), ..Default::default() }
        };
        let decision = self.decide(user, &access).await?;
        Ok(json!({"allowed": decision.is_allowed, "reason": decision.reason}))
    }
}

/// What is wrong with a question about access.
fn mistake(call: &Call, user: &User, review: &Value) -> Option<FieldError> {
    let metadata = &review["metadata"];
    let is_set = |field: &&str| !metadata.text(field).is_empty() || metadata.entries(field).next().is_some();
    if ["name", "generateName", "labels", "annotations"].iter().any(is_set) {
        return Some(FieldError::invalid("metadata", metadata, "must be empty"));
    }
    let spec = &review["spec"];
    let (path, namespace) = (&spec["nonResourceAttributes"], spec.text("resourceAttributes.namespace"));
    let (field, value, detail) = match (spec.has("resourceAttributes"), !path.is_null()) {
        (true, true) => {
            ("nonResourceAttributes", path.clone(), "cannot be specified in combination with resourceAttributes")
        }
        (false, false) => {
            let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            ("resourceAttributes", Value::Null, detail)
        }
        _ if user.name.is_empty() && user.groups.is_empty() => {
            ("user", json!(""), "at least one of user or group must be specified")
        }
        _ if spec.items("groups").len() > REVIEW_GROUPS_MAX => {
            let detail = format!("must have at most {REVIEW_GROUPS_MAX} items");
            return Some(FieldError::invalid("spec.groups", user.groups.len(), &detail));
        }
        // The permission for a local review holds only for its namespace.
        _ if !call.resource.is_namespaced => return None,
        (_, true) => ("nonResourceAttributes", path.clone(), "disallowed on this kind of request"),
        _ if namespace == call.namespace => return None,
        _ => ("resourceAttributes.namespace", json!(namespace), "must match metadata.namespace"),
    };
    Some(FieldError::invalid(format!("spec.{field}"), value, detail))
}
