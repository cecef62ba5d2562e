//! Auto-compaction: keeps the history of a span of time or of a number of revisions, and compacts all older history.
//!
//! Every member follows the schedule, but only the leader proposes the compactions. So a new leader continues where the
//! old one stopped.

use crate::member::handle::MemberHandle;
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb::CompactionRequest;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time between two compactions of the periodic mode.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// How many times the periodic mode samples the revision between two compactions.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// The shortest time between two samples, however short the period is.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The history that is kept (`--auto-compaction-mode`, `--auto-compaction-retention`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Nothing is compacted by the server itself.
    Off,
    /// All revisions younger than this.
    Period(Duration),
    /// This number of the newest revisions, checked at this interval (etcd: every 5 minutes).
    Revisions(i64, Duration),
}

/// Compacts according to `retention` whenever this member leads; runs until it is dropped.
pub async fn run(handle: MemberHandle, retention: Retention) {
    match retention {
        Retention::Off => {}
        Retention::Period(period) => periodic(&handle, period).await,
        Retention::Revisions(kept, interval) => by_revision(&handle, kept, interval).await,
    }
}

/// When the periodic mode compacts, and at which revision.
///
/// The *period* is the span of history to keep, and the *interval* is the time between two compactions. The schedule
/// samples the current revision ten times per interval. It keeps enough samples to cover the period, plus one extra
/// sample, and compacts at the oldest sample. So a compaction keeps the period plus a tenth of the interval, as in etcd
/// (`server/etcdserver/api/v3compactor/periodic.go`).
#[derive(Debug)]
struct Schedule {
    /// Time between two samples.
    pause: Duration,
    /// The sampled revisions, oldest first.
    samples: VecDeque<i64>,
    samples_max: usize,

    /// Time between two compactions.
    interval: Duration,
    /// Time from `compacted_at` to the next compaction: the whole period at first, then `interval`.
    wait: Duration,
    /// The time of the last compaction, or of the start.
    compacted_at: Instant,
    /// The revision of the last compaction, or 0.
    compacted_revision: i64,
}

impl Schedule {
    fn new(period: Duration, now: Instant) -> Self {
        let interval = period.min(PERIODIC_INTERVAL_MAX);
        let pause = (interval / SAMPLES_PER_INTERVAL).max(SAMPLE_INTERVAL_MIN);
        let samples_per_period = usize::try_from(period.as_millis() / pause.as_millis()).unwrap_or(usize::MAX);

        Self {
            pause,
            samples: VecDeque::new(),
            samples_max: samples_per_period.saturating_add(1),
            interval,
            wait: period,
            compacted_at: now,
            compacted_revision: 0,
        }
    }

    /// Records the current revision as a sample. Call it every `self.pause`.
    fn sample(&mut self, revision: i64) {
        self.samples.push_back(revision);
        if self.samples.len() > self.samples_max {
            self.samples.pop_front();
        }
    }

    /// Returns the revision to compact at, if a compaction is due. Call it when `self.pause` has passed after a sample.
    fn due(&mut self, now: Instant) -> Option<i64> {
        let oldest = *self.samples.front()?;
        if oldest == self.compacted_revision || now.duration_since(self.compacted_at) < self.wait {
            return None;
        }

        self.wait = self.interval;
        Some(oldest)
    }

    /// Records a compaction that succeeded. One that failed stays due, and is tried again after the next sample.
    fn done(&mut self, revision: i64, now: Instant) {
        self.compacted_revision = revision;
        self.compacted_at = now;
    }
}

async fn periodic(handle: &MemberHandle, period: Duration) {
    let mut schedule = Schedule::new(period, Instant::now());
    loop {
        schedule.sample(handle.status().revision);
        tokio::time::sleep(schedule.pause).await;
        if let Some(revision) = schedule.due(Instant::now())
            && compact(handle, revision).await
        {
            schedule.done(revision, Instant::now());
        }
    }
}

async fn by_revision(handle: &MemberHandle, kept: i64, interval: Duration) {
    let mut compacted_revision = 0;
    loop {
        tokio::time::sleep(interval).await;

        let revision = handle.status().revision - kept;
        let is_due = revision > 0 && revision != compacted_revision;
        if is_due && compact(handle, revision).await {
            compacted_revision = revision;
        }
    }
}

/// Compacts if this member leads. Returns whether the history is now compacted up to `revision`.
async fn compact(handle: &MemberHandle, revision: i64) -> bool {
    if !handle.leads() {
        return false;
    }

    match handle.compact(&Caller::Member, CompactionRequest { revision, physical: false }).await {
        Ok(_) => {
            tracing::info!(revision, "completed auto compaction");
            true
        }
        Err(Error::Compacted) => true,
        Err(error) => {
            tracing::warn!(revision, %error, "failed auto compaction");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Compacts a store that writes one revision a minute; returns the minutes and the revisions of the compactions.
    fn compactions(period: Duration, hours: u32) -> Vec<(u64, i64)> {
        let began = Instant::now();
        let mut schedule = Schedule::new(period, began);
        let minutes = |now: Instant| now.duration_since(began).as_secs() / 60;
        let (mut now, mut found) = (began, Vec::new());
        while now < began + hours * 60 * MINUTE {
            schedule.sample(1 + minutes(now) as i64);
            now += schedule.pause;
            if let Some(revision) = schedule.due(now) {
                found.push((minutes(now), revision));
                schedule.done(revision, now);
            }
        }
        found
    }

    #[test]
    fn a_retention_of_one_hour_keeps_66_minutes() {
        assert_eq!(compactions(60 * MINUTE, 4), [(60, 1), (120, 55), (180, 115), (240, 175)]);
    }

    #[test]
    fn a_long_retention_compacts_after_one_period_and_then_hourly() {
        assert_eq!(compactions(5 * 60 * MINUTE, 7), [(300, 1), (360, 55), (420, 115)]);
    }

    #[test]
    fn a_short_retention_compacts_once_per_period() {
        assert_eq!(compactions(10 * MINUTE, 1)[..3], [(10, 1), (20, 10), (30, 20)]);
    }

    #[test]
    fn a_failed_or_empty_compaction_is_retried_at_the_next_sample() {
        let began = Instant::now();
        let mut schedule = Schedule::new(10 * MINUTE, began);
        schedule.sample(7);
        assert_eq!(schedule.due(began + 9 * MINUTE), None);
        assert_eq!(schedule.due(began + 10 * MINUTE), Some(7));
        assert_eq!(schedule.due(began + 11 * MINUTE), Some(7), "it failed");
        schedule.done(7, began + 11 * MINUTE);
        assert_eq!(schedule.due(began + 60 * MINUTE), None, "nothing was written since");
    }
}
