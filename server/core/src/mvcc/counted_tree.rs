//! An in-memory B+-tree that counts the keys and bytes of any range in O(log n).
//!
//! Every range response includes the count of all keys in the range, even if the client asked only for a page of them.
//! With a plain ordered map, each page would walk the whole range. Here every entry has a *weight* ([`Totals`]), and an
//! inner node keeps the sum of the weights under each child. To weigh all entries below a key, follow the path from the
//! root to that key, and add up the weights to the left of the path. The weight of a range is the difference of two
//! such sums.
//!
//! Entries contain their own keys. The separators in inner nodes are short copied prefixes, so that they keep no record
//! alive.
//!
//! # Invariants
//!
//! - Keys are unique, and ascend in byte order.
//! - All leaves have the same depth, and no node has more than [`FANOUT`] entries or children.
//! - Separators and weights are as [`Inner`] describes them.

use super::Totals;
use super::tree_leaf::{Entry, Leaf};

/// The most entries of a leaf, and the most children of an inner node.
const FANOUT: usize = 64;

/// A node that shrinks below this length is merged with a neighbour.
const MERGE_BELOW: usize = FANOUT / 3;

/// The length of the nodes that [`Tree::from_sorted`] makes: nearly full, with room for the next inserts.
const BULK_FILL: usize = FANOUT - FANOUT / 8;

/// An ordered set of entries, with the sums of their weights.
pub(super) struct Tree<E> {
    root: Node<E>,
    len: usize,
}

enum Node<E> {
    Leaf(Leaf<E>),
    Inner(Box<Inner<E>>),
}

/// An inner node. Its three vectors have the same length, which is at least 1.
struct Inner<E> {
    /// All keys under `children[i - 1]` are below `separators[i]`, and all keys under `children[i]` are at or above it.
    /// `separators[0]` is unused.
    separators: Vec<Box<[u8]>>,
    /// `weights[i]` is the weight of all entries under `children[i]`.
    weights: Vec<Totals>,
    children: Vec<Node<E>>,
}

/// A node on its way into or out of a parent, with the separator and the weight that the parent keeps for it.
struct Child<E> {
    separator: Box<[u8]>,
    weight: Totals,
    node: Node<E>,
}

impl<E: Entry> Child<E> {
    fn new(separator: Box<[u8]>, node: Node<E>) -> Self {
        Self { separator, weight: node.weight(), node }
    }
}

/// The result of [`Node::update`], from which each ancestor corrects its weight.
struct Updated<R> {
    result: R,
    old_weight: Totals,
    new_weight: Totals,
}

/// The result of [`Node::insert`].
enum Inserted<E> {
    /// The key is new, and the node had room.
    Added,
    /// The key is new, and the node has split. The parent must adopt this right part.
    Split(Child<E>),
    /// The key existed already. Contains the entry that was replaced.
    Replaced(E),
}

impl<E: Entry> Tree<E> {
    /// Makes the empty tree.
    pub(super) fn new() -> Self {
        Self { root: Node::Leaf(Leaf::with_room_for(0)), len: 0 }
    }

    /// Builds a tree bottom-up, in O(n).
    ///
    /// # Panics
    ///
    /// If the keys of `entries` do not strictly ascend.
    pub(super) fn from_sorted(entries: impl IntoIterator<Item = E>) -> Self {
        let mut level = Self::build_leaves(entries);
        let len = level.iter().map(|leaf| leaf.node.len()).sum();

        while level.len() > 1 {
            level = Self::build_parents(level);
        }

        match level.pop() {
            Some(root) => Self { root: root.node, len },
            None => Self::new(),
        }
    }

    fn build_leaves(entries: impl IntoIterator<Item = E>) -> Vec<Child<E>> {
        let mut leaves = Vec::new();
        let mut previous_key: Option<Box<[u8]>> = None;
        let mut entries = entries.into_iter().peekable();
        while entries.peek().is_some() {
            let mut leaf = Leaf::with_room_for(BULK_FILL);
            for (position, entry) in entries.by_ref().take(BULK_FILL).enumerate() {
                leaf.insert(position, entry);
            }

            let keys = previous_key.as_deref().into_iter().chain(leaf.entries().iter().map(E::key));
            assert!(keys.is_sorted_by(|a, b| a < b), "keys must ascend");

            let separator = match &previous_key {
                Some(previous_key) => shortest_separator(previous_key, leaf.entries()[0].key()),
                None => Box::default(),
            };
            previous_key = leaf.entries().last().map(|entry| entry.key().into());
            leaves.push(Child::new(separator, Node::Leaf(leaf)));
        }
        leaves
    }

    fn build_parents(children: Vec<Child<E>>) -> Vec<Child<E>> {
        let mut parents = Vec::with_capacity(children.len() / BULK_FILL + 1);
        let mut children = children.into_iter().peekable();
        while let Some(first) = children.peek_mut() {
            // The separator of a first child moves up to its parent.
            let separator = std::mem::take(&mut first.separator);

            let mut inner = Inner::empty();
            for child in children.by_ref().take(BULK_FILL) {
                inner.insert_child(inner.children.len(), child);
            }
            parents.push(Child::new(separator, Node::Inner(inner)));
        }
        parents
    }

    /// The number of entries.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the entry of `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<&E> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(inner) => node = &inner.children[inner.route(key)],
                Node::Leaf(leaf) => return leaf.find(key).map(|position| &leaf.entries()[position]),
            }
        }
    }

    /// Calls `change` on the entry of `key`, and corrects the weights above it. Returns `None` if there is no such
    /// entry.
    pub(super) fn update<R>(&mut self, key: &[u8], change: impl FnOnce(&mut E) -> R) -> Option<R> {
        self.root.update(key, change).map(|updated| updated.result)
    }

    /// Inserts `entry`, and returns the entry that had its key before.
    pub(super) fn insert(&mut self, entry: E) -> Option<E> {
        match self.root.insert(entry) {
            Inserted::Replaced(replaced) => return Some(replaced),
            Inserted::Split(right) => self.grow(right),
            Inserted::Added => {}
        }
        self.len += 1;
        None
    }

    /// Adds a level after the root has split. `right` is the part that was split off.
    fn grow(&mut self, right: Child<E>) {
        let left = std::mem::replace(&mut self.root, Node::Leaf(Leaf::with_room_for(0)));

        let mut root = Inner::empty();
        root.insert_child(0, Child::new(Box::default(), left));
        root.insert_child(1, right);
        self.root = Node::Inner(root);
    }

    /// Removes and returns the entry of `key`.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<E> {
        let removed = self.root.remove(key)?;
        self.len -= 1;

        // If the root has a single child, that child becomes the root.
        while let Node::Inner(root) = &mut self.root
            && root.children.len() <= 1
        {
            self.root = root.children.pop().expect("an inner node has a child");
        }
        Some(removed)
    }

    /// The weight of all entries.
    pub(super) fn total(&self) -> Totals {
        self.root.weight()
    }

    /// The weight of all entries with a key below `key`.
    pub(super) fn weight_below(&self, key: &[u8]) -> Totals {
        let mut weight = Totals::default();
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(inner) => {
                    let position = inner.route(key);
                    weight = weight + sum(inner.weights[..position].iter().copied());
                    node = &inner.children[position];
                }
                Node::Leaf(leaf) => {
                    let position = leaf.count_below(key);
                    return weight + sum(leaf.entries()[..position].iter().map(E::weight));
                }
            }
        }
    }

    /// Iterates over the entries with a key at or above `from`, ascending.
    pub(super) fn iter_from(&self, from: &[u8]) -> Iter<'_, E> {
        let mut stack = Vec::new();
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(inner) => {
                    let position = inner.route(from);
                    stack.push(inner.children[position + 1..].iter());
                    node = &inner.children[position];
                }
                Node::Leaf(leaf) => {
                    let position = leaf.count_below(from);
                    return Iter { stack, leaf: leaf.entries()[position..].iter() };
                }
            }
        }
    }
}

impl<E: Entry> Node<E> {
    /// The number of its own entries or children.
    fn len(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.entries().len(),
            Self::Inner(inner) => inner.children.len(),
        }
    }

    fn weight(&self) -> Totals {
        match self {
            Self::Leaf(leaf) => sum(leaf.entries().iter().map(E::weight)),
            Self::Inner(inner) => sum(inner.weights.iter().copied()),
        }
    }

    fn update<R>(&mut self, key: &[u8], change: impl FnOnce(&mut E) -> R) -> Option<Updated<R>> {
        match self {
            Self::Leaf(leaf) => {
                let position = leaf.find(key)?;
                let entry = leaf.entry_mut(position);

                let old_weight = entry.weight();
                let result = change(entry);
                Some(Updated { result, old_weight, new_weight: entry.weight() })
            }
            Self::Inner(inner) => {
                let position = inner.route(key);
                let updated = inner.children[position].update(key, change)?;

                inner.weights[position] = inner.weights[position] - updated.old_weight + updated.new_weight;
                Some(updated)
            }
        }
    }

    fn insert(&mut self, entry: E) -> Inserted<E> {
        match self {
            Self::Leaf(leaf) => {
                let position = leaf.count_below(entry.key());
                if leaf.entries().get(position).is_some_and(|next| next.key() == entry.key()) {
                    return Inserted::Replaced(std::mem::replace(leaf.entry_mut(position), entry));
                }

                leaf.insert(position, entry);
                self.split_if_overfull(position)
            }
            Self::Inner(inner) => {
                let position = inner.route(entry.key());
                inner.weights[position] = inner.weights[position] + entry.weight();

                match inner.children[position].insert(entry) {
                    Inserted::Added => Inserted::Added,
                    Inserted::Replaced(replaced) => {
                        inner.weights[position] = inner.weights[position] - replaced.weight();
                        Inserted::Replaced(replaced)
                    }
                    Inserted::Split(right) => {
                        inner.adopt_split(position, right);
                        self.split_if_overfull(position + 1)
                    }
                }
            }
        }
    }

    /// Splits the node if the entry or child that was just inserted at `position` has made it too long.
    fn split_if_overfull(&mut self, position: usize) -> Inserted<E> {
        if self.len() <= FANOUT {
            return Inserted::Added;
        }

        // An append splits off only the new item, so that ascending keys leave full nodes behind, not half-full ones.
        let is_append = position == FANOUT;
        let left_len = if is_append { FANOUT } else { FANOUT / 2 };
        Inserted::Split(self.split(left_len))
    }

    fn remove(&mut self, key: &[u8]) -> Option<E> {
        match self {
            Self::Leaf(leaf) => {
                let position = leaf.find(key)?;
                Some(leaf.remove(position))
            }
            Self::Inner(inner) => {
                let position = inner.route(key);
                let removed = inner.children[position].remove(key)?;

                inner.weights[position] = inner.weights[position] - removed.weight();
                if inner.children[position].len() < MERGE_BELOW {
                    inner.merge_with_neighbour(position);
                }
                Some(removed)
            }
        }
    }

    /// Keeps the first `left_len` entries or children, and returns the others as a new node.
    fn split(&mut self, left_len: usize) -> Child<E> {
        debug_assert!(0 < left_len && left_len < self.len(), "a split leaves no node empty");
        match self {
            Self::Leaf(leaf) => {
                let entries = leaf.entries();
                let separator = shortest_separator(entries[left_len - 1].key(), entries[left_len].key());
                Child::new(separator, Self::Leaf(leaf.split_off(left_len)))
            }
            Self::Inner(inner) => {
                let mut right = Inner::empty();
                right.separators.extend(inner.separators.drain(left_len..));
                right.weights.extend(inner.weights.drain(left_len..));
                right.children.extend(inner.children.drain(left_len..));

                let separator = std::mem::take(&mut right.separators[0]);
                Child::new(separator, Self::Inner(right))
            }
        }
    }

    /// Takes over all entries or children of its right neighbour.
    fn append(&mut self, neighbour: Child<E>) {
        match (self, neighbour.node) {
            (Self::Leaf(left), Self::Leaf(right)) => left.append(right),
            (Self::Inner(left), Self::Inner(mut right)) => {
                right.separators[0] = neighbour.separator;
                left.separators.append(&mut right.separators);
                left.weights.append(&mut right.weights);
                left.children.append(&mut right.children);
            }
            _ => unreachable!("all leaves have one depth"),
        }
    }
}

impl<E: Entry> Inner<E> {
    /// Makes a node without children. It has room for one child too many, because a node splits after the insert.
    fn empty() -> Box<Self> {
        Box::new(Self {
            separators: Vec::with_capacity(FANOUT + 1),
            weights: Vec::with_capacity(FANOUT + 1),
            children: Vec::with_capacity(FANOUT + 1),
        })
    }

    /// The position of the child that `key` belongs to.
    fn route(&self, key: &[u8]) -> usize {
        self.separators[1..].partition_point(|separator| &separator[..] <= key)
    }

    fn insert_child(&mut self, position: usize, child: Child<E>) {
        self.separators.insert(position, child.separator);
        self.weights.insert(position, child.weight);
        self.children.insert(position, child.node);
    }

    fn remove_child(&mut self, position: usize) -> Child<E> {
        Child {
            separator: self.separators.remove(position),
            weight: self.weights.remove(position),
            node: self.children.remove(position),
        }
    }

    /// Adopts `right`, which was split off the child at `position`.
    fn adopt_split(&mut self, position: usize, right: Child<E>) {
        self.weights[position] = self.weights[position] - right.weight;
        self.insert_child(position + 1, right);
    }

    /// Merges the child at `position` with a neighbour. If the result is too long for one node, it is split in half.
    fn merge_with_neighbour(&mut self, position: usize) {
        if self.children.len() < 2 {
            return;
        }

        // The last child has no right neighbour, and merges with its left one.
        let left = position.min(self.children.len() - 2);
        let right = self.remove_child(left + 1);
        self.weights[left] = self.weights[left] + right.weight;
        self.children[left].append(right);

        let merged_len = self.children[left].len();
        if merged_len > FANOUT {
            let right = self.children[left].split(merged_len / 2);
            self.adopt_split(left, right);
        }
    }
}

/// The entries from a key on, ascending.
pub(super) struct Iter<'a, E> {
    /// For each level above the current leaf, the children that are still to be visited.
    stack: Vec<std::slice::Iter<'a, Node<E>>>,
    /// The rest of the current leaf.
    leaf: std::slice::Iter<'a, E>,
}

impl<'a, E> Iterator for Iter<'a, E> {
    type Item = &'a E;

    fn next(&mut self) -> Option<&'a E> {
        loop {
            if let Some(entry) = self.leaf.next() {
                return Some(entry);
            }

            match self.stack.last_mut()?.next() {
                Some(Node::Leaf(leaf)) => self.leaf = leaf.entries().iter(),
                Some(Node::Inner(inner)) => self.stack.push(inner.children.iter()),
                None => {
                    self.stack.pop();
                }
            }
        }
    }
}

fn sum(weights: impl Iterator<Item = Totals>) -> Totals {
    weights.fold(Totals::default(), |sum, weight| sum + weight)
}

/// The shortest prefix of `right` that is above `left`.
fn shortest_separator(left: &[u8], right: &[u8]) -> Box<[u8]> {
    let common_len = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    right[..(common_len + 1).min(right.len())].into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    struct Pair(Vec<u8>, u64);

    impl Entry for Pair {
        fn key(&self) -> &[u8] {
            &self.0
        }

        fn weight(&self) -> Totals {
            Totals { keys: u64::from(self.1.is_multiple_of(2)), framed_bytes: self.1 }
        }
    }

    /// Checks the invariants of `Inner`, the bounds and the depth; returns the depth.
    fn check(node: &Node<Pair>, least: &[u8], end: Option<&[u8]>) -> usize {
        assert!(node.len() <= FANOUT);
        match node {
            Node::Leaf(leaf) => {
                let entries = leaf.entries();
                for (position, pair) in entries.iter().enumerate() {
                    assert_eq!(leaf.find(&pair.0), Some(position));
                }
                assert!(entries.is_sorted_by(|a, b| a.0 < b.0));
                assert!(entries.iter().all(|pair| *pair.0 >= *least && end.is_none_or(|end| *pair.0 < *end)));
                0
            }
            Node::Inner(inner) => {
                assert!(!inner.children.is_empty());
                let depths: Vec<_> = (0..inner.children.len())
                    .map(|i| {
                        assert_eq!(inner.weights[i], inner.children[i].weight());
                        let least = if i == 0 { least } else { &inner.separators[i] };
                        check(&inner.children[i], least, inner.separators.get(i + 1).map(|least| &**least).or(end))
                    })
                    .collect();
                assert!(depths.iter().all(|depth| *depth == depths[0]));
                depths[0] + 1
            }
        }
    }

    fn compare(tree: &Tree<Pair>, model: &BTreeMap<Vec<u8>, u64>, probes: &[Vec<u8>]) {
        check(&tree.root, &[], None);
        assert_eq!(tree.len(), model.len());
        let sum = |pairs: &mut dyn Iterator<Item = (&Vec<u8>, &u64)>| {
            pairs.fold(Totals::default(), |sum, (key, value)| sum + Pair(key.clone(), *value).weight())
        };
        assert_eq!(tree.total(), sum(&mut model.iter()));
        for probe in probes {
            assert_eq!(tree.get(probe).map(|pair| pair.1), model.get(probe).copied());
            assert_eq!(tree.weight_below(probe), sum(&mut model.range(..probe.clone())));
            let found: Vec<_> = tree.iter_from(probe).map(|pair| (&pair.0, &pair.1)).collect();
            assert_eq!(found, model.range(probe.clone()..).collect::<Vec<_>>());
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(0u8..3, 0..4),
            (0u32..3000).prop_map(|n| format!("/registry/pods/{n:05}").into_bytes())
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn behaves_like_a_btree_map(
            start in prop::collection::btree_map(key(), 0u64..1000, 0..400),
            steps in prop::collection::vec((0u8..8, key(), 0u64..1000), 0..600),
            probes in prop::collection::vec(key(), 8),
        ) {
            let mut model = start;
            let mut tree = Tree::from_sorted(model.iter().map(|(key, value)| Pair(key.clone(), *value)));
            compare(&tree, &model, &probes);
            for (kind, key, value) in steps {
                match kind {
                    0..=3 => {
                        let replaced = tree.insert(Pair(key.clone(), value)).map(|pair| pair.1);
                        prop_assert_eq!(replaced, model.insert(key, value));
                    }
                    4..=6 => prop_assert_eq!(tree.remove(&key).map(|pair| pair.1), model.remove(&key)),
                    _ => {
                        let changed = tree.update(&key, |pair| pair.1 = value).is_some();
                        prop_assert_eq!(changed, model.get_mut(&key).map(|old| *old = value).is_some());
                    }
                }
            }
            compare(&tree, &model, &probes);
        }
    }

    #[test]
    fn a_tree_of_several_levels_grows_and_shrinks() {
        let name = |n: u32| format!("{:08}", n.wrapping_mul(2_654_435_761)).into_bytes();
        let (mut tree, mut model) = (Tree::new(), BTreeMap::new());
        for n in 0..20_000 {
            tree.insert(Pair(name(n), n.into()));
            model.insert(name(n), n.into());
        }
        let probes: Vec<_> = (0..5).map(|n| name(n * 4_001)).collect();
        compare(&tree, &model, &probes);
        assert!(check(&tree.root, &[], None) >= 2);
        for n in 0..19_990 {
            assert_eq!(tree.remove(&name(n)).map(|pair| pair.1), Some(n.into()));
            model.remove(&name(n));
        }
        compare(&tree, &model, &probes);
        assert_eq!(check(&tree.root, &[], None), 0);
    }

    #[test]
    fn ascending_keys_fill_the_leaves() {
        let mut tree = Tree::new();
        for n in 0..64 * 64u32 {
            tree.insert(Pair(n.to_be_bytes().to_vec(), 0));
        }
        let Node::Inner(root) = &tree.root else { panic!("more than a leaf") };
        assert_eq!(root.children.len(), 64);
        for leaf in &root.children {
            let Node::Leaf(leaf) = leaf else { panic!("one level of leaves") };
            assert_eq!(leaf.capacity(), FANOUT);
        }
    }
}
