//! Role-based access control. [`ApiServer::authorize`] is called for every request.
//!
//! Every decision is based on the current contents of the store. The server remembers which binding last allowed a user
//! to make a given access, so a repeated request usually reads only that binding and its role. All other requests scan
//! every binding, and parse the bindings whose text mentions the user.

use super::rules::Access;
use super::{MASTERS, Prefilter, SERVICE_ACCOUNT, User, undecided};
use crate::ApiServer;
use crate::call::Call;
use crate::limits::BINDING_HINTS_MAX;
use crate::storage::parse_object;
use mechi_model::json::Json;
use mechi_model::rules::resources::{self, RBAC, Resource};
use mechi_model::rules::status::{Result, Status};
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
    /// Names the binding that allows the access, or says why the access is refused. May be empty.
    pub(super) reason: String,
}

impl Decision {
    pub(super) fn allowed(reason: String) -> Self {
        Self { is_allowed: true, reason }
    }

    pub(super) fn refused(reason: String) -> Self {
        Self { is_allowed: false, reason }
    }
}

/// The rules that a user holds in a namespace.
#[derive(Default)]
pub(super) struct Held {
    pub(super) rules: Vec<Value>,
    /// A message for each bound role that does not exist.
    pub(super) errors: Vec<String>,
}

impl ApiServer {
    /// Fails with 403 unless the user has the permission.
    pub(crate) async fn authorize(&self, user: &User, access: &Access<'_>) -> Result<()> {
        let decision = self.decide(user, access).await?;
        if decision.is_allowed { Ok(()) } else { Err(refusal(user, access, &decision.reason)) }
    }

    /// Checks the permission `create`, which a server-side apply needs if its object is missing.
    pub(crate) async fn authorize_creation(&self, call: &Call) -> Result<()> {
        self.authorize(&call.user, &access_of(call, "create")).await
    }

    /// Decides by the group [`MASTERS`], then by the Node authorizer, and then by the user's bindings.
    pub(crate) async fn decide(&self, user: &User, access: &Access<'_>) -> Result<Decision> {
        if user.is_in(MASTERS) {
            return Ok(Decision::allowed(String::new()));
        }

        let node_decision = match user.node() {
            Some(node) => self.decide_for_node(node, access).await?,
            None => Decision::refused(String::new()),
        };
        if node_decision.is_allowed {
            return Ok(node_decision);
        }

        if let Some(binding) = self.hinted_binding(user, access).await? {
            return Ok(allowed_by(user, &binding));
        }

        let mut missing_roles = Vec::new();
        for scope in scopes(access.namespace) {
            for binding in self.bindings_of(user, scope).await? {
                let Some(rules) = self.bound_rules(&binding).await? else {
                    missing_roles.push(missing_role_message(&binding));
                    continue;
                };
                if access.is_allowed_by(&rules) {
                    self.binding_hints.set(self.binding_hints.key(user, access, scope), binding.name());
                    return Ok(allowed_by(user, &binding));
                }
            }
        }

        Ok(match &missing_roles[..] {
            [] => node_decision,
            [only] => Decision::refused(format!("RBAC: {only}")),
            several => Decision::refused(format!("RBAC: [{}]", several.join(", "))),
        })
    }

    /// Returns the binding that last allowed this user a similar access, if the binding also allows `access` now.
    async fn hinted_binding(&self, user: &User, access: &Access<'_>) -> Result<Option<Value>> {
        for scope in scopes(access.namespace) {
            let Some(name) = self.binding_hints.get(self.binding_hints.key(user, access, scope)) else { continue };
            let key = binding_resource(scope).key(scope, &name);
            let Some(binding) = self.read_for_decision(&key).await? else { continue };
            if matching_subject(user, &binding).is_none() {
                continue;
            }

            let rules = self.bound_rules(&binding).await?;
            if rules.is_some_and(|rules| access.is_allowed_by(&rules)) {
                return Ok(Some(binding));
            }
        }
        Ok(None)
    }

    /// Returns the rules that a user holds in a namespace. For an empty `namespace`, returns only cluster-wide rules.
    pub(super) async fn held(&self, user: &User, namespace: &str) -> Result<Held> {
        let mut held = Held::default();
        for scope in scopes(namespace) {
            for binding in self.bindings_of(user, scope).await? {
                match self.bound_rules(&binding).await? {
                    Some(rules) => held.rules.extend(rules),
                    None => held.errors.push(missing_role_message(&binding)),
                }
            }
        }
        Ok(held)
    }

    /// Returns a user's bindings in `scope`, which is a namespace, or empty for ClusterRoleBindings. If several
    /// bindings refer to the same role, only the first is returned.
    async fn bindings_of(&self, user: &User, scope: &str) -> Result<Vec<Value>> {
        let prefilters = subject_prefilters(user);
        let items = self.read_prefix(&binding_resource(scope).prefix(scope)).await.map_err(undecided)?;

        let mut found = Vec::new();
        let mut seen_roles = HashSet::new();
        for item in items {
            if !prefilters.iter().any(|prefilter| prefilter.matches(&item)) {
                continue;
            }

            let binding = parse_object(&item)?;
            if matching_subject(user, &binding).is_some() && seen_roles.insert(binding["roleRef"].to_string()) {
                found.push(binding);
            }
        }
        Ok(found)
    }

    /// Returns the rules of a binding's role, or `None` if there is no such role.
    pub(super) async fn bound_rules(&self, binding: &Value) -> Result<Option<Vec<Value>>> {
        let Some(roles) = bound_resource(binding) else { return Ok(None) };
        let key = roles.key(binding.namespace(), binding.text("roleRef.name"));
        let Some(mut role) = self.read_for_decision(&key).await? else { return Ok(None) };

        if role.has("aggregationRule") {
            return Ok(Some(self.aggregated_rules(&role).await?));
        }
        match role["rules"].take() {
            Value::Array(rules) => Ok(Some(rules)),
            _ => Ok(Some(Vec::new())),
        }
    }
}

/// Returns a prefilter for each way that a binding can name a user: by a group, by its name, or as a service account.
fn subject_prefilters(user: &User) -> Vec<Prefilter> {
    let mut prefilters: Vec<Prefilter> = user.groups.iter().map(|group| Prefilter::of([group.as_str()])).collect();
    prefilters.push(Prefilter::of([user.name.as_str()]));

    if let Some(account) = user.name.strip_prefix(SERVICE_ACCOUNT)
        && let Some((namespace, name)) = account.split_once(':')
    {
        prefilters.push(Prefilter::of([name, namespace]));
    }
    prefilters
}

/// Looks up a resource of the RBAC API group by its plural name.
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

/// Returns the access for applying `verb` to the object of a call.
pub(crate) fn access_of<'a>(call: &'a Call, verb: &'a str) -> Access<'a> {
    let Call { resource, namespace, name, .. } = call;
    Access { verb, group: &resource.group, resource: &resource.plural, namespace, name, ..Default::default() }
}

/// Returns the scopes whose bindings apply to a namespace: the cluster scope, written as `""`, and the namespace
/// itself.
fn scopes(namespace: &str) -> impl Iterator<Item = &str> {
    let namespace_scope = (!namespace.is_empty()).then_some(namespace);
    std::iter::once("").chain(namespace_scope)
}

/// Returns the resource of the bindings in a scope.
fn binding_resource(scope: &str) -> Arc<Resource> {
    resource(if scope.is_empty() { "clusterrolebindings" } else { "rolebindings" })
}

/// Returns the first subject of a binding that matches the user.
fn matching_subject<'a>(user: &User, binding: &'a Value) -> Option<&'a Value> {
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

/// Returns the namespace of a service account subject, which defaults to the binding's namespace.
fn account_namespace<'a>(subject: &'a Value, binding: &'a Value) -> &'a str {
    match subject.text("namespace") {
        "" => binding.namespace(),
        namespace => namespace,
    }
}

fn allowed_by(user: &User, binding: &Value) -> Decision {
    let subject = matching_subject(user, binding).unwrap_or(&Value::Null);
    let subject_namespace = if subject["kind"] == "ServiceAccount" { account_namespace(subject, binding) } else { "" };

    Decision::allowed(format!(
        "RBAC: allowed by {} of {} to {}",
        describe(binding.text("kind"), binding.name(), binding.namespace()),
        describe(binding.text("roleRef.kind"), binding.text("roleRef.name"), ""),
        describe(subject.text("kind"), subject.text("name"), subject_namespace),
    ))
}

fn describe(kind: &str, name: &str, namespace: &str) -> String {
    if namespace.is_empty() {
        return format!("{kind} {name:?}");
    }
    let qualified = format!("{name}/{namespace}");
    format!("{kind} {qualified:?}")
}

fn missing_role_message(binding: &Value) -> String {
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
    let qualified = qualified.trim_end_matches('.');
    let object = if name.is_empty() { qualified.to_owned() } else { format!("{qualified} {name:?}") };
    let resource = access.full_resource();
    let place = if namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {namespace:?}")
    };

    let message =
        format!("{object} is forbidden: {cannot} resource {resource:?} in API group {group:?} {place}{reason}");
    Status::new(403, "Forbidden", message).about(group, access.resource, name)
}
