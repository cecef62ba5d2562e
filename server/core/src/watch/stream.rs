//! One client's stream, and the flow control of its responses.
//!
//! A response that its client has not taken occupies memory in the server. The hub therefore counts the cost of each
//! message as *outstanding*, until [`super::Input::Credit`] returns it. A stream whose outstanding bytes reach their
//! bound is *blocked*: it gets no more events, and the server takes no more requests from it. It is unblocked only once
//! its outstanding bytes have fallen to half of the bound, so that its watchers catch up in large steps.
//!
//! Many blocked streams would together still hold much memory. So the bound of each stream shrinks once the total is
//! too large. Clients that do read then still make progress, with smaller responses.

use super::early_progress::EagerPeriod;
use super::encode::WatchMessage;
use super::hub::{Out, WatchHub};
use super::progress::ProgressRequests;
use super::watcher::Slot;
use crate::auth::Caller;
use crate::limits::WATCH_TIGHT_SHARE;
use crate::types::MonoMillis;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use std::collections::{BTreeMap, BTreeSet};

/// Identifies one client's stream. The server never reuses a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// One client's stream, with its watchers.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The user of the watches that are created from now on.
    pub(super) caller: Caller,
    /// Its watchers, by watch id.
    pub(super) watchers: BTreeMap<i64, Slot>,
    /// Where the search for an unused watch id continues.
    next_watch_id: i64,

    /// The cost of the messages that were sent, and that the client has not taken.
    pub(super) outstanding_bytes: usize,
    /// Whether `outstanding_bytes` has reached its bound, and has not yet fallen to half of it.
    is_blocked: bool,

    /// Its lagging watchers, in the order in which they get to catch up.
    pub(super) lagging: BTreeMap<u64, Slot>,
    /// Its position in the hub's round-robin queue for catching up, if it has room and lagging watchers.
    pub(super) turn: Option<u64>,

    /// The watchers' gates that the hub's cursor may not have reached yet. A *gate* is the lowest revision that may be
    /// reported to a watcher, so a progress notification for the whole stream must wait until the cursor has reached
    /// all gates.
    pub(super) gates: BTreeSet<(i64, Slot)>,
    /// Its unanswered progress requests.
    pub(super) progress_requests: Option<ProgressRequests>,
    /// The revision of the last progress notification that applied to the whole stream.
    pub(super) notified_revision: i64,
    /// The latest period in which it gets early progress notifications; `None` before its first progress request.
    pub(super) eager_period: Option<EagerPeriod>,
    /// When its next periodic notifications are due; `None` if no watcher has asked for them.
    pub(super) progress_due: Option<MonoMillis>,
}

impl Stream {
    /// Whether events may be sent now.
    pub(super) fn has_room(&self) -> bool {
        !self.is_blocked
    }

    /// The slots of its watchers. They are copied, so that the caller can change the hub while it goes through them.
    pub(super) fn slots(&self) -> Vec<Slot> {
        self.watchers.values().copied().collect()
    }

    /// Chooses the id of a watch whose client has left the choice to the server.
    pub(super) fn take_unused_watch_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_watch_id) {
            self.next_watch_id += 1;
        }

        let watch_id = self.next_watch_id;
        self.next_watch_id += 1;
        watch_id
    }
}

impl WatchHub {
    /// Whether `stream` has room. While it has none, the server takes no requests from it.
    pub fn has_room(&self, stream: StreamId) -> bool {
        self.streams.get(&stream).is_some_and(Stream::has_room)
    }

    /// Whether the messages that clients have not taken exceed [`super::Config::total_bytes_max`].
    pub fn is_tight(&self) -> bool {
        self.outstanding_bytes > self.config.total_bytes_max
    }

    /// Scales a configured bound down while unread responses take too much memory.
    pub(super) fn effective_bound(&self, configured_bytes: usize) -> usize {
        if self.room_bytes == 0 {
            // Every message exceeds this, so each stream gets one revision at a time.
            1
        } else if self.is_tight() {
            configured_bytes / WATCH_TIGHT_SHARE
        } else {
            configured_bytes
        }
    }

    /// Sends a response without events.
    pub(super) fn respond(&mut self, stream_id: StreamId, revision: i64, response: pb::WatchResponse, out: &mut Out) {
        self.send(stream_id, revision, response, &[], out);
    }

    /// Sends `response` with a header at `revision`, followed by the encoded `events`. Its cost is outstanding until
    /// the client takes it.
    pub(super) fn send(
        &mut self,
        stream_id: StreamId,
        revision: i64,
        mut response: pb::WatchResponse,
        events: &[Bytes],
        out: &mut Out,
    ) {
        response.header = Some(self.header.at(revision));
        let mut pieces = Vec::with_capacity(1 + events.len());
        pieces.push(self.prefixes.encode(&response));
        pieces.extend_from_slice(events);
        let message = WatchMessage { pieces, fragments: None, is_compacted: response.compact_revision != 0 };
        self.send_message(stream_id, message, events.len(), out);
    }

    /// Like [`WatchHub::send`], for a whole `message` with this number of events.
    pub(super) fn send_message(
        &mut self,
        stream_id: StreamId,
        message: WatchMessage,
        event_count: usize,
        out: &mut Out,
    ) {
        let bytes_max = self.effective_bound(self.config.stream_bytes_max);
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };

        let cost = message.cost();
        stream.outstanding_bytes += cost;
        self.outstanding_bytes += cost;
        self.room_bytes = self.room_bytes.saturating_sub(cost);
        if stream.outstanding_bytes >= bytes_max {
            stream.is_blocked = true;
            self.update_ring(stream_id);
        }

        self.events_sent += event_count as u64;
        out.push((stream_id, message));
    }

    /// Notes that a client has taken messages of this cost.
    pub(super) fn credit(&mut self, stream_id: StreamId, cost: usize) {
        let bytes_max = self.effective_bound(self.config.stream_bytes_max);
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };

        assert!(cost <= stream.outstanding_bytes, "a client cannot take more than it was sent");
        stream.outstanding_bytes -= cost;
        self.outstanding_bytes -= cost;

        if stream.outstanding_bytes <= bytes_max / 2 {
            stream.is_blocked = false;
            self.update_ring(stream_id);
        }
    }
}
