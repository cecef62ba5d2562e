//! The namespace controller: gives an active namespace its default ServiceAccount; deletes everything in a terminating
//! one, its pods first, then removes its finalizer.

use super::{Now, Plan};
use mechi_model::cache::Cache;
use mechi_model::finalize::delete_all;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::objects::defaults::NAMESPACE_FINALIZER;
use mechi_model::objects::resources::ACCOUNTS;
use mechi_model::types::node::Namespace;
use mechi_model::types::resource::Stored;
use mechi_model::writes::{create, edit, retain};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The conditions of a terminating namespace, each with the reason and the message that it has while it is false.
const CONDITIONS: [[&str; 3]; 5] = [
    ["NamespaceDeletionDiscoveryFailure", "ResourcesDiscovered", "All resources successfully discovered"],
    ["NamespaceDeletionGroupVersionParsingFailure", "ParsedGroupVersions", "All legacy kube types successfully parsed"],
    [
        "NamespaceDeletionContentFailure",
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ],
    ["NamespaceContentRemaining", "ContentRemoved", "All content successfully removed"],
    ["NamespaceFinalizersRemaining", "ContentHasNoFinalizers", "All content-preserving finalizers finished"],
];

/// Reconciles a namespace.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let txn = cache.get::<Namespace>("", key.name()).and_then(|namespace| match namespace.metadata.is_terminating() {
        true => empty(cache, key, now).or_else(|| finish(cache, key, now)),
        false => default_account(cache, namespace, now),
    });
    Plan { txns: txn.into_iter().collect(), ..Plan::default() }
}

/// As long as a pod exists it keeps everything that it may depend on, such as its NetworkPolicy.
fn empty(cache: &Cache, key: &ObjectKey, now: Now) -> Option<Txn> {
    let mut pods = cache.any_in("pods", key.name()).peekable();
    if pods.peek().is_some() {
        delete_all(pods, "Background", now)
    } else {
        delete_all(cache.contents(key.name()), "Background", now)
    }
}

fn default_account(cache: &Cache, namespace: &Stored<Namespace>, now: Now) -> Option<Txn> {
    let meta = &namespace.metadata;
    if cache.any(&ObjectKey::of_resource(ACCOUNTS, &meta.name, "default")).is_some() {
        return None;
    }
    let account = json!({"metadata": {"name": "default", "namespace": meta.name}});
    create(cache, ACCOUNTS, account, &meta.uid, now).ok()
}

/// Removes the finalizer of an empty namespace. Until then its conditions say what remains.
fn finish(cache: &Cache, key: &ObjectKey, now: Now) -> Option<Txn> {
    let contents = || cache.contents(key.name());
    let resources = counted(contents().map(|(key, _)| key.qualified()), "has");
    let metadata = contents().filter_map(|(_, object)| object.meta());
    let finalizers = counted(metadata.flat_map(|meta| meta.finalizers.iter().cloned()), "in");
    edit(key, cache.any(key)?, |namespace| {
        if resources.is_empty() {
            retain(namespace, "spec.finalizers", |finalizer| finalizer != NAMESPACE_FINALIZER);
        }
        let remains = |names: String, reason, text| (!names.is_empty()).then(|| (reason, format!("{text}: {names}")));
        let problems = [
            None,
            None,
            None,
            remains(resources, "SomeResourcesRemain", "Some resources are remaining"),
            remains(finalizers, "SomeFinalizersRemain", "Some content in the namespace has finalizers remaining"),
        ];
        let condition = |([r#type, reason, message], problem): ([&str; 3], Option<(&str, String)>)| {
            let status = if problem.is_some() { "True" } else { "False" };
            let (reason, message) = problem.unwrap_or((reason, message.to_owned()));
            let mut condition = json!({"type": r#type, "status": status, "reason": reason, "message": message});
            if namespace.condition(r#type)["status"] == status {
                condition.copy("lastTransitionTime", namespace.condition(r#type));
            }
            condition.fill("lastTransitionTime", now.time.to_string());
            condition
        };
        let all: Vec<Value> = CONDITIONS.into_iter().zip(problems).map(condition).collect();
        namespace.set("status.conditions", all);
    })
}

/// Each name with its count, as in a namespace's conditions.
fn counted(names: impl Iterator<Item = String>, word: &str) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    names.for_each(|name| *counts.entry(name).or_default() += 1);
    let parts = counts.iter().map(|(name, count)| format!("{name} {word} {count} resource instances"));
    parts.collect::<Vec<_>>().join(", ")
}
