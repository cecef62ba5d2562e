//! Decides when a member lowers the NOSPACE that it has raised for the quota of the whole store.
//!
//! The member must have had room for a while, and more room than one put fills. Otherwise the alarm would come and go
//! while the store stays full.

use crate::limits::{NOSPACE_RELIEF_TIME, NOSPACE_ROOM_FRACTION};
use std::time::Duration;

/// Whether `live_bytes` leave enough of the `quota` for the alarm to end. A quota of 0 is none.
pub fn has_room(live_bytes: u64, quota: u64) -> bool {
    quota == 0 || live_bytes <= quota - quota / NOSPACE_ROOM_FRACTION
}

/// The wait for the end of an alarm.
#[derive(Debug, Default)]
pub struct Relief {
    since: Option<Duration>,
}

impl Relief {
    /// Notes whether the member has both its alarm and room `now`. Returns whether it should lower the alarm.
    pub fn observe(&mut self, now: Duration, is_alarm_needless: bool) -> bool {
        self.since = is_alarm_needless.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now >= since + NOSPACE_RELIEF_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_ends_after_an_unbroken_minute_with_a_twentieth_of_the_quota_free() {
        let mut relief = Relief::default();
        let mut observe = |second, live_bytes| relief.observe(Duration::from_secs(second), has_room(live_bytes, 1_000));

        let seen = [(0, 951), (100, 951), (101, 950), (160, 0), (161, 951), (162, 0), (221, 0), (222, 950)];
        let due = seen.map(|(second, live_bytes)| observe(second, live_bytes));
        assert_eq!(due, [false, false, false, false, false, false, false, true]);
        assert!(has_room(u64::MAX, 0));
    }
}
