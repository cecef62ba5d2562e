//! Creates the roles and bindings of `default_roles.txt` at each start, and restores what was removed from them.
//!
//! The objects are formatted directly as JSON text and written in a few transactions. Sending each through the normal
//! write path would take several times as long as the rest of the start.

use super::{rbac, rules};
use crate::limits::WRITE_TRIES_MAX;
use crate::storage::parse_object;
use crate::{ApiServer, clock};
use bytes::Bytes;
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::kv::{Guard, KeyValue, Outcome, Txn};
use mechi_model::rules::resources::{RBAC, Resource};
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// An administrator sets this annotation to `false` to prevent an object from being restored.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// The default objects, by the key prefix of their resource and namespace.
type Objects = BTreeMap<String, Vec<DefaultObject>>;

struct DefaultObject {
    key: Bytes,
    value: Bytes,
}

impl ApiServer {
    pub(crate) async fn ensure_default_roles(&self) -> Result<()> {
        // Most default roles are for the individual controllers of kube-controller-manager. An in-memory test cluster
        // that runs our own controllers does not need them, and starts faster without them.
        let with_controller_roles = self.is_durable || !self.has_controllers;
        let objects = default_objects(with_controller_roles);

        for _ in 0..WRITE_TRIES_MAX {
            let mut had_conflict = false;
            for txn in self.writes_of_missing_defaults(&objects).await? {
                if !txn.is_empty() {
                    let outcome = self.kv.write(&txn).await?;
                    had_conflict |= !matches!(outcome, Outcome::Committed(_));
                }
            }
            if !had_conflict {
                return Ok(());
            }
        }
        Err(Status::internal(format!("the default roles changed {WRITE_TRIES_MAX} times while they were written")))
    }

    /// Returns the guarded writes that create or restore default objects, packed into few transactions.
    async fn writes_of_missing_defaults(&self, objects: &Objects) -> Result<Vec<Txn>> {
        let mut txns = Vec::new();
        let mut open_txn = Txn::new();
        for (prefix, defaults) in objects {
            let stored = self.read_prefix(prefix).await?;
            let stored: HashMap<&Bytes, &KeyValue> = stored.iter().map(|item| (&item.key, item)).collect();

            for default in defaults {
                let Some(write) = restoring_write(default, stored.get(&default.key).copied()) else { continue };
                if !open_txn.fits_with(&write) {
                    txns.push(std::mem::take(&mut open_txn));
                }
                open_txn = open_txn.and(write);
            }
        }

        txns.push(open_txn);
        Ok(txns)
    }
}

/// Returns the write that creates or restores one object, or `None` if the stored one is to stay as it is.
fn restoring_write(default: &DefaultObject, stored: Option<&KeyValue>) -> Option<Txn> {
    let value = match stored {
        Some(stored) => restored(stored, &default.value)?,
        None => default.value.clone(),
    };

    let modified = stored.map_or(0, |stored| stored.modified);
    Some(Txn::new().guard(Guard::Seen { key: default.key.clone(), modified }).put(default.key.clone(), value))
}

/// Adds whatever a stored object lacks compared to its default. Returns `None` if the object needs no write.
fn restored(item: &KeyValue, default: &[u8]) -> Option<Bytes> {
    let old = parse_object(item).inspect_err(|error| tracing::warn!(%error, "a default role is not restored")).ok()?;
    if old["metadata"]["annotations"][AUTOUPDATE] == "false" {
        return None;
    }

    let default: Value = serde_json::from_slice(default).expect("the table's words need no escapes");

    // If the stored binding refers to a different role, replace it entirely. Correcting only its `roleRef` would grant
    // the default role to subjects that were never meant to have it.
    let mut new = if old["roleRef"] == default["roleRef"] { old.clone() } else { default.clone() };

    // If both objects define the same label or annotation, the stored value wins.
    for path in ["metadata.labels", "metadata.annotations"] {
        let entries = default.entries(path).chain(new.entries(path));
        let entries: Value = entries.map(|(name, value)| (name.clone(), value.clone())).collect();
        new.set(path, entries);
    }

    for path in ["rules", "subjects", "aggregationRule.clusterRoleSelectors"] {
        for wanted in default.items(path) {
            let present = new.items(path);
            let is_present = present.contains(wanted) || (path == "rules" && rules_cover(present, wanted));
            if !is_present {
                new.push(path, wanted.clone());
            }
        }
    }
    if !default.has("aggregationRule") {
        new.set("aggregationRule", Value::Null);
    }

    if new == old { None } else { Some(new.to_string().into()) }
}

fn rules_cover(held: &[Value], wanted: &Value) -> bool {
    rules::missing(held, std::slice::from_ref(wanted)).is_ok_and(|missing| missing.is_empty())
}

/// A role in the table `default_roles.txt`. The comment at the top of that file describes the format.
struct TableRole {
    /// It is empty for a ClusterRole.
    namespace: &'static str,
    name: &'static str,
    /// The indented entries below the role's name, such as rules and bindings, each split into words.
    entries: Vec<Vec<&'static str>>,
}

impl TableRole {
    fn kind(&self) -> &'static str {
        if self.namespace.is_empty() { "ClusterRole" } else { "Role" }
    }
}

/// Parses the table. The roles of individual controllers come last in it, and are included only on request.
fn read_table(with_controller_roles: bool) -> Vec<TableRole> {
    let lines = include_str!("default_roles.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));

    let mut roles: Vec<TableRole> = Vec::new();
    for line in lines {
        if !with_controller_roles && line.starts_with("system:controller:") {
            break;
        }

        let Some(entry) = line.strip_prefix("  ") else {
            let (namespace, name) = line.split_once('/').unwrap_or(("", line));
            roles.push(TableRole { namespace, name, entries: Vec::new() });
            continue;
        };

        let entries = &mut roles.last_mut().expect("the table begins with a role").entries;
        let is_continuation = entry.starts_with(' ');
        match entries.last_mut() {
            Some(words) if is_continuation => words.extend(entry.split_ascii_whitespace()),
            _ => entries.push(entry.split_ascii_whitespace().collect()),
        }
    }
    roles
}

fn default_objects(with_controller_roles: bool) -> Objects {
    let mut formatter = Formatter {
        resources: ["clusterroles", "roles", "clusterrolebindings", "rolebindings"].map(rbac::resource),
        now: clock::now().to_string(),
        objects: Objects::new(),
    };

    for role in read_table(with_controller_roles) {
        formatter.add_role(&role);
    }
    formatter.objects
}

/// Formats the roles of the table and their bindings as JSON.
///
/// Each optional piece of JSON begins with its comma, so that an empty string leaves it out.
struct Formatter {
    resources: [Arc<Resource>; 4],
    now: String,
    objects: Objects,
}

impl Formatter {
    /// Adds a role, and its bindings.
    fn add_role(&mut self, role: &TableRole) {
        let name = role.name;
        let mut labels = String::new();
        let mut aggregation = String::new();
        let mut rules = Vec::new();

        for words in &role.entries {
            match &words[..] {
                ["aggregated"] => {
                    let selector = format!(r#"{{"matchLabels":{{"{RBAC}/aggregate-to-{name}":"true"}}}}"#);
                    aggregation = format!(r#","aggregationRule":{{"clusterRoleSelectors":[{selector}]}}"#);
                }
                ["part-of", aggregated_role] => labels = format!(r#","{RBAC}/aggregate-to-{aggregated_role}":"true""#),
                ["binding", "-", subjects @ ..] => self.add_binding(role, name, subjects),
                ["binding", binding, subjects @ ..] => self.add_binding(role, binding, subjects),
                ["controller"] => {
                    let account = name.replace("system:controller:", "ServiceAccount=");
                    self.add_binding(role, name, &[account.as_str()]);
                }
                [verbs, groups, targets @ ..] => rules.push(format_rule(verbs, groups, targets)),
                _ => unreachable!("the table has no entry {words:?}"),
            }
        }

        let fields = aggregation + &format_list("rules", &rules);
        self.add(role.kind(), role.namespace, name, &labels, &fields);
    }

    fn add_binding(&mut self, role: &TableRole, name: &str, subjects: &[&str]) {
        let kind = role.kind();
        let role_ref = format!(r#","roleRef":{{"apiGroup":"{RBAC}","kind":"{kind}","name":"{}"}}"#, role.name);
        let subjects: Vec<String> = subjects.iter().copied().map(format_subject).collect();

        let fields = role_ref + &format_list("subjects", &subjects);
        self.add(&format!("{kind}Binding"), role.namespace, name, "", &fields);
    }

    /// Adds an object with the metadata that all default objects have.
    fn add(&mut self, kind: &str, namespace: &str, name: &str, more_labels: &str, fields: &str) {
        let uid = identity::random_uid();
        let now = &self.now;
        let namespace_field =
            if namespace.is_empty() { String::new() } else { format!(r#","namespace":"{namespace}""#) };
        let identity = format!(r#""name":"{name}"{namespace_field},"uid":"{uid}","creationTimestamp":"{now}""#);
        let annotations = format!(r#""annotations":{{"{AUTOUPDATE}":"true"}}"#);
        let labels = format!(r#""labels":{{"kubernetes.io/bootstrapping":"rbac-defaults"{more_labels}}}"#);
        let metadata = format!("{{{identity},{annotations},{labels}}}");
        let value = format!(r#"{{"apiVersion":"{RBAC}/v1","kind":"{kind}","metadata":{metadata}{fields}}}"#);

        let resource = self.resources.iter().find(|resource| resource.kind == kind).expect("it is a role or a binding");
        let prefix = resource.prefix(namespace);
        let key = format!("{prefix}{name}");
        self.objects.entry(prefix).or_default().push(DefaultObject { key: key.into(), value: value.into() });
    }
}

fn format_rule(verbs: &str, groups: &str, targets: &[&str]) -> String {
    let mut text = String::from("{");
    push_words(&mut text, "verbs", &expand_verbs(verbs));

    if groups == "paths" {
        push_words(&mut text, "nonResourceURLs", targets);
    } else {
        push_words(&mut text, "apiGroups", &groups.split(',').collect::<Vec<_>>());

        // The resources come first. Names may follow them, after a `=`.
        for (field, words) in ["resources", "resourceNames"].into_iter().zip(targets.split(|word| *word == "=")) {
            push_words(&mut text, field, words);
        }
    }
    text + "}"
}

/// Returns the sorted verbs of a rule, with `read` and `write` spelled out.
fn expand_verbs(verbs: &str) -> Vec<&str> {
    let mut expanded = Vec::new();
    for verb in verbs.split(',') {
        match verb {
            "read" => expanded.extend(["get", "list", "watch"]),
            "write" => expanded.extend(["create", "delete", "deletecollection", "patch", "update"]),
            _ => expanded.push(verb),
        }
    }

    expanded.sort_unstable();
    expanded
}

/// Appends a list-of-strings field to JSON text whose object is not yet closed. The word `core`, which names the core
/// API group in the table, becomes the empty string.
fn push_words(object: &mut String, field: &str, words: &[&str]) {
    if !object.ends_with('{') {
        object.push(',');
    }
    object.extend(["\"", field, "\":["]);

    for (index, &word) in words.iter().enumerate() {
        let separator = if index == 0 { "" } else { "," };
        let word = if word == "core" { "" } else { word };
        object.extend([separator, "\"", word, "\""]);
    }
    object.push(']');
}

fn format_subject(word: &str) -> String {
    match word.split_once('=').expect("a subject of the table has a kind") {
        ("ServiceAccount", name) => format!(r#"{{"kind":"ServiceAccount","name":"{name}","namespace":"kube-system"}}"#),
        (kind, name) => format!(r#"{{"apiGroup":"{RBAC}","kind":"{kind}","name":"{name}"}}"#),
    }
}

/// Formats a field with a list of objects, after a comma. An empty list is left out.
fn format_list(field: &str, objects: &[String]) -> String {
    if objects.is_empty() { String::new() } else { format!(r#","{field}":[{}]"#, objects.join(",")) }
}
