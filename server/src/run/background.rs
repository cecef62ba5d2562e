//! Starts the periodic tasks of a member, and of its process.

use super::gauges::Refresh;
use crate::allocator::{self, Governor};
use crate::config::shares::Shares;
use crate::config::{AutoCompaction, Config};
use crate::member::Member;
use crate::member::compactor::{self, Retention};
use crate::member::handle::MemberHandle;
use crate::telemetry::metrics::Metrics;
use crate::tls::{Sides, reload};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

/// The interval of checks of the disk, and of updates of the gauges.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reloads the TLS certificates when their files change, until the returned set is dropped.
pub(super) fn reload_certificates(tls: &Sides, metrics: &Metrics) -> JoinSet<()> {
    let sides = [&tls.clients, &tls.peers].into_iter().flatten().cloned().collect();
    let expiry_gauges = metrics.mechi.certificate_expiration_timestamp_seconds.clone();

    let mut task = JoinSet::new();
    task.spawn(reload::run(sides, expiry_gauges));
    task
}

/// Starts the tasks that run while a member is open. The caller must abort them before it stops the member.
pub(super) fn spawn_for_member(member: &Member, config: &Config, refresh_gauges: Refresh) -> Vec<AbortHandle> {
    let (max_request_bytes, makes_backups) = (config.max_request_bytes, config.backups.is_some());
    let divide = move |limit| Shares::new(limit, max_request_bytes, makes_backups);
    let handle = &member.handle;
    vec![
        tokio::spawn(handle.clone().expire_join_tokens()).abort_handle(),
        tokio::spawn(handle.clone().monitor_quota_rules()).abort_handle(),
        tokio::spawn(handle.clone().vouch_for_unstarted()).abort_handle(),
        tokio::spawn(compactor::run(handle.clone(), retention(config))).abort_handle(),
        tokio::spawn(report_slow_disk(handle.clone())).abort_handle(),
        tokio::spawn(handle.clone().guard_memory(config.memory_limit, divide)).abort_handle(),
        tokio::spawn(check_resources(handle.clone(), refresh_gauges)).abort_handle(),
    ]
}

fn retention(config: &Config) -> Retention {
    match config.auto_compaction {
        None => Retention::Off,
        Some(AutoCompaction::Periodic(period)) => Retention::Period(period),
        Some(AutoCompaction::Revision(kept)) => Retention::Revisions(kept, config.auto_compaction_revision_interval),
    }
}

/// Reports a slow disk. It is a task of its own that never touches the disk, so it also runs while the disk hangs.
async fn report_slow_disk(handle: MemberHandle) {
    loop {
        handle.disk_health().report();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Periodically tunes the allocator, and updates the gauges.
async fn check_resources(handle: MemberHandle, refresh_gauges: Refresh) {
    let mut interval = tokio::time::interval(CHECK_INTERVAL);
    let governor = Arc::<Mutex<Governor>>::default();
    loop {
        interval.tick().await;
        let revision = handle.reads().state.read().mvcc.revision();

        let governor = governor.clone();
        let blocking_checks = tokio::task::spawn_blocking(move || {
            governor.lock().step(revision);
            allocator::tidy_if_asked();
        });
        let _ = blocking_checks.await;

        refresh_gauges();
    }
}
