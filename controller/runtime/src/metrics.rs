//! A control plane's metrics in Prometheus' text format. Metrics that also exist in Kubernetes use the same names.
//!
//! A table defines each metric's name, type and help. A metric is registered when it is first used, so a process shows
//! only the metrics of the parts that it runs. The first use also fixes the metric's label names.
//!
//! Using a metric panics if its name is not in the table, if the operation does not fit its type, or if the number of
//! labels differs from the first use. Each of these is a bug.

use prometheus::core::Collector;
use prometheus::{CounterVec, GaugeVec, HistogramOpts, HistogramVec, Opts, Registry, TextEncoder};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The type of a metric.
#[derive(Clone, Copy, Debug)]
enum Type {
    Counter,
    Gauge,
    /// A histogram with these upper bounds.
    Histogram(&'static [f64]),
}

/// Buckets for requests and waits, in seconds.
const SECONDS: &[f64] = &[0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0];
/// Buckets for computations, in seconds.
const SHORT_SECONDS: &[f64] = &[0.000_01, 0.000_03, 0.000_1, 0.000_3, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0];
/// Buckets for numbers of items.
const SIZES: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 96.0, 128.0];

/// The name, the type and the help of every metric, sorted by name.
static FAMILIES: [(&str, Type, &str); 25] = [
    ("leader_election_master_status", Type::Gauge, "1 while this replica leads."),
    ("mechi_control_build_info", Type::Gauge, "1, with the program's version and commit."),
    (
        "mechi_control_cache_lag_revisions",
        Type::Gauge,
        "Revisions that the cache is behind the store's latest response.",
    ),
    ("mechi_control_cache_lag_seconds", Type::Gauge, "Since when it is behind."),
    ("mechi_control_cache_revision", Type::Gauge, "The revision of the copy."),
    ("mechi_control_fence_rejections_total", Type::Counter, "Transactions refused since another replica leads."),
    ("mechi_control_nodes", Type::Gauge, "Fake nodes that are registered."),
    ("mechi_control_queue_audits_total", Type::Counter, "Looks at the scheduler's own queues."),
    ("mechi_control_queue_findings_total", Type::Counter, "What was wrong with them."),
    ("mechi_control_reconcile_duration_seconds", Type::Histogram(SHORT_SECONDS), "Time to work out what a key needs."),
    ("mechi_control_reconcile_errors_total", Type::Counter, "Plans that were not written, by why."),
    ("mechi_control_relists_total", Type::Counter, "How often everything was listed again, by cause."),
    ("mechi_control_stages_total", Type::Counter, "Stages of fake pods that were written."),
    ("mechi_control_txn_conflicts_total", Type::Counter, "Guards that did not hold, by guard."),
    ("mechi_control_txn_duration_seconds", Type::Histogram(SECONDS), "Latency of requests."),
    ("mechi_control_txn_guards", Type::Histogram(SIZES), "Guards of a transaction."),
    ("mechi_control_txn_writes", Type::Histogram(SIZES), "Writes of a transaction."),
    ("mechi_control_txns_total", Type::Counter, "Transactions, by what became of them."),
    ("scheduler_pending_pods", Type::Gauge, "Pods that wait, by queue."),
    ("scheduler_pod_scheduling_sli_duration_seconds", Type::Histogram(SECONDS), "From seen to bound."),
    ("scheduler_preemption_attempts_total", Type::Counter, "Pods that preempted others."),
    ("scheduler_preemption_victims", Type::Histogram(SIZES), "Pods that were preempted."),
    ("scheduler_schedule_attempts_total", Type::Counter, "Pods that were tried, by result."),
    (
        "scheduler_scheduling_algorithm_duration_seconds",
        Type::Histogram(SHORT_SECONDS),
        "Time to place one batch of pods.",
    ),
    ("workqueue_depth", Type::Gauge, "Keys in the work queue."),
];

/// The handles of one metric, one for each combination of labels.
#[derive(Clone, Debug)]
enum Family {
    Counter(CounterVec),
    Gauge(GaugeVec),
    Histogram(HistogramVec),
}

/// The values of all metrics.
#[derive(Debug, Default)]
pub struct Metrics {
    registry: Registry,
    /// The metrics that have a value.
    families: Mutex<BTreeMap<&'static str, Family>>,
    is_off: bool,
}

impl Metrics {
    /// Metrics that drop every value.
    pub fn off() -> Self {
        Self { is_off: true, ..Self::default() }
    }

    /// Adds to a counter.
    pub fn add(&self, name: &str, labels: &[(&str, &str)], by: f64) {
        if self.is_off {
            return;
        }
        let Family::Counter(counters) = self.family(name, labels) else { panic!("{name} is no counter") };
        counters.with_label_values(&label_values(labels)).inc_by(by);
    }

    /// Sets a gauge, or raises a counter to match a total that is counted elsewhere.
    pub fn set(&self, name: &str, labels: &[(&str, &str)], to: f64) {
        if self.is_off {
            return;
        }
        match self.family(name, labels) {
            Family::Gauge(gauges) => gauges.with_label_values(&label_values(labels)).set(to),
            Family::Counter(counters) => {
                let counter = counters.with_label_values(&label_values(labels));
                counter.inc_by((to - counter.get()).max(0.0));
            }
            Family::Histogram(_) => panic!("{name} is a histogram"),
        }
    }

    /// Adds an observation to a histogram.
    pub fn observe(&self, name: &str, labels: &[(&str, &str)], observed: f64) {
        if self.is_off {
            return;
        }
        let Family::Histogram(histograms) = self.family(name, labels) else { panic!("{name} is no histogram") };
        histograms.with_label_values(&label_values(labels)).observe(observed);
    }

    /// All metrics in Prometheus' text format.
    pub fn text(&self) -> String {
        TextEncoder::new().encode_to_string(&self.registry.gather()).expect("every family has a metric")
    }

    /// Finds a metric by its name. The first use registers it with the names of these labels.
    fn family(&self, name: &str, labels: &[(&str, &str)]) -> Family {
        let Some(&(name, r#type, help)) = FAMILIES.iter().find(|(known, ..)| *known == name) else {
            panic!("{name} is no metric");
        };

        let mut families = self.families.lock().expect("no thread panics while it has the lock");
        let create = || self.create(name, r#type, help, labels).expect("the table has valid and unique names");
        families.entry(name).or_insert_with(create).clone()
    }

    /// Creates a metric, and registers it.
    fn create(&self, name: &str, r#type: Type, help: &str, labels: &[(&str, &str)]) -> prometheus::Result<Family> {
        let label_names: Vec<&str> = labels.iter().map(|(name, _)| *name).collect();

        match r#type {
            Type::Counter => self.register(CounterVec::new(Opts::new(name, help), &label_names)?).map(Family::Counter),
            Type::Gauge => self.register(GaugeVec::new(Opts::new(name, help), &label_names)?).map(Family::Gauge),
            Type::Histogram(bounds) => {
                let options = HistogramOpts::new(name, help).buckets(bounds.into());
                self.register(HistogramVec::new(options, &label_names)?).map(Family::Histogram)
            }
        }
    }

    fn register<C: Collector + Clone + 'static>(&self, collector: C) -> prometheus::Result<C> {
        self.registry.register(Box::new(collector.clone()))?;
        Ok(collector)
    }
}

fn label_values<'a>(labels: &[(&str, &'a str)]) -> Vec<&'a str> {
    labels.iter().map(|(_, value)| *value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_prometheus_text_format() {
        let metrics = Metrics::default();
        metrics.add("mechi_control_txn_conflicts_total", &[("guard", "seen")], 2.0);
        metrics.add("mechi_control_txn_conflicts_total", &[("guard", "seen")], 1.0);
        metrics.set("workqueue_depth", &[("name", "a\"b\\")], 7.0);
        metrics.set("mechi_control_nodes", &[], 3.0);
        for observed in [0.0005, 0.001, 0.3, 1_000.0] {
            metrics.observe("mechi_control_txn_duration_seconds", &[("component", "scheduler")], observed);
        }
        let text = metrics.text();
        for line in [
            "# TYPE mechi_control_txn_conflicts_total counter",
            "mechi_control_txn_conflicts_total{guard=\"seen\"} 3",
            "workqueue_depth{name=\"a\\\"b\\\\\"} 7",
            "mechi_control_nodes 3",
            "mechi_control_txn_duration_seconds_bucket{component=\"scheduler\",le=\"0.001\"} 2",
            "mechi_control_txn_duration_seconds_bucket{component=\"scheduler\",le=\"0.2\"} 2",
            "mechi_control_txn_duration_seconds_bucket{component=\"scheduler\",le=\"0.5\"} 3",
            "mechi_control_txn_duration_seconds_bucket{component=\"scheduler\",le=\"60\"} 3",
            "mechi_control_txn_duration_seconds_bucket{component=\"scheduler\",le=\"+Inf\"} 4",
            "mechi_control_txn_duration_seconds_count{component=\"scheduler\"} 4",
        ] {
            assert!(text.lines().any(|other| other == line), "{line} is not in\n{text}");
        }
        // Metrics without a value are not printed.
        assert!(!text.contains("scheduler_pending_pods"));
        assert_eq!(text.matches("# TYPE").count(), 4);
    }

    #[test]
    fn metrics_are_unique_and_sorted() {
        assert!(FAMILIES.is_sorted_by(|one, two| one.0 < two.0));
    }
}
