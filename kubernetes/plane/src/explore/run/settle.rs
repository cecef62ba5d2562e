//! Waits for the final objects of a run.
//!
//! An operator does not announce that it is done, so a run ends when its objects stop changing. If they are as
//! expected, a short quiet period suffices, except right after a fault: a client backs off first, and its retry may
//! still do harm. If they differ, the run waits up to `--patience` for a repair. A reported difference is thus known to
//! persist, even if no rerun reproduces it.

use super::bed::Bed;
use super::{Comparison, Run};
use crate::explore::compare::{Difference, State, places};
use crate::explore::text::announce;
use crate::limits::{EXPECTED_QUIET, SETTLE_EXTRA_MAX, SETTLE_POLL};
use anyhow::Result;
use mechi_apiserver::faults::{Source, Step};
use mechi_model::kv::Revision;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;

/// Follows the objects after the command has ended.
pub(super) struct Settler<'a> {
    bed: &'a Bed,
    comparison: &'a Comparison,
    is_operator_up: watch::Receiver<bool>,
    begun: Instant,

    revision: Revision,
    state: State,
    differences: Vec<Difference>,
    /// The last change, or the last moment at which the operator was still starting.
    quiet_since: Instant,
    /// The last change to anything that `--ignore` does not name.
    last_compared_change: Instant,
    longest_pause: Duration,
    has_timed_out: bool,
}

impl<'a> Settler<'a> {
    pub(super) async fn new(
        bed: &'a Bed,
        comparison: &'a Comparison,
        is_operator_up: watch::Receiver<bool>,
    ) -> Result<Self> {
        let mut revision = 0;
        let state = bed.state_after(&mut revision).await?.unwrap_or_default();
        let differences = comparison.expected.compare(&state);

        let now = Instant::now();
        Ok(Self {
            bed,
            comparison,
            is_operator_up,
            begun: now,
            revision,
            state,
            differences,
            quiet_since: now,
            last_compared_change: now,
            longest_pause: Duration::ZERO,
            has_timed_out: false,
        })
    }

    /// Waits until the objects stand still, or have kept changing for too long.
    pub(super) async fn settle(&mut self) -> Result<()> {
        let limit = self.comparison.settle + SETTLE_EXTRA_MAX;
        let mut begun = Instant::now();
        while !self.is_settled() {
            if begun.elapsed() >= limit {
                announce(&format!("the objects have not stopped changing within {} s", limit.as_secs()));
                self.has_timed_out = true;
                break;
            }

            self.poll().await?;
            // An operator that is starting has not acted yet. Its supervisor limits the number and length of starts.
            if !*self.is_operator_up.borrow() {
                begun = Instant::now();
            }
        }
        Ok(())
    }

    /// The first difference, if the operator should get time to repair it.
    pub(super) fn repairable(&self) -> Option<&Difference> {
        let has_fault = self.bed.faults().last_injection().is_some();
        let is_known_to_last = has_fault && self.comparison.lasting.contains(&places(&self.differences));
        self.differences.first().filter(|_| !is_known_to_last && !self.comparison.patience.is_zero())
    }

    /// Waits for the differences to disappear. Returns how long after the command's end they did, or `None` if they
    /// remain.
    pub(super) async fn wait_for_repair(&mut self) -> Result<Option<Duration>> {
        let begun = Instant::now();
        while begun.elapsed() < self.comparison.patience {
            self.poll().await?;
            if self.differences.is_empty() && self.is_settled() {
                return Ok(Some(self.quiet_since - self.begun));
            }
        }

        // Objects that alternate between right and wrong may be right just now.
        if self.differences.is_empty() {
            self.settle().await?;
        }
        Ok(None)
    }

    /// Waits for the operator to resume the interrupted work, and returns the time since the fault.
    ///
    /// A heartbeat or another unrelated write is no retry. A write counts only if it makes up for the one that failed,
    /// or brings the objects closer to the expected ones.
    pub(super) async fn wait_for_retry(&mut self) -> Result<Option<Duration>> {
        let faults = self.bed.faults();
        let mut seen = faults.trace();
        let failed_write = unrepeated_write(&seen).cloned();

        while self.begun.elapsed() < self.comparison.patience {
            let places_before: Vec<String> = self.differences.iter().map(Difference::place).collect();
            let trace_before = faults.trace();
            self.poll().await?;

            // The window reaches back by one poll, since a write is traced before its object changes.
            let trace = faults.trace();
            let writes: Vec<&Step> = trace[seen.len()..].iter().filter(|step| is_change_by_program(step)).collect();
            let is_repeated =
                failed_write.as_ref().is_some_and(|failed| writes.iter().any(|step| repeats(step, failed)));
            let is_closer =
                places_before.iter().any(|place| self.differences.iter().all(|left| left.place() != *place));
            if is_repeated || (is_closer && !writes.is_empty()) {
                return Ok(faults.last_injection().map(|injected| injected.elapsed()));
            }
            seen = trace_before;
        }
        Ok(None)
    }

    pub(super) fn record(mut self, run: &mut Run) {
        let has_just_changed = self.last_compared_change.elapsed() < self.comparison.settle.max(EXPECTED_QUIET);
        self.state.is_unsettled = self.has_timed_out && has_just_changed && !self.is_settled();
        run.state = Some(self.state);
        run.pause = self.longest_pause;
    }

    fn is_settled(&self) -> bool {
        let faults = self.bed.faults();
        let settle = self.comparison.settle;
        let may_back_off = faults.last_injection().is_some_and(|injected| injected.elapsed() < settle);

        let is_complete = self.comparison.expected.is_known() && self.differences.is_empty() && !faults.has_pending();
        let quiet = if is_complete { EXPECTED_QUIET } else { settle };
        *self.is_operator_up.borrow() && !may_back_off && self.quiet_since.elapsed() >= quiet
    }

    async fn poll(&mut self) -> Result<()> {
        sleep(SETTLE_POLL).await;

        if let Some(state) = self.bed.state_after(&mut self.revision).await?
            && state != self.state
        {
            self.longest_pause = self.longest_pause.max(self.quiet_since.elapsed());
            self.differences = self.comparison.expected.compare(&state);
            if !self.comparison.expected.differ_only_where_ignored(&self.state, &state) {
                self.last_compared_change = Instant::now();
            }
            self.state = state;
            self.quiet_since = Instant::now();
        }
        if !*self.is_operator_up.borrow() {
            self.quiet_since = Instant::now();
        }
        Ok(())
    }
}

/// The request that the last fault has kept from taking effect, unless the program has made up for it already.
fn unrepeated_write(trace: &[Step]) -> Option<&Step> {
    let position = trace.iter().rposition(|step| step.fault.is_some())?;
    let failed = &trace[position];
    let has_taken_effect = trace[position..].iter().any(|step| is_change_by_program(step) && repeats(step, failed));
    if has_taken_effect { None } else { Some(failed) }
}

fn is_change_by_program(step: &Step) -> bool {
    step.source == Source::Program && step.is_change
}

fn repeats(step: &Step, earlier: &Step) -> bool {
    step.object == earlier.object && step.what == earlier.what
}
