//! Progress notifications: responses without events, which promise that all events up to their revision were sent.
//!
//! A client resumes after the revision of a notification. If a notification overtook an event, that client would lose
//! the event. So a notification always carries the hub's cursor (the revision up to which synced watchers have been
//! sent all events), and goes only to synced watchers. There are three kinds:
//!
//! - *Periodic*: to each watcher with `progress_notify` that has got no event for a whole interval.
//! - *Requested*: one for a whole stream, as soon as all its watchers are synced.
//! - *Early*: see `early_progress`.

use super::early_progress::EagerPeriod;
use super::hub::{Out, WatchHub};
use super::stream::{Stream, StreamId};
use super::watcher::NO_WATCH_ID;
use crate::types::MonoMillis;
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeSet;

/// The revisions that some requests wait for. Only the lowest and the highest are kept: the first notification is sent
/// when the cursor reaches the lowest, and one more at the highest serves all requests that are left.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgressRequests {
    lowest: i64,
    highest: i64,
}

impl ProgressRequests {
    pub(super) fn new(revision: i64) -> Self {
        Self { lowest: revision, highest: revision }
    }

    pub(super) fn add(&mut self, revision: i64) {
        self.lowest = self.lowest.min(revision);
        self.highest = self.highest.max(revision);
    }

    /// Whether a notification at `cursor` would serve any of the requests.
    pub(super) fn is_due(&self, cursor: i64) -> bool {
        self.lowest <= cursor
    }

    /// The requests that are left after a notification at `cursor`.
    pub(super) fn left_after(&self, cursor: i64) -> Option<Self> {
        if self.highest > cursor { Some(Self::new(self.highest)) } else { None }
    }
}

/// The times of the streams' next periodic notifications.
#[derive(Debug, Default)]
pub(super) struct ProgressTimers {
    /// The time of the last tick.
    pub(super) now: MonoMillis,
    queue: BTreeSet<(MonoMillis, StreamId)>,
}

impl ProgressTimers {
    /// Starts a stream's timer, and returns when it is due.
    pub(super) fn schedule(&mut self, stream_id: StreamId, interval_ms: u64) -> MonoMillis {
        // Streams are spread over a tenth of the interval, in 16 steps, so that they are not all notified at once.
        let step_ms = interval_ms / 10 / 16;
        let jitter_ms = step_ms * (stream_id.0 % 16);

        let due = MonoMillis(self.now.0 + interval_ms + jitter_ms);
        self.queue.insert((due, stream_id));
        due
    }

    pub(super) fn cancel(&mut self, stream_id: StreamId, due: MonoMillis) {
        self.queue.remove(&(due, stream_id));
    }

    fn next_due(&self) -> Option<MonoMillis> {
        self.queue.first().map(|&(due, _)| due)
    }

    /// Removes one timer that is due, and returns its stream.
    fn pop_due(&mut self) -> Option<StreamId> {
        if self.next_due()? > self.now {
            return None;
        }
        self.queue.pop_first().map(|(_, stream_id)| stream_id)
    }
}

impl WatchHub {
    /// Returns the time at which the next notification is due.
    pub fn next_due(&self) -> Option<MonoMillis> {
        [self.timers.next_due(), self.prompts.next_due(self.cursor)].into_iter().flatten().min()
    }

    /// Records a stream's progress request. `revision` is the store's current revision. The client may already have
    /// read at that revision, so the notification must not report a lower one.
    pub(super) fn request_progress(&mut self, stream_id: StreamId, revision: i64) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let lowest = stream.progress_requests.map_or(revision, |earlier| earlier.lowest);
        stream.progress_requests = Some(ProgressRequests { lowest, highest: revision });
        self.awaiting_progress.insert(stream_id);

        let wants_notifications = stream.progress_due.is_some();
        if wants_notifications {
            let period = EagerPeriod::after(stream.eager_period, self.timers.now);
            stream.eager_period = Some(period);
            self.prompts.make_eager(stream_id, period);
        }
    }

    /// Answers the progress requests of the streams whose watchers are all synced.
    ///
    /// etcd drops a request that it cannot answer at once. Here the response follows as soon as all events up to its
    /// revision are sent.
    pub(super) fn send_requested_progress(&mut self, out: &mut Out) {
        let cursor = self.cursor;
        let awaiting: Vec<StreamId> = self.awaiting_progress.iter().copied().collect();

        for stream_id in awaiting {
            let Some(stream) = self.streams.get_mut(&stream_id) else { continue };
            stream.drop_passed_gates(cursor);
            if !can_answer_request(stream, cursor) {
                continue;
            }

            stream.notified_revision = cursor;
            stream.progress_requests = stream.progress_requests.and_then(|requests| requests.left_after(cursor));
            if stream.progress_requests.is_none() {
                self.awaiting_progress.remove(&stream_id);
            }
            self.send_progress(stream_id, NO_WATCH_ID, out);
        }
    }

    /// For each stream whose timer is due, notifies the synced watchers that have got no event since the last time.
    pub(super) fn send_periodic_progress(&mut self, out: &mut Out) {
        while let Some(stream_id) = self.timers.pop_due() {
            let due = self.timers.schedule(stream_id, self.config.progress_interval_ms);
            let Some(stream) = self.streams.get_mut(&stream_id) else { continue };
            stream.progress_due = Some(due);

            for slot in stream.slots() {
                let watcher = self.watchers.get_mut(slot);
                let was_quiet = std::mem::replace(&mut watcher.is_quiet, true);
                let watch_id = watcher.watch_id;
                if was_quiet && watcher.takes_progress(self.cursor) && self.has_room(stream_id) {
                    self.watchers.get_mut(slot).last_sent_revision = self.cursor;
                    self.send_progress(stream_id, watch_id, out);
                }
            }
        }
    }

    /// Sends one notification at the cursor.
    pub(super) fn send_progress(&mut self, stream_id: StreamId, watch_id: i64, out: &mut Out) {
        self.respond(stream_id, self.cursor, pb::WatchResponse { watch_id, ..Default::default() }, out);
    }
}

impl Stream {
    /// Drops the gates that the cursor has reached. A watcher's *gate* is the lowest revision that a notification to it
    /// may carry. The cursor never decreases, so these gates cannot delay a notification again.
    fn drop_passed_gates(&mut self, cursor: i64) {
        while self.gates.first().is_some_and(|&(gate, _)| gate <= cursor) {
            self.gates.pop_first();
        }
    }
}

/// Whether a notification at `cursor` would serve a request of this stream, and would be true of all its watchers.
fn can_answer_request(stream: &Stream, cursor: i64) -> bool {
    let asked = stream.progress_requests.is_some_and(|requests| requests.is_due(cursor));
    asked && stream.has_room() && stream.lagging.is_empty() && stream.gates.is_empty()
}
