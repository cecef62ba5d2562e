//! Answers questions about users and permissions, and makes tokens for service accounts.

use super::rbac::Access;
use super::{SERVICE_ACCOUNT, User};
use crate::apiserver::call::Call;
use crate::apiserver::clock;
use crate::apiserver::{ApiServer, write};
use crate::json::Json;
use crate::objects::status::{Result, Status};
use crate::types::time::Time;
use serde_json::{Value, json};

/// How long a service account's token lasts, unless the request says otherwise.
const TOKEN_SECONDS: i64 = 3_600;

impl ApiServer {
    /// Returns a review with the answer as its status.
    pub(crate) async fn review(&self, call: &Call, mut review: Value) -> Result<Value> {
        write::accept(call, &mut review)?;
        let spec = &review["spec"];
        let status = match &*call.resource.kind {
            "SelfSubjectReview" => json!({"userInfo": call.user.to_json()}),
            "TokenReview" => match self.user_of_token(spec.text("token")).await {
                Some(user) => json!({"authenticated": true, "user": user.to_json()}),
                None => json!({"error": "invalid bearer token"}),
            },
            "SelfSubjectRulesReview" => {
                let rules = self.rules(&call.user, spec.text("namespace")).await?;
                let (paths, resources): (Vec<_>, Vec<_>) =
                    rules.into_iter().partition(|rule| rule.has("nonResourceURLs"));
                json!({"resourceRules": resources, "nonResourceRules": paths})
            }
            "SelfSubjectAccessReview" => self.decide(&call.user, spec).await?,
            "SubjectAccessReview" => self.decide(&User::new(spec.text("user"), &spec.texts("groups")), spec).await?,
            _ => return Err(Status::no_such_path()),
        };
        review.set("status", status);
        crate::objects::complete(&call.resource, &mut review);
        Ok(review)
    }

    async fn decide(&self, user: &User, spec: &Value) -> Result<Value> {
        let asked = spec.get("resourceAttributes").unwrap_or(&spec["nonResourceAttributes"]);
        let [verb, group, resource, subresource, namespace, name, path] =
            ["verb", "group", "resource", "subresource", "namespace", "name", "path"].map(|field| asked.text(field));
        let access = Access { verb, group, resource, subresource, namespace, name, path };
        Ok(json!({"allowed": self.rules(user, namespace).await?.iter().any(|rule| access.is_allowed_by(rule))}))
    }

    /// Answers a `TokenRequest`. The token ends early if its account is deleted.
    pub(crate) async fn request_token(&self, call: &Call, mut request: Value) -> Result<Value> {
        let uid = self.get(call).await?.object.at("metadata.uid").clone();
        request.fill("spec.expirationSeconds", TOKEN_SECONDS);
        let expires = clock::now().0.saturating_add(request.int("spec.expirationSeconds"));
        let token = self.sign(
            &json!({"sub": format!("{SERVICE_ACCOUNT}{}:{}", call.namespace, call.name), "uid": uid, "exp": expires}),
        );
        request.set("status", json!({"token": token, "expirationTimestamp": Time(expires).to_string()}));
        Ok(request)
    }
}
