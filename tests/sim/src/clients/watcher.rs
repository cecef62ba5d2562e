//! A client that watches a range during the whole run, and records what it receives. It moves between members.

use super::workload::numbered_key;
use crate::violation::Checked;
use bytes::Bytes;
use mechi_checker::watch::{Received, Request, Stream};
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;

#[derive(Debug, Default)]
pub(crate) struct Watcher {
    request: Request,
    progress_notify: bool,
    pub(crate) connection: Option<Connection>,
    /// Counts the watcher's connections, so that late responses of an earlier one can be ignored.
    pub(crate) session: u64,
    /// The responses that each connection has received.
    pub(crate) streams: Vec<Stream>,
    /// The revision up to which the watcher has received everything.
    pub(crate) seen_revision: i64,
    /// Like `seen_revision`, but advanced only by events and compactions, not by progress notifications.
    event_revision: i64,
    /// Whether the watcher has stopped reading.
    pub(crate) is_stalled: bool,
    /// The flow-control cost of the responses that arrived while it was stalled.
    pub(crate) unread_cost: usize,
}

/// An open watch stream at a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Connection {
    pub(crate) stream: u64,
    pub(crate) member: u64,
}

impl Watcher {
    /// Draws a watcher of all keys, of one key or of a range. It begins with revision 1.
    pub(crate) fn new(rng: &mut Rng, keys: u64, progress_notify: bool) -> Self {
        let (key, range_end) = match rng.below(3) {
            // All keys begin with "k".
            0 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            1 => (numbered_key(rng.below(keys)), Bytes::new()),
            _ => {
                let first = rng.below(keys);
                (numbered_key(first), numbered_key(first + 1 + rng.below(keys)))
            }
        };
        let prev_kv = rng.chance(40);
        let no_delete = rng.chance(20);

        let request = Request { key, range_end, prev_kv, no_delete, ..Request::default() };
        Self { request, progress_notify, ..Self::default() }
    }

    /// Opens a new stream, and returns its first request.
    ///
    /// The watch resumes after the last event or after the last progress notification. Both behaviours occur in real
    /// clients.
    pub(crate) fn connect(&mut self, stream: u64, member: u64, resumes_after_event: bool) -> pb::WatchRequest {
        self.session += 1;
        self.connection = Some(Connection { stream, member });
        self.is_stalled = false;
        self.unread_cost = 0;
        if resumes_after_event {
            self.seen_revision = self.event_revision;
        }

        let request = Request { start_revision: self.seen_revision + 1, ..self.request.clone() };
        let message = pb::WatchCreateRequest { progress_notify: self.progress_notify, ..request.to_message() };
        self.streams.push(Stream { id: stream, node: member.to_string(), request, received: vec![], closed_ns: None });
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(message)) }
    }

    /// Records a response; returns whether it cancels the watch.
    pub(crate) fn receive(&mut self, message: &Bytes) -> Checked<bool> {
        let response = pb::WatchResponse::decode(message.clone()).map_err(|error| format!("W1: {error}"))?;
        let received = Received::from(&response);

        match &received {
            Received::Created { .. } => {}
            Received::Progress { revision } => self.seen_revision = self.seen_revision.max(*revision),
            Received::Events { events, .. } => {
                self.event_revision = events.last().map_or(0, |event| event.kv.mod_revision);
                self.seen_revision = self.seen_revision.max(self.event_revision);
            }
            Received::Cancelled { compact_revision: 0, reason, .. } => return Err(format!("W9: canceled: {reason:?}")),
            Received::Cancelled { compact_revision, .. } => {
                self.seen_revision = compact_revision - 1;
                self.event_revision = compact_revision - 1;
                self.connection = None;
            }
        }

        // The simulator checks no deadlines of watches here, so every response gets the time 0.
        self.streams.last_mut().expect("a response follows a request").received.push((0, received));
        Ok(response.canceled)
    }

    /// Requests a progress notification.
    pub(crate) fn progress_request() -> pb::WatchRequest {
        pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) }
    }
}
