//! S15: no bind of the scheduler violates a required anti-affinity, of the bound pod or of another.
//!
//! An anti-affinity is ignored during execution: a user may relabel pods, nodes and namespaces, or place a pod, at any
//! time. So a bind names the revision of the scheduler's cache, and such a change after that revision excuses it. The
//! scheduler's own binds excuse nothing, however recent.

use super::rules::Found;
use crate::scheduler::profile::{Effect, Term};
use mechi_model::cache::{Cache, Cached as _, Change, Changes, Object, ReflectorCache as _};
use mechi_model::keys::{self, Coord, Kind, ObjectKey};
use mechi_model::kv::Revision;
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::pod::Pod;
use std::collections::BTreeMap;

/// What the rule remembers of the history.
#[derive(Debug, Default)]
pub(super) struct Affinities {
    /// The revision before which changes are unknown.
    since: Revision,
    /// The last such change of each existing object that had one.
    changed: BTreeMap<ObjectKey, Revision>,
    /// The required anti-affinity of each running pod that has one.
    repelling: BTreeMap<ObjectKey, Vec<Term>>,
}

impl Affinities {
    /// Begins with a state that is not checked.
    pub(super) fn begin(cache: &Cache) -> Self {
        let mut new = Self { since: cache.at(), ..Self::default() };
        cache.keys(Kind::Pod).for_each(|(key, object)| new.index(key, Some(object)));
        new
    }

    /// Checks the binds of a revision.
    pub(super) fn see(&mut self, cache: &Cache, changes: &Changes, found: &mut Vec<Found>) {
        let mut binds = Vec::new();
        for change in &changes.objects {
            if change.key.kind == Kind::Pod {
                self.index(&change.key, change.new.as_ref());
            }
            let Some(new) = &change.new else {
                self.changed.remove(&change.key);
                continue;
            };
            match bind(cache, changes, change) {
                Some((pod, known)) => binds.push((&change.key, pod, known)),
                None if change.old.as_ref().and_then(place) != place(new) => {
                    self.changed.insert(change.key.clone(), cache.at());
                }
                None => {}
            }
        }
        for (key, pod, known) in binds.into_iter().filter(|(.., known)| *known >= self.since) {
            let others: Vec<&ObjectKey> = match self.repelling.contains_key(key) {
                true => cache.keys(Kind::Pod).map(|(key, _)| key).collect(),
                false => self.repelling.keys().collect(),
            };
            let mut others = others.into_iter().filter(|other| *other != key);
            if let Some((other, label)) =
                others.find_map(|other| Some((other, self.conflict(cache, (key, pod), other, known)?)))
            {
                let text = format!(
                    "it is bound to {}, with the same {label} as {other}, against a required anti-affinity",
                    pod.spec.node_name
                );
                found.push(("S15", key.to_string(), text));
            }
        }
    }

    fn index(&mut self, key: &ObjectKey, object: Option<&Object>) {
        let mut terms = object.and_then(running).map(|pod| Term::all_of(key.namespace(), pod)).unwrap_or_default();
        terms.retain(|term| term.effect == Effect::Repels);
        if terms.is_empty() {
            self.repelling.remove(key);
        } else {
            self.repelling.insert(key.clone(), terms);
        }
    }

    /// The topology key of a term that two pods violate, unless the scheduler could not know it.
    fn conflict(
        &self,
        cache: &Cache,
        (key, pod): (&ObjectKey, &Pod),
        other_key: &ObjectKey,
        known: Revision,
    ) -> Option<&str> {
        let other = running(cache.object(other_key)?)?;
        let domain = |pod: &Pod, term: &Term| {
            cache.get::<Node>("", &pod.spec.node_name)?.metadata.labels.get(&term.topology_key)
        };
        let labels_of = |name: &str| cache.get::<Namespace>("", name).map(|namespace| &namespace.metadata.labels);
        let violated = |holder: &ObjectKey, namespace: &str, selected: &Pod| {
            self.repelling.get(holder)?.iter().find(|term| {
                term.selects(namespace, &selected.metadata.labels, labels_of)
                    && domain(pod, term).is_some_and(|own| domain(other, term) == Some(own))
            })
        };
        let term = violated(key, other_key.namespace(), other).or_else(|| violated(other_key, key.namespace(), pod))?;
        // The bind's guards cover the pod itself and its node.
        let unguarded = [
            other_key.clone(),
            ObjectKey::new(Kind::Node, "", &other.spec.node_name),
            ObjectKey::new(Kind::Namespace, "", key.namespace()),
            ObjectKey::new(Kind::Namespace, "", other_key.namespace()),
        ];
        let is_excused = unguarded.iter().any(|key| self.changed.get(key).is_some_and(|changed| *changed > known));
        (!is_excused).then_some(&*term.topology_key)
    }
}

/// A pod that is bound and has not ended.
fn running(object: &Object) -> Option<&Pod> {
    Pod::of(object).map(|pod| &**pod).filter(|pod| !pod.spec.node_name.is_empty() && !pod.has_ended())
}

/// What an anti-affinity sees of a running pod, a node or a namespace.
fn place(object: &Object) -> Option<(Revision, &BTreeMap<String, String>)> {
    let is_seen = matches!(object, Object::Node(_) | Object::Namespace(_)) || running(object).is_some();
    object.meta().filter(|_| is_seen).map(|meta| (object.created(), &meta.labels))
}

/// The pod that the scheduler binds with this change, and the revision of its cache.
fn bind<'a>(cache: &Cache, changes: &Changes, change: &'a Change) -> Option<(&'a Pod, Revision)> {
    change.old.as_ref().and_then(Pod::of).filter(|old| old.spec.node_name.is_empty())?;
    let pod = running(change.new.as_ref()?)?;
    let node = &pod.spec.node_name;
    changes.coords.iter().find(|coord| matches!(coord, Coord::Alloc(name) if name == node))?;
    let stamp: serde_json::Value = serde_json::from_slice(&cache.coord(&keys::alloc(node))?.value).ok()?;
    Some((pod, stamp["at"].as_i64()?))
}
