//! Samples the metrics that are not maintained on the request path, once a second and before every scrape.

use crate::admission::{pool, request_budget};
use crate::limits::TROUBLED_WATCHERS_TIME;
use crate::member::Member;
use crate::member::handle::MemberHandle;
use crate::pipeline::pending::Pending;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::troubles::{self, Kind};
use crate::telemetry::{gauges, logs};
use mechi_core::types::MemberId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// A function that updates the metrics.
pub(super) type Refresh = Arc<dyn Fn() + Send + Sync>;

/// Returns the function that updates the metrics of `member`. All callers must share it, or the counters would count
/// each increase more than once.
pub(super) fn refresher(member: &Member, metrics: Arc<Metrics>) -> Refresh {
    let refresher = Mutex::new(Refresher {
        metrics,
        handle: member.handle.clone(),
        pending: member.pending.clone(),
        last_events_sent: 0,
        last_leases_expired: 0,
        last_leader: None,
        last_dropped_lines: logs::dropped_lines(),
        watchers_kept_up_at: Instant::now(),
    });
    Arc::new(move || refresher.lock().refresh())
}

struct Refresher {
    metrics: Arc<Metrics>,
    handle: MemberHandle,
    pending: Pending,

    // The member's values at the last update. Its totals restart at zero when it is reopened, but the metrics must keep
    // counting, so each update adds only the increase.
    last_events_sent: u64,
    last_leases_expired: u64,
    last_leader: Option<MemberId>,
    last_dropped_lines: u64,
    /// When no watcher was last behind.
    watchers_kept_up_at: Instant,
}

impl Refresher {
    fn refresh(&mut self) {
        self.metrics.server.proposals_pending.set(gauge_value(self.pending.count()));
        self.metrics.mvcc.db_open_read_transactions.set(gauge_value(self.handle.reads().views.count()));

        self.refresh_memory();
        self.refresh_watches();
        self.count_expired_leases();
        self.count_leader_change();
        self.note_troubles();
    }

    fn note_troubles(&mut self) {
        let slow_watchers = self.metrics.mvcc.slow_watcher_total.get();
        if slow_watchers == 0 {
            self.watchers_kept_up_at = Instant::now();
        } else if self.watchers_kept_up_at.elapsed() >= TROUBLED_WATCHERS_TIME {
            troubles::note(Kind::SlowWatchers, "", &format_args!("{slow_watchers} behind"));
        }

        let dropped_lines = logs::dropped_lines();
        if dropped_lines > std::mem::replace(&mut self.last_dropped_lines, dropped_lines) {
            troubles::note(Kind::LostLog, "", &format_args!("{dropped_lines} lines since its start"));
        }
    }

    fn refresh_memory(&self) {
        gauges::memory(&self.metrics, &self.handle.reads().state.read().mvcc);

        let parts = [
            ("raft_log", self.handle.driver().log_bytes()),
            ("requests", pool::POOL.request_bytes() + request_budget::PEERS.used()),
            ("responses", pool::POOL.response_bytes()),
        ];
        for (part, bytes) in parts {
            gauges::memory_part(&self.metrics, part, bytes as u64);
        }
    }

    fn refresh_watches(&mut self) {
        let watches = self.handle.watches().metrics();
        let mvcc = &self.metrics.mvcc;
        mvcc.watch_stream_total.set(gauge_value(watches.streams.load(Relaxed)));
        mvcc.watcher_total.set(gauge_value(watches.watchers.load(Relaxed)));
        mvcc.slow_watcher_total.set(gauge_value(watches.slow_watchers.load(Relaxed)));
        mvcc.pending_events_total.set(gauge_value(watches.pending_events.load(Relaxed)));

        let events_sent = watches.events_sent.load(Relaxed);
        mvcc.events_total.inc_by(events_sent.saturating_sub(self.last_events_sent));
        self.last_events_sent = events_sent;
    }

    fn count_expired_leases(&mut self) {
        let leases_expired = self.handle.driver().leases_expired();
        self.metrics.server.lease_expired_total.inc_by(leases_expired.saturating_sub(self.last_leases_expired));
        self.last_leases_expired = leases_expired;
    }

    fn count_leader_change(&mut self) {
        let leader = self.handle.driver().role().leader;
        if leader.is_some() && leader != self.last_leader {
            self.metrics.server.leader_changes_seen_total.inc();
            if std::mem::replace(&mut self.last_leader, leader).is_some() {
                troubles::note(Kind::Election, "", &"");
            }
        }
    }
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
