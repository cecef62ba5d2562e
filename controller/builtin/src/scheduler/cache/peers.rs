//! Counts the pods on each node by profile, by owner and by affinity term. These *peers* decide the affinities and the
//! spread of a new pod.
//!
//! Pods with equal requests, labels, owner, terms and claims share a *profile*. A selector is matched once per profile,
//! and an owner's replicas are found with one look-up, so the cost of a placement does not grow with the number of
//! replicas.

use crate::scheduler::profile::{Profile, Term};
use crate::scheduler::table::NodeIndex;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::ops::Neg;
use std::sync::Arc;

/// A number of pods, by their state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::scheduler) struct Count {
    /// Bound or assumed, and not terminating.
    pub(in crate::scheduler) active: i32,
    pub(in crate::scheduler) terminating: i32,
    pub(in crate::scheduler) nominated: i32,
}

impl Count {
    pub(in crate::scheduler) const ACTIVE: Self = Self { active: 1, terminating: 0, nominated: 0 };
    pub(in crate::scheduler) const NOMINATED: Self = Self { active: 0, terminating: 0, nominated: 1 };

    /// One bound pod.
    pub(in crate::scheduler) fn bound(is_terminating: bool) -> Self {
        Self { active: (!is_terminating).into(), terminating: is_terminating.into(), nominated: 0 }
    }

    /// The pods that are on the node.
    pub(in crate::scheduler) fn active_or_terminating(self) -> i64 {
        i64::from(self.active + self.terminating)
    }

    /// The pods that will be on the node when the terminating ones have stopped.
    pub(in crate::scheduler) fn active_or_nominated(self) -> i64 {
        i64::from(self.active + self.nominated)
    }

    pub(in crate::scheduler) fn all(self) -> i64 {
        self.active_or_terminating() + i64::from(self.nominated)
    }
}

impl Neg for Count {
    type Output = Self;

    fn neg(self) -> Self {
        Self { active: -self.active, terminating: -self.terminating, nominated: -self.nominated }
    }
}

/// How many pods of one group are on each node. Nodes without any have no entry.
pub(in crate::scheduler) type ByNode = BTreeMap<NodeIndex, Count>;

/// The pods on the nodes of the table. No decision may depend on the order of the hash maps, or simulations would not
/// be reproducible.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::scheduler) struct Peers {
    pub(in crate::scheduler) by_profile: HashMap<Arc<Profile>, ByNode>,
    /// By the uid of their controller.
    pub(in crate::scheduler) by_owner: HashMap<String, ByNode>,
    /// By each affinity term that they hold.
    pub(in crate::scheduler) by_term: HashMap<Arc<Term>, ByNode>,
}

impl Peers {
    /// Adds pods to a node. A negative count removes them.
    pub(super) fn add(&mut self, node: NodeIndex, profile: &Arc<Profile>, count: Count) {
        add_to_group(&mut self.by_profile, profile, node, count);
        if let Some(owner) = &profile.owner {
            add_to_group(&mut self.by_owner, owner, node, count);
        }
        for term in &profile.terms {
            add_to_group(&mut self.by_term, term, node, count);
        }
    }

    /// Removes all pods of a node, since its index may be reused for another node.
    pub(super) fn remove_node(&mut self, node: NodeIndex) {
        remove_from_groups(&mut self.by_profile, node);
        remove_from_groups(&mut self.by_owner, node);
        remove_from_groups(&mut self.by_term, node);
    }
}

fn add_to_group<K: Clone + Eq + Hash>(groups: &mut HashMap<K, ByNode>, key: &K, node: NodeIndex, added: Count) {
    let by_node = groups.entry(key.clone()).or_default();
    let count = by_node.entry(node).or_default();
    count.active += added.active;
    count.terminating += added.terminating;
    count.nominated += added.nominated;
    assert!(
        count.active >= 0 && count.terminating >= 0 && count.nominated >= 0,
        "a pod is removed that was not counted"
    );

    // Empty entries would slow every placement down.
    if *count == Count::default() {
        by_node.remove(&node);
    }
    if by_node.is_empty() {
        groups.remove(key);
    }
}

fn remove_from_groups<K>(groups: &mut HashMap<K, ByNode>, node: NodeIndex) {
    groups.retain(|_, by_node| {
        by_node.remove(&node);
        !by_node.is_empty()
    });
}
