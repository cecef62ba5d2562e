//! Meters the write rates that quota rules limit, and counts and logs the writes that the rules refuse.
//!
//! The core's [`Meter`] makes the decisions. This module adds a clock and a lock. The lock is needed because apply
//! updates the meter while the clients' tasks read it.

use crate::limits::QUOTA_REFUSAL_LOG_PAUSE;
use crate::telemetry::metrics::Metrics;
use mechi_core::apply::QuotaEvent;
use mechi_core::outcome::quota_excess::Excess;
use mechi_core::quota::growth::Event;
use mechi_core::quota::pattern;
use mechi_core::quota::write_rate::{Meter, Refusal};
use mechi_proto::mechi::v1::QuotaRule;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

/// The write rates of this member.
///
/// A thread that needs both the state's lock and the meter's must take the state's first.
#[derive(Debug)]
pub struct Rates {
    meter: Mutex<Meter>,
    /// A copy of the meter's `needs_precheck`, so that writes can skip the lock while no rule could refuse them.
    needs_precheck: AtomicBool,
    /// The instant at which the meter's clock reads zero.
    began: Instant,
    last_logged: Mutex<Option<Instant>>,
}

impl Default for Rates {
    fn default() -> Self {
        Self {
            meter: Mutex::default(),
            needs_precheck: AtomicBool::new(false),
            began: Instant::now(),
            last_logged: Mutex::new(None),
        }
    }
}

impl Rates {
    /// Whether a rule may refuse writes now.
    #[inline]
    pub fn needs_precheck(&self) -> bool {
        self.needs_precheck.load(Relaxed)
    }

    /// Runs `work` with the locked meter, and the time on its clock in milliseconds.
    pub fn with<T>(&self, work: impl FnOnce(&mut Meter, i64) -> T) -> T {
        let mut meter = self.meter.lock();
        let now_ms = self.began.elapsed().as_millis() as i64;

        let result = work(&mut meter, now_ms);
        self.needs_precheck.store(meter.needs_precheck(now_ms), Relaxed);
        result
    }

    /// Adds applied writes to the meter, each at the time when it was proposed. Using the current time would inflate
    /// the rate while a member catches up, because it may then apply hours of writes in seconds.
    pub fn applied(&self, events: Vec<QuotaEvent>, metrics: &Metrics) {
        let wall_now_ms = jiff::Timestamp::now().as_millisecond();
        self.with(|meter, now_ms| {
            for QuotaEvent { event, wall_ms, is_awaited } in events {
                let age_ms = wall_now_ms.saturating_sub(wall_ms).max(0);
                let refusal = meter.applied(event, now_ms.saturating_sub(age_ms));

                // Every member applies the write, but only the one that answers its client counts the refusal.
                if is_awaited && let Some((rule, excess)) = refusal {
                    self.count(&rule, &excess, metrics);
                }
            }
        });
    }

    /// Finds the rule that refuses a write with these events now, if there is one.
    pub fn refusal(&self, events: Vec<Event>) -> Option<Refusal> {
        self.with(|meter, now_ms| meter.refusal(events, now_ms))
    }

    /// Counts and logs a write that `rule` has refused. A rule in report-only mode refuses nothing, but its violations
    /// are counted too.
    pub fn count(&self, rule: &QuotaRule, excess: &Excess, metrics: &Metrics) {
        metrics.mechi.prefix_quota_refusals_total.with_label_values(&labels(rule)).inc();

        let mut last_logged = self.last_logged.lock();
        if last_logged.is_none_or(|last| last.elapsed() >= QUOTA_REFUSAL_LOG_PAUSE) {
            *last_logged = Some(Instant::now());
            let verb = if rule.only_reports { "would refuse" } else { "refuses" };
            let rule = pattern(rule);
            tracing::warn!(rule, reason = %excess, "a quota rule {verb} writes: see `mechictl quota list`");
        }
    }
}

/// The labels `rule` and `mode` of a rule's metrics.
pub fn labels(rule: &QuotaRule) -> [String; 2] {
    let mode = if rule.only_reports { "report" } else { "enforce" };
    [pattern(rule), mode.to_owned()]
}
