//! Counts the pods on each node by profile, by owner and by affinity term.
//!
//! A selector is matched once for all pods of a profile, and the replicas of an owner are looked up, so the cost of a
//! placement does not grow with the number of replicas.

use super::super::profile::{Profile, Term};
use super::super::table::NodeIndex;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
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
    pub(in crate::scheduler) fn present(self) -> i64 {
        i64::from(self.active + self.terminating)
    }

    /// The pods that will be on the node when the terminating ones have stopped.
    pub(in crate::scheduler) fn future(self) -> i64 {
        i64::from(self.active + self.nominated)
    }

    pub(in crate::scheduler) fn all(self) -> i64 {
        self.present() + i64::from(self.nominated)
    }
}

/// The nodes that have any such pod, and how many.
pub(in crate::scheduler) type ByNode = BTreeMap<NodeIndex, Count>;

/// The pods on the nodes of the table. The order of the hash maps must not decide anything.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::scheduler) struct Peers {
    pub(in crate::scheduler) by_profile: HashMap<Arc<Profile>, ByNode>,
    /// By the owner's uid.
    pub(in crate::scheduler) by_owner: HashMap<String, ByNode>,
    pub(in crate::scheduler) by_term: HashMap<Arc<Term>, ByNode>,
}

impl Peers {
    /// Adds a pod if `sign` is 1, and removes it if it is -1.
    pub(super) fn change(&mut self, node: NodeIndex, profile: &Arc<Profile>, pod: Count, sign: i32) {
        change(&mut self.by_profile, profile, node, pod, sign);
        profile.owner.iter().for_each(|owner| change(&mut self.by_owner, owner, node, pod, sign));
        profile.terms.iter().for_each(|term| change(&mut self.by_term, term, node, pod, sign));
    }

    /// Removes all pods of a node, whose index may go to another.
    pub(super) fn leave(&mut self, node: NodeIndex) {
        let stays = |nodes: &mut ByNode| {
            nodes.remove(&node);
            !nodes.is_empty()
        };
        self.by_profile.retain(|_, nodes| stays(nodes));
        self.by_owner.retain(|_, nodes| stays(nodes));
        self.by_term.retain(|_, nodes| stays(nodes));
    }
}

fn change<K: Clone + Eq + Hash>(all: &mut HashMap<K, ByNode>, key: &K, node: NodeIndex, pod: Count, sign: i32) {
    let nodes = all.entry(key.clone()).or_default();
    let count = nodes.entry(node).or_default();
    count.active += sign * pod.active;
    count.terminating += sign * pod.terminating;
    count.nominated += sign * pod.nominated;
    assert!(count.active.min(count.terminating).min(count.nominated) >= 0, "a pod is removed that was not counted");
    if *count == Count::default() {
        nodes.remove(&node);
        if nodes.is_empty() {
            all.remove(key);
        }
    }
}
