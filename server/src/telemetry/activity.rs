//! What the process does while no member is open, and what earlier processes did. Both are for the member's report.

use mechi_report::{Run, State};
use parking_lot::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

static ACTIVITY: Mutex<(State, String)> = Mutex::new((State::Starting, String::new()));

static RUNS: Mutex<Vec<DatedRun>> = Mutex::new(Vec::new());

/// One process of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatedRun {
    /// The Unix time at which it has opened its data.
    pub start_seconds: u64,
    /// Whether it has ended because a signal asked it to.
    pub was_stopped: bool,
}

/// Says what the process does from now on. `reason` is a clause, such as "it reads its data".
pub fn set(state: State, reason: impl Into<String>) {
    *ACTIVITY.lock() = (state, reason.into());
}

/// What was last [`set`].
pub fn get() -> (State, String) {
    ACTIVITY.lock().clone()
}

/// Sets the last runs, the oldest first.
pub fn set_runs(runs: &[DatedRun]) {
    *RUNS.lock() = runs.to_vec();
}

/// The last runs, with their ages.
pub fn runs() -> Vec<Run> {
    let now = now_seconds();
    let aged =
        |run: &DatedRun| Run { age_seconds: now.saturating_sub(run.start_seconds), was_stopped: run.was_stopped };
    RUNS.lock().iter().map(aged).collect()
}

/// The Unix time.
pub fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
