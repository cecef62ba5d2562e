//! What follows from the nodes' labels and taints alone. It is computed for all nodes at once, and kept until one
//! changes.

use super::super::filter::{self, keeps_out, matches_node, untolerated};
use super::super::profile::{PREFERRED, weight};
use super::{NodeIndex, Table};
use mechi_model::json::Json;
use mechi_model::limits::SIGNATURES_MAX;
use mechi_model::types::node::Node;
use mechi_model::types::pod::{NodeSelectorTerm, PodSpec};
use serde::Deserialize as _;
use std::collections::HashMap;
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
    /// Whether the pod may run there, resources aside.
    pub(in crate::scheduler) is_open: Vec<bool>,
    /// Whether the node matches the selector and the required node affinity.
    pub(in crate::scheduler) is_selected: Vec<bool>,
    /// Whether the pod tolerates the node's taints.
    pub(in crate::scheduler) is_tolerated: Vec<bool>,
    /// The sum of the weights of the matching preferred terms; empty if all are 0.
    pub(in crate::scheduler) preferred: Vec<i64>,
    /// The number of untolerated PreferNoSchedule taints; empty if all are 0.
    pub(in crate::scheduler) disliked: Vec<i64>,
}

/// Divides the nodes into domains by the values of a label.
#[derive(Debug)]
pub(in crate::scheduler) struct Domains {
    by_node: Vec<Option<u32>>,
    /// The number of domains.
    pub(in crate::scheduler) count: usize,
}

impl Domains {
    /// A node's domain; `None` if it lacks the label.
    pub(in crate::scheduler) fn of(&self, node: NodeIndex) -> Option<usize> {
        self.by_node[node.0 as usize].map(|domain| domain as usize)
    }

    /// Adds up numbers of nodes by domain.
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
        let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let terms = affinity.and_then(|affinity| affinity.extra.get(PREFERRED)).map_or(&[][..], |all| all.items(""));
        let read =
            |term: &serde_json::Value| Some((NodeSelectorTerm::deserialize(&term["preference"]).ok()?, weight(term)));
        let terms: Vec<(NodeSelectorTerm, i64)> = terms.iter().filter_map(read).collect();
        let preferred =
            |node: &Node| terms.iter().filter(|(term, _)| filter::matches_term(term, node)).map(|one| one.1).sum();
        let unless_zero = |all: Vec<i64>| if all.iter().all(|one| *one == 0) { Vec::new() } else { all };
        let new = Suitability {
            is_open: self.survey(|node| keeps_out(spec, node).is_none()),
            is_selected: self.survey(|node| matches_node(spec, node)),
            is_tolerated: self.survey(|node| untolerated(spec, node, filter::REPELLING).next().is_none()),
            preferred: unless_zero(self.survey(preferred)),
            disliked: unless_zero(self.survey(|node| untolerated(spec, node, &["PreferNoSchedule"]).count() as i64)),
        };
        keep(&mut self.surveys.suitability, signature, new)
    }

    /// The domains of a topology key.
    pub(in crate::scheduler) fn domains(&mut self, key: &str) -> Arc<Domains> {
        if let Some(known) = self.surveys.domains.get(key) {
            return known.clone();
        }
        let mut numbers: HashMap<&str, u32> = HashMap::new();
        let by_node = self.survey(|node| {
            let next = numbers.len() as u32;
            Some(*numbers.entry(node.metadata.labels.get(key)?.as_str()).or_insert(next))
        });
        let count = numbers.len();
        keep(&mut self.surveys.domains, key.to_owned(), Domains { by_node, count })
    }

    /// One domain with all nodes.
    pub(in crate::scheduler) fn cluster(&self) -> Arc<Domains> {
        Arc::new(Domains { by_node: self.survey(|_| Some(0)), count: 1 })
    }

    /// A value for each node index; the default where there is no node.
    fn survey<'a, T: Default>(&'a self, mut of: impl FnMut(&'a Node) -> T) -> Vec<T> {
        self.rows.iter().map(|row| row.as_ref().map_or_else(T::default, |row| of(&row.node))).collect()
    }
}

fn keep<K: Eq + std::hash::Hash, V>(all: &mut HashMap<K, Arc<V>>, key: K, new: V) -> Arc<V> {
    if all.len() >= SIGNATURES_MAX {
        all.clear();
    }
    all.entry(key).or_insert(Arc::new(new)).clone()
}
