//! A client that watches a range during the whole run, at one member after the other, and records what it receives.

use bytes::Bytes;
use mechi_checker::watch::{Received, Request, Stream};
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;

/// The client.
#[derive(Debug, Default)]
pub(super) struct Watcher {
    request: Request,
    progress_notify: bool,
    /// The stream that it is on now, by its number, and the member.
    pub(super) stream: Option<(u64, u64)>,
    /// The number of its streams; responses of earlier streams are ignored.
    pub(super) session: u64,
    /// Everything that it received.
    pub(super) streams: Vec<Stream>,
    /// The revision up to which it has received everything.
    pub(super) through: i64,
    /// The same by its events and compactions alone, without progress notifications.
    last_event: i64,
    /// Whether it has stopped reading.
    pub(super) stalled: bool,
    /// The cost of its unread messages.
    pub(super) owed: usize,
}

impl Watcher {
    /// A watcher that begins with revision 1.
    pub(super) fn new(rng: &mut Rng, keys: u64, progress_notify: bool) -> Self {
        let (key, range_end): (Bytes, Bytes) = match rng.below(3) {
            0 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            1 => (format!("k{:02}", rng.below(keys)).into(), Bytes::new()),
            _ => {
                let from = rng.below(keys);
                (format!("k{from:02}").into(), format!("k{:02}", from + 1 + rng.below(keys)).into())
            }
        };
        let (prev_kv, no_delete) = (rng.chance(40), rng.chance(20));
        let request = Request { key, range_end, prev_kv, no_delete, ..Request::default() };
        Self { request, progress_notify, ..Self::default() }
    }

    /// Opens a new stream; returns its first request.
    ///
    /// It resumes after the last progress notification or after its last event; both kinds of clients exist.
    pub(super) fn begin(&mut self, stream: u64, member: u64, after_event: bool) -> pb::WatchRequest {
        self.session += 1;
        (self.stalled, self.owed, self.stream) = (false, 0, Some((stream, member)));
        if after_event {
            self.through = self.last_event;
        }
        let request = Request { start_revision: self.through + 1, ..self.request.clone() };
        let message = pb::WatchCreateRequest { progress_notify: self.progress_notify, ..request.to_message() };
        self.streams.push(Stream { id: stream, node: member.to_string(), request, received: vec![], closed_ns: None });
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(message)) }
    }

    /// Records a response; returns whether it cancels the watch.
    pub(super) fn receive(&mut self, message: &Bytes) -> Result<bool, String> {
        let response = pb::WatchResponse::decode(message.clone()).map_err(|error| format!("W1: {error}"))?;
        let received = Received::from(&response);
        match &received {
            Received::Created { .. } => {}
            Received::Progress { revision } => self.through = self.through.max(*revision),
            Received::Events { events, .. } => {
                self.last_event = events.last().map_or(0, |event| event.kv.mod_revision);
                self.through = self.through.max(self.last_event);
            }
            Received::Cancelled { compact_revision: 0, reason, .. } => return Err(format!("W9: canceled: {reason:?}")),
            Received::Cancelled { compact_revision, .. } => {
                (self.through, self.last_event, self.stream) = (compact_revision - 1, compact_revision - 1, None);
            }
        }
        self.streams.last_mut().expect("a response follows a request").received.push((0, received));
        Ok(response.canceled)
    }

    /// Requests a progress notification.
    pub(super) fn ask_progress() -> pb::WatchRequest {
        pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) }
    }
}
