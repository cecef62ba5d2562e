//! Updates the metrics that no request updates.

use crate::member::handle::MemberHandle;
use crate::pipeline::pending::Pending;
use crate::telemetry::gauges;
use crate::telemetry::metrics::Metrics;
use crate::{unfinished, unsent};
use mechi_core::types::MemberId;
use std::sync::atomic::Ordering::Relaxed;

/// The values at the last update, so that only differences are added.
#[derive(Debug, Default)]
pub(super) struct Counting {
    events_sent: u64,
    leases_expired: u64,
    leader: Option<MemberId>,
}

/// Updates gauges and counters that no request updates: once a second, and before every scrape.
pub(super) fn refresh(metrics: &Metrics, handle: &MemberHandle, pending: &Pending, counting: &mut Counting) {
    let gauge = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
    metrics.server.proposals_pending.set(gauge(pending.count()));
    metrics.mvcc.db_open_read_transactions.set(gauge(handle.reads().views.count()));
    gauges::memory(metrics, &handle.reads().state.read().mvcc);
    let requests = unfinished::CLIENTS.used() + unfinished::PEERS.used();
    let parts =
        [("raft_log", handle.driver().log_bytes()), ("requests", requests), ("responses", unsent::BUDGET.used())];
    parts.into_iter().for_each(|(part, bytes)| gauges::memory_part(metrics, part, bytes as u64));
    let watches = handle.watches().metrics();
    metrics.mvcc.watch_stream_total.set(gauge(watches.streams.load(Relaxed)));
    metrics.mvcc.watcher_total.set(gauge(watches.watchers.load(Relaxed)));
    metrics.mvcc.slow_watcher_total.set(gauge(watches.slow_watchers.load(Relaxed)));
    metrics.mvcc.pending_events_total.set(gauge(watches.pending_events.load(Relaxed)));
    let sent = watches.events_sent.load(Relaxed);
    metrics.mvcc.events_total.inc_by(sent.saturating_sub(counting.events_sent));
    counting.events_sent = sent;
    let expired = handle.driver().leases_expired();
    metrics.server.lease_expired_total.inc_by(expired.saturating_sub(counting.leases_expired));
    counting.leases_expired = expired;
    let role = handle.driver().role();
    if role.leader.is_some() && role.leader != counting.leader {
        metrics.server.leader_changes_seen_total.inc();
        counting.leader = role.leader;
    }
}
