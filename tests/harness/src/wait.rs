//! Waiting for a condition. If a wait panics, the test's servers print their logs when they are dropped.

use anyhow::{Result, anyhow};
use std::fmt::Debug;
use std::time::{Duration, Instant};

/// The timeout for anything that must eventually happen. It can be long, since only a failing test reaches it.
pub const SOON: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of one poll. `true`, `Some` and `Ok` end the wait; the last `Err` is shown if the wait fails.
pub trait Observation {
    /// What the wait returns.
    type Value;

    /// The value, or a description of what was observed in its place.
    fn into_value(self) -> Result<Self::Value, String>;
}

impl Observation for bool {
    type Value = ();

    fn into_value(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn into_value(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> Observation for Result<T, E> {
    type Value = T;

    fn into_value(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// Calls `poll` until it succeeds. `what` describes the condition in the failure message.
///
/// # Panics
///
/// Panics if the condition does not hold within [`SOON`], or a poll hangs for that long.
pub async fn until<O: Observation>(what: &str, mut poll: impl AsyncFnMut() -> O) -> O::Value {
    let began = Instant::now();
    loop {
        let observed = tokio::time::timeout(SOON, poll()).await.unwrap_or_else(|_| panic!("{what}: a poll hangs"));
        if let Some(outcome) = outcome(observed, began, SOON) {
            return outcome.unwrap_or_else(|error| panic!("{what}: {error}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`until`], but blocks the thread.
#[track_caller]
pub fn blocking<O: Observation>(what: &str, poll: impl FnMut() -> O) -> O::Value {
    match blocking_within(SOON, poll) {
        Ok(value) => value,
        Err(error) => panic!("{what}: {error}"),
    }
}

/// Polls at least once and for at most `max`, for callers that report a failure themselves. Unlike [`until`], it can
/// run in a spawned task.
pub async fn within<O: Observation, F: Future<Output = O>>(
    max: Duration,
    mut poll: impl FnMut() -> F,
) -> Result<O::Value> {
    let began = Instant::now();
    loop {
        if let Some(outcome) = outcome(poll().await, began, max) {
            return outcome;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`within`], but blocks the thread.
pub fn blocking_within<O: Observation>(max: Duration, mut poll: impl FnMut() -> O) -> Result<O::Value> {
    let began = Instant::now();
    loop {
        if let Some(outcome) = outcome(poll(), began, max) {
            return outcome;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Evaluates one poll. Returns the value on success, an error once `max` has elapsed, or `None` to keep waiting.
fn outcome<O: Observation>(observed: O, began: Instant, max: Duration) -> Option<Result<O::Value>> {
    match observed.into_value() {
        Ok(value) => Some(Ok(value)),
        Err(last) if began.elapsed() >= max => Some(Err(anyhow!("not within {max:?}; last observed: {last}"))),
        Err(_) => None,
    }
}
