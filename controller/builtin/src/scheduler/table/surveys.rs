//! Caches the results that depend only on the nodes' labels and taints. A *survey* computes such a result for all nodes
//! at once, and is kept until any node changes, so all replicas of a workload share one survey.

use super::{NodeIndex, Table};
use crate::scheduler::filter::{self, keeps_out, matches_node, matches_term, untolerated};
use crate::scheduler::profile::{PREFERRED, weight};
use mechi_model::limits::SIGNATURES_MAX;
use mechi_model::types::node::Node;
use mechi_model::types::placement::node_affinity;
use mechi_model::types::pod::{NodeSelectorTerm, PodSpec};
use serde::Deserialize as _;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

/// The surveys that are kept.
#[derive(Clone, Debug, Default)]
pub(super) struct Surveys {
    /// By [`filter::signature`].
    suitability: HashMap<Vec<u8>, Arc<Suitability>>,
    /// By topology key.
    domains: HashMap<String, Arc<Domains>>,
}

/// How the nodes suit a pod's selector, node affinity and tolerations. Each list has an entry for each node index.
#[derive(Debug)]
pub(in crate::scheduler) struct Suitability {
    /// Whether the pod may run on the node, resources aside.
    pub(in crate::scheduler) is_allowed: Vec<bool>,
    /// Whether the node matches the selector and the required node affinity.
    pub(in crate::scheduler) is_selected: Vec<bool>,
    /// Whether the pod tolerates the node's taints.
    pub(in crate::scheduler) is_tolerated: Vec<bool>,
    /// The sum of the weights of the preferred terms that the node matches; `None` if all are 0.
    pub(in crate::scheduler) preferred_weights: Option<Vec<i64>>,
    /// The number of the node's untolerated PreferNoSchedule taints; `None` if all are 0.
    pub(in crate::scheduler) soft_taints: Option<Vec<i64>>,
}

/// Divides the nodes into domains by the values of a label. The domains are numbered from 0.
#[derive(Debug)]
pub(in crate::scheduler) struct Domains {
    by_node: Vec<Option<u32>>,
    /// The number of domains.
    pub(in crate::scheduler) count: usize,
}

impl Domains {
    /// A node's domain; `None` if it lacks the label.
    pub(in crate::scheduler) fn of(&self, node: NodeIndex) -> Option<usize> {
        self.by_node[node.position()].map(|domain| domain as usize)
    }

    /// Adds up numbers by the domains of their nodes.
    pub(in crate::scheduler) fn sums(&self, numbers: impl IntoIterator<Item = (NodeIndex, i64)>) -> Vec<i64> {
        let mut sums = vec![0; self.count];
        for (node, number) in numbers {
            if let Some(domain) = self.of(node) {
                sums[domain] += number;
            }
        }
        sums
    }
}

impl Table {
    pub(in crate::scheduler) fn suitability(&mut self, spec: &PodSpec) -> Arc<Suitability> {
        let signature = filter::signature(spec);
        if let Some(known) = self.surveys.suitability.get(&signature) {
            return known.clone();
        }

        let preferred_terms = PreferredTerm::all_of(spec);
        let preferred_weights = self.survey(|node| {
            let matching = preferred_terms.iter().filter(|preferred| matches_term(&preferred.term, node));
            matching.map(|preferred| preferred.weight).sum()
        });
        let soft_taints = self.survey(|node| untolerated(spec, node, &["PreferNoSchedule"]).count() as i64);

        let suitability = Suitability {
            is_allowed: self.survey(|node| keeps_out(spec, node).is_none()),
            is_selected: self.survey(|node| matches_node(spec, node)),
            is_tolerated: self.survey(|node| untolerated(spec, node, filter::HARD_EFFECTS).next().is_none()),
            preferred_weights: unless_all_zero(preferred_weights),
            soft_taints: unless_all_zero(soft_taints),
        };
        remember(&mut self.surveys.suitability, signature, suitability)
    }

    /// The domains of a topology key.
    pub(in crate::scheduler) fn domains(&mut self, topology_key: &str) -> Arc<Domains> {
        if let Some(known) = self.surveys.domains.get(topology_key) {
            return known.clone();
        }

        let mut domain_by_value = HashMap::<&str, u32>::new();
        let by_node = self.survey(|node| {
            let value = node.metadata.labels.get(topology_key)?;
            let next_domain = domain_by_value.len() as u32;
            Some(*domain_by_value.entry(value).or_insert(next_domain))
        });

        let domains = Domains { by_node, count: domain_by_value.len() };
        remember(&mut self.surveys.domains, topology_key.to_owned(), domains)
    }

    /// One domain with all nodes.
    pub(in crate::scheduler) fn single_domain(&self) -> Arc<Domains> {
        Arc::new(Domains { by_node: self.survey(|_| Some(0)), count: 1 })
    }

    /// Computes a value for each node index. An index without a node gets the default.
    fn survey<'a, T: Default>(&'a self, mut value_of: impl FnMut(&'a Node) -> T) -> Vec<T> {
        self.rows.iter().map(|row| row.as_ref().map_or_else(T::default, |row| value_of(&row.node))).collect()
    }
}

/// A soft term of a node affinity.
struct PreferredTerm {
    term: NodeSelectorTerm,
    weight: i64,
}

impl PreferredTerm {
    /// A pod's preferred terms. Terms that cannot be parsed are skipped.
    fn all_of(spec: &PodSpec) -> Vec<Self> {
        let mut terms = Vec::new();
        let Some(preferred) = node_affinity(spec).and_then(|affinity| affinity.extra.get(PREFERRED)) else {
            return terms;
        };

        for weighted in preferred.as_array().into_iter().flatten() {
            if let Ok(term) = NodeSelectorTerm::deserialize(&weighted["preference"]) {
                terms.push(Self { term, weight: weight(weighted) });
            }
        }
        terms
    }
}

fn unless_all_zero(numbers: Vec<i64>) -> Option<Vec<i64>> {
    numbers.iter().any(|&number| number != 0).then_some(numbers)
}

/// Keeps a survey. At the bound, all others are dropped, and computed again when they are needed.
fn remember<K: Eq + Hash, V>(known: &mut HashMap<K, Arc<V>>, key: K, survey: V) -> Arc<V> {
    if known.len() >= SIGNATURES_MAX {
        known.clear();
    }

    let survey = Arc::new(survey);
    known.insert(key, survey.clone());
    survey
}
