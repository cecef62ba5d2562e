//! Creates the roles and bindings of `default_roles.txt` at each start, and restores what was removed from them.
//!
//! They are formatted as text and written in few transactions: the path of a client's write would take several times
//! as long as the rest of the start.

use super::{parse, rbac, rules};
use crate::limits::WRITE_TRIES_MAX;
use crate::{ApiServer, clock};
use bytes::Bytes;
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::kv::{Guard, KeyValue, Outcome, Txn};
use mechi_model::objects::resources::RBAC;
use mechi_model::objects::status::{Result, Status};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

/// With the value `false`, this annotation keeps an object as its administrator left it.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// The keys and values of the default objects, by the prefix of their resource and namespace.
type Objects = BTreeMap<String, Vec<(Bytes, Bytes)>>;

impl ApiServer {
    pub(crate) async fn ensure_default_roles(&self) -> Result<()> {
        // Most of the table is for the parts of kube-controller-manager, and would slow the start of every test.
        let objects = objects(self.is_durable || !self.has_controllers);
        for _ in 0..WRITE_TRIES_MAX {
            let mut is_done = true;
            for txn in self.missing_defaults(&objects).await? {
                is_done &= txn.is_empty() || matches!(self.kv.write(&txn).await?, Outcome::Committed(_));
            }
            if is_done {
                return Ok(());
            }
        }
        Err(Status::internal(format!("the default roles changed {WRITE_TRIES_MAX} times while they were written")))
    }

    async fn missing_defaults(&self, objects: &Objects) -> Result<Vec<Txn>> {
        let (mut full, mut txn) = (Vec::new(), Txn::new());
        for (prefix, defaults) in objects {
            let stored = self.read_prefix(prefix).await?;
            let stored: HashMap<&Bytes, &KeyValue> = stored.iter().map(|item| (&item.key, item)).collect();
            for (key, default) in defaults {
                let (value, modified) = match stored.get(key) {
                    None => (Some(default.clone()), 0),
                    Some(item) => (restored(item, default), item.modified),
                };
                let Some(value) = value else { continue };
                let write = Txn::new().guard(Guard::Seen { key: key.clone(), modified }).put(key.clone(), value);
                if !txn.fits_with(&write) {
                    full.push(std::mem::take(&mut txn));
                }
                txn = txn.and(write);
            }
        }
        full.push(txn);
        Ok(full)
    }
}

/// A stored object with all that its default has; `None` if it is to stay as it is.
fn restored(item: &KeyValue, default: &[u8]) -> Option<Bytes> {
    let old = parse(item).inspect_err(|error| tracing::warn!(%error, "a default role is not restored")).ok()?;
    if old["metadata"]["annotations"][AUTOUPDATE] == "false" {
        return None;
    }
    let default: Value = serde_json::from_slice(default).expect("the table's words need no escapes");
    // The subjects of a binding to another role must not get this one.
    let mut new = if old["roleRef"] == default["roleRef"] { old.clone() } else { default.clone() };
    for path in ["metadata.labels", "metadata.annotations"] {
        let entries = default.entries(path).chain(new.entries(path));
        let entries: Value = entries.map(|(name, value)| (name.clone(), value.clone())).collect();
        new.set(path, entries);
    }
    for path in ["rules", "subjects", "aggregationRule.clusterRoleSelectors"] {
        for wanted in default.items(path) {
            let is_covered = |held| rules::missing(held, std::slice::from_ref(wanted)).is_ok_and(|all| all.is_empty());
            if !(new.items(path).contains(wanted) || path == "rules" && is_covered(new.items(path))) {
                new.push(path, wanted.clone());
            }
        }
    }
    if !default.has("aggregationRule") {
        new.set("aggregationRule", Value::Null);
    }
    (new != old).then(|| new.to_string().into())
}

/// Reads the table, with or without its end: the roles of single controllers.
fn objects(has_controller_roles: bool) -> Objects {
    let mut roles: Vec<(&str, Vec<Vec<&str>>)> = Vec::new();
    for line in include_str!("default_roles.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if !has_controller_roles && line.starts_with("system:controller:") {
            break;
        }
        let (Some(entry), Some((_, entries))) = (line.strip_prefix("  "), roles.last_mut()) else {
            roles.push((line, Vec::new()));
            continue;
        };
        match entries.last_mut().filter(|_| entry.starts_with(' ')) {
            Some(words) => words.extend(entry.split_ascii_whitespace()),
            None => entries.push(entry.split_ascii_whitespace().collect()),
        }
    }
    let resources = ["clusterroles", "roles", "clusterrolebindings", "rolebindings"].map(rbac::resource);
    let (mut objects, now) = (Objects::new(), clock::now().to_string());
    let mut add = |kind: &str, namespace: &str, name: &str, labels: &str, fields: String| {
        let resource = resources.iter().find(|one| one.kind == kind).expect("it is a role or a binding");
        let (prefix, uid) = (resource.prefix(namespace), identity::random_uid());
        let place = if namespace.is_empty() { String::new() } else { format!(r#","namespace":"{namespace}""#) };
        let labels = format!(r#""labels":{{"kubernetes.io/bootstrapping":"rbac-defaults"{labels}}}"#);
        let marks = format!(r#""annotations":{{"{AUTOUPDATE}":"true"}},{labels}"#);
        let metadata = format!(r#"{{"name":"{name}"{place},"uid":"{uid}","creationTimestamp":"{now}",{marks}}}"#);
        let value = format!(r#"{{"apiVersion":"{RBAC}/v1","kind":"{kind}","metadata":{metadata}{fields}}}"#);
        let key = format!("{prefix}{name}");
        objects.entry(prefix).or_default().push((key.into(), value.into()));
    };
    for (name, entries) in roles {
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        let kind = if namespace.is_empty() { "ClusterRole" } else { "Role" };
        let mut bind = |binding: &str, subjects: &[&str]| {
            let role = format!(r#","roleRef":{{"apiGroup":"{RBAC}","kind":"{kind}","name":"{name}"}}"#);
            let subjects = list("subjects", &subjects.iter().map(|one| subject(one)).collect::<Vec<_>>());
            add(&format!("{kind}Binding"), namespace, binding, "", role + &subjects);
        };
        let (mut labels, mut fields, mut rules) = (String::new(), String::new(), Vec::new());
        for words in &entries {
            match &words[..] {
                ["aggregated"] => {
                    let selector = format!(r#"{{"matchLabels":{{"{RBAC}/aggregate-to-{name}":"true"}}}}"#);
                    fields = format!(r#","aggregationRule":{{"clusterRoleSelectors":[{selector}]}}"#);
                }
                ["part-of", whole] => labels = format!(r#","{RBAC}/aggregate-to-{whole}":"true""#),
                ["binding", "-", subjects @ ..] => bind(name, subjects),
                ["binding", binding, subjects @ ..] => bind(binding, subjects),
                ["controller"] => bind(name, &[&name.replace("system:controller:", "ServiceAccount=")]),
                [verbs, groups, targets @ ..] => rules.push(rule(verbs, groups, targets)),
                _ => unreachable!("the table has no entry {words:?}"),
            }
        }
        add(kind, namespace, name, &labels, fields + &list("rules", &rules));
    }
    objects
}

fn rule(verbs: &str, groups: &str, targets: &[&str]) -> String {
    let mut all = Vec::new();
    for verb in verbs.split(',') {
        match verb {
            "read" => all.extend(["get", "list", "watch"]),
            "write" => all.extend(["create", "delete", "deletecollection", "patch", "update"]),
            _ => all.push(verb),
        }
    }
    all.sort_unstable();
    let mut text = String::from("{");
    let mut add = |field: &str, words: &[&str]| {
        let mut separator = r#"":[""#;
        text.push_str(if text.len() == 1 { "\"" } else { ",\"" });
        text.push_str(field);
        for word in words {
            text.push_str(separator);
            text.push_str(if *word == "core" { "" } else { word });
            separator = r#"",""#;
        }
        text.push_str("\"]");
    };
    add("verbs", &all);
    if groups == "paths" {
        add("nonResourceURLs", targets);
    } else {
        add("apiGroups", &groups.split(',').collect::<Vec<_>>());
        for (field, words) in ["resources", "resourceNames"].into_iter().zip(targets.split(|word| *word == "=")) {
            add(field, words);
        }
    }
    text + "}"
}

fn subject(word: &str) -> String {
    match word.split_once('=').expect("a subject of the table has a kind") {
        ("ServiceAccount", name) => format!(r#"{{"kind":"ServiceAccount","name":"{name}","namespace":"kube-system"}}"#),
        (kind, name) => format!(r#"{{"apiGroup":"{RBAC}","kind":"{kind}","name":"{name}"}}"#),
    }
}

/// A field with a list of objects, after a comma; nothing if the list is empty.
fn list(field: &str, objects: &[String]) -> String {
    if objects.is_empty() { String::new() } else { format!(r#","{field}":[{}]"#, objects.join(",")) }
}
