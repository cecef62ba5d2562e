//! The doctor's bounds, and the thresholds of its findings. Those of the alerts are the same.

use std::time::Duration;

/// The time for the diagnosis that follows a failed command.
pub(super) const EXPLANATION_TIME_MAX: Duration = Duration::from_secs(3);

/// Findings that follow a failed command; the doctor has the rest.
pub(super) const EXPLAINED_FINDINGS_MAX: usize = 3;

/// Folders among which the largest prefix is chosen.
pub(super) const SPACE_ROWS_MAX: u32 = 50;

/// The share of a quota, or of the file descriptors, from which it is nearly used up.
pub(super) const NEARLY_FULL_RATIO: f64 = 0.8;

/// The share of the quota that history may take before a compaction is overdue.
pub(super) const HISTORY_RATIO_MAX: f64 = 0.5;

/// How long before its end a certificate is reported. A weekly `mechi certs renew` acts earlier.
pub(super) const CERTIFICATE_NOTICE_SECONDS: i64 = 14 * 86_400;

/// By how much clocks may differ. Beyond that, `undo --to` and `backup restore --at` refuse times.
pub(super) const CLOCK_OFFSET_SECONDS_MAX: f64 = 1.0;

/// The mean duration of fsyncs from which a disk is slow.
pub(super) const SLOW_FSYNC_SECONDS: f64 = 0.1;

/// How long the fsyncs of a member are observed, if it has had a slow one.
pub(super) const FSYNC_WINDOW: Duration = Duration::from_secs(1);

/// How far the backups may be behind: after a failed attempt, and without one.
pub(super) const FAILING_BACKUP_LAG_SECONDS_MAX: f64 = 30.0;
pub(super) const BACKUP_LAG_SECONDS_MAX: f64 = 300.0;

/// The age of the last proven backup at which its alert fires.
pub(super) const PROOF_AGE_SECONDS_MAX: f64 = 90.0 * 60.0;
