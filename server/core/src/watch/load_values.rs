//! Loads the values of events that are not in memory.
//!
//! The hub works under a lock on the state, and serves all watchers. It must therefore never wait for the database. It
//! asks for a [`Load`] instead, which the server runs and returns as [`super::Input::Loaded`].
//!
//! At most two loads are in progress: one for the dispatch of new changes, and one for history. A long catch-up thus
//! never delays the synced watchers, and the loaded values take bounded memory.
//!
//! The values of consecutive events lie in different frames, so a small load would decode a frame for each. A load for
//! history therefore *looks ahead* to the end of its run, and the hub keeps its values until the next load.
//!
//! Previous versions lie in any earlier run, so a load for watchers with `prev_kv` looks ahead by bytes instead. As in
//! a file system, the distance grows while one watcher causes all loads, and starts over when another one needs a load.

use super::encode;
use super::hub::WatchHub;
use super::watcher::Slot;
use crate::limits::{WATCH_AHEAD_CHANGES_MAX, WATCH_LOAD_BYTES_MAX};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::store::Values;
use crate::types::Revision;
use crate::types::key_set::KeySet;
use crate::types::record::Record;
use std::collections::BTreeMap;

/// The records of a load, by revision; `None` for one that a compaction has removed.
pub(super) type Loaded = BTreeMap<Revision, Option<Record>>;

/// A request for values, and after [`Load::run`] its result.
#[derive(Clone, Debug)]
pub struct Load {
    /// Whether only lagging watchers wait for it.
    pub is_history: bool,
    revisions: Vec<Revision>,
    ahead: Option<Ahead>,
    records: Loaded,
}

/// The part of the history in which a load still looks for values.
#[derive(Clone, Debug)]
struct Ahead {
    /// The keys of the watchers.
    keys: KeySet,
    /// Whether one of them wants previous versions.
    prev_kv: bool,
    next: Revision,
    through: i64,
    bytes_left: usize,
    changes_left: usize,
    slice_changes_max: usize,
}

impl Load {
    /// Finds out how far to look ahead. Call it first, and without the state's lock, since it may wait for the
    /// database.
    pub fn aim(&mut self, values: &dyn Values) {
        if let Some(ahead) = self.ahead.as_mut().filter(|ahead| !ahead.prev_kv) {
            let last = self.revisions.iter().max().expect("a load lacks a value");
            ahead.through = ahead.through.min(values.run_end(*last).main);
        }
    }

    /// Adds the values that one slice of later events needs. Returns whether to call it again before [`Load::run`].
    pub fn look_ahead(&mut self, mvcc: &Mvcc) -> bool {
        let Some(ahead) = &mut self.ahead else { return false };

        for (changes_read, change) in mvcc.changes_from(ahead.next).enumerate() {
            if change.revision.main > ahead.through || ahead.bytes_left == 0 || ahead.changes_left == 0 {
                break;
            }
            if changes_read == ahead.slice_changes_max {
                ahead.next = change.revision;
                return true;
            }

            ahead.changes_left -= 1;
            if ahead.keys.contains(change.key()) {
                let previous = if ahead.prev_kv { encode::previous(&change, mvcc) } else { None };
                let versions = [mvcc.get(change.key(), change.revision.main), previous];
                for item in versions.into_iter().flatten().filter(|item| !item.resident) {
                    self.revisions.push(item.mod_revision);
                    ahead.bytes_left = ahead.bytes_left.saturating_sub(item.wire_len as usize + size_of_val(&item));
                }
            }
        }
        self.ahead = None;
        false
    }

    /// Reads the values. The caller passes the result to the hub as [`super::Input::Loaded`].
    ///
    /// # Errors
    ///
    /// The database cannot be read.
    pub fn run(mut self, values: &dyn Values) -> Result<Self, Fatal> {
        self.revisions.sort_unstable();
        self.revisions.dedup();
        let found = values.find_all(&self.revisions)?;
        let records = self.revisions.iter().copied().zip(found).collect();
        Ok(Self { records, ..self })
    }
}

/// The open load for lagging watchers.
#[derive(Debug)]
pub(super) struct HistoryLoad {
    /// The watchers that get the values.
    pub(super) slots: Vec<Slot>,
    /// The last revision whose events need the values.
    pub(super) through: i64,
    /// Whether the values have arrived.
    is_complete: bool,
}

/// The state of the hub's loads.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// The requests that the server has not taken yet.
    requested: Vec<Load>,

    /// Whether the dispatch of new changes waits for values.
    pub(super) is_dispatch_waiting: bool,
    /// The values for the next dispatch.
    pub(super) for_dispatch: Loaded,

    history: Option<HistoryLoad>,
    /// The values of the last load for history.
    pub(super) for_history: Loaded,
    /// A watcher of that load, and the bytes by which its next load looks ahead.
    streak: Option<(Slot, usize)>,
    /// The number of loads for history that have completed. A watcher that waits stores this number, so one increment
    /// wakes all such watchers.
    pub(super) round: u64,
    /// Whether catching up is stalled: every lagging watcher is waiting, either for a load or for room in its stream.
    pub(super) is_history_stalled: bool,
}

impl Loads {
    /// Requests values for the synced watchers. The dispatch pauses until they arrive.
    pub(super) fn request_for_dispatch(&mut self, revisions: Vec<Revision>) {
        assert!(!self.is_dispatch_waiting, "one load for the dispatch is open at a time");
        self.is_dispatch_waiting = true;
        self.requested.push(Load { is_history: false, revisions, ahead: None, records: Loaded::new() });
    }

    /// Takes the result of a load.
    pub(super) fn complete(&mut self, load: Load) {
        if !load.is_history {
            self.for_dispatch = load.records;
            self.is_dispatch_waiting = false;
        } else if let Some(history) = &mut self.history {
            history.is_complete = true;
            self.for_history = load.records;
            self.round += 1;
            self.is_history_stalled = false;
        }
    }

    /// Takes the load for history, if its values have arrived.
    pub(super) fn take_completed_history(&mut self) -> Option<HistoryLoad> {
        self.history.take_if(|load| load.is_complete)
    }
}

impl WatchHub {
    /// Requests the values that the watchers at `slots` need up to revision `through`, unless a load for history is
    /// open already.
    pub(super) fn request_for_history(&mut self, slots: Vec<Slot>, through: i64, revisions: Vec<Revision>) {
        const STREAK_GROWTH: usize = 4;

        if self.loads.history.is_some() {
            return;
        }
        self.loads.for_history.clear();

        let streak = self.loads.streak.filter(|(slot, _)| slots.contains(slot));
        let ahead_bytes = streak.map_or(0, |(_, bytes)| bytes).min(self.config.ahead_bytes_max);
        let next_bytes = WATCH_LOAD_BYTES_MAX.max(ahead_bytes * STREAK_GROWTH);
        self.loads.streak = slots.first().map(|slot| (*slot, next_bytes));

        let (mut keys, mut prev_kv) = (KeySet::default(), false);
        for filter in slots.iter().map(|slot| &self.watchers.get(*slot).filter) {
            keys.add(&filter.range);
            prev_kv |= filter.prev_kv;
        }
        let ahead = Some(Ahead {
            keys,
            prev_kv,
            next: Revision::new(through + 1, 0),
            through: self.cursor,
            bytes_left: if prev_kv { ahead_bytes } else { self.config.ahead_bytes_max },
            changes_left: WATCH_AHEAD_CHANGES_MAX,
            slice_changes_max: self.config.slice_changes_max,
        });

        self.loads.history = Some(HistoryLoad { slots, through, is_complete: false });
        self.loads.requested.push(Load { is_history: true, revisions, ahead, records: Loaded::new() });
    }

    /// Takes the loads that [`WatchHub::settle`] has asked for.
    pub fn take_loads(&mut self) -> Vec<Load> {
        std::mem::take(&mut self.loads.requested)
    }
}
