//! The order in which lagging watchers catch up.
//!
//! One slice of history serves only a few lagging watchers, and none may starve. So they take turns, on two levels. The
//! hub's *ring*, a round-robin queue, orders the streams, and each stream orders its own lagging watchers. A stream
//! with thousands of watchers thus cannot crowd out a stream with one.
//!
//! A *turn* is a number from a counter, and both queues are maps ordered by turn. A stream or watcher goes to the back
//! by taking a new turn, and can leave from any place in O(log n).
//!
//! Invariant: a stream is in the ring if and only if it has a lagging watcher, and room for more responses.

use super::hub::WatchHub;
use super::stream::StreamId;
use super::watcher::Slot;

impl WatchHub {
    /// Marks a watcher as lagging from `next_revision` on, and puts it at the back of its stream's queue.
    pub(super) fn mark_lagging(&mut self, slot: Slot, next_revision: i64) {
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

    /// Marks every synced watcher as lagging. Each resumes after the cursor, the last revision that was sent to synced
    /// watchers.
    pub(super) fn mark_all_lagging(&mut self) {
        let synced: Vec<Slot> = self.watchers.slots().filter(|&slot| !self.watchers.get(slot).is_lagging()).collect();
        for slot in synced {
            let next_revision = self.watchers.get(slot).next_revision.max(self.cursor + 1);
            self.mark_lagging(slot, next_revision);
        }
    }

    /// Marks a watcher that has caught up as synced. The caller updates the ring.
    pub(super) fn mark_synced(&mut self, slot: Slot, next_revision: i64) {
        assert!(next_revision > self.cursor, "a synced watcher has all events up to the cursor");
        self.stop_lagging(slot);

        let watcher = self.watchers.get_mut(slot);
        watcher.next_revision = next_revision;
        self.index.insert(&watcher.filter, slot);
    }

    /// Removes a watcher from its stream's queue of lagging watchers, if it is there. The caller updates the ring.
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

        // Catching up stalls while all watchers in the ring wait for values from the database. This change may have
        // added a watcher that can proceed, so try again.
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
