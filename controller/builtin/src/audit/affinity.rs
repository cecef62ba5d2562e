//! Safety rule S15: the scheduler never binds a pod against a required anti-affinity, whether its own or another pod's.
//!
//! An anti-affinity is ignored during execution: a user may relabel pods, nodes and namespaces, or place a pod, at any
//! time. Each bind therefore records the revision of the scheduler's cache. A conflict is *excused* if such a change
//! came after that revision, since the scheduler could not have seen it. A conflict between the scheduler's own binds
//! is not excused, however close in time they are.

use super::binds::allocation_stamp;
use super::violations::Violations;
use crate::scheduler::profile::{Effect, Term};
use mechi_model::cache::{Cache, Cached as _, Change, Changes, Object, ReflectorCache as _};
use mechi_model::keys::{Coord, Kind, ObjectKey};
use mechi_model::kv::Revision;
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::pod::Pod;
use mechi_model::types::selector::Labels;
use std::collections::BTreeMap;

/// What the rule remembers of the history.
#[derive(Debug, Default)]
pub(super) struct AntiAffinities {
    /// The revision at which the audit began. A bind from an older cache cannot be judged.
    first_revision: Revision,
    /// For each existing object, the last change that may excuse a bind.
    excusing_changes: BTreeMap<ObjectKey, Revision>,
    /// The required anti-affinity of each running pod that has one.
    terms_by_pod: BTreeMap<ObjectKey, Vec<Term>>,
}

/// A pod that is bound and has not ended.
#[derive(Clone, Copy)]
struct RunningPod<'a> {
    key: &'a ObjectKey,
    pod: &'a Pod,
}

/// A bind by the scheduler.
struct Bind<'a> {
    bound: RunningPod<'a>,
    /// The revision of the scheduler's cache.
    planned_at: Revision,
}

impl AntiAffinities {
    /// Starts from the cache's current state, without checking that state.
    pub(super) fn begin(cache: &Cache) -> Self {
        let mut anti_affinities = Self { first_revision: cache.at(), ..Self::default() };
        for (key, pod) in cache.keys(Kind::Pod) {
            anti_affinities.index_terms(key, Some(pod));
        }
        anti_affinities
    }

    /// Checks the binds of a revision.
    pub(super) fn check(&mut self, cache: &Cache, changes: &Changes, violations: &mut Violations) {
        let mut binds = Vec::new();
        for change in &changes.objects {
            if change.key.kind == Kind::Pod {
                self.index_terms(&change.key, change.new.as_ref());
            }
            match Bind::of(cache, changes, change) {
                Some(bind) => binds.push(bind),
                None => self.note_excusing_change(change, cache.at()),
            }
        }

        for bind in binds.iter().filter(|bind| bind.planned_at >= self.first_revision) {
            self.check_bind(cache, bind, violations);
        }
    }

    fn index_terms(&mut self, key: &ObjectKey, object: Option<&Object>) {
        let mut terms = object.and_then(as_running).map(|pod| Term::all_of(key.namespace(), pod)).unwrap_or_default();
        terms.retain(|term| term.effect == Effect::Repels);

        if terms.is_empty() {
            self.terms_by_pod.remove(key);
        } else {
            self.terms_by_pod.insert(key.clone(), terms);
        }
    }

    fn note_excusing_change(&mut self, change: &Change, revision: Revision) {
        let Some(new) = &change.new else {
            self.excusing_changes.remove(&change.key);
            return;
        };
        if change.old.as_ref().and_then(AffinityInputs::of) != AffinityInputs::of(new) {
            self.excusing_changes.insert(change.key.clone(), revision);
        }
    }

    /// Reports the first pod with which a bind conflicts.
    fn check_bind(&self, cache: &Cache, bind: &Bind<'_>, violations: &mut Violations) {
        let bound = bind.bound;

        // A pod without anti-affinity terms can only conflict with pods that have such terms.
        let candidates: Vec<&ObjectKey> = if self.terms_by_pod.contains_key(bound.key) {
            cache.keys(Kind::Pod).map(|(key, _)| key).collect()
        } else {
            self.terms_by_pod.keys().collect()
        };

        for key in candidates.into_iter().filter(|key| *key != bound.key) {
            let Some(pod) = cache.object(key).and_then(as_running) else { continue };
            let other = RunningPod { key, pod };

            let term = self.violated_term(cache, bound, other).or_else(|| self.violated_term(cache, other, bound));
            if let Some(term) = term
                && !self.is_excused(bind, other)
            {
                let text = format!(
                    "it is bound to {}, with the same {} as {key}, against a required anti-affinity",
                    bound.pod.spec.node_name, term.topology_key
                );
                return violations.report("S15", bound.key, text);
            }
        }
    }

    /// A term of `holder` that selects `target`, although both are in the same domain of that term.
    fn violated_term(&self, cache: &Cache, holder: RunningPod<'_>, target: RunningPod<'_>) -> Option<&Term> {
        let namespace_labels =
            |name: &str| cache.get::<Namespace>("", name).map(|namespace| &namespace.metadata.labels);

        self.terms_by_pod.get(holder.key)?.iter().find(|term| {
            term.selects(target.key.namespace(), &target.pod.metadata.labels, namespace_labels)
                && share_domain(cache, holder.pod, target.pod, &term.topology_key)
        })
    }

    /// Whether the conflict rests on a change that the scheduler could not know, and that no guard of its bind covers.
    /// The guards cover the bound pod itself and its node.
    fn is_excused(&self, bind: &Bind<'_>, other: RunningPod<'_>) -> bool {
        let unguarded = [
            other.key.clone(),
            ObjectKey::new(Kind::Node, "", &other.pod.spec.node_name),
            ObjectKey::new(Kind::Namespace, "", bind.bound.key.namespace()),
            ObjectKey::new(Kind::Namespace, "", other.key.namespace()),
        ];
        unguarded.iter().any(|key| self.excusing_changes.get(key).is_some_and(|&revision| revision > bind.planned_at))
    }
}

impl<'a> Bind<'a> {
    /// `None` unless the scheduler binds a pod in this change. Its binds are recognized by the cache revision that they
    /// record in the node's allocation key.
    fn of(cache: &Cache, changes: &Changes, change: &'a Change) -> Option<Self> {
        let old = Pod::of(change.old.as_ref()?)?;
        let pod = as_running(change.new.as_ref()?)?;
        if !old.spec.node_name.is_empty() {
            return None;
        }

        let node = &pod.spec.node_name;
        if !changes.coords.iter().any(|key| matches!(key, Coord::Alloc(name) if name == node)) {
            return None;
        }
        let planned_at = allocation_stamp(cache, node)?["at"].as_i64()?;
        Some(Self { bound: RunningPod { key: &change.key, pod }, planned_at })
    }
}

/// The parts of a running pod, a node or a namespace that can affect an anti-affinity.
#[derive(PartialEq)]
struct AffinityInputs<'a> {
    created: Revision,
    labels: &'a Labels,
}

impl<'a> AffinityInputs<'a> {
    /// `None` for any other object.
    fn of(object: &'a Object) -> Option<Self> {
        let is_relevant = matches!(object, Object::Node(_) | Object::Namespace(_)) || as_running(object).is_some();
        if !is_relevant {
            return None;
        }

        let meta = object.meta()?;
        Some(Self { created: object.created(), labels: &meta.labels })
    }
}

fn as_running(object: &Object) -> Option<&Pod> {
    let pod = Pod::of(object)?;
    (!pod.spec.node_name.is_empty() && !pod.has_ended()).then_some(pod)
}

/// Whether the nodes of two pods both have a label, with the same value.
fn share_domain(cache: &Cache, first: &Pod, second: &Pod, topology_key: &str) -> bool {
    let domain = |pod: &Pod| cache.get::<Node>("", &pod.spec.node_name)?.metadata.labels.get(topology_key);
    domain(first).is_some_and(|value| domain(second) == Some(value))
}
