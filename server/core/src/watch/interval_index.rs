//! Finds the watchers of a key, at a cost that does not depend on the watchers of other keys.
//!
//! The watchers of single keys are in a map. The watchers of ranges are in an *interval tree*: a search tree ordered by
//! the ranges' starts, in which each node also stores the largest end in its subtree. A search skips every subtree
//! whose ranges all end at or before the key. Watchers of the same range share a node.
//!
//! The tree is balanced as a *treap*: each node has a pseudo-random priority, and no child has a higher one than its
//! parent. The priorities are hashes of a counter, so the tree has the same shape in every run.

use super::filter::Filter;
use super::watcher::Slot;
use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// The watchers of single keys and of ranges.
#[derive(Debug, Default)]
pub(super) struct Index {
    singles: BTreeMap<Bytes, BTreeSet<Slot>>,
    ranges: Tree,
    /// The counter from which priorities are made.
    range_inserts: u64,
}

impl Index {
    /// Adds `slot` under its filter's keys; adding it twice changes nothing.
    pub(super) fn insert(&mut self, filter: &Filter, slot: Slot) {
        match filter.single() {
            Some(key) => {
                self.singles.entry(key.clone()).or_default().insert(slot);
            }
            None => {
                self.range_inserts += 1;
                insert(&mut self.ranges, &filter.range, slot, mix(self.range_inserts));
            }
        }
    }

    /// Removes `slot` from its filter's keys.
    pub(super) fn remove(&mut self, filter: &Filter, slot: Slot) {
        match filter.single() {
            Some(key) => {
                if let Some(slots) = self.singles.get_mut(key) {
                    slots.remove(&slot);
                    if slots.is_empty() {
                        self.singles.remove(key);
                    }
                }
            }
            None => remove(&mut self.ranges, &filter.range, slot),
        }
    }

    /// Whether there is no watcher.
    pub(super) fn is_empty(&self) -> bool {
        self.singles.is_empty() && self.ranges.is_none()
    }

    /// Calls `visit` with each watcher whose keys contain `key`.
    pub(super) fn matching(&self, key: &[u8], visit: &mut dyn FnMut(Slot)) {
        if let Some(slots) = self.singles.get(key) {
            for &slot in slots {
                visit(slot);
            }
        }
        visit_containing(&self.ranges, key, visit);
    }
}

type Tree = Option<Box<Node>>;

/// One range with its watchers. Nodes are ordered by `from`, and then by `end`.
#[derive(Debug)]
struct Node {
    from: Bytes,
    end: End,
    /// The largest end in this node's subtree, including its own.
    end_max: End,
    /// Never empty.
    slots: BTreeSet<Slot>,
    /// At least the priority of each child.
    priority: u64,
    left: Tree,
    right: Tree,
}

/// The exclusive end of a range; `Open` is above every key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Open,
}

impl End {
    fn of(range: &KeyRange) -> Self {
        match &range.to {
            Bound::Before(to) => Self::Before(to.clone()),
            Bound::Open => Self::Open,
            Bound::Single => unreachable!("single keys are in the map"),
        }
    }

    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(to) => key < &to[..],
            Self::Open => true,
        }
    }
}

impl Node {
    /// Recomputes `end_max` after a child has changed.
    fn update_end_max(&mut self) {
        let mut end_max = &self.end;
        for child in [&self.left, &self.right].into_iter().flatten() {
            end_max = end_max.max(&child.end_max);
        }
        self.end_max = end_max.clone();
    }

    /// On which side of this node the range `from..end` belongs: `Less` is the left.
    fn side_of(&self, from: &Bytes, end: &End) -> Ordering {
        from.cmp(&self.from).then_with(|| end.cmp(&self.end))
    }
}

/// Adds a watcher to the node of `range`. If that node is new, it gets `priority`.
fn insert(tree: &mut Tree, range: &KeyRange, slot: Slot, priority: u64) {
    let end = End::of(range);
    if let Some(node) = find(tree, &range.from, &end) {
        node.slots.insert(slot);
        return;
    }

    let (below, above) = split(tree.take(), &range.from, &end);
    let slots = BTreeSet::from([slot]);
    let node = Node { from: range.from.clone(), end_max: end.clone(), end, slots, priority, left: None, right: None };
    *tree = merge(merge(below, Some(Box::new(node))), above);
}

/// Removes a watcher from the node of `range`. If it was the last watcher, removes the node, too.
fn remove(tree: &mut Tree, range: &KeyRange, slot: Slot) {
    let end = End::of(range);
    let Some(node) = find(tree, &range.from, &end) else { return };

    node.slots.remove(&slot);
    if node.slots.is_empty() {
        *tree = without(tree.take(), &range.from, &end);
    }
}

fn find<'a>(tree: &'a mut Tree, from: &Bytes, end: &End) -> Option<&'a mut Node> {
    let mut next = tree.as_deref_mut();
    while let Some(node) = next {
        match node.side_of(from, end) {
            Ordering::Equal => return Some(node),
            Ordering::Less => next = node.left.as_deref_mut(),
            Ordering::Greater => next = node.right.as_deref_mut(),
        }
    }
    None
}

/// Returns the tree without the node of `from..end`.
fn without(tree: Tree, from: &Bytes, end: &End) -> Tree {
    let mut node = tree?;
    match node.side_of(from, end) {
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
        Ordering::Less => node.left = without(node.left.take(), from, end),
        Ordering::Greater => node.right = without(node.right.take(), from, end),
    }
    node.update_end_max();
    Some(node)
}

/// Splits a tree into the nodes below the range `from..end`, and those above it. The tree has no node of that range.
fn split(tree: Tree, from: &Bytes, end: &End) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.side_of(from, end) == Ordering::Greater {
        let (below, above) = split(node.right.take(), from, end);
        node.right = below;
        node.update_end_max();
        (Some(node), above)
    } else {
        let (below, above) = split(node.left.take(), from, end);
        node.left = above;
        node.update_end_max();
        (below, Some(node))
    }
}

/// Joins two trees. All nodes of `left` are below all nodes of `right`. The root with the higher priority stays on top.
fn merge(left: Tree, right: Tree) -> Tree {
    match (left, right) {
        (None, tree) | (tree, None) => tree,
        (Some(mut left), Some(mut right)) => {
            if left.priority >= right.priority {
                left.right = merge(left.right.take(), Some(right));
                left.update_end_max();
                Some(left)
            } else {
                right.left = merge(Some(left), right.left.take());
                right.update_end_max();
                Some(right)
            }
        }
    }
}

/// Calls `visit` with the watchers of every range that contains `key`.
fn visit_containing(tree: &Tree, key: &[u8], visit: &mut dyn FnMut(Slot)) {
    let Some(node) = tree else { return };

    // No range of this subtree reaches the key.
    if !node.end_max.is_above(key) {
        return;
    }
    visit_containing(&node.left, key, visit);

    // This range begins after the key, and so do all ranges to its right.
    if node.from > key {
        return;
    }
    if node.end.is_above(key) {
        for &slot in &node.slots {
            visit(slot);
        }
    }
    visit_containing(&node.right, key, visit);
}

/// Scrambles a counter into a priority, as SplitMix64 does.
fn mix(counter: u64) -> u64 {
    let mut bits = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn filter(from: &[u8], to: &[u8]) -> Filter {
        let range = KeyRange::new(&Bytes::copy_from_slice(from), &Bytes::copy_from_slice(to));
        Filter { range, no_put: false, no_delete: false, prev_kv: false }
    }

    proptest! {
        #[test]
        fn finds_exactly_the_ranges_that_contain_the_key(
            ranges in prop::collection::vec((0u8..30, 0u8..30, any::<bool>()), 1..60),
            removals in prop::collection::vec(any::<prop::sample::Index>(), 0..30),
        ) {
            let filters: Vec<Filter> = ranges.iter().map(|&(from, len, single)| match (single, len) {
                (true, _) => filter(&[from + 1], b""),
                (_, 0) => filter(&[from + 1], b"\0"),
                (_, len) => filter(&[from + 1], &[from + 1 + len]),
            }).collect();
            let mut index = Index::default();
            filters.iter().enumerate().for_each(|(slot, filter)| index.insert(filter, slot as Slot));
            let gone: BTreeSet<usize> = removals.iter().map(|at| at.index(filters.len())).collect();
            gone.iter().for_each(|&slot| index.remove(&filters[slot], slot as Slot));
            for key in 0..70u8 {
                let mut found = Vec::new();
                index.matching(&[key], &mut |slot| found.push(slot as usize));
                found.sort_unstable();
                let wanted: Vec<usize> = (0..filters.len())
                    .filter(|slot| !gone.contains(slot) && filters[*slot].range.contains(&[key]))
                    .collect();
                prop_assert_eq!(found, wanted);
            }
        }
    }

    #[test]
    fn ranges_without_the_key_cost_little() {
        let mut index = Index::default();
        for at in 0..10_000u32 {
            let from = at.to_be_bytes();
            index.insert(&filter(&from, &(at + 1).to_be_bytes()), at);
        }
        fn touched(tree: &Tree, key: &[u8]) -> usize {
            match tree {
                Some(node) if node.end_max.is_above(key) => {
                    let right = if node.from <= key { touched(&node.right, key) } else { 0 };
                    1 + touched(&node.left, key) + right
                }
                _ => 0,
            }
        }
        let most = (0..10_000u32).step_by(97).map(|at| touched(&index.ranges, &at.to_be_bytes())).max();
        assert!(most < Some(120), "{most:?} nodes of 10,000 visited for one hit");
    }
}
