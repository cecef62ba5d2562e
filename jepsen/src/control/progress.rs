//! Prints a line about the run every ten seconds, and adds up the processes' counters over their restarts.

use super::api::Api;
use super::programs::{self, COMPONENTS};
use super::recorder::Recorder;
use crate::plane::PRINT_INTERVAL;
use crate::plane::outcome::RequestCounts;
use crate::plane::processes::Plane;
use crate::plane::trace::Trace;
use mechi_controller::cache::Cache;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use std::collections::BTreeMap;

/// Counts how many times schedulers have checked their own queues.
pub(super) const QUEUE_AUDITS: &str = "mechi_control_queue_audits_total";

/// Counts the attempts to preempt pods.
pub(super) const PREEMPTIONS: &str = "scheduler_preemption_attempts_total";

/// The counters that a run reports.
const COUNTERS: [&str; 7] = [
    QUEUE_AUDITS,
    PREEMPTIONS,
    "mechi_control_queue_findings_total",
    "mechi_control_fence_rejections_total",
    "mechi_control_relists_total",
    "mechi_control_txn_conflicts_total",
    "mechi_control_stages_total",
];

/// The totals of the processes' counters. A counter is reset when its process restarts, so we add up its increases.
#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    /// The last value of each counter, keyed by the index of the process and the name of the counter.
    last_values: BTreeMap<(usize, &'static str), f64>,
    totals: BTreeMap<&'static str, f64>,
}

impl Counters {
    /// Reads the metrics of all processes once.
    pub(super) async fn scrape(&mut self, plane: &Plane) {
        for (position, process) in plane.processes().iter().enumerate() {
            let Some(metrics) = programs::metrics(process).await else { continue };
            for name in COUNTERS {
                self.observe(position, name, sum_over_labels(&metrics, name));
            }
        }
    }

    fn observe(&mut self, process: usize, name: &'static str, value: f64) {
        let last_value = self.last_values.insert((process, name), value).unwrap_or(0.0);
        let has_restarted = value < last_value;
        *self.totals.entry(name).or_default() += if has_restarted { value } else { value - last_value };
    }

    /// All totals, rounded down.
    pub(super) fn totals(&self) -> BTreeMap<&'static str, u64> {
        self.totals.iter().map(|(name, total)| (*name, *total as u64)).collect()
    }
}

/// The sum of all series of one metric, from Prometheus' text format.
fn sum_over_labels(metrics: &str, name: &str) -> f64 {
    let mut sum = 0.0;
    for (series, value) in metrics.lines().filter_map(|line| line.rsplit_once(' ')) {
        if series.split('{').next() == Some(name) {
            sum += value.parse().unwrap_or(0.0);
        }
    }
    sum
}

/// Scrapes the counters and prints a line, every ten seconds. It never returns.
pub(super) async fn print_regularly(
    plane: &Plane,
    recorder: &Recorder,
    trace: &Trace,
    api: &Api,
    counters: &mut Counters,
) {
    loop {
        tokio::time::sleep(PRINT_INTERVAL).await;
        counters.scrape(plane).await;
        println!("{}", line(recorder, trace, api));
    }
}

/// The current state of the run in one line.
pub(super) fn line(recorder: &Recorder, trace: &Trace, api: &Api) -> String {
    let RequestCounts { done, refused, unknown } = api.counts();
    let faults = trace.faults();
    let rounds: u64 = faults.values().map(|tally| tally.rounds).sum();
    let effects: u64 = faults.values().map(|tally| tally.effects).sum();
    let leaders = COMPONENTS.map(|component| recorder.leader_of(component).unwrap_or_else(|| "none".to_owned()));

    format!(
        "{seconds:5.0} s  revision {revision}  {objects}  requests {done} done, {refused} refused, {unknown} unknown  \
         faults {rounds}, {effects} effects  leaders {leaders}  findings {findings}",
        seconds = trace.seconds(),
        revision = recorder.revision(),
        objects = recorder.with_cache(count_objects),
        leaders = leaders.join(" "),
        findings = trace.findings().len() + trace.omitted_findings(),
    )
}

fn count_objects(cache: &Cache) -> String {
    let nodes = cache.all::<Node>().filter(|node| node.is_ready()).count();
    let pods: Vec<_> = cache.all::<Pod>().filter(|pod| pod.is_active()).collect();
    let ready = pods.iter().filter(|pod| pod.is_ready()).count();
    let pending = pods.iter().filter(|pod| pod.spec.node_name.is_empty()).count();
    format!("nodes {nodes}  pods {}, {ready} ready, {pending} pending", pods.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels_only() {
        let text = "# TYPE a_total counter\na_total{x=\"1 2\"} 3\na_total{x=\"b\"} 4\na_total_more 9\nb 1\n";
        assert_eq!(["a_total", "b", "c"].map(|name| sum_over_labels(text, name)), [7.0, 1.0, 0.0]);
    }

    #[test]
    fn a_counter_keeps_its_sum_over_a_restart() {
        let mut counters = Counters::default();
        for value in [3.0, 5.0, 2.0, 2.0] {
            counters.observe(0, QUEUE_AUDITS, value);
        }
        counters.observe(1, QUEUE_AUDITS, 10.0);
        assert_eq!(counters.totals(), BTreeMap::from([(QUEUE_AUDITS, 17)]));
    }
}
