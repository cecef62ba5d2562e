//! Decides which applied entries stay in memory, and when to request a snapshot for a member that needs older entries.
//!
//! raft reads entries only from memory, so a follower whose next entry has been dropped needs a snapshot. Writes
//! continue while that snapshot is built and sent. If the entries after it left memory meanwhile, the follower would
//! need another snapshot at once, and under load this would repeat for ever. So the leader *pins* those entries from
//! the moment that the follower needs the snapshot. The pin ends when the follower has caught up, or
//! [`SNAPSHOT_PIN_MS`] after it was last found waiting for a snapshot or was offered one.

use super::{Node, ready};
use crate::effect::Effect;
use crate::limits::{
    LOG_MEMORY_BYTES_MAX, LOG_MEMORY_PINNED_BYTES_MAX, LOG_REPLICATED_FRACTION, SNAPSHOT_PIN_MS,
    SNAPSHOT_REQUEST_RETRY_MS,
};
use crate::types::{Index, MemberId, MonoMillis};
use std::collections::BTreeMap;

impl Node {
    /// Drops applied entries from memory that no member is likely to need.
    pub(super) fn shrink_log(&mut self, applied: Index) {
        let leads = self.is_raft_leader();
        let progress = self.raw.raft.prs();
        self.pins.advance(applied, |receiver| if leads { Some(progress.get(receiver.0)?.matched) } else { None });

        let last_unpinned = self.pins.oldest(self.now).unwrap_or(applied).min(applied);
        let replicated = if leads { ready::replicated(&self.raw) } else { self.replicated };
        let log = self.raw.mut_store();

        let conf = &self.members.conf;
        let is_only_member = conf.decides_alone(self.config.member) && conf.learners.is_empty();
        if is_only_member {
            log.shrink(applied, 0);
            return;
        }

        // Shrink in three passes with increasing size limits, so that the most needed entries stay longest. First drop
        // entries that all members have, then entries that a lagging member lacks, and finally pinned entries.
        let bytes_max = self.config.log_memory_bytes.min(LOG_MEMORY_BYTES_MAX);
        log.shrink(last_unpinned.min(replicated), bytes_max / LOG_REPLICATED_FRACTION);
        log.shrink(last_unpinned, bytes_max);
        log.shrink(applied, LOG_MEMORY_PINNED_BYTES_MAX);
    }

    /// Requests a snapshot if a follower awaits one, and pins the entries that will follow that snapshot.
    pub(super) fn request_awaited_snapshot(&mut self, effects: &mut Vec<Effect>) {
        let receivers = self.raw.store().take_awaiting_snapshot();
        if receivers.is_empty() {
            return;
        }

        for receiver in receivers {
            self.pins.pin_while_building(receiver, self.raw.raft.raft_log.applied, self.now);
        }
        if self.pins.try_request_snapshot(self.now) {
            effects.push(Effect::BuildSnapshot);
        }
    }

    /// Pins the entries after each snapshot that `effects` offer.
    pub(super) fn pin_offered_snapshots(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::SendSnapshot { to, index, .. } = effect {
                self.pins.pin(*to, *index, self.now);
            }
        }
    }
}

/// The snapshots that are being built for, or sent to, members that lag.
#[derive(Default)]
pub(super) struct Pins {
    by_receiver: BTreeMap<MemberId, Pin>,
    /// When a snapshot was last requested; `None` once it is made.
    requested_at: Option<MonoMillis>,
}

struct Pin {
    /// The last entry that the receiver has, or gets with its snapshot. The entries after it stay in memory.
    index: Index,
    expires_at: MonoMillis,
}

impl Pins {
    /// Pins the entries after `index` for `receiver`, which is offered the snapshot that ends there.
    pub(super) fn pin(&mut self, receiver: MemberId, index: Index, now: MonoMillis) {
        self.by_receiver.insert(receiver, Pin { index, expires_at: MonoMillis(now.0 + SNAPSHOT_PIN_MS) });
    }

    /// Pins the entries after `applied` for `receiver`, whose snapshot will end there or later.
    ///
    /// An earlier pin is prolonged and keeps its index, because the snapshot may have been begun at that index.
    pub(super) fn pin_while_building(&mut self, receiver: MemberId, applied: Index, now: MonoMillis) {
        let index = self.by_receiver.get(&receiver).map_or(applied, |earlier| earlier.index);
        self.pin(receiver, index, now);
    }

    /// Moves each pin to the last entry that its receiver has acknowledged, which `matched` returns.
    ///
    /// A pin ends when its receiver has all `applied` entries, or when `matched` returns `None` because this member no
    /// longer replicates to it.
    fn advance(&mut self, applied: Index, matched: impl Fn(MemberId) -> Option<Index>) {
        self.by_receiver.retain(|&receiver, pin| {
            let Some(acknowledged) = matched(receiver) else { return false };
            pin.index = pin.index.max(acknowledged);
            acknowledged < applied
        });
    }

    /// Drops the expired pins, and returns the lowest index among the others.
    fn oldest(&mut self, now: MonoMillis) -> Option<Index> {
        self.by_receiver.retain(|_, pin| now < pin.expires_at);
        self.by_receiver.values().map(|pin| pin.index).min()
    }

    /// Notes a request for a snapshot and returns true, unless a recent request is still open.
    pub(super) fn try_request_snapshot(&mut self, now: MonoMillis) -> bool {
        if self.requested_at.is_some_and(|requested_at| now.0 < requested_at.0 + SNAPSHOT_REQUEST_RETRY_MS) {
            return false;
        }

        self.requested_at = Some(now);
        true
    }

    /// Marks the requested snapshot as made, so that a new request is not delayed.
    pub(super) fn snapshot_made(&mut self) {
        self.requested_at = None;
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
    fn a_pin_stays_in_place_for_as_long_as_its_receiver_awaits_the_snapshot() {
        let mut pins = Pins::default();
        pins.pin_while_building(MemberId(3), 50, MonoMillis(0));
        pins.pin_while_building(MemberId(3), 90, MonoMillis(10));

        assert_eq!(pins.oldest(MonoMillis(SNAPSHOT_PIN_MS)), Some(50));
        assert_eq!(pins.oldest(MonoMillis(SNAPSHOT_PIN_MS + 10)), None);
    }

    #[test]
    fn a_pin_follows_its_receiver_and_ends_when_that_has_caught_up_or_is_gone() {
        for (matched, oldest) in [(Some(10), Some(50)), (Some(80), Some(80)), (Some(100), None), (None, None)] {
            let mut pins = Pins::default();
            pins.pin(MemberId(3), 50, MonoMillis(0));
            pins.advance(100, |_| matched);
            assert_eq!(pins.oldest(MonoMillis(0)), oldest, "{matched:?}");
        }
    }

    #[test]
    fn snapshot_requests_are_rate_limited() {
        let mut pins = Pins::default();
        assert!(pins.try_request_snapshot(MonoMillis(0)));
        assert!(!pins.try_request_snapshot(MonoMillis(SNAPSHOT_REQUEST_RETRY_MS - 1)));
        assert!(pins.try_request_snapshot(MonoMillis(SNAPSHOT_REQUEST_RETRY_MS)));
    }
}
