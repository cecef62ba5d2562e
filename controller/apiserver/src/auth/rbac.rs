//! Which rules a user has, by roles and their bindings. [`ApiServer::authorize`] decides for every request.
//!
//! Every decision comes from what the store holds now. An allowed request usually reads only the binding that allowed
//! the last one of its sort, and that binding's role. Any other searches all bindings, and parses those that mention
//! its user.

use super::rules::Access;
use super::{MASTERS, Mentions, SERVICE_ACCOUNT, User, parse, undecided};
use crate::ApiServer;
use crate::call::Call;
use crate::limits::BINDING_HINTS_MAX;
use mechi_model::json::Json;
use mechi_model::objects::resources::{self, RBAC, Resource};
use mechi_model::objects::status::{Result, Status};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, MutexGuard};

/// The names of the bindings that allowed earlier requests, by a hash of the user and the access. A hint says only
/// where to look first, so a wrong or old one costs time and nothing else.
#[derive(Default)]
pub(crate) struct Hints {
    hasher: RandomState,
    names: Mutex<HashMap<u64, String>>,
}

impl Hints {
    fn key(&self, user: &User, access: &Access<'_>, scope: &str) -> u64 {
        self.hasher.hash_one((&user.name, Access { namespace: scope, name: "", node: "", ..*access }))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, String>> {
        self.names.lock().expect("no thread panics while it has the lock")
    }

    fn get(&self, key: u64) -> Option<String> {
        self.lock().get(&key).cloned()
    }

    fn set(&self, key: u64, name: &str) {
        let mut names = self.lock();
        if names.len() >= BINDING_HINTS_MAX {
            names.clear();
        }
        names.insert(key, name.to_owned());
    }
}

/// Whether a user may do something.
pub(crate) struct Decision {
    pub(crate) is_allowed: bool,
    /// The binding that allows it, or the bound roles that do not exist; it may be empty.
    pub(super) reason: String,
}

/// All that a user may do in a namespace.
#[derive(Default)]
pub(super) struct Held {
    pub(super) rules: Vec<Value>,
    /// A message for each bound role that does not exist.
    pub(super) errors: Vec<String>,
}

impl ApiServer {
    pub(crate) async fn authorize(&self, user: &User, access: &Access<'_>) -> Result<()> {
        let decision = self.decide(user, access).await?;
        if decision.is_allowed { Ok(()) } else { Err(refusal(user, access, &decision.reason)) }
    }

    /// An apply that creates its object needs this permission, too.
    pub(crate) async fn authorize_creation(&self, call: &Call) -> Result<()> {
        self.authorize(&call.user, &access_of(call, "create")).await
    }

    pub(crate) async fn decide(&self, user: &User, access: &Access<'_>) -> Result<Decision> {
        let verdict = match user.node() {
            _ if user.is_in(MASTERS) => Ok(()),
            Some(node) => self.decide_for_node(node, access).await?,
            None => Err(String::new()),
        };
        let Err(why) = verdict else { return Ok(Decision { is_allowed: true, reason: String::new() }) };
        for scope in scopes(access.namespace) {
            if let Some(name) = self.binding_hints.get(self.binding_hints.key(user, access, scope))
                && let Some(binding) = self.evidence(&bindings(scope).key(scope, &name)).await?
                && subject(user, &binding).is_some()
                && self.bound_rules(&binding).await?.is_some_and(|rules| access.is_allowed_by(&rules))
            {
                return Ok(allowed_by(user, &binding));
            }
        }
        let mut errors = Vec::new();
        for scope in scopes(access.namespace) {
            for binding in self.bindings_of(user, scope).await? {
                match self.bound_rules(&binding).await? {
                    Some(rules) if access.is_allowed_by(&rules) => {
                        self.binding_hints.set(self.binding_hints.key(user, access, scope), binding.name());
                        return Ok(allowed_by(user, &binding));
                    }
                    Some(_) => {}
                    None => errors.push(no_role(&binding)),
                }
            }
        }
        let reason = match &errors[..] {
            [] => why,
            [error] => format!("RBAC: {error}"),
            _ => format!("RBAC: [{}]", errors.join(", ")),
        };
        Ok(Decision { is_allowed: false, reason })
    }

    /// The rules that hold for a user in a namespace; with an empty one, those that hold everywhere.
    pub(super) async fn held(&self, user: &User, namespace: &str) -> Result<Held> {
        let mut held = Held::default();
        for scope in scopes(namespace) {
            for binding in self.bindings_of(user, scope).await? {
                match self.bound_rules(&binding).await? {
                    Some(rules) => held.rules.extend(rules),
                    None => held.errors.push(no_role(&binding)),
                }
            }
        }
        Ok(held)
    }

    /// The bindings of a user in a scope, one for each role.
    async fn bindings_of(&self, user: &User, scope: &str) -> Result<Vec<Value>> {
        let mut names: Vec<_> = user.groups.iter().chain([&user.name]).map(|name| Mentions::of([&**name])).collect();
        let account = user.name.strip_prefix(SERVICE_ACCOUNT).and_then(|account| account.split_once(':'));
        names.extend(account.map(|(namespace, name)| Mentions::of([name, namespace])));
        let (mut found, mut roles) = (Vec::new(), HashSet::new());
        for item in self.read_prefix(&bindings(scope).prefix(scope)).await.map_err(undecided)? {
            if names.iter().any(|name| name.are_in(&item)) {
                let binding = parse(&item)?;
                if subject(user, &binding).is_some() && roles.insert(binding["roleRef"].to_string()) {
                    found.push(binding);
                }
            }
        }
        Ok(found)
    }

    /// The rules of a binding's role; `None` if there is no such role.
    pub(super) async fn bound_rules(&self, binding: &Value) -> Result<Option<Vec<Value>>> {
        let Some(roles) = bound_resource(binding) else { return Ok(None) };
        let key = roles.key(binding.namespace(), binding.text("roleRef.name"));
        let Some(mut role) = self.evidence(&key).await? else { return Ok(None) };
        Ok(Some(match role["rules"].take() {
            _ if role.has("aggregationRule") => self.aggregated_rules(&role).await?,
            Value::Array(rules) => rules,
            _ => Vec::new(),
        }))
    }
}

/// A resource of the group of roles and bindings.
pub(super) fn resource(plural: &str) -> Arc<Resource> {
    resources::named(&format!("{plural}.{RBAC}"))
}

/// The resource of a binding's role; `None` if the reference is invalid.
pub(super) fn bound_resource(binding: &Value) -> Option<Arc<Resource>> {
    match binding.text("roleRef.kind") {
        "ClusterRole" => Some(resource("clusterroles")),
        "Role" if !binding.namespace().is_empty() => Some(resource("roles")),
        _ => None,
    }
}

/// Another verb on the object of a call.
pub(crate) fn access_of<'a>(call: &'a Call, verb: &'a str) -> Access<'a> {
    let Call { resource, namespace, name, .. } = call;
    Access { verb, group: &resource.group, resource: &resource.plural, namespace, name, ..Default::default() }
}

/// Where the bindings for a namespace are: in the cluster, whose scope is empty, and in the namespace.
fn scopes(namespace: &str) -> impl Iterator<Item = &str> {
    ["", namespace].into_iter().take(if namespace.is_empty() { 1 } else { 2 })
}

fn bindings(scope: &str) -> Arc<Resource> {
    resource(if scope.is_empty() { "clusterrolebindings" } else { "rolebindings" })
}

/// The subject of a binding that stands for a user.
fn subject<'a>(user: &User, binding: &'a Value) -> Option<&'a Value> {
    binding.items("subjects").iter().find(|subject| match (subject.text("kind"), subject.text("name")) {
        ("User", name) => user.name == name,
        ("Group", name) => user.is_in(name),
        ("ServiceAccount", name) => match account_namespace(subject, binding) {
            "" => false,
            namespace => user.name == format!("{SERVICE_ACCOUNT}{namespace}:{name}"),
        },
        _ => false,
    })
}

fn account_namespace<'a>(subject: &'a Value, binding: &'a Value) -> &'a str {
    Some(subject.text("namespace")).filter(|own| !own.is_empty()).unwrap_or(binding.namespace())
}

fn allowed_by(user: &User, binding: &Value) -> Decision {
    let subject = subject(user, binding).unwrap_or(&Value::Null);
    let named = |kind: &str, name: &str, namespace: &str| match namespace {
        "" => format!("{kind} {name:?}"),
        _ => format!("{kind} {:?}", format!("{name}/{namespace}")),
    };
    let is_account = subject["kind"] == "ServiceAccount";
    let reason = format!(
        "RBAC: allowed by {} of {} to {}",
        named(binding.text("kind"), binding.name(), binding.namespace()),
        named(binding.text("roleRef.kind"), binding.text("roleRef.name"), ""),
        named(
            subject.text("kind"),
            subject.text("name"),
            if is_account { account_namespace(subject, binding) } else { "" }
        ),
    );
    Decision { is_allowed: true, reason }
}

fn no_role(binding: &Value) -> String {
    format!("{}.{RBAC} {:?} not found", binding.text("roleRef.kind").to_lowercase(), binding.text("roleRef.name"))
}

fn refusal(user: &User, access: &Access<'_>, reason: &str) -> Status {
    let Access { verb, group, name, namespace, .. } = access;
    let cannot = format!("User {:?} cannot {verb}", user.name);
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    if let Some(path) = access.path {
        return Status::new(403, "Forbidden", format!("forbidden: {cannot} path {path:?}{reason}"));
    }
    let qualified = format!("{}.{group}", access.resource);
    let object = if name.is_empty() { String::new() } else { format!(" {name:?}") };
    let place = if namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {namespace:?}")
    };
    let (qualified, resource) = (qualified.trim_end_matches('.'), access.full_resource());
    let message = format!(
        "{qualified}{object} is forbidden: {cannot} resource {resource:?} in API group {group:?} {place}{reason}"
    );
    Status::new(403, "Forbidden", message).about(group, access.resource, name)
}
