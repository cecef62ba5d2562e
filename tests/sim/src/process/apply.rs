//! Applies committed entries to the state of a process, and serves the resulting events to its watchers.

use super::{Output, Process};
use crate::clients::operation::Outcome;
use crate::invariants::raft::RaftChecker;
use crate::tested_core::apply::{AnswerTo, Outcomes, apply};
use crate::tested_core::input::Input;
use crate::tested_core::store::reader::Stored;
use crate::tested_core::types::MonoMillis;
use crate::tested_core::watch::Input as HubInput;
use crate::violation::{Checked, context};

/// The first id of the commands that the core proposes itself. No client waits for them.
const INTERNAL_COMMAND_ID_MIN: u64 = 1 << 63;

impl Process {
    pub(crate) fn has_entries_to_apply(&self) -> bool {
        !self.apply_queue.is_empty()
    }

    /// Applies at most `count` entries, and passes the results to the watch hub, the core and the clients. `now` is the
    /// time on the process's clock, and `true_now` is the simulation's time.
    pub(crate) fn apply(
        &mut self,
        now: MonoMillis,
        true_now: u64,
        count: u64,
        raft: &mut RaftChecker,
        outputs: &mut Vec<Output>,
    ) -> Checked {
        let mut for_core = Outcomes::default();
        let mut replies = Vec::new();
        for _ in 0..count {
            let Some(entry) = self.apply_queue.pop_front() else { break };

            let mut outcomes = Outcomes::default();
            let answer_to = AnswerTo { member: self.id, boot: self.boot };
            let values = Stored(&self.catalog, &*self.store);
            apply(&mut self.state, &entry, answer_to, &values, &mut outcomes).map_err(context("apply"))?;
            raft.check_applied(self.id, true_now, &self.state)?;

            for_core.conf_changes.extend(outcomes.conf_changes);
            for_core.lease_events.extend(outcomes.lease_events);
            for_core.digests.extend(outcomes.digests);
            for_core.feature_level = outcomes.feature_level.or(for_core.feature_level);
            for (op, result) in outcomes.answers {
                if op < INTERNAL_COMMAND_ID_MIN {
                    replies.push(Output::Reply { op, outcome: Outcome::Answer { at: entry.index, result } });
                }
            }
        }

        self.hub.feed(HubInput::Advance(self.state.mvcc.revision()));
        // Inform the core before replying to clients, since a client may renew a new lease immediately.
        self.report_applied(now, for_core)?;
        outputs.extend(replies);
        Ok(())
    }

    /// Tells the core what was applied. R10: from then on, the core must count votes under the applied configuration.
    fn report_applied(&mut self, now: MonoMillis, outcomes: Outcomes) -> Checked {
        let Outcomes { feature_level, lease_events, digests, conf_changes, .. } = outcomes;
        if let Some(level) = feature_level {
            self.core.feed(now, Input::FeatureLevel(level));
        }
        self.core.feed(now, Input::Applied { index: self.state.applied_index, lease_events, digests, conf_changes });

        let conf = self.core.configuration();
        if *conf != self.state.conf {
            return Err(format!("R10: {} counts by {conf:?}, it has {:?}", self.id, self.state.conf));
        }
        Ok(())
    }

    /// Whether the watch hub has work, or waits for values from the database.
    pub(crate) fn has_hub_work(&self) -> bool {
        self.hub.has_work() || !self.hub_loads.is_empty()
    }

    /// Does a bounded part of the watch hub's work, and returns its responses.
    pub(crate) fn step_hub(&mut self) -> Checked<Vec<Output>> {
        for mut load in std::mem::take(&mut self.hub_loads) {
            load.aim(&self.values());
            while load.look_ahead(&self.state.mvcc) {}
            let loaded = load.run(&self.values()).map_err(context("load"))?;
            self.hub.feed(HubInput::Loaded(loaded));
        }

        let mut responses = Vec::new();
        self.hub.settle(&self.state.mvcc, &self.state.auth, &mut responses).map_err(context("watch"))?;
        self.hub_loads = self.hub.take_loads();

        let outputs = responses.into_iter().map(|(stream, response)| Output::SendWatchResponse {
            stream: stream.0,
            message: response.pieces.concat().into(),
            cost: response.cost(),
        });
        Ok(outputs.collect())
    }
}
