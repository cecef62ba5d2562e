//! The namespace controller: gives an active namespace its default ServiceAccount; deletes everything in a terminating
//! one, then removes its finalizer.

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

/// Reconciles a namespace.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let txn = cache.get::<Namespace>("", key.name()).and_then(|namespace| match namespace.metadata.is_terminating() {
        true => delete_all(cache.contents(key.name()), now).or_else(|| finish(cache, key, now)),
        false => default_account(cache, namespace, now),
    });
    Plan { txns: txn.into_iter().collect(), ..Plan::default() }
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
        let conditions = [
            ("NamespaceContentRemaining", "SomeResourcesRemain", "Some resources are remaining", resources),
            (
                "NamespaceFinalizersRemaining",
                "SomeFinalizersRemain",
                "Some content in the namespace has finalizers remaining",
                finalizers,
            ),
        ];
        let condition = |(r#type, reason, text, names): (&str, &str, &str, String)| {
            let mut condition = json!({"type": r#type, "status": "True", "reason": reason});
            condition.set("message", format!("{text}: {names}"));
            condition.copy("lastTransitionTime", namespace.condition(r#type));
            condition.fill("lastTransitionTime", now.time.to_string());
            condition
        };
        let all: Vec<Value> = conditions.into_iter().filter(|(.., names)| !names.is_empty()).map(condition).collect();
        namespace.set("status.conditions", Some(all).filter(|all| !all.is_empty()));
    })
}

/// Each name with its count, as in a namespace's conditions.
fn counted(names: impl Iterator<Item = String>, word: &str) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    names.for_each(|name| *counts.entry(name).or_default() += 1);
    let parts = counts.iter().map(|(name, count)| format!("{name} {word} {count} resource instances"));
    parts.collect::<Vec<_>>().join(", ")
}
