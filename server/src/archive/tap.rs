//! The newest applied entries, in bounded memory. Followers keep them too: a new leader continues the backup.

use super::layout::Point;
use super::limits::{CHANGES_BYTES_MAX, TAP_SLICE_ENTRIES_MAX};
use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::entry::Entry;
use mechi_core::types::Index;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Apply adds each entry here, and never waits for a target: the oldest entries are dropped instead.
pub struct Tap {
    bytes_max: u64,
    ring: Mutex<Ring>,
}

/// Invariant: the entries have no gap, and end at `newest`.
struct Ring {
    /// Each with the state after it, unless an earlier process has applied it.
    entries: VecDeque<(Entry, Option<Point>)>,
    bytes: u64,
    newest: Point,
}

impl Ring {
    /// The position of an entry; `None` if it was dropped.
    fn position(&self, index: Index) -> Option<usize> {
        let first = self.newest.index + 1 - self.entries.len() as u64;
        index.checked_sub(first).map(|position| position as usize)
    }
}

impl Tap {
    pub(super) fn new(bytes_max: u64, state: &State, kept: &[Entry]) -> Self {
        let tap =
            Self { bytes_max, ring: Mutex::new(Ring { entries: VecDeque::new(), bytes: 0, newest: point(state) }) };
        let applied = &kept[..kept.partition_point(|entry| entry.index <= state.applied_index)];
        if let Some((last, earlier)) = applied.split_last().filter(|(last, _)| last.index == state.applied_index) {
            earlier.iter().for_each(|entry| tap.push(entry, None));
            tap.add(last, state);
        }
        tap
    }

    /// Adds the entry that has led to `state`.
    pub fn add(&self, entry: &Entry, state: &State) {
        self.push(entry, Some(point(state)));
    }

    fn push(&self, entry: &Entry, after: Option<Point>) {
        // The original may keep a much larger buffer alive.
        let entry = Entry { data: Bytes::copy_from_slice(&entry.data), ..*entry };
        let mut ring = self.ring.lock();
        ring.bytes += weight(&entry);
        ring.entries.push_back((entry, after));
        ring.newest = after.unwrap_or(ring.newest);
        while ring.bytes > self.bytes_max
            && let Some((oldest, _)) = ring.entries.pop_front()
        {
            ring.bytes -= weight(&oldest);
        }
    }

    /// The member's state, without a time.
    pub(super) fn newest(&self) -> Point {
        self.ring.lock().newest
    }

    /// Whether all entries after `index` are here.
    pub(super) fn continues(&self, index: Index) -> bool {
        self.ring.lock().position(index + 1).is_some()
    }

    /// Whether this member is known not to have passed through a state.
    pub(super) fn contradicts(&self, point: Point) -> bool {
        let ring = self.ring.lock();
        let kept = ring.position(point.index).and_then(|position| ring.entries.get(position)?.1);
        let own = Some(ring.newest).filter(|newest| newest.index == point.index).or(kept);
        point.index > ring.newest.index || own.is_some_and(|own| own.digest != point.digest)
    }

    /// The entries of one object, from `after` towards `until`, and the state after them; `None` if some were dropped.
    pub(super) fn cut(&self, after: Point, until: Index) -> Option<(Vec<Entry>, Point)> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        if after.index >= until {
            return Some((entries, after));
        }
        loop {
            let ring = self.ring.lock();
            let from = ring.position(after.index + 1 + entries.len() as u64)?;
            for (entry, point) in ring.entries.range(from..).take(TAP_SLICE_ENTRIES_MAX) {
                bytes += weight(entry) as usize;
                entries.push(entry.clone());
                if let Some(point) = point.filter(|point| point.index >= until || bytes >= CHANGES_BYTES_MAX) {
                    return Some((entries, point));
                }
            }
            drop(ring);
            mechi_bulk::give_way();
        }
    }
}

fn point(state: &State) -> Point {
    Point { index: state.applied_index, time_ms: 0, revision: state.mvcc.revision(), digest: state.chain_digest }
}

/// The memory that an entry takes; the ring may have twice the slots that it uses.
fn weight(entry: &Entry) -> u64 {
    (entry.data.len() + 2 * size_of::<(Entry, Option<Point>)>()) as u64
}
