//! The namespace controller: gives an active namespace its default ServiceAccount, and empties a terminating one.
//!
//! It writes the ServiceAccount, deletes the contents of a terminating namespace, and finally removes the namespace's
//! finalizer.
//!
//! # Stale caches and crashes
//!
//! Every creation guards the version of its namespace, so nothing is created once a namespace is terminating. So if
//! even a stale cache shows a namespace as terminating and empty, it really is empty. The finalizer is removed last, so
//! the deletion resumes after a crash.

use super::{Now, Plan};
use mechi_model::cache::Cache;
use mechi_model::finalize::delete_all;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::rules::defaults::NAMESPACE_FINALIZER;
use mechi_model::rules::resources::ACCOUNTS;
use mechi_model::types::node::Namespace;
use mechi_model::writes;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Reconciles a namespace.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    super::reconciler::recorded(cache, now, |cache| decide(cache, key, now)).0
}

pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let Some(namespace) = cache.get::<Namespace>("", key.name()) else { return Plan::default() };

    if namespace.metadata.is_terminating() {
        Plan::writing(delete_contents(cache, key, now).or_else(|| finalize(cache, key, now)))
    } else {
        Plan::writing(create_default_account(cache, namespace, now))
    }
}

fn create_default_account(cache: &Cache, namespace: &Namespace, now: Now) -> Option<Txn> {
    let meta = &namespace.metadata;
    if cache.any(&ObjectKey::of_resource(ACCOUNTS, &meta.name, "default")).is_some() {
        return None;
    }

    let account = json!({"metadata": {"name": "default", "namespace": meta.name}});
    writes::create(cache, ACCOUNTS, account, &meta.uid, now).ok()
}

/// Deletes some objects of a namespace. `None` if there is nothing more to delete for now.
fn delete_contents(cache: &Cache, namespace: &ObjectKey, now: Now) -> Option<Txn> {
    // Delete the pods first, and nothing else until they are gone: a running pod may depend on other objects, such as
    // its NetworkPolicy.
    let mut pods = cache.any_in("pods", namespace.name()).peekable();
    if pods.peek().is_some() {
        delete_all(pods, "Background", now)
    } else {
        delete_all(cache.contents(namespace.name()), "Background", now)
    }
}

/// Lists the remaining objects in the namespace's conditions, and removes the finalizer once none is left.
fn finalize(cache: &Cache, key: &ObjectKey, now: Now) -> Option<Txn> {
    let remainder = Remainder::of(cache, key.name());

    writes::edit(key, cache.any(key)?, |namespace| {
        if remainder.by_resource.is_empty() {
            writes::retain(namespace, "spec.finalizers", |finalizer| finalizer != NAMESPACE_FINALIZER);
        }

        let mut conditions = remainder.conditions();
        for condition in &mut conditions {
            set_transition_time(condition, namespace, now);
        }
        namespace.set("status.conditions", conditions);
    })
}

/// Sets a condition's `lastTransitionTime`: to the stored time if its status is unchanged, and otherwise to now.
fn set_transition_time(condition: &mut Value, namespace: &Value, now: Now) {
    let old = namespace.condition(condition.text("type"));
    if old["status"] == condition["status"] {
        condition.copy("lastTransitionTime", old);
    }
    condition.fill("lastTransitionTime", now.time.to_string());
}

/// The numbers of objects that remain in a terminating namespace.
#[derive(Default)]
struct Remainder {
    by_resource: BTreeMap<String, usize>,
    by_finalizer: BTreeMap<String, usize>,
}

impl Remainder {
    fn of(cache: &Cache, namespace: &str) -> Self {
        let mut remainder = Self::default();
        for (key, object) in cache.contents(namespace) {
            *remainder.by_resource.entry(key.qualified()).or_default() += 1;

            let Some(meta) = object.meta() else { continue };
            for finalizer in &meta.finalizers {
                *remainder.by_finalizer.entry(finalizer.clone()).or_default() += 1;
            }
        }
        remainder
    }

    /// Kubernetes' five conditions of a terminating namespace. The first three report failures that cannot occur here.
    fn conditions(&self) -> Vec<Value> {
        vec![
            no_problem(
                "NamespaceDeletionDiscoveryFailure",
                "ResourcesDiscovered",
                "All resources successfully discovered",
            ),
            no_problem(
                "NamespaceDeletionGroupVersionParsingFailure",
                "ParsedGroupVersions",
                "All legacy kube types successfully parsed",
            ),
            no_problem(
                "NamespaceDeletionContentFailure",
                "ContentDeleted",
                "All content successfully deleted, may be waiting on finalization",
            ),
            self.content_condition(),
            self.finalizers_condition(),
        ]
    }

    fn content_condition(&self) -> Value {
        let r#type = "NamespaceContentRemaining";
        if self.by_resource.is_empty() {
            return no_problem(r#type, "ContentRemoved", "All content successfully removed");
        }

        let counts = describe_counts(&self.by_resource, "has");
        problem(r#type, "SomeResourcesRemain", &format!("Some resources are remaining: {counts}"))
    }

    fn finalizers_condition(&self) -> Value {
        let r#type = "NamespaceFinalizersRemaining";
        if self.by_finalizer.is_empty() {
            return no_problem(r#type, "ContentHasNoFinalizers", "All content-preserving finalizers finished");
        }

        let counts = describe_counts(&self.by_finalizer, "in");
        let message = format!("Some content in the namespace has finalizers remaining: {counts}");
        problem(r#type, "SomeFinalizersRemain", &message)
    }
}

fn problem(r#type: &str, reason: &str, message: &str) -> Value {
    json!({"type": r#type, "status": "True", "reason": reason, "message": message})
}

fn no_problem(r#type: &str, reason: &str, message: &str) -> Value {
    json!({"type": r#type, "status": "False", "reason": reason, "message": message})
}

/// Lists counts in Kubernetes' words, such as `example.com/hold in 2 resource instances`.
fn describe_counts(counts: &BTreeMap<String, usize>, link_word: &str) -> String {
    let parts: Vec<String> =
        counts.iter().map(|(name, count)| format!("{name} {link_word} {count} resource instances")).collect();
    parts.join(", ")
}
