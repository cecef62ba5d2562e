//! Values that the hub needs from the database. It asks for them and never waits, so it holds no lock meanwhile.

use super::hub::WatchHub;
use super::interval::Slot;
use crate::outcome::Fatal;
use crate::record::Record;
use crate::store::Values;
use crate::types::Revision;
use std::collections::BTreeMap;

/// Loaded records; `None` for one that compaction has removed.
pub(super) type Loaded = BTreeMap<Revision, Option<Record>>;

/// A request for values. At most one for history and one for new changes is open.
#[derive(Clone, Debug)]
pub struct Load {
    /// Whether only lagging watchers wait for it.
    pub is_history: bool,
    revisions: Vec<Revision>,
    records: Loaded,
}

impl Load {
    /// Reads the values; pass the result to the hub as [`super::Input::Loaded`].
    pub fn run(self, values: &dyn Values) -> Result<Self, Fatal> {
        let records = self.revisions.iter().copied().zip(values.find_all(&self.revisions)?).collect();
        Ok(Self { records, ..self })
    }
}

/// The open load for lagging watchers.
#[derive(Debug)]
pub(super) struct HistoryLoad {
    /// The watchers that get the values first, and the last revision that the values cover.
    pub(super) slots: Vec<Slot>,
    pub(super) through: i64,
    /// The values, once they have arrived.
    pub(super) records: Option<Loaded>,
}

/// The hub's loads.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// The requests that the server has not taken.
    asked: Vec<Load>,
    /// Whether the dispatch of new changes waits for values.
    pub(super) is_dispatch_waiting: bool,
    /// The values for the next dispatch.
    pub(super) for_dispatch: Loaded,
    pub(super) history: Option<HistoryLoad>,
    /// The number of finished loads for history. A watcher that waits has noted it.
    pub(super) round: u64,
    /// Every lagging watcher with room in its stream waits.
    pub(super) is_history_stalled: bool,
}

impl Loads {
    pub(super) fn ask(&mut self, is_history: bool, revisions: Vec<Revision>) {
        self.asked.push(Load { is_history, revisions, records: Loaded::new() });
    }

    pub(super) fn arrived(&mut self, load: Load) {
        if !load.is_history {
            (self.is_dispatch_waiting, self.for_dispatch) = (false, load.records);
        } else if let Some(history) = &mut self.history {
            history.records = Some(load.records);
            (self.round, self.is_history_stalled) = (self.round + 1, false);
        }
    }
}

impl WatchHub {
    /// Takes the loads that [`WatchHub::settle`] has asked for.
    pub fn take_loads(&mut self) -> Vec<Load> {
        std::mem::take(&mut self.loads.asked)
    }
}
