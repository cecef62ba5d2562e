//! Finds the names (clients, prefixes or keys) with the most load, using a table of fixed size. A name's load is called
//! its *weight*.
//!
//! A name's hash chooses a bucket of a few slots. Each slot has a *score*, which grows with its name's weight. If the
//! bucket is full, a new name's weight is subtracted from the lowest score, and the new name takes that slot once the
//! score is used up. So a name that outweighs the rest of its bucket keeps its slot. An entry counts only the load
//! since it got its slot, so its figures are lower bounds.

use crate::limits::{LOAD_KEY_BYTES_MAX, LOAD_NAME_BYTES_MAX, LOAD_ROWS_MAX, SKETCH_SLOTS_MAX};
use bytes::Bytes;
use mechi_proto::mechi::v1::Load;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The number of slots among which a name can be placed.
const BUCKET_SLOTS: usize = 4;

/// A client's most used prefix is reported only if it leads the [`Vote`] by more than `requests / LEAD_DIVISOR`.
const LEAD_DIVISOR: u64 = 10;

/// The load that one or more requests have caused.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// Requests.
    pub requests: u64,
    /// Bytes in both directions.
    pub bytes: u64,
    /// The sum of the requests' durations.
    pub micros: u64,
}

impl Cost {
    pub(super) fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.micros += other.micros;
    }

    pub(super) fn load(self) -> Load {
        Load { requests: self.requests, bytes: self.bytes, micros: self.micros, ..Load::default() }
    }

    /// A request, a KiB and a millisecond weigh the same, so that one table serves all three rankings.
    fn weight(self) -> u64 {
        1 + (self.bytes >> 10) + (self.micros >> 10)
    }
}

/// Hashes a name; names with equal hashes count as one. SipHash would cost each request too much.
pub(super) fn hash(seed: u64, name: &[u8]) -> u64 {
    let mix = |hash: u64, word: u64| {
        let product = u128::from(hash ^ word) * 0x9e37_79b9_7f4a_7c15;
        (product >> 64) as u64 ^ product as u64
    };

    let (words, rest) = name.as_chunks::<8>();
    let mut hash = mix(seed, 1);
    for word in words {
        hash = mix(hash, u64::from_le_bytes(*word));
    }

    // The leading 1 distinguishes names that differ only in their number of zero bytes.
    let last_word = rest.iter().fold(1, |word, byte| (word << 8) | u64::from(*byte));
    mix(hash, last_word)
}

/// The heaviest names.
pub struct Sketch {
    slots: Box<[Slot]>,
    /// The entry of each slot, at the same index. The entry of a free slot is stale.
    entries: Box<[Entry]>,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    /// The hash of the name that holds the slot.
    hash: u64,
    /// The name's weight, less that of the names that have competed for the slot. 0 if the slot is free.
    score: u64,
}

/// The statistics of one name.
#[derive(Default)]
pub(super) struct Entry {
    name: Vec<u8>,
    cost: Cost,
    /// Majority votes for this client's most used key prefix, at depth 1 (`/a/`) and depth 2 (`/a/b/`).
    pub(super) votes: [Vote; 2],
}

impl Entry {
    /// Reuses the entry and its allocations for a new name, which is the concatenation of `parts`.
    fn reset(&mut self, parts: &[&[u8]], cost: Cost) {
        self.name.clear();
        for part in parts {
            self.name.extend_from_slice(&part[..part.len().min(LOAD_NAME_BYTES_MAX)]);
        }

        self.cost = cost;
        for vote in &mut self.votes {
            vote.lead = 0;
        }
    }

    /// The entry's row in a report, with the deepest prefix that clearly leads its vote.
    fn load(&self) -> Load {
        let winner = self.votes.iter().rev().find(|vote| vote.lead > self.cost.requests / LEAD_DIVISOR);
        let prefix = winner.map_or_else(Bytes::new, |vote| vote.name.clone().into());
        Load { name: self.name.clone().into(), prefix, ..self.cost.load() }
    }
}

/// Boyer and Moore's majority vote: if one name has most of the votes, it ends as the candidate.
#[derive(Default)]
pub(super) struct Vote {
    hash: u64,
    name: Vec<u8>,
    /// The candidate's votes since it became the candidate, less those for other names.
    lead: u64,
}

impl Vote {
    pub(super) fn cast(&mut self, hash: u64, name: &[u8]) {
        if self.hash == hash {
            self.lead += 1;
        } else if self.lead > 0 {
            self.lead -= 1;
        } else {
            self.hash = hash;
            self.lead = 1;
            name.clone_into(&mut self.name);
        }
    }
}

impl Default for Sketch {
    fn default() -> Self {
        let entries = std::iter::repeat_with(Entry::default).take(SKETCH_SLOTS_MAX).collect();
        Self { slots: vec![Slot::default(); SKETCH_SLOTS_MAX].into(), entries }
    }
}

impl Sketch {
    /// Counts a change of `key`. A key keeps more of its name than a client does, so that a reader can look it up.
    pub fn count(&mut self, key: &[u8]) {
        let entry = self.add(hash(0, key), &[key], Cost { requests: 1, ..Cost::default() });
        if let Some(entry) = entry.filter(|entry| entry.name.len() < key.len().min(LOAD_KEY_BYTES_MAX)) {
            entry.name = key[..key.len().min(LOAD_KEY_BYTES_MAX)].to_vec();
        }
    }

    /// Adds `cost` to the entry of a name, which is the concatenation of `parts`. Returns `None` if the name gets no
    /// slot.
    #[inline]
    pub(super) fn add(&mut self, hash: u64, parts: &[&[u8]], cost: Cost) -> Option<&mut Entry> {
        let first = hash as usize % (SKETCH_SLOTS_MAX / BUCKET_SLOTS) * BUCKET_SLOTS;
        let bucket = &mut self.slots[first..first + BUCKET_SLOTS];
        let weight = cost.weight();

        if let Some(position) = bucket.iter().position(|slot| slot.hash == hash && slot.score > 0) {
            bucket[position].score += weight;
            let entry = &mut self.entries[first + position];
            entry.cost.add(cost);
            return Some(entry);
        }

        // The name is new, and competes for the lightest slot.
        let (position, lightest) = bucket.iter_mut().enumerate().min_by_key(|(_, slot)| slot.score)?;
        if lightest.score >= weight {
            lightest.score -= weight;
            return None;
        }

        *lightest = Slot { hash, score: weight - lightest.score };
        let entry = &mut self.entries[first + position];
        entry.reset(parts, cost);
        Some(entry)
    }

    pub(super) fn clear(&mut self) {
        self.slots.fill(Slot::default());
    }

    /// The entries that are among the heaviest by requests, bytes or time.
    pub fn heaviest(&self) -> Vec<Load> {
        let mut used: Vec<usize> = (0..SKETCH_SLOTS_MAX).filter(|&index| self.slots[index].score > 0).collect();

        let measures: [fn(Cost) -> u64; 3] = [|cost| cost.requests, |cost| cost.bytes, |cost| cost.micros];
        let mut chosen = BTreeSet::<usize>::new();
        for measure in measures {
            used.sort_by_key(|&index| Reverse(measure(self.entries[index].cost)));
            chosen.extend(used.iter().take(LOAD_ROWS_MAX));
        }

        chosen.into_iter().map(|index| self.entries[index].load()).collect()
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let names =
            |entry: &Entry| entry.name.capacity() + entry.votes.iter().map(|vote| vote.name.capacity()).sum::<usize>();
        size_of_val(&*self.slots) + size_of_val(&*self.entries) + self.entries.iter().map(names).sum::<usize>()
    }
}
