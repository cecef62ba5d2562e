//! Who sends a request: the owner of a token or of a client certificate.
//!
//! In reading order: users and tokens here, `rbac` (what a user may do), `reviews` (questions about both).

pub(crate) mod rbac;
mod reviews;

use super::ApiServer;
use crate::apiserver::clock;
use crate::json::Json;
use crate::objects::resources;
use crate::objects::status::{Result, Status};
use axum::http::HeaderMap;
use serde_json::{Value, json};

/// The group that may do everything.
const MASTERS: &str = "system:masters";

const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

#[derive(Clone, Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
    /// The name in the credentials. It differs from `name` under impersonation.
    pub(crate) login: String,
}

impl User {
    pub(crate) fn new(name: &str, groups: &[&str]) -> Self {
        let mut groups: Vec<String> = groups.iter().map(|&group| group.to_owned()).collect();
        if let Some((namespace, _)) = service_account(name) {
            groups.extend(["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]);
        }
        groups.push("system:authenticated".to_owned());
        Self { name: name.to_owned(), groups, login: name.to_owned() }
    }

    pub(crate) fn administrator(name: &str) -> Self {
        Self::new(name, &[MASTERS])
    }

    /// The user of a verified certificate: its common name, in the groups that are its organizations.
    pub(crate) fn of_certificate(der: &[u8]) -> Option<Self> {
        let certificate = mechi_pki::Certificate::parse(der).ok().filter(|one| !one.common_name.is_empty())?;
        let groups: Vec<&str> = certificate.organizations.iter().map(String::as_str).collect();
        Some(Self::new(&certificate.common_name, &groups))
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({"username": self.name, "groups": self.groups})
    }
}

/// The namespace and the name of a service account's user.
fn service_account(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix(SERVICE_ACCOUNT)?.split_once(':')
}

impl ApiServer {
    /// A token that is valid until the server stops, and may do everything.
    pub fn administrator_token(&self, name: &str) -> String {
        self.sign(&json!({"sub": name, "groups": [MASTERS]}))
    }

    /// Makes a JSON Web Token. The key is drawn at each start.
    fn sign(&self, claims: &Value) -> String {
        self.token_keys.sign(claims).expect("a shared secret signs")
    }

    async fn user_of_token(&self, token: &str) -> Option<User> {
        let claims: Value = serde_json::from_slice(&self.token_keys.verify(token)?).ok()?;
        if let Some((namespace, name)) = service_account(claims.text("sub")) {
            let account = self.read(&resources::named("serviceaccounts"), namespace, name).await.ok()??.object;
            if *account.at("metadata.uid") != claims["uid"] || claims.int("exp") <= clock::now().0 {
                return None;
            }
        }
        Some(User::new(claims.text("sub"), &claims.texts("groups")))
    }

    /// The user of a request. `certified` is the user of the connection's client certificate.
    pub(crate) async fn authenticate(&self, headers: &HeaderMap, certified: Option<User>) -> Result<User> {
        let all = |name| headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).collect::<Vec<_>>();
        let user = match (certified, all("authorization").first().and_then(|value| value.split_once(' '))) {
            (None, Some((scheme, token))) if scheme.eq_ignore_ascii_case("bearer") => self.user_of_token(token).await,
            (certified, _) => certified,
        };
        let user = user.ok_or_else(|| Status::new(401, "Unauthorized", "Unauthorized"))?;
        let Some(name) = all("impersonate-user").pop() else { return Ok(user) };
        let groups = all("impersonate-group");
        let account = service_account(name).map(|(namespace, name)| ("serviceaccounts", namespace, name));
        let of_groups = groups.iter().map(|group| ("groups", "", *group));
        for (resource, namespace, name) in of_groups.chain([account.unwrap_or(("users", "", name))]).collect::<Vec<_>>()
        {
            let access = rbac::Access { verb: "impersonate", resource, namespace, name, ..Default::default() };
            self.authorize(&user, &access).await?;
        }
        Ok(User { login: user.login, ..User::new(name, &groups) })
    }
}
