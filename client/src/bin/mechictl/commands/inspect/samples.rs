//! The data points for the charts on `ui`'s web page. `ui` collects them from the moment it starts, so that a page that
//! is opened later can show the past.

use super::cluster::Cluster;
use super::load::WINDOW;
use crate::limits::UI_CHART_TIME_MAX;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::VecDeque;
use tokio::time::MissedTickBehavior;

#[derive(Default)]
pub(super) struct Samples(Mutex<VecDeque<Value>>);

impl Samples {
    /// Polls the members every [`WINDOW`], and records a sample. Never returns.
    pub(super) async fn collect(&self, cluster: &Cluster) {
        let capacity = UI_CHART_TIME_MAX.div_duration_f64(WINDOW) as usize;
        let mut ticks = tokio::time::interval(WINDOW);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticks.tick().await;
            let view = cluster.poll(WINDOW).await;

            let mut samples = self.0.lock();
            let sample = sample(&view, samples.back(), jiff::Timestamp::now().as_millisecond());
            if samples.len() == capacity {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
    }

    /// The samples that are newer than `after_ms`, the oldest first.
    pub(super) fn after(&self, after_ms: i64) -> Value {
        self.0.lock().iter().filter(|sample| sample["at"].as_i64() > Some(after_ms)).cloned().collect()
    }
}

/// Builds the sample for one poll. The rate of revisions is measured since the `last` sample.
fn sample(view: &Value, last: Option<&Value>, now_ms: i64) -> Value {
    let members = view["members"].as_array().map_or(&[][..], Vec::as_slice);
    let slowest = members.iter().filter_map(|member| member["round_trip_ms"].as_f64()).reduce(f64::max);

    // Treat the revision as unknown if no answering member has a leader: unreachable members may still be committing
    // writes.
    let has_leader =
        members.iter().any(|member| matches!(member["role"].as_str(), Some("leader" | "follower" | "learner")));
    let revision = view["revision"].as_i64().filter(|_| has_leader);
    let revisions_per_second = last.and_then(|last| {
        let elapsed_ms = now_ms - last["at"].as_i64()?;
        let gained = (revision? - last["revision"].as_i64()?).max(0);
        (elapsed_ms > 0).then(|| gained as f64 * 1000.0 / elapsed_ms as f64)
    });

    json!({
        "at": now_ms,
        "revision": revision,
        "revisions": revisions_per_second,
        "requests": view["load"]["total"]["requests_per_second"],
        "p50": view["load"]["p50_ms"],
        "p99": view["load"]["p99_ms"],
        "slowest": slowest,
    })
}
