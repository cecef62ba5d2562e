//! Makes and verifies tokens: those of administrators, and those of service accounts, which have Kubernetes' claims.

use super::{MASTERS, User, undecided};
use crate::call::Call;
use crate::limits::{TOKEN_LEEWAY_SECONDS, TOKEN_SECONDS_MAX, TOKEN_SECONDS_MIN};
use crate::{ApiServer, clock, write};
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::objects::resources::{self, Resource};
use mechi_model::objects::status::{Result, Status};
use mechi_model::objects::{self, FieldError};
use mechi_model::types::time::Time;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

/// The issuer of all tokens, and the audience that stands for the API itself.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The claim that names a service account, and the object to which its token is bound.
const PRIVATE: &str = "kubernetes.io";

/// How long a service account's token lasts, unless the request says otherwise.
const TOKEN_SECONDS: i64 = 3_600;

const INVALID: &str = "invalid bearer token";

/// A valid token.
pub(super) struct Verified {
    pub(super) user: User,
    /// Those of the wanted audiences for which it is valid.
    pub(super) audiences: Vec<String>,
}

impl ApiServer {
    /// A token that does not expire, and may do everything.
    pub fn administrator_token(&self, name: &str) -> String {
        self.sign(&json!({"sub": name, "groups": [MASTERS]}))
    }

    fn sign(&self, claims: &Value) -> String {
        self.token_keys.sign(claims).expect("a shared secret signs")
    }

    /// Verifies a token for one of some audiences; without any, for the API. The inner error says why it is invalid.
    ///
    /// - Errors: the store does not answer.
    pub(super) async fn verify(&self, token: &str, wanted: &[&str]) -> Result<std::result::Result<Verified, String>> {
        let claims = self.token_keys.verify(token).and_then(|claims| serde_json::from_slice::<Value>(&claims).ok());
        let Some(claims) = claims else { return Ok(Err(INVALID.to_owned())) };
        let wanted = if wanted.is_empty() { &[ISSUER] } else { wanted };
        if claims[PRIVATE].is_null() {
            let user = User::new(claims.text("sub"), &claims.texts("groups"));
            let verified = wanted.contains(&ISSUER).then(|| Verified { user, audiences: vec![ISSUER.to_owned()] });
            return Ok(verified.ok_or_else(|| INVALID.to_owned()));
        }
        let own = claims.texts("aud");
        let known: HashSet<&str> = own.iter().copied().collect();
        let audiences: Vec<_> = wanted.iter().filter(|one| known.contains(**one)).map(|&one| one.to_owned()).collect();
        let now = clock::now().0;
        let why = if audiences.is_empty() {
            let [own, wanted] = [&own[..], wanted].map(super::rules::quoted);
            format!("token audiences {own} is invalid for the target audiences {wanted}")
        } else if claims.int("exp") <= now {
            "service account token has expired".to_owned()
        } else if claims.int("nbf") > now + TOKEN_LEEWAY_SECONDS {
            "service account token is not valid yet".to_owned()
        } else if let Some(why) = self.revocation(&claims[PRIVATE], now).await? {
            why
        } else {
            return Ok(Ok(Verified { user: user_of(&claims), audiences }));
        };
        Ok(Err(format!("[{INVALID}, {why}]")))
    }

    /// Why a token has ended early: its account or its bound object was deleted or replaced.
    async fn revocation(&self, private: &Value, now: i64) -> Result<Option<String>> {
        // A pod's token names its node, and is not bound to it.
        let bound = ["pod", "secret", "node"].into_iter().find(|claim| private.has(claim));
        for claim in ["serviceaccount"].into_iter().chain(bound) {
            let (resource, claimed) = (resources::named(&format!("{claim}s")), &private[claim]);
            let found =
                self.read(&resource, private.text("namespace"), claimed.text("name")).await.map_err(undecided)?;
            let is_over = |object: &Value| {
                let deleted = object.text("metadata.deletionTimestamp").parse::<Time>();
                deleted.is_ok_and(|deleted| deleted.0 < now - TOKEN_LEEWAY_SECONDS)
            };
            let Some(object) = found.map(|found| found.object).filter(|object| !is_over(object)) else {
                return Ok(Some("service account token has been invalidated".to_owned()));
            };
            let (uid, claimed) = (object.text("metadata.uid"), claimed.text("uid"));
            if uid != claimed {
                let why = format!("{claim} UID ({uid}) does not match service account {claim} ref claim ({claimed})");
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
        super::restriction::restrict_token(call, &request, &private)?;
        let (now, id) = (clock::now(), identity::random_uid());
        let expires = Time(now.0 + request.int("spec.expirationSeconds"));
        let token = self.sign(&json!({
            "iss": ISSUER, "sub": User::of_service_account(&call.namespace, &call.name).name, "jti": id,
            "aud": request.at("spec.audiences"), "iat": now.0, "nbf": now.0, "exp": expires.0, PRIVATE: private,
        }));
        ["metadata.name", "metadata.uid"].iter().for_each(|path| request.copy(path, &account));
        request.set("metadata.creationTimestamp", now.to_string());
        request.set("status", json!({"token": token, "expirationTimestamp": expires.to_string()}));
        objects::complete(&resource, &mut request);
        Ok(request)
    }

    /// Adds the claims of a bound object.
    async fn bind_token(&self, call: &Call, wanted: &Value, private: &mut Value) -> Result<()> {
        let [api_version, kind, name, uid] = ["apiVersion", "kind", "name", "uid"].map(|field| wanted.text(field));
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        if !group.is_empty() || !matches!(kind, "Pod" | "Secret" | "Node") {
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {group}/{version}, Kind={kind}"
            )));
        }
        if name.is_empty() || name.contains(['/', '%', '\0']) {
            return Err(Status::bad_request(format!("spec.boundObjectRef.name is {name:?}, which is no valid name")));
        }
        let claim = kind.to_lowercase();
        let object = self.get(&Call::own(resources::named(&format!("{claim}s")), &call.namespace, name)).await?.object;
        if kind == "Pod" && object.at("spec.serviceAccountName").as_str().unwrap_or("default") != call.name {
            let account = format!("serviceaccount {:?}", call.name);
            let message = format!("cannot bind token for {account} to pod running with different serviceaccount name.");
            return Err(Status::bad_request(message));
        }
        if !uid.is_empty() && uid != object.text("metadata.uid") {
            let message = format!(
                "Operation cannot be fulfilled on {kind} {name:?}: the UID in the bound object reference ({uid}) does \
                 not match the UID in record. The object might have been deleted and then recreated"
            );
            return Err(Status::new(409, "Conflict", message).about("", kind, name));
        }
        private.set(&claim, reference(&object));
        if let Some(node) = object.at("spec.nodeName").as_str() {
            let found = self.read(&resources::named("nodes"), "", node).await?;
            private.set("node", found.map_or_else(|| json!({"name": node}), |found| reference(&found.object)));
        }
        Ok(())
    }
}

fn check_request(resource: &Resource, request: &Value, account: &Value) -> Result<()> {
    const SECONDS: &str = "spec.expirationSeconds";
    let (seconds, uid, own_uid) = (request.int(SECONDS), request.text("metadata.uid"), account.text("metadata.uid"));
    let error = if !["", account.name()].contains(&request.name()) {
        let detail = "must match the service account name if specified";
        FieldError::invalid("metadata.name", request.at("metadata.name"), detail)
    } else if seconds < TOKEN_SECONDS_MIN {
        FieldError::invalid(SECONDS, seconds, "may not specify a duration less than 10 minutes")
    } else if seconds > TOKEN_SECONDS_MAX {
        FieldError::invalid(SECONDS, seconds, "may not specify a duration larger than 2^32 seconds")
    } else if !["", own_uid].contains(&uid) {
        let why =
            format!("the UID in the token request ({uid}) does not match the UID of the service account ({own_uid})");
        return Err(Status::conflict(resource, account.name(), &why));
    } else {
        return Ok(());
    };
    Err(Status::invalid(resource, request.name(), &[error]))
}

fn reference(object: &Value) -> Value {
    json!({"name": object.name(), "uid": object.at("metadata.uid")})
}

/// The user of a service account's token.
fn user_of(claims: &Value) -> User {
    let private = &claims[PRIVATE];
    let mut user = User::of_service_account(private.text("namespace"), private.text("serviceaccount.name"));
    user.uid = private.text("serviceaccount.uid").to_owned();
    let bound = ["pod.name", "pod.uid", "node.name", "node.uid"];
    let bound = bound.map(|path| (path.replace('.', "-"), private.text(path).to_owned()));
    let extra = bound.into_iter().chain([("credential-id".to_owned(), format!("JTI={}", claims.text("jti")))]);
    let extra = extra.filter(|(_, value)| !value.is_empty());
    user.extra = extra.map(|(key, value)| (format!("authentication.kubernetes.io/{key}"), vec![value])).collect();
    user
}
