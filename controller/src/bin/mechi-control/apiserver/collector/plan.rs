//! The garbage collector's next steps, as a function of all objects at one revision.

use crate::apiserver::delete::{CLEANUP, FOREGROUND};
use crate::apiserver::resources::DEFINITIONS;
use crate::clock;
use crate::json::Json;
use mechi_controller::api::change::ORPHAN;
use mechi_controller::api::defaults::NAMESPACE_FINALIZER;
use mechi_controller::kv::{KeyValue, Revision};
use mechi_controller::types::meta::{ObjectMeta, OwnerReference};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap, HashSet};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    /// The plural with the group.
    pub(super) resource: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// What the collector keeps of an object.
#[derive(Deserialize)]
pub(super) struct Entry {
    metadata: ObjectMeta,
    #[serde(skip)]
    modified: Revision,
    /// The whole object, if it is a namespace.
    #[serde(skip)]
    namespace: Value,
}

pub(super) type Objects = BTreeMap<Name, Entry>;

pub(super) struct Step {
    pub(super) name: Name,
    pub(super) modified: Revision,
    pub(super) action: Action,
}

pub(super) enum Action {
    Create,
    /// With this propagation policy.
    Delete(&'static str),
    /// A subresource, and a merge patch.
    Patch(&'static str, Value),
}

impl Entry {
    pub(super) fn parse(name: &Name, item: &KeyValue) -> Option<Self> {
        let ObjectMeta { uid, deletion_timestamp, owner_references, finalizers, .. } =
            serde_json::from_slice::<Self>(&item.value).ok()?.metadata;
        let namespace =
            if name.resource == "namespaces" { serde_json::from_slice(&item.value).ok()? } else { Value::Null };
        let metadata = ObjectMeta { uid, deletion_timestamp, owner_references, finalizers, ..Default::default() };
        Some(Self { metadata, modified: item.modified, namespace })
    }

    /// Whether it is terminating and held by this finalizer.
    fn waits_for(&self, finalizer: &str) -> bool {
        self.metadata.is_terminating() && self.metadata.finalizers.iter().any(|own| own == finalizer)
    }

    fn without(&self, finalizer: &str) -> Action {
        let others: Vec<_> = self.metadata.finalizers.iter().filter(|own| *own != finalizer).collect();
        Action::Patch("", json!({"metadata": {"finalizers": others}}))
    }
}

/// The objects, and who owns which.
struct Graph<'a> {
    objects: &'a Objects,
    /// The groups and kinds that are or were served.
    kinds: &'a HashSet<(String, String)>,
    by_uid: HashMap<&'a str, (&'a Name, &'a Entry)>,
    /// The owners that have dependents, and whether one of them blocks a foreground deletion.
    owners: HashMap<&'a str, bool>,
}

pub(super) fn steps(objects: &Objects, kinds: &HashSet<(String, String)>, has_controllers: bool) -> Vec<Step> {
    let by_uid = objects.iter().map(|(name, entry)| (&*entry.metadata.uid, (name, entry))).collect();
    let mut graph = Graph { objects, kinds, by_uid, owners: HashMap::new() };
    for owner in objects.values().flat_map(|entry| &entry.metadata.owner_references) {
        *graph.owners.entry(&owner.uid).or_default() |= owner.block_owner_deletion;
    }
    let mut steps = Vec::new();
    for (name, entry) in objects {
        let action = match &*name.resource {
            DEFINITIONS if entry.waits_for(CLEANUP) => {
                graph.empty(|other| other.resource == name.name, &mut steps).is_empty().then(|| entry.without(CLEANUP))
            }
            _ if !has_controllers => None,
            "namespaces" => graph.by_owners(name, entry).or_else(|| graph.namespace(&name.name, entry, &mut steps)),
            _ => graph.by_owners(name, entry),
        };
        steps.extend(action.map(|action| Step { name: name.clone(), modified: entry.modified, action }));
    }
    steps
}

impl Graph<'_> {
    /// The step of an object as an owner or as a dependent.
    fn by_owners(&self, name: &Name, entry: &Entry) -> Option<Action> {
        let dependents = self.owners.get(&*entry.metadata.uid);
        if entry.waits_for(ORPHAN) && dependents.is_none() {
            return Some(entry.without(ORPHAN));
        }
        if entry.waits_for(FOREGROUND) && dependents != Some(&true) {
            return Some(entry.without(FOREGROUND));
        }
        let references = &entry.metadata.owner_references;
        let owner = |reference: &OwnerReference| {
            let found = self.by_uid.get(&*reference.uid);
            found
                .filter(|(owner, _)| owner.namespace.is_empty() || owner.namespace == name.namespace)
                .map(|(_, owner)| *owner)
        };
        let waits =
            |reference: &OwnerReference, finalizer| owner(reference).is_some_and(|owner| owner.waits_for(finalizer));
        let keeps = |reference: &&OwnerReference| match owner(reference) {
            Some(owner) => !owner.waits_for(ORPHAN) && !owner.waits_for(FOREGROUND),
            // An owner of an unknown kind counts as existing.
            None => !self.kinds.contains(&(
                reference.api_version.split_once('/').unwrap_or_default().0.to_owned(),
                reference.kind.clone(),
            )),
        };
        let kept: Vec<_> = references.iter().filter(keeps).collect();
        if kept.len() == references.len() {
            None
        } else if !kept.is_empty() || references.iter().any(|reference| waits(reference, ORPHAN)) {
            Some(Action::Patch(
                "",
                json!({"metadata": {"ownerReferences": Some(kept).filter(|kept| !kept.is_empty())}}),
            ))
        } else {
            let is_awaited = dependents.is_some() && references.iter().any(|reference| waits(reference, FOREGROUND));
            (!entry.metadata.is_terminating()).then_some(Action::Delete(if is_awaited {
                "Foreground"
            } else {
                "Background"
            }))
        }
    }

    /// Deletes the chosen objects. Returns those that are still there.
    fn empty(&self, is_chosen: impl Fn(&Name) -> bool, steps: &mut Vec<Step>) -> Vec<(&Name, &Entry)> {
        let left: Vec<_> = self.objects.iter().filter(|(name, _)| is_chosen(name)).collect();
        for (name, entry) in left.iter().filter(|(_, entry)| !entry.metadata.is_terminating()) {
            steps.push(Step { name: (*name).clone(), modified: entry.modified, action: Action::Delete("Background") });
        }
        left
    }

    /// Gives an active namespace its service account, and empties a terminating one.
    fn namespace(&self, namespace: &str, entry: &Entry, steps: &mut Vec<Step>) -> Option<Action> {
        if !entry.metadata.is_terminating() {
            let name = Name {
                resource: "serviceaccounts".to_owned(),
                namespace: namespace.to_owned(),
                name: "default".to_owned(),
            };
            steps.extend((!self.objects.contains_key(&name)).then_some(Step {
                name,
                modified: 0,
                action: Action::Create,
            }));
            return None;
        }
        let left = self.empty(|other| other.namespace == namespace, steps);
        let mut finalizers = entry.namespace.texts("spec.finalizers");
        if left.is_empty() && finalizers.contains(&NAMESPACE_FINALIZER) {
            finalizers.retain(|finalizer| *finalizer != NAMESPACE_FINALIZER);
            return Some(Action::Patch("finalize", json!({"spec": {"finalizers": finalizers}})));
        }
        let resources = counted(left.iter().map(|(name, _)| &name.resource), "has");
        let finalizers = counted(left.iter().flat_map(|(_, entry)| &entry.metadata.finalizers), "in");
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
            let since = entry.namespace.condition(r#type)["lastTransitionTime"]
                .as_str()
                .map_or(clock::now().to_string(), str::to_owned);
            json!({"type": r#type, "status": "True", "reason": reason, "message": format!("{text}: {names}"), "lastTransitionTime": since})
        };
        let conditions: Vec<Value> =
            conditions.into_iter().filter(|(.., names)| !names.is_empty()).map(condition).collect();
        (conditions != entry.namespace.items("status.conditions"))
            .then(|| Action::Patch("status", json!({"status": {"conditions": conditions}})))
    }
}

/// Each name with its count, as in a namespace's conditions.
fn counted<'a>(names: impl Iterator<Item = &'a String>, word: &str) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    names.for_each(|name| *counts.entry(name).or_default() += 1);
    counts
        .iter()
        .map(|(name, count)| format!("{name} {word} {count} resource instances"))
        .collect::<Vec<_>>()
        .join(", ")
}
