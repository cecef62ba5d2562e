//! What the scheduler needs of a pod to place others: its requests, labels, owner, affinity terms and claims.

use super::table::Needs;
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use mechi_model::types::selector::{LabelSelector, Labels, Requirement};
use serde::Deserialize as _;
use serde_json::Value;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

pub(super) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// A pod as the scheduler keeps it. The replicas of an owner usually share one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Profile {
    pub(super) needs: Needs,
    pub(super) namespace: String,
    pub(super) labels: Labels,
    /// The uid of its controller.
    pub(super) owner: Option<String>,
    pub(super) terms: Vec<Arc<Term>>,
    /// The names of its PersistentVolumeClaims, in order, each once.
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

    /// Its terms with an effect.
    pub(super) fn terms(&self, effect: Effect) -> impl Iterator<Item = &Arc<Term>> {
        self.terms.iter().filter(move |term| term.effect == effect)
    }
}

/// A field of a pod's spec that the struct lacks; null if it is not set.
pub(super) fn field<'a>(pod: &'a Pod, name: &str) -> &'a Value {
    pod.spec.extra.get(name).unwrap_or(&Value::Null)
}

pub(super) fn volumes(pod: &Pod) -> &[Value] {
    field(pod, "volumes").items("")
}

/// The claim behind a volume of a pod.
pub(super) fn claim_name(pod: &Pod, volume: &Value) -> Option<String> {
    let named = volume.at("persistentVolumeClaim.claimName").as_str().map(str::to_owned);
    named.or_else(|| volume.has("ephemeral").then(|| format!("{}-{}", pod.metadata.name, volume.text("name"))))
}

/// A term of a pod's affinity or anti-affinity.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Term {
    pub(crate) effect: Effect,
    /// The label of nodes whose values are the domains: nodes with the same value are together.
    pub(crate) topology_key: String,
    selector: Selector,
    namespaces: Vec<String>,
    namespace_selector: Selector,
}

/// What a term asks of the pods that it selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    /// One must be in the pod's domain.
    Attracts,
    /// None may be in the pod's domain.
    Repels,
    /// Each adds this weight to its domain; negative for anti-affinity.
    Weighs(i64),
}

impl Term {
    /// The terms of a pod in a namespace.
    pub(crate) fn all_of(namespace: &str, pod: &Pod) -> Vec<Self> {
        let read = |term: &Value, effect| {
            let mut namespaces: Vec<String> = term.texts("namespaces").into_iter().map(str::to_owned).collect();
            if namespaces.is_empty() && !term.has("namespaceSelector") {
                namespaces.push(namespace.to_owned());
            }
            Self {
                effect,
                topology_key: term.text("topologyKey").to_owned(),
                selector: Selector::of_pods(term, &pod.metadata.labels),
                namespaces,
                namespace_selector: Selector::read(&term["namespaceSelector"]),
            }
        };
        let mut terms = Vec::new();
        for (name, effect, sign) in [("podAffinity", Effect::Attracts, 1), ("podAntiAffinity", Effect::Repels, -1)] {
            let Some(all) = pod.spec.affinity.as_ref().and_then(|affinity| affinity.extra.get(name)) else { continue };
            terms.extend(all.items(REQUIRED).iter().map(|term| read(term, effect)));
            let weighted = |one: &Value| read(&one["podAffinityTerm"], Effect::Weighs(sign * weight(one)));
            terms.extend(all.items(PREFERRED).iter().map(weighted));
        }
        terms
    }

    /// Whether it selects a pod with these labels in a namespace. `labels_of` looks up a namespace's labels.
    pub(crate) fn selects<'a>(
        &self,
        namespace: &str,
        labels: &Labels,
        labels_of: impl FnOnce(&str) -> Option<&'a Labels>,
    ) -> bool {
        let by_labels = |selector: &LabelSelector| selector.matches(labels_of(namespace).unwrap_or(&Labels::new()));
        self.selector.matches(labels)
            && (self.namespaces.iter().any(|named| named == namespace)
                || self.namespace_selector.0.as_ref().is_some_and(by_labels))
    }
}

/// The weight of a preferred term, within the range that validation allows.
pub(super) fn weight(term: &Value) -> i64 {
    term.int("weight").clamp(0, 100)
}

/// A label selector; one that is absent matches nothing.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Selector(Option<LabelSelector>);

impl Selector {
    fn read(selector: &Value) -> Self {
        Self(LabelSelector::deserialize(selector).ok())
    }

    /// The selector of a term or a spread constraint, with the pod's own values of `matchLabelKeys` and
    /// `mismatchLabelKeys`. The API adds those when it creates the pod; a pod of an earlier version lacks them.
    pub(super) fn of_pods(term: &Value, own: &Labels) -> Self {
        let Self(Some(mut selector)) = Self::read(&term["labelSelector"]) else { return Self(None) };
        for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            for (key, value) in term.texts(list).into_iter().filter_map(|key| own.get_key_value(key)) {
                if !selector.match_expressions.iter().any(|one| one.key == *key && one.operator == operator) {
                    let (key, operator, values) = (key.clone(), operator.to_owned(), vec![value.clone()]);
                    selector.match_expressions.push(Requirement { key, operator, values, ..Default::default() });
                }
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

impl Eq for Selector {}

impl Hash for Selector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        if let Some(selector) = &self.0 {
            selector.match_labels.hash(state);
            selector.match_expressions.iter().for_each(|one| (&one.key, &one.values).hash(state));
        }
    }
}
