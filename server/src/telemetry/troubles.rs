//! What has gone wrong within the last hour, for the member's report.
//!
//! A member whose clients all fail looks healthy by itself. So each failure is noted here, under its kind and its
//! client. Failures that follow each other form one series, whose rhythm lets a reader tell whether it still goes on.

use crate::limits::{TROUBLE_CHARS_MAX, TROUBLES_MAX};
pub use mechi_report::Kind;
use mechi_report::{MEMORY_SECONDS, Trouble};
use parking_lot::Mutex;
use prometheus::{IntCounterVec, Opts};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Instant;

/// The troubles of this process. They outlive a reopening of the member, as the listeners do.
static TROUBLES: Mutex<Troubles> = Mutex::new(Troubles(BTreeMap::new()));

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Counts all events, for the alerts.
pub static TOTAL: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let opts = Opts::new("mechi_troubles_total", "Failures of clients, and other events that the doctor judges.");
    let total = IntCounterVec::new(opts, &["kind"]).expect("the name is well formed");
    for (_, label) in Kind::LABELS {
        total.with_label_values(&[label]).inc_by(0);
    }
    total
});

/// Notes an event. `subject` is as in [`Trouble::subject`].
pub fn note(kind: Kind, subject: &str, detail: &dyn Display) {
    let (_, label) = Kind::LABELS.iter().find(|(known, _)| *known == kind).expect("each kind has a label");
    TOTAL.with_label_values(&[label]).inc();

    let subject = format!("{subject:.TROUBLE_CHARS_MAX$}");
    TROUBLES.lock().note(kind, subject, detail, EPOCH.elapsed().as_secs());
}

/// The series whose last event was within [`MEMORY_SECONDS`].
pub fn recent() -> Vec<Trouble> {
    TROUBLES.lock().recent(EPOCH.elapsed().as_secs())
}

/// The last series of each kind and subject.
struct Troubles(BTreeMap<(Kind, String), Series>);

/// Times are in seconds since [`EPOCH`].
struct Series {
    detail: String,
    count: u64,
    seconds: u64,
    first: u64,
    last: u64,
    longest_pause: u64,
}

impl Troubles {
    fn note(&mut self, kind: Kind, subject: String, detail: &dyn Display, now: u64) {
        let key = (kind, subject);
        let describe = || format!("{:.TROUBLE_CHARS_MAX$}", detail.to_string());

        if let Some(series) = self.0.get_mut(&key).filter(|series| now - series.last <= kind.pause_seconds_max()) {
            series.count += 1;
            if now > series.last {
                series.detail = describe();
                series.seconds += 1;
                series.longest_pause = series.longest_pause.max(now - series.last);
                series.last = now;
            }
            return;
        }

        if self.0.len() >= TROUBLES_MAX && !self.0.contains_key(&key) {
            self.forget_one(now);
        }
        self.0
            .insert(key, Series { detail: describe(), count: 1, seconds: 1, first: now, last: now, longest_pause: 0 });
    }

    /// Forgets a series that has ended, or else the shortest, so that a scan of ports displaces no client that fails.
    fn forget_one(&mut self, now: u64) {
        let worth = |kind: Kind, series: &Series| (now - series.last <= kind.pause_seconds_max(), series.seconds);
        let least = self.0.iter().min_by_key(|((kind, _), series)| worth(*kind, series));
        let key = least.map(|(key, _)| key.clone()).expect("the table is full");
        self.0.remove(&key);
    }

    fn recent(&mut self, now: u64) -> Vec<Trouble> {
        self.0.retain(|_, series| now - series.last <= MEMORY_SECONDS);

        let aged = |((kind, subject), series): (&(Kind, String), &Series)| Trouble {
            kind: *kind,
            subject: subject.clone(),
            detail: series.detail.clone(),
            count: series.count,
            seconds: series.seconds,
            first_seconds: now - series.first,
            last_seconds: now - series.last,
            pause_seconds: series.longest_pause,
        };
        self.0.iter().map(aged).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied_at(times: &[u64]) -> Troubles {
        let mut troubles = Troubles(BTreeMap::new());
        for time in times {
            troubles.note(Kind::Denied, "app".into(), time, *time);
        }
        troubles
    }

    #[test]
    fn a_series_has_its_rhythm_ends_at_a_long_pause_and_is_forgotten_after_an_hour() {
        let (kind, subject, detail) = (Kind::Denied, "app".into(), "131".into());
        let series = Trouble { kind, subject, detail, count: 4, seconds: 3, ..Trouble::default() };
        let wanted = Trouble { first_seconds: 130, last_seconds: 9, pause_seconds: 120, ..series };
        assert_eq!(denied_at(&[10, 10, 130, 131]).recent(140), [wanted]);

        assert_eq!(denied_at(&[10, 11, 400]).recent(400)[0].count, 1);
        assert_eq!(denied_at(&[10]).recent(3_611), []);
    }

    #[test]
    fn many_hosts_that_fail_once_do_not_displace_a_client_that_keeps_failing() {
        let mut troubles = denied_at(&[1, 2]);
        for host in 0..2 * TROUBLES_MAX {
            troubles.note(Kind::Refused, host.to_string(), &"no certificate", 3);
        }

        let recent = troubles.recent(3);
        assert_eq!((recent.len(), &*recent[0].subject), (TROUBLES_MAX, "app"));
    }
}
