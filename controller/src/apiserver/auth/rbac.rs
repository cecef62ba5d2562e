//! What a user may do, by roles and their bindings. [`ApiServer::authorize`] decides for every request.

use super::{MASTERS, SERVICE_ACCOUNT, User};
use crate::apiserver::ApiServer;
use crate::apiserver::call::Call;
use crate::json::Json;
use crate::objects::resources;
use crate::objects::status::{Result, Status};
use serde_json::{Value, json};

/// What a request wants: a verb on a resource, or if `resource` is empty, on a path.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Access<'a> {
    pub(crate) verb: &'a str,
    pub(crate) group: &'a str,
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) path: &'a str,
}

impl Access<'_> {
    /// The resource as a rule names it: `pods`, or `pods/status`.
    fn full_resource(&self) -> String {
        format!("{}/{}", self.resource, self.subresource).trim_end_matches('/').to_owned()
    }

    pub(super) fn is_allowed_by(&self, rule: &Value) -> bool {
        let lists = |field, value: &str| rule.items(field).iter().any(|listed| listed == "*" || listed == value);
        if self.resource.is_empty() {
            let covers =
                |url: &&str| url.strip_suffix('*').map_or(*url == self.path, |prefix| self.path.starts_with(prefix));
            return lists("verbs", self.verb) && rule.texts("nonResourceURLs").iter().any(covers);
        }
        let names = rule.texts("resourceNames");
        lists("verbs", self.verb)
            && lists("apiGroups", self.group)
            && (lists("resources", &self.full_resource()) || lists("resources", &format!("*/{}", self.subresource)))
            && (names.is_empty() || names.contains(&self.name))
    }

    fn refusal(&self, user: &User) -> Status {
        let Self { verb, group, name, path, namespace, .. } = self;
        let cannot = format!("User {:?} cannot {verb}", user.name);
        if self.resource.is_empty() {
            return Status::new(403, "Forbidden", format!("forbidden: {cannot} path {path:?}"));
        }
        let qualified = format!("{}.{group}", self.resource);
        let object = if name.is_empty() { String::new() } else { format!(" {name:?}") };
        let place = if namespace.is_empty() {
            "at the cluster scope".to_owned()
        } else {
            format!("in the namespace {namespace:?}")
        };
        let (qualified, resource) = (qualified.trim_end_matches('.'), self.full_resource());
        let message =
            format!("{qualified}{object} is forbidden: {cannot} resource {resource:?} in API group {group:?} {place}");
        Status::new(403, "Forbidden", message).about(group, self.resource, name)
    }
}

impl ApiServer {
    pub(crate) async fn authorize(&self, user: &User, access: &Access<'_>) -> Result<()> {
        let is_allowed = self.rules(user, access.namespace).await?.iter().any(|rule| access.is_allowed_by(rule));
        if is_allowed { Ok(()) } else { Err(access.refusal(user)) }
    }

    /// An apply that creates its object needs this permission, too.
    pub(crate) async fn authorize_creation(&self, call: &Call) -> Result<()> {
        let Call { resource, namespace, name, .. } = call;
        let (group, resource) = (&resource.group, &resource.plural);
        self.authorize(&call.user, &Access { verb: "create", group, resource, namespace, name, ..Default::default() })
            .await
    }

    /// The rules that hold for a user in a namespace; with an empty one, those that hold everywhere.
    pub(super) async fn rules(&self, user: &User, namespace: &str) -> Result<Vec<Value>> {
        if user.groups.iter().any(|group| group == MASTERS) {
            return Ok(everything());
        }
        let named = |plural| resources::named(&format!("{plural}.rbac.authorization.k8s.io"));
        let mut rules = vec![
            json!({"verbs": ["get"], "nonResourceURLs": ["/api", "/api/*", "/apis", "/apis/*", "/openapi/*", "/version"]}),
            json!({"verbs": ["create"], "apiGroups": ["authentication.k8s.io"], "resources": ["selfsubjectreviews"]}),
            json!({"verbs": ["create"], "apiGroups": ["authorization.k8s.io"], "resources": ["selfsubjectaccessreviews", "selfsubjectrulesreviews"]}),
        ];
        let mut bindings = self.read_all(&named("clusterrolebindings"), "").await?;
        if !namespace.is_empty() {
            bindings.extend(self.read_all(&named("rolebindings"), namespace).await?);
        }
        for binding in bindings.iter().filter(|binding| is_subject(user, binding)) {
            let roles = named(if binding.text("roleRef.kind") == "Role" { "roles" } else { "clusterroles" });
            let role = self.read(&roles, binding.namespace(), binding.text("roleRef.name")).await?;
            rules.extend(role.iter().flat_map(|role| role.object.items("rules")).cloned());
        }
        Ok(rules)
    }
}

/// The rules of `cluster-admin`.
pub(crate) fn everything() -> Vec<Value> {
    vec![
        json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}),
        json!({"verbs": ["*"], "nonResourceURLs": ["*"]}),
    ]
}

fn is_subject(user: &User, binding: &Value) -> bool {
    binding.items("subjects").iter().any(|subject| match (subject.text("kind"), subject.text("name")) {
        ("User", name) => user.name == name,
        ("Group", name) => user.groups.iter().any(|group| group == name),
        ("ServiceAccount", name) => {
            user.name
                == format!("{SERVICE_ACCOUNT}{}:{name}", subject["namespace"].as_str().unwrap_or(binding.namespace()))
        }
        _ => false,
    })
}
