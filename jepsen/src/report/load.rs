//! The requests of one run over time: their throughput, their latency, and the outages between them.

use crate::run_files::{self, HISTORY, REQUESTS};
use anyhow::{Context, Result};
use mechi_checker::history::{History, SECOND_NS, file};
use mechi_checker::timeline::{self, Band};
use std::ops::Range;
use std::path::Path;

// The quantiles of the latency that a report shows, in thousandths.
pub(super) const MEDIAN: usize = 500;
pub(super) const P99: usize = 990;

#[derive(Clone, Debug, Default)]
pub(super) struct Load {
    /// In the order of their starts.
    requests: Vec<Request>,
    pub(super) faults: Vec<Band>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    start_ns: u64,
    end_ns: u64,
    succeeded: bool,
}

/// A time without a successful request. Outages are ordered by their length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outage {
    pub(super) length_ns: u64,
    pub(super) start_ns: u64,
}

impl Load {
    /// Reads the single requests of the run in `dir`.
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let path = if dir.join(REQUESTS).exists() { dir.join(REQUESTS) } else { dir.join(HISTORY) };
        let history = file::read(run_files::open(&path)?).with_context(|| format!("read {}", path.display()))?;
        Ok(Self::from_history(&history))
    }

    fn from_history(history: &History) -> Self {
        let pairs = history.pairs().expect("reading a history checks it");
        let requests = pairs.iter().map(|pair| Request {
            start_ns: pair.invoke.time_ns,
            end_ns: pair.done.time_ns,
            succeeded: pair.is_ok(),
        });
        Self { requests: requests.collect(), faults: timeline::bands(history) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// When the last request ended.
    pub(super) fn end_ns(&self) -> u64 {
        self.requests.iter().map(|request| request.end_ns).max().unwrap_or(0)
    }

    fn successes(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| request.succeeded)
    }

    fn successes_started_in(&self, period_ns: Range<u64>) -> impl Iterator<Item = &Request> {
        self.successes().filter(move |request| period_ns.contains(&request.start_ns))
    }

    pub(super) fn longest_outage(&self) -> Outage {
        let mut successes_ns: Vec<u64> = self.successes().map(|request| request.end_ns).collect();
        successes_ns.sort_unstable();

        let mut longest = Outage::default();
        let mut start_ns = self.requests.first().map_or(0, |first| first.start_ns);
        for end_ns in successes_ns {
            longest = longest.max(Outage { length_ns: end_ns - start_ns, start_ns });
            start_ns = end_ns;
        }
        longest
    }

    /// A quantile of the latency of the successful requests that started within a period, if there are any.
    pub(super) fn latency_ns(&self, period_ns: Range<u64>, per_mille: usize) -> Option<u64> {
        let mut latencies_ns: Vec<u64> =
            self.successes_started_in(period_ns).map(|request| request.end_ns - request.start_ns).collect();
        latencies_ns.sort_unstable();
        latencies_ns.get(latencies_ns.len() * per_mille / 1_000).copied()
    }

    /// The rate per second of the successful requests that started within a period, or `None` if the period is empty.
    pub(super) fn throughput(&self, period_ns: Range<u64>) -> Option<u128> {
        let length_ns = u128::from(period_ns.end.saturating_sub(period_ns.start));
        let count = self.successes_started_in(period_ns).count() as u128;
        (count * u128::from(SECOND_NS)).checked_div(length_ns)
    }

    /// How many requests succeeded in each second of the run.
    pub(super) fn successes_by_second(&self) -> Vec<u64> {
        let mut counts = vec![0; (self.end_ns() / SECOND_NS) as usize + 1];
        for request in self.successes() {
            counts[(request.end_ns / SECOND_NS) as usize] += 1;
        }
        counts
    }
}
