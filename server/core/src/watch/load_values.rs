//! Loads the values of events that are not in memory.
//!
//! The hub works under a lock on the state, and serves all watchers. It must therefore never wait for the database. It
//! asks for a [`Load`] instead, which the server runs and returns as [`super::Input::Loaded`].
//!
//! At most two loads are in progress: one for the dispatch of new changes, and one for history. A long catch-up thus
//! never delays the synced watchers, and the loaded values take bounded memory.

use super::hub::WatchHub;
use super::watcher::Slot;
use crate::outcome::Fatal;
use crate::store::Values;
use crate::types::Revision;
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
    records: Loaded,
}

impl Load {
    /// Reads the values. The caller passes the result to the hub as [`super::Input::Loaded`].
    ///
    /// # Errors
    ///
    /// The database cannot be read.
    pub fn run(self, values: &dyn Values) -> Result<Self, Fatal> {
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
    /// The values, once they have arrived.
    pub(super) records: Option<Loaded>,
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
        self.requested.push(Load { is_history: false, revisions, records: Loaded::new() });
    }

    /// Requests the values that the watchers at `slots` need up to revision `through`, unless a load for history is
    /// open already.
    pub(super) fn request_for_history(&mut self, slots: Vec<Slot>, through: i64, revisions: Vec<Revision>) {
        if self.history.is_none() {
            self.history = Some(HistoryLoad { slots, through, records: None });
            self.requested.push(Load { is_history: true, revisions, records: Loaded::new() });
        }
    }

    /// Takes the result of a load.
    pub(super) fn complete(&mut self, load: Load) {
        if !load.is_history {
            self.for_dispatch = load.records;
            self.is_dispatch_waiting = false;
        } else if let Some(history) = &mut self.history {
            history.records = Some(load.records);
            self.round += 1;
            self.is_history_stalled = false;
        }
    }

    /// Takes the load for history, if its values have arrived.
    pub(super) fn take_completed_history(&mut self) -> Option<HistoryLoad> {
        self.history.take_if(|load| load.records.is_some())
    }
}

impl WatchHub {
    /// Takes the loads that [`WatchHub::settle`] has asked for.
    pub fn take_loads(&mut self) -> Vec<Load> {
        std::mem::take(&mut self.loads.requested)
    }
}
