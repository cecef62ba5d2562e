//! The doctor's bounds, and the thresholds of its findings. Where one of Mechi's Prometheus alerting rules covers the
//! same problem, it uses the same threshold.

use std::time::Duration;

/// The time limit for the diagnosis that follows a failed command.
pub(super) const EXPLANATION_TIME_MAX: Duration = Duration::from_secs(3);

/// The maximum number of findings printed after a failed command. `mechictl doctor` prints all of them.
pub(super) const EXPLAINED_FINDINGS_MAX: usize = 3;

/// A quota, the memory or the limit on file descriptors is reported as nearly used up when its usage reaches this
/// fraction.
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

/// How far the backups may lag behind the cluster if the leader has had a failed backup attempt.
pub(super) const FAILING_BACKUP_LAG_SECONDS_MAX: f64 = 30.0;
/// How far the backups may lag behind the cluster if no attempt has failed.
pub(super) const BACKUP_LAG_SECONDS_MAX: f64 = 300.0;

/// The maximum age of the newest proven backup, that is, the newest one that has passed a trial restore.
pub(super) const PROOF_AGE_SECONDS_MAX: f64 = 90.0 * 60.0;

/// History that nothing compacts is reported from this many replaced revisions on, or from this size.
pub(super) const UNCOMPACTED_REVISIONS_MIN: u64 = 10_000;
pub(super) const UNCOMPACTED_BYTES_MIN: u64 = 100_000_000;

/// Whoever compacts the history is taken to have stopped after this time.
pub(super) const COMPACTION_PAUSE_SECONDS_MAX: f64 = 2.0 * 3_600.0;

/// A member that was stopped counts as being restarted for this long.
pub(super) const RESTART_SECONDS_MAX: u64 = 180;

/// A member that was added, or that starts and catches up, is given this long before it is a trouble.
pub(super) const START_SECONDS_MAX: u64 = 600;

/// A member that has just started is given this long to find its leader.
pub(super) const LEADER_SEARCH_SECONDS_MAX: u64 = 10;

/// The most clients that one finding names.
pub(super) const NAMED_CLIENTS_MAX: usize = 3;
