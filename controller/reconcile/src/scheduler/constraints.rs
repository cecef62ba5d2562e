//! A pod's hard constraints beyond its node's own labels and resources: its volumes, and where other pods are.
//!
//! Each constraint about other pods becomes a [`Check`], which counts some pods in each domain of a topology key. A
//! node then costs one look-up, and preemption asks what the answer would be without some pods of that node.
//!
//! A nominated pod can forbid a domain, and never makes one feasible.

use super::cache::{Count, SchedulerCache};
use super::filter::Obstacle;
use super::profile::{Effect, Profile, Term};
use super::spread::{self, Selected};
use super::table::{Domains, NodeIndex};
use super::volumes::Volumes;
use mechi_model::types::pod::Pod;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The hard constraints of a pod at one state of the cache.
#[derive(Default)]
pub(super) struct Constraints {
    pub(super) volumes: Volumes,
    checks: Vec<Check>,
}

struct Check {
    rule: Rule,
    domains: Arc<Domains>,
    counts: Vec<i64>,
    total: i64,
}

enum Rule {
    /// No pod may use any of these claims of the namespace.
    Claims(String, Vec<String>),
    /// The domain may have at most so many of these pods.
    Spread(Selected, i64),
    /// The domain must have a pod that all terms select. If the pod itself is such a pod, it may be the first.
    Near { terms: Vec<Arc<Term>>, may_be_first: bool },
    /// The domain must have no pod that the term selects.
    Apart(Arc<Term>),
    /// The domain must have no pod with any of these terms, which select the pod.
    Repelled(Vec<Arc<Term>>),
}

impl Rule {
    /// With how much these pods count.
    fn weight(&self, cache: &SchedulerCache, other: &Profile, count: Count) -> i64 {
        let selects = |term: &Arc<Term>| cache.objects.selects(term, other);
        match self {
            Self::Claims(namespace, claims) => {
                let shares = other.namespace == *namespace && claims.iter().any(|claim| other.claims.contains(claim));
                i64::from(shares) * count.all()
            }
            Self::Spread(selected, _) => i64::from(selected.has(other)) * count.future(),
            Self::Near { terms, .. } => i64::from(terms.iter().all(selects)) * count.present(),
            Self::Apart(term) => i64::from(selects(term)) * count.all(),
            Self::Repelled(terms) => {
                other.terms.iter().filter(|term| terms.contains(term)).count() as i64 * count.all()
            }
        }
    }
}

impl Check {
    fn new(rule: Rule, domains: Arc<Domains>, counts: Vec<i64>) -> Self {
        Self { total: counts.iter().sum(), rule, domains, counts }
    }

    /// Counts the pods of all profiles.
    fn counted(cache: &SchedulerCache, rule: Rule, domains: Arc<Domains>) -> Self {
        let groups = cache.peers.by_profile.iter().filter(|(other, _)| rule.weight(cache, other, Count::ACTIVE) > 0);
        let of = if matches!(rule, Rule::Near { .. }) { Count::present } else { Count::all };
        let counts = domains.sums(groups.flat_map(|(_, nodes)| nodes).map(|(node, count)| (*node, of(*count))));
        Self::new(rule, domains, counts)
    }
}

/// Whether a bind to any node can decide whether this pod may be bound.
pub(super) fn spans_nodes(pod: &Pod, profile: &Profile, volumes: &Volumes) -> bool {
    profile.terms.iter().any(|term| !matches!(term.effect, Effect::Weighs(_)))
        || spread::constraints(pod, true).next().is_some()
        || !volumes.exclusive.is_empty()
}

impl Constraints {
    /// The checks are in the order in which Kubernetes reports them.
    pub(super) fn new(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, volumes: Volumes) -> Self {
        let mut checks = Vec::new();
        if !volumes.exclusive.is_empty() {
            let rule = Rule::Claims(profile.namespace.clone(), volumes.exclusive.clone());
            checks.push(Check::counted(cache, rule, cache.table.cluster()));
        }
        for one in spread::count(cache, pod, profile, true) {
            checks.push(Check::new(Rule::Spread(one.selected, one.count_max), one.domains, one.counts));
        }
        let attracting: Vec<Arc<Term>> = profile.terms(Effect::Attracts).cloned().collect();
        let may_be_first = attracting.iter().all(|term| cache.objects.selects(term, profile));
        let near = attracting.iter().map(|term| (term, Rule::Near { terms: attracting.clone(), may_be_first }));
        for (term, rule) in near.chain(profile.terms(Effect::Repels).map(|term| (term, Rule::Apart(term.clone())))) {
            let domains = cache.table.domains(&term.topology_key);
            checks.push(Check::counted(cache, rule, domains));
        }
        let mut repelling: BTreeMap<&str, Vec<Arc<Term>>> = BTreeMap::new();
        for term in cache.peers.by_term.keys() {
            if term.effect == Effect::Repels && cache.objects.selects(term, profile) {
                repelling.entry(&term.topology_key).or_default().push(term.clone());
            }
        }
        for (key, terms) in repelling {
            let (domains, pods) = (cache.table.domains(key), terms.iter().flat_map(|term| &cache.peers.by_term[term]));
            let counts = domains.sums(pods.map(|(node, count)| (*node, count.all())));
            checks.push(Check::new(Rule::Repelled(terms), domains, counts));
        }
        Self { volumes, checks }
    }

    /// Whether every node passes.
    pub(super) fn is_empty(&self) -> bool {
        self.checks.is_empty() && self.volumes.allows_all()
    }

    /// Why the pod cannot go to a node, if the pods in `absent` were not there.
    pub(super) fn obstacle(&self, cache: &SchedulerCache, node: NodeIndex, absent: &Absent) -> Option<Obstacle> {
        if let Some(obstacle) = self.volumes.obstacle(cache.table.node(node)) {
            return Some(obstacle);
        }
        let checks = || self.checks.iter().zip(absent.0.iter().copied().chain(std::iter::repeat(0)));
        let count = |check: &Check, absent| check.domains.of(node).map(|domain| check.counts[domain] - absent);
        let is_first =
            || checks().all(|(check, absent)| !matches!(check.rule, Rule::Near { .. }) || check.total <= absent);
        checks().find_map(|(check, absent)| match (&check.rule, count(check, absent)) {
            (Rule::Claims(..), Some(1..)) => Some(Obstacle::ClaimInUse),
            (Rule::Spread(..), None) => Some(Obstacle::SpreadLabel),
            (Rule::Spread(_, count_max), Some(count)) if count > *count_max => Some(Obstacle::Spread),
            (Rule::Near { .. }, None) => Some(Obstacle::Affinity),
            (Rule::Near { may_be_first, .. }, Some(..1)) if !(*may_be_first && is_first()) => Some(Obstacle::Affinity),
            (Rule::Apart(_), Some(1..)) => Some(Obstacle::AntiAffinity),
            (Rule::Repelled(_), Some(1..)) => Some(Obstacle::Repelled),
            _ => None,
        })
    }

    /// Takes a pod of the node for absent if `sign` is 1, and for present again if it is -1.
    pub(super) fn remove(&self, cache: &SchedulerCache, absent: &mut Absent, other: &Profile, count: Count, sign: i64) {
        absent.0.resize(self.checks.len(), 0);
        for (check, absent) in self.checks.iter().zip(&mut absent.0) {
            *absent += sign * check.rule.weight(cache, other, count);
        }
    }
}

/// Some pods of one node, as what they add to each check.
#[derive(Default)]
pub(super) struct Absent(Vec<i64>);

#[cfg(test)]
mod tests;
