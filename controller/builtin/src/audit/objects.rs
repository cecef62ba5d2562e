//! The rules for the life of a single object.
//!
//! - S0: an object can be parsed.
//! - S1: a pod is created without a node, and never leaves the node that it is bound to.
//! - S4: an object is created in an active namespace, and not for a terminating CRD.
//! - S7: an object with finalizers is marked as terminating before it is removed, and the mark is never cleared.
//! - S8: `generation` rises exactly when the spec changes; a Deployment's may also rise when its annotations change.
//!   `observedGeneration` never falls, and never exceeds `generation`.
//! - S14: a namespace or a CRD is removed only after all its objects.

use super::violations::{Violations, created_object, earlier_state};
use mechi_model::cache::{Any, AnyChange, Cache, Cached as _, Change, Object};
use mechi_model::client::defaults::Defaults;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::rules::delete::{FOREGROUND, ORPHAN};
use mechi_model::rules::resources::{DEFINITIONS, find_builtin};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::node::Namespace;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource, Stored};
use std::collections::BTreeMap;

/// S0: an object can be parsed.
pub(super) fn check_parsable(change: &Change, violations: &mut Violations) {
    if let Some(Object::Broken { why, .. }) = &change.new {
        violations.report("S0", &change.key, format!("it is no object of its kind: {why}"));
    }
}

/// S1: a pod is created without a node.
pub(super) fn check_created_unbound(change: &Change, violations: &mut Violations) {
    let node = created_object(change).map_or("", node_name);
    if !node.is_empty() {
        let text = format!("it begins with nodeName {node:?}: it was bound before it was there");
        violations.report("S1", &change.key, text);
    }
}

/// S1: a bound pod stays on its node.
pub(super) fn check_stays_on_node(change: &Change, violations: &mut Violations) {
    let old_node = earlier_state(change).map_or("", node_name);
    let new_node = change.new.as_ref().map_or("", node_name);
    if !old_node.is_empty() && old_node != new_node {
        violations.report("S1", &change.key, format!("nodeName changes from {old_node:?} to {new_node:?}"));
    }
}

/// The node of a bound pod; empty for any other object.
pub(super) fn node_name(object: &Object) -> &str {
    Pod::of(object).map_or("", |pod| &pod.spec.node_name)
}

/// S4: an object of any kind is created only in an active namespace, and not for a terminating CRD.
pub(super) fn check_may_be_created(cache: &Cache, change: AnyChange<'_>, violations: &mut Violations) {
    if change.added().and_then(Any::meta).is_none() {
        return;
    }
    let key = change.key;

    let namespace = key.namespace();
    let is_active = || cache.get::<Namespace>("", namespace).is_some_and(|namespace| namespace.is_active());
    if !namespace.is_empty() && !is_active() {
        violations.report("S4", key, format!("it is made in namespace {namespace:?}, which takes nothing new"));
    }

    let is_custom_resource = key.resource().contains('.') && find_builtin(key.resource()).is_none();
    if is_custom_resource {
        let crd = cache.any(&ObjectKey::of_resource(DEFINITIONS, "", key.resource()));
        if crd.is_none_or(|crd| crd.meta().is_some_and(ObjectMeta::is_terminating)) {
            violations.report("S4", key, "it is created, and its CRD is terminating or gone");
        }
    }
}

/// S7: an object with finalizers is removed only after it was marked as terminating.
pub(super) fn check_finalizers_respected(change: AnyChange<'_>, violations: &mut Violations) {
    let Some(removed) = change.removed() else { return };
    let Some(meta) = removed.meta().filter(|meta| !meta.is_terminating()) else { return };

    // A deletion in the background drops these two finalizers, and may remove the object in the same write.
    let mut finalizers: Vec<&String> =
        meta.finalizers.iter().filter(|finalizer| *finalizer != ORPHAN && *finalizer != FOREGROUND).collect();
    if let Some(namespace) = removed.typed::<Namespace>() {
        finalizers.extend(&namespace.spec.finalizers);
    }

    if !finalizers.is_empty() {
        let text = format!("it disappears with finalizers {finalizers:?}, and nobody told it to go");
        violations.report("S7", change.key, text);
    }
}

/// S7 and S8, for the update of an object of any kind: it never stops terminating, and its generation does not fall.
pub(super) fn check_never_goes_back(change: AnyChange<'_>, violations: &mut Violations) {
    if change.removed().is_some() {
        return;
    }
    let Some(old) = change.old.and_then(Any::meta) else { return };
    let Some(new) = change.new.and_then(Any::meta) else { return };

    if old.is_terminating() && !new.is_terminating() {
        violations.report("S7", change.key, "deletionTimestamp is taken back");
    }
    if new.generation < old.generation {
        violations.report("S8", change.key, format!("generation falls from {} to {}", old.generation, new.generation));
    }
}

/// S8, for the update of a ReplicaSet or a Deployment.
pub(super) fn check_generation(change: &Change, violations: &mut Violations) {
    let (Some(old), Some(new)) = (earlier_state(change), &change.new) else { return };
    let (Some(old_meta), Some(new_meta)) = (old.meta(), new.meta()) else { return };
    let Some(is_spec_changed) = is_spec_changed(old, new) else { return };
    let generation = new_meta.generation;

    let has_risen = generation > old_meta.generation;
    let has_new_annotations = matches!(new, Object::Deployment(_)) && old_meta.annotations != new_meta.annotations;
    let is_right = if is_spec_changed { has_risen } else { !has_risen || has_new_annotations };
    if !is_right {
        let verb = if is_spec_changed { "changes" } else { "stays" };
        let text = format!("spec {verb} and generation goes from {} to {generation}", old_meta.generation);
        violations.report("S8", &change.key, text);
    }
    if let Some(observed) = observed_generation(new)
        && observed > generation
    {
        violations.report("S8", &change.key, format!("observedGeneration is {observed}, and generation {generation}"));
    }
}

/// `None` for kinds other than ReplicaSets and Deployments.
fn is_spec_changed(old: &Object, new: &Object) -> Option<bool> {
    // An earlier version of Mechi may have stored the object with fewer defaults. Filling them in needs copies, so
    // compare the stored specs first.
    match (old, new) {
        (Object::ReplicaSet(old), Object::ReplicaSet(new)) => {
            Some(old.spec != new.spec && with_defaults(old).spec != with_defaults(new).spec)
        }
        (Object::Deployment(old), Object::Deployment(new)) => {
            Some(old.spec != new.spec && with_defaults(old).spec != with_defaults(new).spec)
        }
        _ => None,
    }
}

fn with_defaults<T: Resource + Defaults>(object: &Stored<T>) -> T {
    let mut object = object.to_object();
    object.fill_in();
    object
}

fn observed_generation(object: &Object) -> Option<i64> {
    match object {
        Object::ReplicaSet(set) => Some(set.status.observed_generation),
        Object::Deployment(deployment) => Some(deployment.status.observed_generation),
        _ => None,
    }
}

/// The last `observedGeneration` of each ReplicaSet and Deployment.
#[derive(Debug, Default)]
pub(super) struct ObservedGenerations {
    by_key: BTreeMap<ObjectKey, Observation>,
}

#[derive(Debug)]
struct Observation {
    /// The creation revision, which distinguishes the object from others with the same name.
    created: Revision,
    generation: i64,
}

impl ObservedGenerations {
    /// S8: `observedGeneration` never falls.
    pub(super) fn check(&mut self, change: &Change, violations: &mut Violations) {
        let Some(new) = &change.new else {
            self.by_key.remove(&change.key);
            return;
        };
        let Some(generation) = observed_generation(new) else { return };

        let previous = self.by_key.insert(change.key.clone(), Observation { created: new.created(), generation });
        if let Some(previous) = previous
            && previous.created == new.created()
            && previous.generation > generation
        {
            let text = format!("observedGeneration falls from {} to {generation}", previous.generation);
            violations.report("S8", &change.key, text);
        }
    }
}

/// S14: a namespace or a CRD is removed only after all of its objects.
pub(super) fn check_leaves_nothing(cache: &Cache, change: AnyChange<'_>, violations: &mut Violations) {
    if change.removed().and_then(Any::meta).is_none() {
        return;
    }

    let name = change.key.name();
    let remaining = match change.key.resource() {
        "namespaces" => cache.contents(name).next().map(|(key, _)| key),
        // The objects of a built-in resource do not belong to a CRD of that name.
        DEFINITIONS if find_builtin(name).is_none() => cache.keys_of(name).next(),
        _ => None,
    };
    if let Some(remaining) = remaining {
        violations.report("S14", change.key, format!("it is removed, and {remaining} remains"));
    }
}
