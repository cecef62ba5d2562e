//! The order in which lagging watchers catch up.
//!
//! One slice of history serves only a few lagging watchers, and none may starve. So they take turns, on two levels.
//! The hub's *ring* orders the streams, and each stream orders its own lagging watchers. A stream with thousands of
//! watchers thus cannot crowd out a stream with one.
//!
//! A *turn* is a number from a counter, and both queues are maps by turn. A stream or watcher goes to the back by
//! taking a new turn, and can leave from any place in O(log n).
//!
//! Invariant: a stream is in the ring exactly if it has room and a lagging watcher.

use super::hub::WatchHub;
use super::stream::StreamId;
use super::watcher::Slot;

impl WatchHub {
    /// Lets a watcher catch up from `next_revision` on, behind the other lagging watchers of its stream.
    pub(super) fn lag(&mut self, slot: Slot, next_revision: i64) {
        self.stop_lagging(slot);
        self.last_turn += 1;
        let turn = self.last_turn;

        let watcher = self.watchers.get_mut(slot);
        assert!(next_revision >= watcher.next_revision, "a watcher's cursor never goes back");
        watcher.next_revision = next_revision;
        watcher.turn = Some(turn);
        self.index.remove(&watcher.filter, slot);

        let stream_id = watcher.stream_id;
        let stream = self.streams.get_mut(&stream_id).expect("a watcher's stream is open");
        stream.lagging.insert(turn, slot);
        self.lagging_count += 1;
        self.update_ring(stream_id);
    }

    /// Lets every synced watcher catch up from above the cursor.
    pub(super) fn lag_all(&mut self) {
        let synced: Vec<Slot> = self.watchers.slots().filter(|&slot| !self.watchers.get(slot).is_lagging()).collect();
        for slot in synced {
            let next_revision = self.watchers.get(slot).next_revision.max(self.cursor + 1);
            self.lag(slot, next_revision);
        }
    }

    /// Marks a watcher that has caught up as synced. The caller updates the ring.
    pub(super) fn sync(&mut self, slot: Slot, next_revision: i64) {
        assert!(next_revision > self.cursor, "a synced watcher has all events up to the cursor");
        self.stop_lagging(slot);

        let watcher = self.watchers.get_mut(slot);
        watcher.next_revision = next_revision;
        self.index.insert(&watcher.filter, slot);
    }

    /// Takes a watcher out of its stream's lagging ones, if it is among them. The caller updates the ring.
    pub(super) fn stop_lagging(&mut self, slot: Slot) {
        let watcher = self.watchers.get_mut(slot);
        let Some(turn) = watcher.turn.take() else { return };

        let stream = self.streams.get_mut(&watcher.stream_id).expect("a watcher's stream is open");
        stream.lagging.remove(&turn);
        self.lagging_count -= 1;
    }

    /// Restores the ring's invariant after a stream's room or its lagging watchers have changed. A stream that enters
    /// the ring goes to the back.
    pub(super) fn update_ring(&mut self, stream_id: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };

        // The change may have given the ring a watcher that waits for no load.
        self.loads.is_history_stalled = false;

        let belongs_in_ring = stream.has_room() && !stream.lagging.is_empty();
        if belongs_in_ring && stream.turn.is_none() {
            self.last_turn += 1;
            stream.turn = Some(self.last_turn);
            self.ring.insert(self.last_turn, stream_id);
        } else if !belongs_in_ring && let Some(turn) = stream.turn.take() {
            self.ring.remove(&turn);
        }
    }

    /// Ends a stream's turn: it goes to the back of the ring, or leaves it.
    pub(super) fn end_turn(&mut self, stream_id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&stream_id)
            && let Some(turn) = stream.turn.take()
        {
            self.ring.remove(&turn);
        }
        self.update_ring(stream_id);
    }
}
