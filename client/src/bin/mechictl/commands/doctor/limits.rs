//! The doctor's bounds, and the thresholds of its findings. Where one of Mechi's Prometheus alerting rules covers the
//! same problem, it uses the same threshold.

use std::time::Duration;

/// The time limit for the diagnosis that follows a failed command.
pub(super) const EXPLANATION_TIME_MAX: Duration = Duration::from_secs(3);

/// The maximum number of findings printed after a failed command. `mechictl doctor` prints all of them.
pub(super) const EXPLAINED_FINDINGS_MAX: usize = 3;

/// The number of rows, one per folder or key, that the doctor requests from a member's report on space. It picks the
/// largest prefix from these rows.
pub(super) const SPACE_ROWS_MAX: u32 = 50;

/// A quota or the limit on file descriptors is reported as nearly used up when its usage reaches this fraction.
pub(super) const NEARLY_FULL_RATIO: f64 = 0.8;

/// The share of the quota that history may take before a compaction is overdue.
pub(super) const HISTORY_RATIO_MAX: f64 = 0.5;

/// How long before its expiry a certificate is reported. A weekly `mechi certs renew` replaces certificates before this
/// point.
pub(super) const CERTIFICATE_NOTICE_SECONDS: i64 = 14 * 86_400;

/// The largest tolerated difference between clocks. With a larger one, `undo --to` and `backup restore --at` may refuse
/// a time as ambiguous.
pub(super) const CLOCK_OFFSET_SECONDS_MAX: f64 = 1.0;

/// A disk is reported as slow if its fsyncs take at least this long on average.
pub(super) const SLOW_FSYNC_SECONDS: f64 = 0.1;

/// How long the doctor measures the fsyncs of a member that has had a slow fsync since it started.
pub(super) const FSYNC_WINDOW: Duration = Duration::from_secs(1);

/// How far the backups may lag behind the cluster if the leader has had a failed backup attempt.
pub(super) const FAILING_BACKUP_LAG_SECONDS_MAX: f64 = 30.0;
/// How far the backups may lag behind the cluster if no attempt has failed.
pub(super) const BACKUP_LAG_SECONDS_MAX: f64 = 300.0;

/// The maximum age of the newest proven backup, that is, the newest one that has passed a trial restore.
pub(super) const PROOF_AGE_SECONDS_MAX: f64 = 90.0 * 60.0;
