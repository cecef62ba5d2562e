//! One watcher, and the table of all watchers.
//!
//! The hub's index, its streams and its loads all refer to watchers. They do so by a small number, the [`Slot`], which
//! is the watcher's place in the table.

use super::filter::Filter;
use super::stream::StreamId;
use crate::auth::Caller;

/// A watcher's place in [`Watchers`]. The slot of a removed watcher is reused.
pub(super) type Slot = u32;

/// The watch id of a response that concerns no single watcher.
pub(super) const NO_WATCH_ID: i64 = -1;

/// One watch. It is either *synced*, and gets new events as they happen, or it *lags*, and catches up from the history.
///
/// # Invariants
///
/// - It has been sent every matching event below `next_revision`.
/// - If it is synced, it is in the hub's index, and has also been sent every matching event up to the hub's cursor.
/// - If it lags, it is not in the index, but in its stream's `lagging` map, keyed by its `turn`.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream_id: StreamId,
    /// The id by which its client knows it; unique within the stream.
    pub(super) watch_id: i64,
    /// The user whose permissions it needs.
    pub(super) caller: Caller,
    pub(super) filter: Filter,
    /// Whether the client wants periodic progress notifications.
    pub(super) progress_notify: bool,
    /// Whether the client accepts a large response in fragments.
    pub(super) fragment: bool,

    /// The lowest revision whose events it may still get. It never falls.
    pub(super) next_revision: i64,
    /// The lowest revision that its events' headers and its progress notifications may carry. That is the revision of
    /// its `created` response, or its start revision if that was in the future. The cursor may still be below it.
    pub(super) gate: i64,
    /// Its place among its stream's lagging watchers; `None` while it is synced.
    pub(super) turn: Option<u64>,
    /// Set to `Loads::round` when its next event needs a value from the database. The watcher is skipped until a
    /// completed load advances that counter.
    pub(super) awaited_round: Option<u64>,

    /// Whether it has got no event in the current progress interval.
    pub(super) is_quiet: bool,
    /// The revision of the last event or notification that it was sent. Initially, this is its start revision minus 1.
    pub(super) last_sent_revision: i64,
}

impl Watcher {
    pub(super) fn is_lagging(&self) -> bool {
        self.turn.is_some()
    }

    /// Whether it wants progress notifications, and can safely be sent one at the hub's `cursor`.
    pub(super) fn takes_progress(&self, cursor: i64) -> bool {
        self.progress_notify && !self.is_lagging() && self.gate <= cursor
    }
}

/// All watchers, by slot.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    table: Vec<Option<Watcher>>,
    /// The slots that are `None` in the table.
    free: Vec<Slot>,
}

/// The result of [`Watchers::page`].
pub(super) struct Page {
    /// The slots that are in use.
    pub(super) slots: Vec<Slot>,
    /// The first slot of the next page; `None` after the last page.
    pub(super) next: Option<Slot>,
}

impl Watchers {
    pub(super) fn len(&self) -> usize {
        self.table.len() - self.free.len()
    }

    pub(super) fn get(&self, slot: Slot) -> &Watcher {
        self.table[slot as usize].as_ref().expect("slots in use are those of living watchers")
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> &mut Watcher {
        self.table[slot as usize].as_mut().expect("slots in use are those of living watchers")
    }

    /// The watcher at `slot`, if it lags. Unlike [`Watchers::get`], this accepts the slot of a removed watcher.
    pub(super) fn get_lagging(&self, slot: Slot) -> Option<&Watcher> {
        self.table[slot as usize].as_ref().filter(|watcher| watcher.is_lagging())
    }

    pub(super) fn insert(&mut self, watcher: Watcher) -> Slot {
        if let Some(slot) = self.free.pop() {
            self.table[slot as usize] = Some(watcher);
            return slot;
        }

        self.table.push(Some(watcher));
        Slot::try_from(self.table.len() - 1).expect("four billion watchers do not fit in memory")
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Watcher {
        self.free.push(slot);
        self.table[slot as usize].take().expect("slots in use are those of living watchers")
    }

    /// The slots that are in use, ascending.
    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.slots_within(0, self.table.len())
    }

    /// Returns the slots that are in use among the `count` slots starting at `first`.
    pub(super) fn page(&self, first: Slot, count: usize) -> Page {
        let begin = (first as usize).min(self.table.len());
        let end = begin.saturating_add(count).min(self.table.len());

        let next = if end < self.table.len() { Some(end as Slot) } else { None };
        Page { slots: self.slots_within(begin, end).collect(), next }
    }

    fn slots_within(&self, begin: usize, end: usize) -> impl Iterator<Item = Slot> {
        (begin..end).filter(|&slot| self.table[slot].is_some()).map(|slot| slot as Slot)
    }
}
