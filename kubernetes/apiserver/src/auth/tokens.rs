//! Issues and verifies the bearer tokens of administrators and of service accounts. Service account tokens carry the
//! same claims as in Kubernetes.
//!
//! A token is a JWT, signed with the secret that all servers of a store share. No token is stored. A service account's
//! token names the uids of its account and of its bound object, and every verification reads those objects. So deleting
//! one of them revokes the token.

use super::restriction::restrict_token;
use super::rules::quoted;
use super::{MASTERS, User, undecided};
use crate::call::Call;
use crate::limits::{TOKEN_LEEWAY_SECONDS, TOKEN_SECONDS_MAX, TOKEN_SECONDS_MIN};
use crate::{ApiServer, clock, write};
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::rules::resources::{self, Resource};
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::{self, FieldError};
use mechi_model::types::time::Time;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

/// The issuer of all tokens, and the audience that stands for the API itself.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Kubernetes' private JWT claim, which names the service account and the object to which the token is bound. Variables
/// called `private` hold its value.
const PRIVATE: &str = "kubernetes.io";

/// How long a service account's token lasts, unless the request says otherwise.
const TOKEN_SECONDS: i64 = 3_600;

const INVALID: &str = "invalid bearer token";

/// The result of verifying a token.
pub(super) enum Verdict {
    Valid {
        user: User,
        /// The wanted audiences for which the token is valid.
        audiences: Vec<String>,
    },
    Invalid {
        reason: String,
    },
}

impl Verdict {
    fn invalid() -> Self {
        Self::Invalid { reason: INVALID.to_owned() }
    }

    fn invalid_because(why: &str) -> Self {
        Self::Invalid { reason: format!("[{INVALID}, {why}]") }
    }
}

impl ApiServer {
    /// Issues a token that never expires and grants all permissions.
    pub fn administrator_token(&self, name: &str) -> String {
        self.sign(&json!({"sub": name, "groups": [MASTERS]}))
    }

    fn sign(&self, claims: &Value) -> String {
        self.token_keys.sign(claims).expect("a shared secret signs")
    }

    /// Verifies that a token is valid for at least one wanted audience. An empty `wanted` means the API itself.
    ///
    /// # Errors
    ///
    /// Fails if the store does not answer. An invalid token yields `Verdict::Invalid`, not an error.
    pub(super) async fn verify(&self, token: &str, wanted: &[&str]) -> Result<Verdict> {
        let Some(claims) = self.signed_claims(token) else { return Ok(Verdict::invalid()) };
        let wanted = if wanted.is_empty() { &[ISSUER] } else { wanted };

        if !claims[PRIVATE].is_null() {
            return self.verify_service_account(&claims, wanted).await;
        }

        // An administrator's token is valid for the API alone.
        if !wanted.contains(&ISSUER) {
            return Ok(Verdict::invalid());
        }
        let user = User::new(claims.text("sub"), &claims.texts("groups"));
        Ok(Verdict::Valid { user, audiences: vec![ISSUER.to_owned()] })
    }

    /// Returns the claims of a token whose signature is valid.
    fn signed_claims(&self, token: &str) -> Option<Value> {
        let payload = self.token_keys.verify(token)?;
        serde_json::from_slice(&payload).ok()
    }

    async fn verify_service_account(&self, claims: &Value, wanted: &[&str]) -> Result<Verdict> {
        let claimed = claims.texts("aud");
        let audiences = common_audiences(&claimed, wanted);
        if audiences.is_empty() {
            let why =
                format!("token audiences {} is invalid for the target audiences {}", quoted(&claimed), quoted(wanted));
            return Ok(Verdict::invalid_because(&why));
        }

        let now = clock::now().0;
        if claims.int("exp") <= now {
            return Ok(Verdict::invalid_because("service account token has expired"));
        }
        if claims.int("nbf") > now + TOKEN_LEEWAY_SECONDS {
            return Ok(Verdict::invalid_because("service account token is not valid yet"));
        }

        if let Some(why) = self.why_revoked(&claims[PRIVATE], now).await? {
            return Ok(Verdict::invalid_because(&why));
        }
        Ok(Verdict::Valid { user: user_of(claims), audiences })
    }

    /// Returns the reason if a token is revoked, because its account or its bound object was deleted or replaced.
    async fn why_revoked(&self, private: &Value, now: i64) -> Result<Option<String>> {
        // The token is bound only to the first of these claims that is present. A pod's token also names the pod's
        // node, but is not bound to the node.
        let bound = ["pod", "secret", "node"].into_iter().find(|claim| private.has(claim));

        for claim in ["serviceaccount"].into_iter().chain(bound) {
            let resource = resources::named(&format!("{claim}s"));
            let claimed = &private[claim];
            let stored =
                self.read(&resource, private.text("namespace"), claimed.text("name")).await.map_err(undecided)?;
            let object = match stored {
                Some(stored) if !is_deleted(&stored.object, now) => stored.object,
                _ => return Ok(Some("service account token has been invalidated".to_owned())),
            };

            let uid = object.text("metadata.uid");
            let claimed_uid = claimed.text("uid");
            if uid != claimed_uid {
                let why =
                    format!("{claim} UID ({uid}) does not match service account {claim} ref claim ({claimed_uid})");
                return Ok(Some(why));
            }
        }
        Ok(None)
    }

    /// Answers a `TokenRequest`.
    pub(crate) async fn request_token(&self, call: &Call, mut request: Value) -> Result<Value> {
        let resource = Resource::of_line("authentication.k8s.io/v1 tokenrequests TokenRequest namespaced - - -");
        let resource = Arc::new(resource.expect("the line has seven words"));
        write::accept(&Call { resource: resource.clone(), name: String::new(), ..call.clone() }, &mut request)?;

        let account = self.get(call).await?.object;
        request.fill("spec.expirationSeconds", TOKEN_SECONDS);
        check_request(&resource, &request, &account)?;
        if request.items("spec.audiences").is_empty() {
            request.set("spec.audiences", [ISSUER]);
        }

        let mut private = json!({"namespace": call.namespace, "serviceaccount": reference(&account)});
        if request.has("spec.boundObjectRef") {
            self.bind_token(call, request.at("spec.boundObjectRef"), &mut private).await?;
        }
        restrict_token(call, &request, &private)?;

        let now = clock::now();
        let expires = Time(now.0 + request.int("spec.expirationSeconds"));
        let token = self.sign(&json!({
            "iss": ISSUER,
            "sub": User::of_service_account(&call.namespace, &call.name).name,
            "jti": identity::random_uid(),
            "aud": request.at("spec.audiences"),
            "iat": now.0,
            "nbf": now.0,
            "exp": expires.0,
            PRIVATE: private,
        }));

        request.copy("metadata.name", &account);
        request.copy("metadata.uid", &account);
        request.set("metadata.creationTimestamp", now.to_string());
        request.set("status", json!({"token": token, "expirationTimestamp": expires.to_string()}));
        rules::complete(&resource, &mut request);
        Ok(request)
    }

    /// Adds the claims for the object to which a token is to be bound. `bound_ref` is the request's `boundObjectRef`.
    async fn bind_token(&self, call: &Call, bound_ref: &Value, private: &mut Value) -> Result<()> {
        check_bound_reference(bound_ref)?;

        let claim = bound_ref.text("kind").to_lowercase();
        let lookup = Call::own(resources::named(&format!("{claim}s")), &call.namespace, bound_ref.text("name"));
        let object = self.get(&lookup).await?.object;
        check_bound_object(bound_ref, &object, &call.name)?;
        private.set(&claim, reference(&object));

        if let Some(node) = object.at("spec.nodeName").as_str() {
            let node_claim = match self.read(&resources::named("nodes"), "", node).await? {
                Some(stored) => reference(&stored.object),
                None => json!({"name": node}),
            };
            private.set("node", node_claim);
        }
        Ok(())
    }
}

/// Returns the audiences that are both wanted by the caller and listed in the token.
fn common_audiences(claimed: &[&str], wanted: &[&str]) -> Vec<String> {
    let claimed: HashSet<&str> = claimed.iter().copied().collect();
    wanted.iter().copied().filter(|audience| claimed.contains(*audience)).map(str::to_owned).collect()
}

/// Whether an object's deletion timestamp has passed, by more than the leeway.
fn is_deleted(object: &Value, now: i64) -> bool {
    let deleted = object.text("metadata.deletionTimestamp").parse::<Time>();
    deleted.is_ok_and(|deleted| deleted.0 < now - TOKEN_LEEWAY_SECONDS)
}

fn check_request(resource: &Resource, request: &Value, account: &Value) -> Result<()> {
    const SECONDS: &str = "spec.expirationSeconds";
    let invalid = |error: FieldError| Status::invalid(resource, request.name(), &[error]);

    if !request.name().is_empty() && request.name() != account.name() {
        let detail = "must match the service account name if specified";
        return Err(invalid(FieldError::invalid("metadata.name", request.at("metadata.name"), detail)));
    }

    let seconds = request.int(SECONDS);
    if seconds < TOKEN_SECONDS_MIN {
        return Err(invalid(FieldError::invalid(SECONDS, seconds, "may not specify a duration less than 10 minutes")));
    }
    if seconds > TOKEN_SECONDS_MAX {
        let detail = "may not specify a duration larger than 2^32 seconds";
        return Err(invalid(FieldError::invalid(SECONDS, seconds, detail)));
    }

    let uid = request.text("metadata.uid");
    let account_uid = account.text("metadata.uid");
    if !uid.is_empty() && uid != account_uid {
        let why = format!(
            "the UID in the token request ({uid}) does not match the UID of the service account ({account_uid})"
        );
        return Err(Status::conflict(resource, account.name(), &why));
    }
    Ok(())
}

/// Checks that a `boundObjectRef` has a kind to which a token can be bound, and a valid name.
fn check_bound_reference(bound_ref: &Value) -> Result<()> {
    let api_version = bound_ref.text("apiVersion");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let kind = bound_ref.text("kind");
    if !group.is_empty() || !matches!(kind, "Pod" | "Secret" | "Node") {
        return Err(Status::bad_request(format!("cannot bind token to object of type {group}/{version}, Kind={kind}")));
    }

    let name = bound_ref.text("name");
    if name.is_empty() || name.contains(['/', '%', '\0']) {
        return Err(Status::bad_request(format!("spec.boundObjectRef.name is {name:?}, which is no valid name")));
    }
    Ok(())
}

/// Checks that `object` has the uid given in the `boundObjectRef`, if any. A pod must also run as `account`.
fn check_bound_object(bound_ref: &Value, object: &Value, account: &str) -> Result<()> {
    let kind = bound_ref.text("kind");
    if kind == "Pod" && object.at("spec.serviceAccountName").as_str().unwrap_or("default") != account {
        return Err(Status::bad_request(format!(
            "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name."
        )));
    }

    let name = bound_ref.text("name");
    let uid = bound_ref.text("uid");
    if !uid.is_empty() && uid != object.text("metadata.uid") {
        let message = format!(
            "Operation cannot be fulfilled on {kind} {name:?}: the UID in the bound object reference ({uid}) does \
             not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::new(409, "Conflict", message).about("", kind, name));
    }
    Ok(())
}

/// Returns the claim that names an object.
fn reference(object: &Value) -> Value {
    json!({"name": object.name(), "uid": object.at("metadata.uid")})
}

/// Returns the user of a service account's token.
fn user_of(claims: &Value) -> User {
    let private = &claims[PRIVATE];
    let mut user = User::of_service_account(private.text("namespace"), private.text("serviceaccount.name"));
    user.uid = private.text("serviceaccount.uid").to_owned();

    let credential_id = format!("JTI={}", claims.text("jti"));
    let extras = [
        ("pod-name", private.text("pod.name")),
        ("pod-uid", private.text("pod.uid")),
        ("node-name", private.text("node.name")),
        ("node-uid", private.text("node.uid")),
        ("credential-id", credential_id.as_str()),
    ];
    for (key, value) in extras {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
        }
    }
    user
}
