//! The *tap*: a bounded buffer of the most recently applied entries, from which backups are written.
//!
//! Apply must never wait for a backup target. So it only copies each entry into a ring, which drops its oldest entries
//! when it is full. A backup is *open* while this member appends entries to it. The *backlog* consists of the entries
//! that an open backup still needs and that exist only in the ring. When the backlog fills half of the ring, a thread
//! copies it to the *spool*, a queue on disk.
//!
//! Followers keep a tap too, so that a new leader can continue its predecessor's backup. The ring also stores the chain
//! digest after each entry, which lets a leader check that a backup matches the leader's own history.

use super::changes::{self, Encoded};
use super::layout::Point;
use super::limits::{CHANGES_BYTES_MAX, TAP_SLACK_BYTES_MAX, TAP_SLICE_ENTRIES_MAX};
use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::types::Index;
use mechi_core::types::entry::Entry;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;

/// The ring of entries, which apply fills and the threads of backups read.
pub struct Tap {
    pub(super) bytes_max: u64,
    ring: Mutex<Ring>,
    /// Wakes the spool.
    backlogged: Condvar,
}

/// Invariant: the entries have no gap, and end at `newest`.
#[derive(Default)]
struct Ring {
    slots: VecDeque<Slot>,
    /// The total size in memory of all entries ever added, including dropped ones.
    added_bytes: u64,
    /// The member's state.
    newest: Point,
    /// The last entry that all open backups have; `None` if no backup is open.
    shipped: Option<Index>,
    /// The last entry that the spool has.
    spooled: Index,
    /// The last entry in the full copy of the newest backup that this member has proven.
    copied: Index,
    /// Whether the member is stopping.
    is_closed: bool,
}

struct Slot {
    entry: Entry,
    /// The state after the entry; `None` if it was applied before the member's last start.
    state_after: Option<Point>,
    /// The ring's `added_bytes` before the entry.
    offset: u64,
}

/// Where the backlog begins.
struct Backlog {
    /// The index of the entry before it.
    after: Index,
    /// The position of its first entry in the ring.
    position: usize,
}

impl Ring {
    /// The position that an entry has or will have; `None` if it was dropped.
    fn position(&self, index: Index) -> Option<usize> {
        let first = self.newest.index + 1 - self.slots.len() as u64;
        index.checked_sub(first).map(|position| position as usize)
    }

    /// The memory of the entries from a position on.
    fn bytes_from(&self, position: usize) -> u64 {
        self.slots.get(position).map_or(0, |slot| self.added_bytes - slot.offset)
    }

    /// `None` if no backup is open, or if the first entry of the backlog was dropped.
    fn backlog(&self) -> Option<Backlog> {
        let after = self.shipped?.max(self.spooled);
        Some(Backlog { after, position: self.position(after + 1)? })
    }

    /// The bytes by which the ring may exceed its bound, because its oldest entry waits for the spool.
    fn slack_bytes(&self) -> u64 {
        let is_oldest_needed = self.backlog().is_some_and(|backlog| backlog.position == 0);
        if is_oldest_needed { TAP_SLACK_BYTES_MAX } else { 0 }
    }

    /// The member's state after the entry `index`, if the ring knows it.
    fn state_after(&self, index: Index) -> Option<Point> {
        if index == self.newest.index {
            return Some(self.newest);
        }
        self.slots.get(self.position(index)?)?.state_after
    }
}

impl Tap {
    /// Makes a tap for the recovered `state`. `kept` are the log entries that are still in memory. If they reach the
    /// last applied entry, the tap starts with the applied ones; otherwise it starts empty.
    pub(super) fn new(bytes_max: u64, state: &State, kept: &[Entry]) -> Self {
        let ring = Mutex::new(Ring { newest: point_of(state), ..Ring::default() });
        let tap = Self { bytes_max, ring, backlogged: Condvar::new() };

        let applied_count = kept.partition_point(|entry| entry.index <= state.applied_index);
        if let Some((last, earlier)) = kept[..applied_count].split_last()
            && last.index == state.applied_index
        {
            for entry in earlier {
                tap.push(entry, None);
            }
            tap.add(last, state);
        }
        tap
    }

    /// Adds the entry that has led to `state`.
    pub fn add(&self, entry: &Entry, state: &State) {
        self.push(entry, Some(point_of(state)));
    }

    fn push(&self, entry: &Entry, state_after: Option<Point>) {
        // The data is copied, because the original may keep a much larger buffer alive.
        let entry = Entry { data: Bytes::copy_from_slice(&entry.data), ..*entry };

        let mut ring = self.ring.lock();
        let offset = ring.added_bytes;
        ring.added_bytes += memory_bytes(&entry);
        ring.slots.push_back(Slot { entry, state_after, offset });
        if let Some(state_after) = state_after {
            ring.newest = state_after;
        }

        while ring.bytes_from(0) > self.bytes_max + ring.slack_bytes() {
            ring.slots.pop_front();
        }
        if self.spool_after(&ring).is_some() {
            self.backlogged.notify_one();
        }
    }

    /// If the backlog fills more than half of the tap, returns the index just before its first entry.
    fn spool_after(&self, ring: &Ring) -> Option<Index> {
        let backlog = ring.backlog()?;
        (ring.bytes_from(backlog.position) > self.bytes_max / 2).then_some(backlog.after)
    }

    /// Waits until entries should go to the spool, and returns the index before them; `None` once the member stops.
    pub(super) fn wait_for_overflow(&self) -> Option<Index> {
        let mut ring = self.ring.lock();
        self.backlogged.wait_while(&mut ring, |ring| !ring.is_closed && self.spool_after(ring).is_none());
        if ring.is_closed { None } else { self.spool_after(&ring) }
    }

    /// Ends the spool's wait, because the member stops.
    pub(super) fn close(&self) {
        self.ring.lock().is_closed = true;
        self.backlogged.notify_one();
    }

    /// Records up to which entry all open backups reach; `None` if there are none.
    pub(super) fn set_shipped(&self, index: Option<Index>) {
        self.ring.lock().shipped = index;
    }

    /// Records up to which entry the spool reaches.
    pub(super) fn set_spooled(&self, index: Index) {
        self.ring.lock().spooled = index;
    }

    /// Records the last entry in the full copy of a backup that this member has proven.
    pub(super) fn set_copied(&self, index: Index) {
        self.ring.lock().copied = index;
    }

    /// Whether this member has proven a backup whose full copy includes the entry `index`, so that a restore does not
    /// need to replay that entry.
    pub fn has_copied(&self, index: Index) -> bool {
        self.ring.lock().copied >= index
    }

    /// Whether the entries after `index` fill an object, or have been dropped.
    pub(super) fn fills_object_after(&self, index: Index) -> bool {
        let ring = self.ring.lock();
        ring.position(index + 1).is_none_or(|position| ring.bytes_from(position) >= CHANGES_BYTES_MAX as u64)
    }

    /// The member's current state, with `time_ms` set to 0.
    pub(super) fn newest(&self) -> Point {
        self.ring.lock().newest
    }

    /// Whether all entries after `index` are here.
    pub(super) fn has_all_after(&self, index: Index) -> bool {
        self.ring.lock().position(index + 1).is_some()
    }

    /// Whether `point` cannot be part of this member's history: it is ahead of the member, or its digest differs.
    pub(super) fn contradicts(&self, point: Point) -> bool {
        let ring = self.ring.lock();
        if point.index > ring.newest.index {
            return true;
        }
        ring.state_after(point.index).is_some_and(|own| own.digest != point.digest)
    }

    /// Encodes the entries that follow `after`, until they reach `until` or fill an object. Returns `None` if some were
    /// dropped.
    ///
    /// `after` must be less than `until`, and `until` must be applied.
    pub(super) fn encode_object(&self, after: Index, until: Index) -> Option<Encoded> {
        let (entries, end) = self.collect_object(after, until)?;
        Some(Encoded { content: changes::encode(&entries), first: after + 1, end })
    }

    /// Collects the entries for [`Tap::encode_object`], and returns them with the state after the last one.
    fn collect_object(&self, after: Index, until: Index) -> Option<(Vec<Entry>, Point)> {
        let mut entries = Vec::new();
        let mut bytes = 0;

        // Apply waits for the lock, so the entries are taken in slices.
        loop {
            let ring = self.ring.lock();
            let from = ring.position(after + 1 + entries.len() as u64)?;
            for slot in ring.slots.range(from..).take(TAP_SLICE_ENTRIES_MAX) {
                bytes += memory_bytes(&slot.entry) as usize;
                entries.push(slot.entry.clone());

                // An object's name records the state after its last entry, so it can end only at an entry whose
                // resulting state is known.
                let Some(end) = slot.state_after else { continue };
                if end.index >= until || bytes >= CHANGES_BYTES_MAX {
                    return Some((entries, end));
                }
            }

            drop(ring);
            mechi_bulk::give_way();
        }
    }
}

/// Describes `state` as a point, with `time_ms` set to 0.
fn point_of(state: &State) -> Point {
    Point { index: state.applied_index, time_ms: 0, revision: state.mvcc.revision(), digest: state.chain_digest }
}

/// The memory that an entry uses. The slot is counted twice, because the ring's capacity may be twice its length.
fn memory_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + 2 * size_of::<Slot>()) as u64
}
