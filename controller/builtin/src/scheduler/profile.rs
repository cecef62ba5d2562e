//! A pod's *profile* is the part of it that affects the placement of other pods: its requests, labels, owner, affinity
//! terms and claims.
//!
//! The replicas of an owner usually have equal profiles, and share one in the cache. That saves memory, and lets a
//! selector be matched once for all of them.

use super::table::Needs;
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use mechi_model::types::selector::{LabelSelector, Labels, Requirement};
use serde::Deserialize as _;
use serde_json::Value;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The field of an affinity with its hard terms.
pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// The field of an affinity with its soft terms.
pub(super) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// A pod as the scheduler keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Profile {
    pub(super) needs: Needs,
    pub(super) namespace: String,
    pub(super) labels: Labels,
    /// The uid of its controller.
    pub(super) owner: Option<String>,
    pub(super) terms: Vec<Arc<Term>>,
    /// The names of its PersistentVolumeClaims, sorted, and each once.
    pub(super) claims: Vec<String>,
}

impl Profile {
    pub(super) fn of(namespace: &str, pod: &Pod) -> Self {
        let mut claims: Vec<String> = volumes(pod).iter().filter_map(|volume| claim_name(pod, volume)).collect();
        claims.sort_unstable();
        claims.dedup();

        Self {
            needs: Needs::of(&pod.spec),
            namespace: namespace.to_owned(),
            labels: pod.metadata.labels.clone(),
            owner: pod.metadata.controller().map(|owner| owner.uid.clone()),
            terms: Term::all_of(namespace, pod).into_iter().map(Arc::new).collect(),
            claims,
        }
    }

    pub(super) fn terms_with(&self, effect: Effect) -> impl Iterator<Item = &Arc<Term>> {
        self.terms.iter().filter(move |term| term.effect == effect)
    }
}

/// A field of a pod's spec that `PodSpec` keeps as raw JSON; null if it is not set.
pub(super) fn spec_field<'a>(pod: &'a Pod, name: &str) -> &'a Value {
    pod.spec.extra.get(name).unwrap_or(&Value::Null)
}

pub(super) fn volumes(pod: &Pod) -> &[Value] {
    spec_field(pod, "volumes").as_array().map_or(&[], Vec::as_slice)
}

/// The name of the claim that a pod's volume uses, if any.
pub(super) fn claim_name(pod: &Pod, volume: &Value) -> Option<String> {
    if let Some(name) = volume.at("persistentVolumeClaim.claimName").as_str() {
        return Some(name.to_owned());
    }
    volume.has("ephemeral").then(|| format!("{}-{}", pod.metadata.name, volume.text("name")))
}

/// A term of a pod's affinity or anti-affinity to other pods.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Term {
    pub(crate) effect: Effect,
    /// The label that divides the nodes into domains: nodes with the same value form one domain.
    pub(crate) topology_key: String,
    selector: Selector,
    /// The term selects pods in these namespaces, and in those that `namespace_selector` matches.
    namespaces: Vec<String>,
    namespace_selector: Selector,
}

/// How the pods that a term selects affect the placement of the pod that has the term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    /// The domain must contain a selected pod.
    Attracts,
    /// The domain must contain no selected pod.
    Repels,
    /// Each selected pod adds this weight to its domain's score. The weight is negative for an anti-affinity.
    Weighs(i64),
}

impl Term {
    /// The terms of a pod in a namespace.
    pub(crate) fn all_of(namespace: &str, pod: &Pod) -> Vec<Self> {
        let mut terms = Vec::new();
        let Some(affinity) = &pod.spec.affinity else { return terms };

        for (name, hard_effect, sign) in [("podAffinity", Effect::Attracts, 1), ("podAntiAffinity", Effect::Repels, -1)]
        {
            let Some(rules) = affinity.extra.get(name) else { continue };
            for term in rules.items(REQUIRED) {
                terms.push(Self::read(term, hard_effect, namespace, pod));
            }
            for weighted in rules.items(PREFERRED) {
                let effect = Effect::Weighs(sign * weight(weighted));
                terms.push(Self::read(&weighted["podAffinityTerm"], effect, namespace, pod));
            }
        }
        terms
    }

    fn read(term: &Value, effect: Effect, own_namespace: &str, pod: &Pod) -> Self {
        let mut namespaces: Vec<String> = term.texts("namespaces").into_iter().map(str::to_owned).collect();
        if namespaces.is_empty() && !term.has("namespaceSelector") {
            namespaces.push(own_namespace.to_owned());
        }

        Self {
            effect,
            topology_key: term.text("topologyKey").to_owned(),
            selector: Selector::of_pods(term, &pod.metadata.labels),
            namespaces,
            namespace_selector: Selector::read(&term["namespaceSelector"]),
        }
    }

    /// Whether it selects a pod with these labels in a namespace. `namespace_labels` looks up a namespace's labels.
    pub(crate) fn selects<'a>(
        &self,
        namespace: &str,
        labels: &Labels,
        namespace_labels: impl FnOnce(&str) -> Option<&'a Labels>,
    ) -> bool {
        if !self.selector.matches(labels) {
            return false;
        }
        self.namespaces.iter().any(|named| named == namespace)
            || self.namespace_selector.matches(namespace_labels(namespace).unwrap_or(&Labels::new()))
    }
}

/// The weight of a preferred term, within the range that validation allows.
pub(super) fn weight(term: &Value) -> i64 {
    term.int("weight").clamp(0, 100)
}

/// A label selector that may be absent. An absent one matches nothing.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Selector(Option<LabelSelector>);

impl Selector {
    fn read(selector: &Value) -> Self {
        Self(LabelSelector::deserialize(selector).ok())
    }

    /// The selector of a term or a spread constraint, with the pod's own values of `matchLabelKeys` and
    /// `mismatchLabelKeys`. The API adds those when it creates the pod, but a pod stored by an earlier version of Mechi
    /// lacks them.
    pub(super) fn of_pods(term: &Value, own_labels: &Labels) -> Self {
        let Self(Some(mut selector)) = Self::read(&term["labelSelector"]) else { return Self(None) };
        let expressions = &mut selector.match_expressions;

        for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            for key in term.texts(list) {
                let Some(value) = own_labels.get(key) else { continue };
                if expressions.iter().any(|present| present.key == key && present.operator == operator) {
                    continue;
                }
                expressions.push(Requirement {
                    key: key.to_owned(),
                    operator: operator.to_owned(),
                    values: vec![value.clone()],
                    ..Default::default()
                });
            }
        }
        Self(Some(selector))
    }

    pub(super) fn matches(&self, labels: &Labels) -> bool {
        self.0.as_ref().is_some_and(|selector| selector.matches(labels))
    }

    /// Whether it has no requirements.
    pub(super) fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(LabelSelector::is_empty)
    }
}

// A `LabelSelector` keeps unknown fields as JSON, so it derives neither of these traits. The hash leaves some fields
// out, which is safe: equal selectors still get equal hashes.
impl Eq for Selector {}

impl Hash for Selector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Some(selector) = &self.0 else { return };
        selector.match_labels.hash(state);
        for expression in &selector.match_expressions {
            expression.key.hash(state);
            expression.values.hash(state);
        }
    }
}
