//! The newest applied entries, in bounded memory. Followers keep them too: a new leader continues the backup.

use super::layout::Point;
use super::limits::{CHANGES_BYTES_MAX, TAP_SLACK_BYTES_MAX, TAP_SLICE_ENTRIES_MAX};
use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::entry::Entry;
use mechi_core::types::Index;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;

/// Apply adds each entry here, and never waits for a target: the oldest entries are dropped instead.
pub struct Tap {
    pub(super) bytes_max: u64,
    ring: Mutex<Ring>,
    /// Wakes the spool.
    backlogged: Condvar,
}

/// Invariant: the entries have no gap, and end at `newest`.
#[derive(Default)]
struct Ring {
    entries: VecDeque<Slot>,
    /// The weight of all entries that were ever added.
    added: u64,
    newest: Point,
    /// An open backup lacks the entries after this one.
    shipped: Option<Index>,
    /// The spool has those up to this one.
    spooled: Index,
    /// The last entry in the full copy of the newest backup that this member has proven.
    copied: Index,
    is_closed: bool,
}

struct Slot {
    entry: Entry,
    /// The state after it, unless an earlier process has applied it.
    after: Option<Point>,
    /// The ring's `added` before it.
    offset: u64,
}

impl Ring {
    /// The position of an entry; `None` if it was dropped.
    fn position(&self, index: Index) -> Option<usize> {
        let first = self.newest.index + 1 - self.entries.len() as u64;
        index.checked_sub(first).map(|position| position as usize)
    }

    /// The weight of the entries from a position on.
    fn bytes_from(&self, position: usize) -> u64 {
        self.entries.get(position).map_or(0, |slot| self.added - slot.offset)
    }

    /// The entries that an open backup needs, and that only this ring has: the index before them, and their position.
    fn backlog(&self) -> Option<(Index, usize)> {
        let after = self.shipped?.max(self.spooled);
        Some((after, self.position(after + 1)?))
    }
}

impl Tap {
    pub(super) fn new(bytes_max: u64, state: &State, kept: &[Entry]) -> Self {
        let ring = Mutex::new(Ring { newest: point(state), ..Ring::default() });
        let tap = Self { bytes_max, ring, backlogged: Condvar::new() };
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
        let offset = ring.added;
        ring.added += weight(&entry);
        ring.entries.push_back(Slot { entry, after, offset });
        ring.newest = after.unwrap_or(ring.newest);
        let slack = |ring: &Ring| if matches!(ring.backlog(), Some((_, 0))) { TAP_SLACK_BYTES_MAX } else { 0 };
        while ring.bytes_from(0) > self.bytes_max + slack(&ring) {
            ring.entries.pop_front();
        }
        if self.overflow(&ring).is_some() {
            self.backlogged.notify_one();
        }
    }

    /// The index after which the backlog begins, if it takes half of the tap.
    fn overflow(&self, ring: &Ring) -> Option<Index> {
        ring.backlog().filter(|(_, position)| ring.bytes_from(*position) > self.bytes_max / 2).map(|(after, _)| after)
    }

    /// Waits until entries should go to the spool, and returns the index before them; `None` once the member stops.
    pub(super) fn wait_for_overflow(&self) -> Option<Index> {
        let mut ring = self.ring.lock();
        self.backlogged.wait_while(&mut ring, |ring| !ring.is_closed && self.overflow(ring).is_none());
        self.overflow(&ring).filter(|_| !ring.is_closed)
    }

    pub(super) fn close(&self) {
        self.ring.lock().is_closed = true;
        self.backlogged.notify_one();
    }

    /// Says up to which entry all open backups reach; `None` if there are none.
    pub(super) fn set_shipped(&self, index: Option<Index>) {
        self.ring.lock().shipped = index;
    }

    /// Says up to which entry the spool reaches.
    pub(super) fn set_spooled(&self, index: Index) {
        self.ring.lock().spooled = index;
    }

    pub(super) fn set_copied(&self, index: Index) {
        self.ring.lock().copied = index;
    }

    /// Whether this member has proven a backup whose restore replays no entry up to `index`.
    pub fn has_copied(&self, index: Index) -> bool {
        self.ring.lock().copied >= index
    }

    /// Whether the entries after `index` fill an object, or have been dropped.
    pub(super) fn has_object(&self, index: Index) -> bool {
        let ring = self.ring.lock();
        ring.position(index + 1).is_none_or(|position| ring.bytes_from(position) >= CHANGES_BYTES_MAX as u64)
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
        let kept = ring.position(point.index).and_then(|position| ring.entries.get(position)?.after);
        let own = Some(ring.newest).filter(|newest| newest.index == point.index).or(kept);
        point.index > ring.newest.index || own.is_some_and(|own| own.digest != point.digest)
    }

    /// The entries of one object, from `after` towards `until`, and the state after them; `None` if some were dropped.
    ///
    /// - Shape: `after` is less than `until`, which is applied.
    pub(super) fn cut(&self, after: Index, until: Index) -> Option<(Vec<Entry>, Point)> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        loop {
            let ring = self.ring.lock();
            let from = ring.position(after + 1 + entries.len() as u64)?;
            for Slot { entry, after: point, .. } in ring.entries.range(from..).take(TAP_SLICE_ENTRIES_MAX) {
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
    (entry.data.len() + 2 * size_of::<Slot>()) as u64
}
