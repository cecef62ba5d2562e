//! The objects of a run in a form that is equal for equivalent runs: flattened into paths with sorted values.

use super::forms::Forms;
use mechi_apiserver::faults::pattern;
use mechi_model::json::Json;
use mechi_model::keys::ROOT;
use mechi_model::rules::resources::{DEFINITIONS, ENDPOINTS, REVISIONS, SLICES};
use mechi_model::types::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};

/// Separates the keys of a path. It is a tab because keys may contain dots and slashes.
pub(super) const SEPARATOR: char = '\t';

/// Begins the hash that stands for a secret or very large value. No report shows the hash.
pub(super) const HIDDEN: &str = "(hidden)";

/// Stands between a number and the object that has this number as its resource version.
pub(super) const VERSION_OF: &str = " = resourceVersion of ";

/// Begins the generated name of the volume with a pod's token.
const TOKEN_VOLUME: &str = "kube-api-access-";

/// Fields whose value depends on the number of writes, or is chosen arbitrarily by the cluster. Only their presence is
/// compared, at any depth.
const ARBITRARY_FIELDS: [&str; 8] = [
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "healthCheckNodePort",
    "nodeName",
    "nodePort",
    "pod-template-generation",
    "resourceVersion",
    "volume.kubernetes.io/selected-node",
];

/// The sorted values at each path. The items of a list share a path, which then has several values.
pub(super) type Fields = BTreeMap<String, Vec<String>>;

/// All objects of a run, sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct State {
    pub(super) objects: Vec<Object>,
    /// The forms of each Secret's values, by the hashes that stand for them in `objects`.
    pub(super) secrets: BTreeMap<String, Forms>,
    /// Whether the objects were still changing when the run gave up waiting for them.
    pub(crate) is_unsettled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct Object {
    /// Resource, namespace and name. Several objects can share a generated name.
    pub(super) name: String,
    pub(super) fields: Fields,
    /// Sorted. Their values are in `fields`, too.
    pub(super) items: Vec<Item>,
}

/// An item of a list of maps, at any depth.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct Item {
    /// The path of its list, with which the paths of its fields begin.
    pub(super) list: String,
    pub(super) fields: Fields,
}

impl State {
    /// Takes the objects by their keys in the store, and the certificate of the run's CA.
    pub(crate) fn of(stored: BTreeMap<String, Value>, authority: &str) -> Self {
        let mut aliases = Aliases::default();
        aliases.insert(authority, "(the cluster's CA)".to_owned());
        for object in stored.values() {
            aliases.learn(object);
        }

        let mut objects = Vec::new();
        let mut secrets = BTreeMap::new();
        for (key, mut object) in stored {
            let Some((resource, _)) = key.strip_prefix(ROOT).and_then(|key| key.split_once('/')) else { continue };
            if is_bookkeeping(resource, &object) {
                continue;
            }

            let name = format!("{resource}/{}/{}", aliases.apply(object.namespace()), aliases.apply(object.name()));
            let generation = object.int("metadata.generation");
            let mut flattener = Flattener { aliases: &aliases, generation, fields: Fields::new(), items: Vec::new() };
            condense(resource, &mut object, &mut secrets);
            flattener.add("", &object);
            objects.push(flattener.finish(name));
        }

        objects.sort();
        Self { objects, secrets, is_unsettled: false }
    }
}

/// Adds values to a path, and keeps them sorted.
pub(super) fn merge(fields: &mut Fields, path: &str, values: &[String]) {
    let merged = fields.entry(path.to_owned()).or_default();
    merged.extend_from_slice(values);
    merged.sort();
}

/// Whether the values of a field in two runs mean the same.
///
/// A number that equals an object's resource version may be a copy of it, or a coincidence. Two such values therefore
/// match if either the numbers or the objects are equal.
pub(super) fn are_equivalent(first: &[String], second: &[String]) -> bool {
    let is_equivalent = |(left, right): (&String, &String)| {
        let (left_text, left_source) = left.split_once(VERSION_OF).unwrap_or((left, ""));
        let (right_text, right_source) = right.split_once(VERSION_OF).unwrap_or((right, ""));
        left_text == right_text || (!left_source.is_empty() && left_source == right_source)
    };
    first == second || (first.len() == second.len() && first.iter().zip(second).all(is_equivalent))
}

/// Whether an object is left out of the comparison, because it only records history or is derived by the cluster.
fn is_bookkeeping(resource: &str, object: &Value) -> bool {
    let is_of_api_server = object.namespace() == "default" && object.name() == "kubernetes";
    let slice_manager = object.at("metadata.labels")["endpointslice.kubernetes.io/managed-by"].as_str();
    match resource {
        "_coord" | "leases.coordination.k8s.io" | REVISIONS => true,
        "replicasets" => object.int("spec.replicas") == 0 && object.has("metadata.ownerReferences"),
        ENDPOINTS => is_of_api_server,
        SLICES => is_of_api_server || slice_manager.is_some_and(|manager| manager.ends_with("-controller.k8s.io")),
        _ => false,
    }
}

/// Removes the history of an object, and hashes its secret or very large values.
fn condense(resource: &str, object: &mut Value, secrets: &mut BTreeMap<String, Forms>) {
    object.set("metadata.managedFields", Value::Null);
    object.set("metadata.generation", Value::Null);

    match resource {
        // The rest of these statuses is the node's record of starts, restarts and heartbeats.
        "pods" => {
            object["status"] = json!({
                "phase": object.at("status.phase"),
                "ready": object.condition("Ready")["status"],
                "conditions": custom_conditions(object),
            });
        }
        "nodes" => {
            object["status"] =
                json!({"capacity": object.at("status.capacity"), "conditions": custom_conditions(object)})
        }
        "secrets" => {
            // kubectl and Helm keep copies of the data in annotations.
            for path in ["data", "metadata.annotations"] {
                for (_, value) in object.at_mut(path).and_then(Value::as_object_mut).into_iter().flatten() {
                    let original = value.take();
                    *value = hidden(&original);
                    // Times share one text, which has no hash.
                    if let (Some(hash), Some(text)) = (value.as_str().filter(|hash| *hash != HIDDEN), original.as_str())
                    {
                        secrets.entry(hash.to_owned()).or_insert_with(|| Forms::of(text));
                    }
                }
            }
        }
        ENDPOINTS => {
            if let Some(annotations) = object.at_mut("metadata.annotations").and_then(Value::as_object_mut) {
                annotations.remove("endpoints.kubernetes.io/last-change-trigger-time");
            }
        }
        DEFINITIONS => object.set("spec.versions", hidden(object.at("spec.versions"))),
        // These rules are copies from other roles, made at the next read.
        "clusterroles.rbac.authorization.k8s.io" if object.has("aggregationRule") => object.set("rules", Value::Null),
        _ if object.at("metadata.labels").get("kubernetes.io/bootstrapping").is_some() => {
            *object = json!({"rules": hidden(&object["rules"]), "subjects": hidden(&object["subjects"])});
        }
        _ => {}
    }
}

/// The conditions of a pod or a node that Kubernetes itself does not write, such as readiness gates.
fn custom_conditions(object: &Value) -> Vec<&Value> {
    const BUILT_IN: [&str; 10] = [
        "ContainersReady",
        "DiskPressure",
        "DisruptionTarget",
        "Initialized",
        "MemoryPressure",
        "NetworkUnavailable",
        "PIDPressure",
        "PodReadyToStartContainers",
        "PodScheduled",
        "Ready",
    ];
    object.items("status.conditions").iter().filter(|condition| !BUILT_IN.contains(&condition.text("type"))).collect()
}

fn hidden(value: &Value) -> Value {
    // The hash of an empty password would pass for that of a random one.
    if value.as_str().is_some_and(str::is_empty) {
        return value.clone();
    }
    if value.as_str().is_some_and(|text| text.parse::<Time>().is_ok()) {
        return HIDDEN.into();
    }
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(value.to_string());
    format!("{HIDDEN}{hash:x}").into()
}

/// The text that stands for each uid and each generated name.
#[derive(Default)]
struct Aliases {
    by_text: HashMap<String, String>,
    /// The name of an object by its resource version.
    by_version: HashMap<String, String>,
}

impl Aliases {
    fn insert(&mut self, text: &str, alias: String) {
        if !text.is_empty() {
            self.by_text.insert(text.to_owned(), alias);
        }
    }

    fn learn(&mut self, object: &Value) {
        // A generated suffix has five characters. StatefulSet pods also set `generateName`, but end with a short,
        // stable ordinal.
        let prefix = object.text("metadata.generateName");
        if !prefix.is_empty() && object.name().strip_prefix(prefix).is_none_or(|suffix| suffix.len() >= 5) {
            self.insert(object.name(), format!("{}*", without_uuids(prefix)));
        }

        // The alias may become part of a name, where `--ignore` allows no space.
        let name = without_uuids(self.get(object.name()));
        self.insert(object.text("metadata.uid"), format!("(uid:{name})"));
        if let Some(version) = object.at("metadata.resourceVersion").as_str() {
            self.by_version.insert(version.to_owned(), name);
        }
    }

    fn get<'a>(&'a self, text: &'a str) -> &'a str {
        self.by_text.get(text).map_or(text, String::as_str)
    }

    /// Replaces the times, addresses, uids and generated names in a text.
    fn apply(&self, text: &str) -> String {
        if let Some(alias) = self.by_text.get(text) {
            return alias.clone();
        }
        if text.starts_with(TOKEN_VOLUME) {
            return format!("{TOKEN_VOLUME}*");
        }

        replace_parts(text, "-.:+", |part| {
            if part.parse::<Time>().is_ok() {
                "(a time)".to_owned()
            } else if part.parse::<IpAddr>().is_ok() {
                "(an address)".to_owned()
            } else if let Ok(address) = part.parse::<SocketAddr>() {
                format!("(an address):{}", address.port())
            } else {
                replace_parts(part, "-", |name| pattern::tokens(self.get(name)).map(|word| self.get(word)).collect())
            }
        })
    }
}

/// Whether a part of a value was replaced, so that its original text is unknown.
pub(super) fn has_alias(value: &str) -> bool {
    ["(a time)", "(an address)", "(uid:"].iter().any(|alias| value.contains(alias))
}

/// Replaces each run of letters, digits and `joiners`, and keeps the characters between them.
fn replace_parts(text: &str, joiners: &str, replace: impl Fn(&str) -> String) -> String {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !joiners.contains(letter);

    let mut replaced = String::new();
    for piece in text.split_inclusive(is_separator) {
        let part = piece.trim_end_matches(is_separator);
        replaced += &replace(part);
        replaced += &piece[part.len()..];
    }
    replaced
}

fn without_uuids(name: &str) -> String {
    pattern::tokens(name).map(|token| if pattern::is_uuid(token) { "*" } else { token }).collect()
}

/// Collects the fields of one object.
struct Flattener<'a> {
    aliases: &'a Aliases,
    generation: i64,
    fields: Fields,
    items: Vec<Item>,
}

impl Flattener<'_> {
    fn add(&mut self, path: &str, value: &Value) {
        let below = |part: &str| if path.is_empty() { part.to_owned() } else { format!("{path}{SEPARATOR}{part}") };
        match value {
            Value::Null => {}
            Value::Object(entries) => {
                for (key, value) in entries {
                    self.add(&below(&self.aliases.apply(key)), value);
                }
            }
            Value::Array(items) => {
                for item in items {
                    match item["type"].as_str() {
                        Some(condition) if path.ends_with("conditions") => self.add(&below(condition), item),
                        _ if item.is_object() => self.add_item(path, item),
                        _ => self.add(path, item),
                    }
                }
            }
            scalar => {
                let meaning = self.meaning(path, scalar);
                self.fields.entry(path.to_owned()).or_default().push(meaning);
            }
        }
    }

    fn add_item(&mut self, list: &str, item: &Value) {
        let outer = std::mem::take(&mut self.fields);
        self.add(list, item);
        let mut fields = std::mem::replace(&mut self.fields, outer);

        for (path, values) in &mut fields {
            values.sort();
            self.fields.entry(path.clone()).or_default().extend_from_slice(values);
        }
        self.items.push(Item { list: list.to_owned(), fields });
    }

    fn meaning(&self, path: &str, scalar: &Value) -> String {
        let section = path.split(SEPARATOR).next().unwrap_or_default();
        let key = path.rsplit(SEPARATOR).next().unwrap_or_default();
        let is_arbitrary = ARBITRARY_FIELDS.contains(&key) && !matches!(section, "data" | "binaryData");

        match (section, key) {
            ("status", "observedGeneration") if *scalar == self.generation => "(current)".to_owned(),
            ("status", "observedGeneration") => "(stale)".to_owned(),
            ("status", "generation") => "(any value)".to_owned(),
            _ if is_arbitrary => "(any value)".to_owned(),
            _ => scalar.as_str().map_or_else(|| scalar.to_string(), |text| self.meaning_of_text(key, text)),
        }
    }

    fn meaning_of_text(&self, key: &str, text: &str) -> String {
        match self.aliases.by_version.get(text) {
            Some(name) if key.to_lowercase().contains("version") => format!("{text}{VERSION_OF}{name}"),
            _ => self.aliases.apply(text),
        }
    }

    fn finish(mut self, name: String) -> Object {
        for values in self.fields.values_mut() {
            values.sort();
        }
        self.items.sort();
        Object { name, fields: self.fields, items: self.items }
    }
}
