//! Who sends a request: the owner of a token or of a client certificate, or the user whom that owner impersonates.
//!
//! In reading order: users here, `tokens`, `rules` (what a rule allows), `rbac` (which rules a user has),
//! `aggregation`, `default_roles`, `escalation` (who may grant what), `nodes` and `restriction` (what a kubelet may
//! do) with `references`, `signers` (who may approve and sign certificates), `reviews` (questions about users and
//! permissions).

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
use axum::http::HeaderMap;
use mechi_model::json::Json;
use mechi_model::kv::KeyValue;
use mechi_model::objects::names;
use mechi_model::objects::status::{Result, Status};
use percent_encoding::percent_decode_str;
use rules::Access;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The group that may do everything, whatever the roles say.
const MASTERS: &str = "system:masters";

const AUTHENTICATED: &str = "system:authenticated";
const UNAUTHENTICATED: &str = "system:unauthenticated";
const ANONYMOUS: &str = "system:anonymous";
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

    /// A user in these groups, and in that of the authenticated or of the unauthenticated users.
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

    /// The user of a verified certificate: its common name, in the groups that are its organizations.
    pub(crate) fn of_certificate(der: &[u8]) -> Option<Self> {
        let certificate = mechi_pki::Certificate::parse(der).ok().filter(|one| !one.common_name.is_empty())?;
        Some(Self::new(&certificate.common_name, &certificate.organizations))
    }

    /// The node whose kubelet this user is.
    pub(crate) fn node(&self) -> Option<&str> {
        self.name.strip_prefix("system:node:").filter(|name| !name.is_empty() && self.is_in("system:nodes"))
    }

    fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }

    /// The user as Kubernetes' `UserInfo`.
    pub(crate) fn to_json(&self) -> Value {
        let mut user = json!({"username": self.name, "groups": self.groups});
        user.set("uid", Some(&*self.uid).filter(|uid| !uid.is_empty()));
        user.set("extra", (!self.extra.is_empty()).then(|| json!(self.extra)));
        user
    }
}

/// The namespace and the name of a service account's user.
fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(SERVICE_ACCOUNT)?.split_once(':')?;
    let mut errors = Vec::new();
    names::label("", namespace, &mut errors);
    names::subdomain("", name, &mut errors);
    errors.is_empty().then_some((namespace, name))
}

impl ApiServer {
    /// The user of a request. `certified` is the user of the connection's client certificate.
    pub(crate) async fn authenticate(&self, headers: &HeaderMap, certified: Option<User>) -> Result<User> {
        let credentials = headers.get("authorization").and_then(|value| value.to_str().ok()?.split_once(' '));
        let user = match (certified, credentials) {
            (None, Some((scheme, token))) if scheme.eq_ignore_ascii_case("bearer") => {
                self.verify(token, &[]).await?.ok().map(|verified| verified.user)
            }
            (certified, _) => certified,
        };
        let user = user.ok_or_else(|| Status::new(401, "Unauthorized", "Unauthorized"))?;
        let Some(wanted) = impersonated(headers)? else { return Ok(user) };
        self.impersonate(user, wanted).await
    }

    /// Checks that a user may take each attribute of another, and gives that one its implied groups.
    async fn impersonate(&self, user: User, wanted: User) -> Result<User> {
        let of = |group, resource, name| Access { verb: "impersonate", group, resource, name, ..Default::default() };
        let account = service_account(&wanted.name);
        let mut needed = vec![match account {
            Some((namespace, name)) => Access { namespace, ..of("", "serviceaccounts", name) },
            None => of("", "users", &wanted.name),
        }];
        needed.extend(wanted.groups.iter().map(|group| of("", "groups", group)));
        for (subresource, values) in &wanted.extra {
            let extra = Access { subresource, ..of("authentication.k8s.io", "userextras", "") };
            needed.extend(values.iter().map(|name| Access { name, ..extra }));
        }
        needed.extend((!wanted.uid.is_empty()).then(|| of("authentication.k8s.io", "uids", &wanted.uid)));
        for access in &needed {
            self.authorize(&user, access).await?;
        }
        let User { groups, .. } = match account {
            Some((namespace, name)) if wanted.groups.is_empty() => User::of_service_account(namespace, name),
            _ => User::new(&wanted.name, &wanted.groups),
        };
        Ok(User { groups, login: user.login, ..wanted })
    }

    /// Reads an object on which a decision depends, as it is stored.
    async fn evidence(&self, key: &str) -> Result<Option<Value>> {
        self.read_key(key, 0).await.map_err(undecided)?.as_ref().map(parse).transpose()
    }
}

/// The user in the headers of an impersonation, if there are any.
fn impersonated(headers: &HeaderMap) -> Result<Option<User>> {
    let mut user = User::default();
    let all = headers.iter().filter_map(|(name, value)| Some((name.as_str().strip_prefix("impersonate-")?, value)));
    for (count, (name, value)) in all.enumerate() {
        if count == IMPERSONATION_HEADERS_MAX {
            return Err(Status::bad_request(format!("an impersonation may have {count} headers at most")));
        }
        let unreadable = |_| Status::bad_request(format!("the header impersonate-{name} is not UTF-8"));
        let value = String::from_utf8(value.as_bytes().to_vec()).map_err(unreadable)?;
        match (name, name.strip_prefix("extra-")) {
            ("user", _) if user.name.is_empty() => user.name = value,
            ("uid", _) if user.uid.is_empty() => user.uid = value,
            ("group", _) => user.groups.push(value),
            (_, Some(key)) => {
                user.extra.entry(percent_decode_str(key).decode_utf8_lossy().into_owned()).or_default().push(value);
            }
            _ => {}
        }
    }
    match user.name.is_empty() {
        false => Ok(Some(user)),
        true if user.groups.is_empty() && user.uid.is_empty() && user.extra.is_empty() => Ok(None),
        true => Err(Status::bad_request("requested groups, a uid or extras without impersonating a user")),
    }
}

/// A failed read of the store. It is never the client's fault, and says nothing about its credentials or rights.
fn undecided(status: Status) -> Status {
    if status.code >= 500 { status } else { Status::new(503, "ServiceUnavailable", status.message) }
}

/// Parses a stored object, without the defaults and the conversion that a client's read needs.
fn parse(item: &KeyValue) -> Result<Value> {
    let object = serde_json::from_slice(&item.value).ok().filter(Value::is_object);
    object.ok_or_else(|| Status::internal(format!("{} holds no object", String::from_utf8_lossy(&item.key))))
}

/// Strings that an object must contain. The search for them costs much less than parsing the object.
struct Mentions(Vec<String>);

impl Mentions {
    fn of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self(texts.into_iter().map(|text| json!(text).to_string()).collect())
    }

    fn are_in(&self, item: &KeyValue) -> bool {
        str::from_utf8(&item.value).is_ok_and(|stored| self.0.iter().all(|text| stored.contains(text.as_str())))
    }
}
