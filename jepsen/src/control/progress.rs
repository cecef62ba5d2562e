//! A line about the run every ten seconds, and the sums of the processes' counters over their restarts.

use super::api::Api;
use super::plane::{Plane, sum_of};
use super::record::Record;
use super::trace::Trace;
use mechi_controller::keys;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use std::collections::BTreeMap;
use std::time::Duration;

/// Between two lines.
const PAUSE: Duration = Duration::from_secs(10);

/// Checks of schedulers' queues by themselves.
pub(super) const QUEUE_AUDITS: &str = "mechi_control_queue_audits_total";

/// Attempts to preempt pods.
pub(super) const PREEMPTIONS: &str = "scheduler_preemption_attempts_total";

/// The counters.
const COUNTED: [&str; 7] = [
    QUEUE_AUDITS,
    PREEMPTIONS,
    "mechi_control_queue_findings_total",
    "mechi_control_fence_rejections_total",
    "mechi_control_relists_total",
    "mechi_control_txn_conflicts_total",
    "mechi_control_stages_total",
];

/// Sums of counters that restart from 0 with their process.
#[derive(Clone, Debug, Default)]
pub(super) struct Sums {
    last: BTreeMap<(usize, &'static str), f64>,
    sums: BTreeMap<&'static str, f64>,
}

impl Sums {
    /// Adds the current value of a process's counter.
    fn add(&mut self, process: usize, name: &'static str, now: f64) {
        let last = self.last.insert((process, name), now).unwrap_or(0.0);
        // A smaller value than before means a restart.
        *self.sums.entry(name).or_default() += if now >= last { now - last } else { now };
    }

    /// All sums, rounded down.
    pub(super) fn all(&self) -> BTreeMap<&'static str, u64> {
        self.sums.iter().map(|(name, sum)| (*name, *sum as u64)).collect()
    }

    /// Reads the metrics of all processes once.
    pub(super) async fn ask(&mut self, plane: &Plane) {
        for n in 0..plane.len() {
            let Some(text) = plane.metrics(n).await else { continue };
            for name in COUNTED {
                self.add(n, name, sum_of(&text, name));
            }
        }
    }
}

/// Prints a line every ten seconds; never returns.
pub(super) async fn show(plane: &Plane, record: &Record, trace: &Trace, api: &Api, sums: &mut Sums) {
    loop {
        tokio::time::sleep(PAUSE).await;
        sums.ask(plane).await;
        println!("{}", line(record, trace, api));
    }
}

/// The current state in one line.
pub(super) fn line(record: &Record, trace: &Trace, api: &Api) -> String {
    let (pods, ready, pending, nodes, leaders) = record.with(|cache| {
        let active: Vec<_> = cache.all::<Pod>().filter(|pod| pod.is_active()).collect();
        let ready = active.iter().filter(|pod| pod.is_ready()).count();
        let pending = active.iter().filter(|pod| pod.spec.node_name.is_empty()).count();
        let nodes = cache.all::<Node>().filter(|node| node.is_ready()).count();
        let leaders = super::plane::COMPONENTS.map(|component| {
            let held = cache.coord(&keys::election(component));
            held.map_or_else(|| "none".to_owned(), |held| String::from_utf8_lossy(&held.value).into_owned())
        });
        (active.len(), ready, pending, nodes, leaders)
    });
    let (rounds, effects) = trace
        .faults()
        .values()
        .fold((0, 0), |(rounds, effects), tally| (rounds + tally.rounds, effects + tally.effects));
    let (findings, more) = trace.findings();
    let [done, refused, unknown] = api.counts();
    format!(
        "{:5.0} s  revision {}  nodes {nodes}  pods {pods}, {ready} ready, {pending} pending  requests {done} done, \
         {refused} refused, {unknown} unknown  faults {rounds}, {effects} effects  leaders {}  findings {}",
        trace.seconds(),
        record.through(),
        leaders.join(" "),
        findings.len() + more,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_keeps_its_sum_over_a_restart() {
        let mut sums = Sums::default();
        [3.0, 5.0, 2.0, 2.0].into_iter().for_each(|now| sums.add(0, QUEUE_AUDITS, now));
        sums.add(1, QUEUE_AUDITS, 10.0);
        assert_eq!(sums.all(), BTreeMap::from([(QUEUE_AUDITS, 17)]));
    }
}
