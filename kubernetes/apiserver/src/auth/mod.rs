//! Authentication and authorization.
//!
//! This file finds the user of a request: the owner of a token or of a client certificate, or the user whom that owner
//! impersonates. The other modules, in reading order:
//!
//! | module | job |
//! | --- | --- |
//! | `tokens` | makes and verifies tokens |
//! | `rules` | what a rule allows |
//! | `rbac` | which rules a user has |
//! | `aggregation`, `default_roles` | roles that select other roles; the roles that every cluster has |
//! | `escalation` | who may grant what |
//! | `nodes`, `restriction`, `references` | what a kubelet may read and write |
//! | `signers` | who may approve and sign certificates |
//! | `reviews` | answers questions about users and permissions |

mod tokens;
pub(crate) mod rules;
pub(crate) mod rbac;
mod aggregation;
mod default_roles;
mod escalation;
mod nodes;
mod restriction;
mod references;
mod signers;
mod reviews;

use super::ApiServer;
use super::limits::IMPERSONATION_HEADERS_MAX;
use crate::storage::{LATEST, parse_object};
use axum::http::HeaderMap;
use mechi_model::json::Json;
use mechi_model::kv::KeyValue;
use mechi_model::rules::names;
use mechi_model::rules::status::{Result, Status};
use percent_encoding::percent_decode_str;
use rules::Access;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tokens::Verdict;

/// The group that may do everything, whatever the roles say.
const MASTERS: &str = "system:masters";

const AUTHENTICATED: &str = "system:authenticated";
const UNAUTHENTICATED: &str = "system:unauthenticated";
const ANONYMOUS: &str = "system:anonymous";

/// The prefix of a service account's user name. `NAMESPACE:NAME` follows it.
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

#[derive(Clone, Debug, Default)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
    /// The name in the credentials. It differs from `name` under impersonation.
    pub(crate) login: String,
    uid: String,
    extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// A user in exactly these groups.
    fn exact(name: &str, groups: &[impl AsRef<str>]) -> Self {
        let groups = groups.iter().map(|group| group.as_ref().to_owned()).collect();
        Self { name: name.to_owned(), groups, login: name.to_owned(), ..Self::default() }
    }

    /// A user in the given groups, plus `system:authenticated` (or `system:unauthenticated` for the anonymous user).
    fn new(name: &str, groups: &[impl AsRef<str>]) -> Self {
        let mut user = Self::exact(name, groups);
        let group = if name == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED };
        if !user.is_in(group) && !user.is_in(UNAUTHENTICATED) {
            user.groups.push(group.to_owned());
        }
        user
    }

    fn of_service_account(namespace: &str, name: &str) -> Self {
        let groups = ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
        Self::new(&format!("{SERVICE_ACCOUNT}{namespace}:{name}"), &groups)
    }

    pub(crate) fn administrator(name: &str) -> Self {
        Self::new(name, &[MASTERS])
    }

    /// The user of a verified certificate. The common name is the user name, and the organizations are the groups.
    pub(crate) fn of_certificate(der: &[u8]) -> Option<Self> {
        let certificate = mechi_pki::Certificate::parse(der).ok()?;
        if certificate.common_name.is_empty() {
            return None;
        }
        Some(Self::new(&certificate.common_name, &certificate.organizations))
    }

    /// Returns the name of the user's node, if the user is a kubelet.
    pub(crate) fn node(&self) -> Option<&str> {
        self.name.strip_prefix("system:node:").filter(|name| !name.is_empty() && self.is_in("system:nodes"))
    }

    fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }

    /// The user as Kubernetes' `UserInfo`.
    pub(crate) fn to_json(&self) -> Value {
        let mut user = json!({"username": self.name, "groups": self.groups});
        if !self.uid.is_empty() {
            user.set("uid", &*self.uid);
        }
        if !self.extra.is_empty() {
            user.set("extra", json!(self.extra));
        }
        user
    }
}

/// Returns the namespace and the name in a service account's user name, if both are valid.
fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(SERVICE_ACCOUNT)?.split_once(':')?;

    let mut errors = Vec::new();
    names::label("", namespace, &mut errors);
    names::subdomain("", name, &mut errors);
    errors.is_empty().then_some((namespace, name))
}

impl ApiServer {
    /// Finds the user of a request. `certificate_user` is the user of the connection's client certificate, and takes
    /// precedence over a token.
    pub(crate) async fn authenticate(&self, headers: &HeaderMap, certificate_user: Option<User>) -> Result<User> {
        let unauthorized = || Status::new(401, "Unauthorized", "Unauthorized");
        let user = match (certificate_user, bearer_token(headers)) {
            (Some(user), _) => user,
            (None, Some(token)) => match self.verify(token, &[]).await? {
                Verdict::Valid { user, .. } => user,
                Verdict::Invalid { .. } => return Err(unauthorized()),
            },
            (None, None) => return Err(unauthorized()),
        };

        match impersonated(headers)? {
            Some(wanted) => self.impersonate(user, wanted).await,
            None => Ok(user),
        }
    }

    /// Checks that `user` may impersonate every attribute of `wanted`. Returns `wanted` with its implied groups added.
    async fn impersonate(&self, user: User, wanted: User) -> Result<User> {
        for access in needed_to_impersonate(&wanted) {
            self.authorize(&user, &access).await?;
        }

        let groups = match service_account(&wanted.name) {
            Some((namespace, name)) if wanted.groups.is_empty() => User::of_service_account(namespace, name).groups,
            _ => User::new(&wanted.name, &wanted.groups).groups,
        };
        Ok(User { groups, login: user.login, ..wanted })
    }

    /// Reads the current stored form of an object that an authorization decision depends on.
    async fn read_for_decision(&self, key: &str) -> Result<Option<Value>> {
        let item = self.read_key(key, LATEST).await.map_err(undecided)?;
        item.as_ref().map(parse_object).transpose()
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get("authorization")?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token)
}

/// Returns the permissions that an impersonation needs: one for the name, and one for each other attribute.
fn needed_to_impersonate(wanted: &User) -> Vec<Access<'_>> {
    let in_core_group = Access { verb: "impersonate", ..Default::default() };
    let in_authentication_group = Access { group: "authentication.k8s.io", ..in_core_group };

    let mut needed = vec![match service_account(&wanted.name) {
        Some((namespace, name)) => Access { resource: "serviceaccounts", namespace, name, ..in_core_group },
        None => Access { resource: "users", name: &wanted.name, ..in_core_group },
    }];
    for group in &wanted.groups {
        needed.push(Access { resource: "groups", name: group, ..in_core_group });
    }
    for (key, values) in &wanted.extra {
        for value in values {
            needed.push(Access { resource: "userextras", subresource: key, name: value, ..in_authentication_group });
        }
    }
    if !wanted.uid.is_empty() {
        needed.push(Access { resource: "uids", name: &wanted.uid, ..in_authentication_group });
    }
    needed
}

/// The user in the headers of an impersonation, if there are any.
fn impersonated(headers: &HeaderMap) -> Result<Option<User>> {
    let mut user = User::default();
    let attributes =
        headers.iter().filter_map(|(name, value)| Some((name.as_str().strip_prefix("impersonate-")?, value)));

    for (count, (name, value)) in attributes.enumerate() {
        if count == IMPERSONATION_HEADERS_MAX {
            return Err(Status::bad_request(format!("an impersonation may have {count} headers at most")));
        }
        let Ok(value) = String::from_utf8(value.as_bytes().to_vec()) else {
            return Err(Status::bad_request(format!("the header impersonate-{name} is not UTF-8")));
        };

        if let Some(key) = name.strip_prefix("extra-") {
            let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
            user.extra.entry(key).or_default().push(value);
            continue;
        }
        match name {
            "user" if user.name.is_empty() => user.name = value,
            "uid" if user.uid.is_empty() => user.uid = value,
            "group" => user.groups.push(value),
            _ => {}
        }
    }

    if !user.name.is_empty() {
        return Ok(Some(user));
    }
    let has_attributes = !user.groups.is_empty() || !user.uid.is_empty() || !user.extra.is_empty();
    if has_attributes {
        return Err(Status::bad_request("requested groups, a uid or extras without impersonating a user"));
    }
    Ok(None)
}

/// Turns a failed read of the store into a 5xx status, so that the client does not mistake the failure for a rejection
/// of its credentials or permissions.
fn undecided(status: Status) -> Status {
    if status.code >= 500 { status } else { Status::new(503, "ServiceUnavailable", status.message) }
}

/// Strings that an object's JSON must contain. Searching the text for them is much cheaper than parsing it.
struct Prefilter {
    /// Each string as JSON writes it, with its quotes.
    literals: Vec<String>,
}

impl Prefilter {
    fn of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self { literals: texts.into_iter().map(|text| json!(text).to_string()).collect() }
    }

    fn matches(&self, item: &KeyValue) -> bool {
        let Ok(stored) = str::from_utf8(&item.value) else { return false };
        self.literals.iter().all(|literal| stored.contains(literal.as_str()))
    }
}
