//! Pins log entries in memory for members that install a snapshot, and decides when to request a new snapshot.

use crate::limits::{SNAPSHOT_ASK_MS, SNAPSHOT_PIN_MS};
use crate::types::{Index, MemberId, MonoMillis};
use std::collections::BTreeMap;

/// Snapshots on their way to members that lag.
///
/// Writes continue while a snapshot is sent. If the log after it left memory meanwhile, the receiver would need another
/// snapshot at once, and under load again and again.
#[derive(Default)]
pub(super) struct Pins {
    /// By receiver: the last entry that it has or gets with its snapshot, and the time at which the pin expires.
    pinned: BTreeMap<MemberId, (Index, MonoMillis)>,
    /// When the last snapshot was requested; `None` once it is made.
    pub(super) asked: Option<MonoMillis>,
}

impl Pins {
    /// Member `to` is offered the snapshot that ends with `index`: the log after it must stay.
    pub(super) fn pin(&mut self, to: MemberId, index: Index, now: MonoMillis) {
        self.pinned.insert(to, (index, MonoMillis(now.0 + SNAPSHOT_PIN_MS)));
    }

    /// Moves each pin to the last entry that its receiver has acknowledged. A pin ends when the receiver has all
    /// `applied` entries, or when `matched` returns `None` because this member no longer replicates to it.
    pub(super) fn follow(&mut self, applied: Index, matched: impl Fn(MemberId) -> Option<Index>) {
        self.pinned.retain(|to, (index, _)| {
            let Some(matched) = matched(*to) else { return false };
            *index = matched.max(*index);
            matched < applied
        });
    }

    /// Returns the last entry of the oldest pinned snapshot; the entries after it must stay.
    pub(super) fn oldest(&mut self, now: MonoMillis) -> Option<Index> {
        self.pinned.retain(|_, (_, until)| now < *until);
        self.pinned.values().map(|(index, _)| *index).min()
    }

    /// Whether to request a snapshot now; the caller does so then.
    pub(super) fn wants_snapshot(&mut self, now: MonoMillis) -> bool {
        let wants = self.asked.is_none_or(|asked| now.0 >= asked.0 + SNAPSHOT_ASK_MS);
        if wants {
            self.asked = Some(now);
        }
        wants
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_offered_snapshot_pins_the_log_for_a_limited_time() {
        let mut pins = Pins::default();
        assert_eq!(pins.oldest(MonoMillis(0)), None);
        pins.pin(MemberId(2), 70, MonoMillis(0));
        pins.pin(MemberId(3), 50, MonoMillis(5));
        assert_eq!(pins.oldest(MonoMillis(SNAPSHOT_PIN_MS)), Some(50));
        pins.pin(MemberId(3), 90, MonoMillis(6));
        assert_eq!(pins.oldest(MonoMillis(SNAPSHOT_PIN_MS)), Some(90));
        assert_eq!(pins.oldest(MonoMillis(SNAPSHOT_PIN_MS + 6)), None);
    }

    #[test]
    fn a_pin_follows_its_receiver_and_ends_when_that_has_caught_up_or_is_gone() {
        for (matched, oldest) in [(Some(10), Some(50)), (Some(80), Some(80)), (Some(100), None), (None, None)] {
            let mut pins = Pins::default();
            pins.pin(MemberId(3), 50, MonoMillis(0));
            pins.follow(100, |_| matched);
            assert_eq!(pins.oldest(MonoMillis(0)), oldest, "{matched:?}");
        }
    }

    #[test]
    fn snapshot_requests_are_rate_limited() {
        let mut pins = Pins::default();
        assert!(pins.wants_snapshot(MonoMillis(0)));
        assert!(!pins.wants_snapshot(MonoMillis(SNAPSHOT_ASK_MS - 1)));
        assert!(pins.wants_snapshot(MonoMillis(SNAPSHOT_ASK_MS)));
    }
}
