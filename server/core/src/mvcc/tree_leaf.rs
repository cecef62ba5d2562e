//! A leaf of the [index's tree](super::counted_tree): entries in the order of their keys.
//!
//! An entry keeps its key in an allocation of its own, so each step of a binary search misses the CPU's cache. Most
//! searches want one exact key, though. For them, the leaf also keeps a *tag* for each entry, which is a short hash of
//! the key. Such a search scans the tags, and reads only the keys whose tags match.
//!
//! # Invariants
//!
//! - Keys are unique, and ascend in byte order.
//! - `tags[i]` is the tag of `entries[i]`.

use super::Totals;

/// The entries' allocation grows in steps of this size, which match the size classes of allocators. Doubling would
/// waste much: leaves take most of the tree's memory, and are often half empty.
const STEP_BYTES: usize = 512;

/// An entry of a tree.
pub(super) trait Entry {
    /// The key. It must not change while the entry is in a tree.
    fn key(&self) -> &[u8];

    /// The entry's share of the totals of a range.
    fn weight(&self) -> Totals;
}

pub(super) struct Leaf<E> {
    entries: Vec<E>,
    tags: Vec<u16>,
}

impl<E> Leaf<E> {
    /// Makes an empty leaf with room for `len` entries.
    pub(super) fn with_room_for(len: usize) -> Self {
        let capacity = capacity_for::<E>(len);
        Self { entries: Vec::with_capacity(capacity), tags: Vec::with_capacity(capacity) }
    }

    pub(super) fn entries(&self) -> &[E] {
        &self.entries
    }

    /// The entry at `position`. The caller must not change its key.
    pub(super) fn entry_mut(&mut self, position: usize) -> &mut E {
        &mut self.entries[position]
    }

    pub(super) fn remove(&mut self, position: usize) -> E {
        let removed = self.entries.remove(position);
        self.tags.remove(position);

        let needed_capacity = capacity_for::<E>(self.entries.len());
        if self.entries.capacity() >= 2 * needed_capacity {
            self.entries.shrink_to(needed_capacity);
            self.tags.shrink_to(needed_capacity);
        }
        removed
    }

    /// Keeps the first `left_len` entries, and returns the others.
    pub(super) fn split_off(&mut self, left_len: usize) -> Self {
        let mut right = Self::with_room_for(self.entries.len() - left_len);
        right.entries.extend(self.entries.drain(left_len..));
        right.tags.extend(self.tags.drain(left_len..));

        // Copy the left part into a new allocation too, because allocators do not shrink a half-full one.
        let left = std::mem::replace(self, Self::with_room_for(left_len));
        self.append(left);
        right
    }

    /// Takes over the entries of `right`, whose keys must be above its own.
    pub(super) fn append(&mut self, mut right: Self) {
        self.reserve(right.entries.len());
        self.entries.append(&mut right.entries);
        self.tags.append(&mut right.tags);
    }

    fn reserve(&mut self, more: usize) {
        let len = self.entries.len();
        if len + more > self.entries.capacity() {
            let additional = capacity_for::<E>(len + more) - len;
            self.entries.reserve_exact(additional);
            self.tags.reserve_exact(additional);
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
    }
}

impl<E: Entry> Leaf<E> {
    /// The position of the entry that has exactly this `key`.
    pub(super) fn find(&self, key: &[u8]) -> Option<usize> {
        let wanted = tag_of(key);
        self.tags.iter().zip(&self.entries).position(|(&tag, entry)| tag == wanted && entry.key() == key)
    }

    /// The number of entries with a key below `key`.
    pub(super) fn count_below(&self, key: &[u8]) -> usize {
        self.entries.partition_point(|entry| entry.key() < key)
    }

    /// Inserts an entry at `position`, which must keep the keys in order.
    pub(super) fn insert(&mut self, position: usize, entry: E) {
        self.reserve(1);
        self.tags.insert(position, tag_of(entry.key()));
        self.entries.insert(position, entry);
    }
}

/// A client can choose keys with equal tags. A search then compares all keys of one leaf, which is still quick.
fn tag_of(key: &[u8]) -> u16 {
    crc32c::crc32c(key) as u16
}

/// The capacity of a leaf with `len` entries.
fn capacity_for<E>(len: usize) -> usize {
    (len * size_of::<E>()).next_multiple_of(STEP_BYTES) / size_of::<E>()
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Entry for [u8; 4] {
        fn key(&self) -> &[u8] {
            self
        }

        fn weight(&self) -> Totals {
            Totals::default()
        }
    }

    #[test]
    fn keys_with_equal_tags_are_told_apart() {
        let mut colliding = (0..u32::MAX).map(u32::to_be_bytes).filter(|key| tag_of(key) == 0);
        let [first, second, absent] = std::array::from_fn(|_| colliding.next().unwrap());

        let mut leaf = Leaf::with_room_for(0);
        leaf.insert(0, first);
        leaf.insert(1, second);

        assert_eq!([first, second, absent].map(|key| leaf.find(&key)), [Some(0), Some(1), None]);
    }
}
