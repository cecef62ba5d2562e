//! Which backups the retention period no longer needs.
//!
//! Once a backup is a whole retention period old, all earlier ones can be removed. Its date alone does not establish
//! that age, because both this leader's wall clock and the clock that dated the backup may be wrong. So the leader
//! needs one of two kinds of evidence:
//! - it has itself known the backup for that long, by its monotonic clock;
//! - the dates say so, and the sequence of the backups bears them out: each follows the one before it after at most
//!   `--backup-full-interval`, so a week must have left a week's worth of backups.
//!
//! Both err towards a lower age, and so towards keeping a backup.

use super::chain::Backup;
use super::coverage;
use super::limits::CLOCK_JUMPS_MAX;
use std::time::Duration;

/// The settings and clocks by which a leader judges.
pub(super) struct Retention<'a> {
    pub(super) period: Duration,
    pub(super) full_interval: Duration,
    /// The time between two proofs. A full copy may start this much later than scheduled.
    pub(super) round: Duration,
    /// The leader's wall clock.
    pub(super) now_ms: i64,
    /// For how long the leader has known a complete backup, by its monotonic clock.
    pub(super) known_for: &'a dyn Fn(&Backup) -> Duration,
}

impl Retention<'_> {
    /// The backups that no restore within the period needs, newest first.
    ///
    /// The newest whole and proven backup stays, and so do all after it. `proven` is the folder of a backup that this
    /// leader has proven, even if the proof's mark could not be written to the target.
    pub(super) fn expired<'a>(&self, backups: &'a [Backup], proven: Option<&str>) -> Vec<&'a Backup> {
        let forked = coverage::forked(backups);
        let is_whole = |backup: &Backup| {
            let is_proven = backup.proven.is_some() || Some(backup.folder.as_str()) == proven;
            // A backup of one history does not replace those of another.
            is_proven && backup.flaw.is_none() && !forked.contains(backup.name())
        };
        let Some(newest_whole) = backups.iter().rposition(is_whole) else { return Vec::new() };

        let replaces_earlier = |position: &usize| is_whole(&backups[*position]) && self.is_old(backups, *position);
        let oldest_needed = (0..=newest_whole).rev().find(replaces_earlier).unwrap_or(0);

        let mut expired = Vec::from_iter(&backups[..oldest_needed]);
        let superseded = &backups[oldest_needed..newest_whole];
        expired.extend(unfinished(backups).filter(|backup| superseded.contains(backup)));
        expired.reverse();
        expired
    }

    /// Whether the backup at `position` is known to have begun a whole period ago.
    fn is_old(&self, backups: &[Backup], position: usize) -> bool {
        let backup = &backups[position];
        if (self.known_for)(backup) >= self.period {
            return true;
        }

        // A backup cannot have begun before its predecessors, so take the latest of their dates and its own. Ignore a
        // predecessor's date in the future: it is wrong, and would prevent expiry.
        let earlier_ms = dates_ms(&backups[..position]).filter(|date_ms| *date_ms <= self.now_ms);
        let own_ms = backup.start.map(|start| start.time_ms);
        let began_ms = earlier_ms.chain(own_ms).max().unwrap_or(self.now_ms);
        let age_by_date_ms = self.now_ms.saturating_sub(began_ms);

        let period_ms = milliseconds(self.period);
        age_by_date_ms >= period_ms && self.age_by_sequence_ms(&backups[position..]) >= period_ms
    }

    /// The age of the first of `backups`, as the sum of the steps from each to the next, and from the last to now.
    fn age_by_sequence_ms(&self, backups: &[Backup]) -> i64 {
        // The time since the leader first saw the last backup is measured by the monotonic clock, so it can be trusted.
        let last = backups.iter().rfind(|backup| backup.start.is_some());
        let measured_ms = last.map_or(0, |last| milliseconds((self.known_for)(last)));

        // Walk backwards in time, and clamp each date to the date of the following backup, so that no step is negative.
        let mut later_ms = self.now_ms.saturating_sub(measured_ms);
        let mut steps_ms = Vec::new();
        for date_ms in dates_ms(backups).rev() {
            let date_ms = date_ms.min(later_ms);
            steps_ms.push(later_ms.saturating_sub(date_ms));
            later_ms = date_ms;
        }

        // A step that is longer than scheduled is due to a wrong clock or to downtime, and its true length is unknown.
        // The first few count as wrong clocks, which add nothing. Each further one counts as a downtime of one
        // interval.
        let interval_ms = milliseconds(self.full_interval);
        let scheduled_ms = milliseconds(self.full_interval.saturating_add(self.full_interval / 4 + self.round * 2));
        let (regular_ms, jumps): (Vec<i64>, Vec<i64>) = steps_ms.iter().partition(|step_ms| **step_ms <= scheduled_ms);
        let downtimes = jumps.len().saturating_sub(CLOCK_JUMPS_MAX) as i64;

        // A clock that is only a little wrong may have lengthened a regular step, so the longest does not count.
        let longest_ms = regular_ms.iter().copied().max().unwrap_or(0);
        let regular_sum_ms = regular_ms.into_iter().fold(0, i64::saturating_add) - longest_ms;
        regular_sum_ms.saturating_add(downtimes.saturating_mul(interval_ms)).saturating_add(measured_ms)
    }
}

/// The backups that never had a complete full copy. Forked backups are left out, because removing one could remove the
/// only record of the fork.
pub(super) fn unfinished(backups: &[Backup]) -> impl Iterator<Item = &Backup> {
    let forked = coverage::forked(backups);
    let incomplete = backups.iter().filter(|backup| backup.start.is_none() && backup.proven.is_none());
    incomplete.filter(move |backup| !forked.contains(backup.name()))
}

/// The times of the full copies.
fn dates_ms(backups: &[Backup]) -> impl DoubleEndedIterator<Item = i64> {
    backups.iter().filter_map(|backup| Some(backup.start?.time_ms))
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
