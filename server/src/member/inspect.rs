//! Measures the space by prefix and the load by client, for `Usage.Inspect` and the log lines about the quota.

use super::handle::MemberHandle;
use crate::admission::fair_queue::Queues;
use crate::limits::{LOGGED_PREFIXES_MAX, QUOTA_WARNING_PAUSE};
use crate::read::list_seat;
use crate::traffic::{Sketch, Traffic};
use bytes::Bytes;
use mechi_core::auth::Caller;
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::outcome::Error;
use mechi_core::prefix_usage::SpaceJob;
use mechi_core::types::Revision;
use mechi_proto::mechi::v1::{LoadResponse, Space, SpaceRequest, SpaceResponse};
use mechi_text::quote::quote;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The time between two comparisons of the live bytes with the quota.
const QUOTA_CHECK_PAUSE: Duration = Duration::from_secs(1);

impl MemberHandle {
    /// The load by client and prefix.
    pub fn traffic(&self) -> &Traffic {
        &self.0.traffic
    }

    /// Measures the space used by each prefix, and returns it with the revision at which it was measured. The keys are
    /// scanned in slices, and each slice waits for its turn in the client's `queues`.
    ///
    /// # Errors
    ///
    /// The caller lacks the permission, or the member has stopped.
    pub async fn space(
        &self,
        caller: &Caller,
        request: &SpaceRequest,
        queues: Option<&Arc<Queues>>,
    ) -> Result<(i64, SpaceResponse), Error> {
        let reads = &self.0.reads;
        let (view, mut job) = {
            let state = reads.state.read();
            let job = SpaceJob::new(&state, caller, request)?;
            (reads.views.open(job.floor()), job)
        };

        loop {
            let _seat = list_seat(queues).await;
            let has_more = job.step(&reads.state.read())?;
            view.touch()?;
            if !has_more {
                return self.unless_store_lost(job.finish());
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns the load during the last time window of the traffic statistics. The written keys are counted here, from
    /// the history, so that the write path does not have to count them.
    ///
    /// # Errors
    ///
    /// `Stopped` if the member has stopped.
    pub async fn load(&self, queues: &Arc<Queues>) -> Result<LoadResponse, Error> {
        let (mut load, revisions) = self.0.traffic.last();

        let mut keys = Sketch::default();
        let mut next = Some(Revision::new(revisions.start, 0));
        while let Some(from) = next {
            let _seat = list_seat(Some(queues)).await;
            next = {
                let state = self.0.reads.state.read();
                let mut changes =
                    state.mvcc.changes_from(from).take_while(|change| change.revision.main < revisions.end);
                for change in changes.by_ref().take(SLICE_KEYS_MAX) {
                    keys.count(change.key());
                }
                changes.next().map(|change| change.revision)
            };
            tokio::task::yield_now().await;
        }
        load.keys = keys.heaviest();

        let metrics = &self.0.metrics.mechi;
        load.has_backups = metrics.backup_enabled.get() != 0;
        load.backup_proven_seconds = metrics.backup_proven_timestamp_seconds.get();
        load.backup_gap_revisions = metrics.backup_gap_revisions.get();
        load.backup_is_forked = metrics.backup_forked.get() != 0;

        load.watchers = self.0.watches.lagging().await.map_err(|_| Error::Stopped)?;
        Ok(load)
    }

    /// Advances the time windows of the traffic statistics, and logs which prefixes fill the quota. Runs until it is
    /// dropped.
    pub(super) async fn observe(self) {
        let windows = self.0.traffic.rotate_windows(|| self.0.progress.revision.load(Relaxed));
        tokio::join!(windows, self.report_quota());
    }

    /// Logs the largest prefixes when the quota is nearly used up, and when the alarm is raised.
    ///
    /// Finding the prefixes requires a scan of all keys. It runs in this task, so that it delays neither the alarm nor
    /// a request.
    async fn report_quota(&self) {
        let mut warned_at: Option<Instant> = None;
        loop {
            let is_raised = tokio::time::timeout(QUOTA_CHECK_PAUSE, self.0.quota.raised()).await.is_ok();

            let used = self.0.reads.state.read().mvcc.live_bytes();
            let quota = self.0.quota.bytes(used);
            let is_above_80_percent = quota > 0 && used > quota / 5 * 4;
            let is_due =
                is_above_80_percent && warned_at.is_none_or(|warned_at| warned_at.elapsed() >= QUOTA_WARNING_PAUSE);
            if !is_raised && !is_due {
                continue;
            }
            warned_at = Some(Instant::now());

            // Ask for more rows than are logged, since `describe_largest` leaves out nested ones.
            let request = SpaceRequest { prefix: Bytes::new(), depth: 2, limit: 20 * LOGGED_PREFIXES_MAX as u32 };
            let largest = match self.space(&Caller::Member, &request, None).await {
                Ok((_, space)) => describe_largest(&space.rows),
                Err(error) => error.to_string(),
            };

            if is_raised {
                tracing::warn!(quota, used, largest, "the quota is used up: NOSPACE is raised, and growth is refused");
            } else {
                tracing::warn!(
                    quota,
                    used,
                    largest,
                    "more than 80 % of the quota is used: `mechictl du` tells by what"
                );
            }
        }
    }
}

/// Describes the largest prefixes for a log line, without naming both a folder and something inside it.
///
/// If a folder's few largest subfolders make up more than half of its size, they are named instead of the folder.
fn describe_largest(rows: &[Space]) -> String {
    let mut named: Vec<&Space> = Vec::new();
    for row in rows {
        let inner_folders = rows.iter().filter(|inner| !inner.is_key && contains(row, inner));
        let inner_bytes: u64 = inner_folders.take(LOGGED_PREFIXES_MAX).map(total_bytes).sum();
        let is_within_named = named.iter().any(|folder| contains(folder, row));
        let is_mostly_subfolders = inner_bytes > total_bytes(row) / 2;
        if !is_mostly_subfolders && !is_within_named {
            named.push(row);
        }
    }

    let mut texts = Vec::new();
    for row in named.into_iter().take(LOGGED_PREFIXES_MAX) {
        texts.push(format!("{} {} bytes ({} history)", quote(&row.name), total_bytes(row), row.history_bytes));
    }
    texts.join(", ")
}

fn total_bytes(row: &Space) -> u64 {
    row.live_bytes + row.history_bytes
}

/// Whether `outer` is a folder, and `inner` lies within it.
fn contains(outer: &Space, inner: &Space) -> bool {
    !outer.is_key && outer != inner && inner.name.starts_with(&outer.name)
}
