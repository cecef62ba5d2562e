//! The resources that are served: built-in ones from a table, and custom ones from their definitions.

use super::schema::{Schema, builtin};
use crate::json::Json;
use crate::keys::{EVENTS, Kind, ObjectKey, ROOT};
use crate::kv::Revision;
use serde_json::Value;
use std::sync::{Arc, LazyLock};

/// The resource that defines custom resources.
pub const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// The group of roles and their bindings.
pub const RBAC: &str = "rbac.authorization.k8s.io";

/// One version of a resource.
#[derive(Debug, Default)]
pub struct Resource {
    pub group: String,
    pub version: String,
    pub plural: String,
    pub singular: String,
    pub kind: String,
    pub is_namespaced: bool,
    /// Whether this is a review, such as TokenReview: the server answers the submitted object instead of storing it.
    pub is_review: bool,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub subresources: Vec<String>,
    /// `None` for a built-in resource.
    pub custom: Option<Custom>,
}

/// Where a custom resource comes from.
#[derive(Debug)]
pub struct Custom {
    /// The CRD.
    pub definition: Arc<Value>,
    /// The revision of the CRD's last change.
    pub modified: Revision,
    /// This version's entry in the definition.
    pub version: Value,
}

// The built-in resources that controllers use, named as in the store's keys.
pub const ACCOUNTS: &str = "serviceaccounts";
pub const AUTOSCALERS: &str = "horizontalpodautoscalers.autoscaling";
pub const BUDGETS: &str = "poddisruptionbudgets.policy";
pub const CLAIMS: &str = "persistentvolumeclaims";
pub const CONFIG_MAPS: &str = "configmaps";
pub const CRON_JOBS: &str = "cronjobs.batch";
pub const DAEMON_SETS: &str = "daemonsets.apps";
pub const ENDPOINTS: &str = "endpoints";
pub const JOBS: &str = "jobs.batch";
pub const PRIORITIES: &str = "priorityclasses.scheduling.k8s.io";
pub const REVISIONS: &str = "controllerrevisions.apps";
pub const SERVICES: &str = "services";
pub const SLICES: &str = "endpointslices.discovery.k8s.io";
pub const STATEFUL_SETS: &str = "statefulsets.apps";
pub const STORAGE_CLASSES: &str = "storageclasses.storage.k8s.io";
pub const TRUST_BUNDLES: &str = "clustertrustbundles.certificates.k8s.io";
pub const VOLUMES: &str = "persistentvolumes";

/// Every served version of every built-in resource.
pub static BUILTIN: LazyLock<Vec<Arc<Resource>>> = LazyLock::new(|| {
    let lines = include_str!("resources.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| Arc::new(Resource::of_line(line).expect("a line of the table has seven words"))).collect()
});

/// The built-in resource of this name, such as `pods` or `deployments.apps`.
pub fn find_builtin(qualified: &str) -> Option<Arc<Resource>> {
    let (plural, group) = qualified.split_once('.').unwrap_or((qualified, ""));
    BUILTIN.iter().find(|resource| resource.plural == plural && resource.group == group).cloned()
}

/// Like [`find_builtin`], for a hard-coded name.
///
/// # Panics
///
/// Panics if there is no such resource.
pub fn named(qualified: &str) -> Arc<Resource> {
    find_builtin(qualified).expect("the table has the resources that the code names")
}

/// The names under which a CRD is served. They differ from the names in its spec if those conflict with another CRD.
fn accepted_names(definition: &Value) -> &Value {
    let is_accepted = !definition.text("status.acceptedNames.kind").is_empty();
    definition.at(if is_accepted { "status.acceptedNames" } else { "spec.names" })
}

impl Resource {
    /// The resource of a stored object. For a custom resource, this returns a placeholder that can only build keys,
    /// which is enough to delete the object.
    pub fn of_key(key: &ObjectKey) -> Arc<Self> {
        let plural = key.qualified();
        let is_namespaced = !key.namespace().is_empty();
        let builtin = find_builtin(&plural).filter(|builtin| builtin.is_namespaced == is_namespaced);
        builtin.unwrap_or_else(|| Arc::new(Self { plural, is_namespaced, ..Self::default() }))
    }

    /// Reads a line in the form of `resources.txt`.
    pub fn of_line(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split(' ').collect();
        let [api_version, plural, kind, scope, short_names, categories, subresources] = words.try_into().ok()?;

        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let list = |words: &str| words.split(',').filter(|word| *word != "-").map(str::to_owned).collect();
        Some(Self {
            group: group.to_owned(),
            version: version.to_owned(),
            plural: plural.to_owned(),
            singular: kind.to_lowercase(),
            kind: kind.to_owned(),
            is_namespaced: scope.starts_with("namespaced"),
            is_review: scope.ends_with("review"),
            short_names: list(short_names),
            categories: list(categories),
            subresources: list(subresources),
            custom: None,
        })
    }

    /// The resource that one entry of a CRD's `spec.versions` defines.
    pub fn of_definition(definition: &Arc<Value>, modified: Revision, version: &Value) -> Self {
        let names = accepted_names(definition);
        let list = |path| names.texts(path).into_iter().map(str::to_owned).collect();

        // The root has a kind and metadata, whether or not the schema says so.
        let mut version = version.clone();
        version.set("schema.openAPIV3Schema.x-kubernetes-embedded-resource", true);

        Self {
            group: definition.text("spec.group").to_owned(),
            version: version.text("name").to_owned(),
            plural: definition.text("spec.names.plural").to_owned(),
            singular: names.text("singular").to_owned(),
            kind: names.text("kind").to_owned(),
            is_namespaced: definition.text("spec.scope") == "Namespaced",
            is_review: false,
            short_names: list("shortNames"),
            categories: list("categories"),
            subresources: version.entries("subresources").map(|(name, _)| name.clone()).collect(),
            custom: Some(Custom { definition: definition.clone(), modified, version }),
        }
    }

    /// The value of `apiVersion` in its objects.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    /// The plural with the group, as in messages.
    pub fn qualified(&self) -> String {
        if self.group.is_empty() { self.plural.clone() } else { format!("{}.{}", self.plural, self.group) }
    }

    /// The kind of a built-in resource. Empty for a custom resource, so that it is never mistaken for a built-in kind
    /// of the same name.
    pub fn builtin_kind(&self) -> &str {
        if self.custom.is_some() { "" } else { &self.kind }
    }

    /// The value of `kind` in a list of its objects.
    pub fn list_kind(&self) -> String {
        match &self.custom {
            Some(custom) => accepted_names(&custom.definition).text("listKind").to_owned(),
            None => format!("{}List", self.kind),
        }
    }

    /// Whether it has this subresource.
    pub fn has(&self, subresource: &str) -> bool {
        self.subresources.iter().any(|name| name == subresource)
    }

    /// Whether clients can reach this version.
    pub fn is_served(&self) -> bool {
        let Some(custom) = &self.custom else { return true };
        custom.version.is("served") && custom.definition.condition("Established")["status"] != "False"
    }

    /// The `apiVersion` of its objects in the store.
    pub fn stored_version(&self) -> String {
        let Some(custom) = &self.custom else {
            return match &*self.kind {
                "Event" => "v1".to_owned(),
                "HorizontalPodAutoscaler" => named(AUTOSCALERS).api_version(),
                _ => self.api_version(),
            };
        };
        let stored = custom.definition.items("spec.versions").iter().find(|version| version.is("storage"));
        format!("{}/{}", self.group, stored.map_or(&*self.version, |version| version.text("name")))
    }

    pub fn schema(&self) -> Schema<'_> {
        match &self.custom {
            Some(custom) => Schema::new(custom.version.at("schema.openAPIV3Schema")),
            None => builtin::schema(&format!("{}.{}", self.api_version(), self.kind)),
        }
    }

    /// The schema of any version of a custom resource.
    pub fn custom_schema(&self, api_version: &str) -> Option<Schema<'_>> {
        let (_, version_name) = api_version.split_once('/')?;
        let versions = self.custom.as_ref()?.definition.items("spec.versions");
        let version = versions.iter().find(|version| version["name"] == version_name)?;
        Some(Schema::new(version.at("schema.openAPIV3Schema")))
    }

    /// The prefix of its keys in a namespace, or in all if `namespace` is empty.
    pub fn prefix(&self, namespace: &str) -> String {
        let all = match Kind::of_name(self.builtin_kind()) {
            Some(kind) => kind.prefix(),
            // Events are served in both `v1` and `events.k8s.io/v1`, but stored only once.
            None if self.builtin_kind() == "Event" => EVENTS.to_owned(),
            None => format!("{ROOT}{}/", self.qualified()),
        };
        if self.is_namespaced && !namespace.is_empty() { format!("{all}{namespace}/") } else { all }
    }

    /// The key of one of its objects in the store.
    pub fn key(&self, namespace: &str, name: &str) -> String {
        self.prefix(namespace) + name
    }
}
