//! Runs one watch over a connection of its own, and records every response.
//!
//! A watch ends when its [`Plan`] says so, when the server cancels it, or when its connection fails. At the end of a
//! run, the watchers are *drained*: an open watch ignores its plan's deadline, and requests progress notifications
//! until the run is over. The checker can then require that it has received every event.

use crate::limits::SECONDS_MAX;
use crate::recorder::Recorder;
use mechi_checker::model::EMPTY_REVISION;
use mechi_checker::watch::{Received, Request, Stream};
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a watcher tries again after a failure.
pub(crate) const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// The interval of progress requests during draining, for watchers whose plan has no interval.
const DRAINING_PROGRESS_INTERVAL: Duration = Duration::from_millis(300);

/// How long a watcher waits for the response to its cancel request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// What a watcher does with its watch.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// When to end the watch.
    pub until: Instant,
    /// The time between two progress requests, if it sends any.
    pub progress_interval: Option<Duration>,
    /// Whether it cancels the watch before it closes the stream.
    pub cancels: bool,
}

/// How a watch ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The watcher has all events up to this revision.
    pub position: i64,
    /// The compact revision, if the server ended the watch because of a compaction.
    pub compact_revision: Option<i64>,
    /// Whether the connection failed.
    pub is_disconnected: bool,
}

/// Watches until the plan or the server ends the watch, and records all responses.
pub async fn watch(recorder: &Recorder, member: &Address, request: Request, plan: Plan) -> Ended {
    let id = recorder.watchers.next_stream_id();
    let position = (request.start_revision - 1).max(0);
    let Some(client) = connect(member).await else {
        return Ended { position, compact_revision: None, is_disconnected: true };
    };

    let request = Request { asked_ns: recorder.now_ns(), ..request };
    let stream = Stream { id, node: member.name.clone(), request, received: vec![], closed_ns: None };
    recorder.watch_requested(&stream);
    // Until its first response, the stream must not count as caught up.
    recorder.watchers.set_position(id, 0);

    let (requests, rx) = mpsc::channel(16);
    let mut watch = Watch { recorder, stream, plan, requests, watch_id: 0, position, has_sent_cancel: false };
    let stop = match watch.open(client, rx).await {
        Some(responses) => watch.run(responses).await,
        None => Stop::Disconnected,
    };

    let mut ended =
        Ended { position: watch.position, compact_revision: None, is_disconnected: stop == Stop::Disconnected };
    match stop {
        Stop::Compacted { compact_revision } => ended.compact_revision = Some(compact_revision),
        Stop::Cancelled => {}
        Stop::Closed | Stop::Disconnected => recorder.watch_closed(id),
    }
    recorder.watchers.remove_stream(id);
    ended
}

async fn connect(member: &Address) -> Option<WatchClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.endpoint)).ok()?.connect_timeout(CONNECT_TIMEOUT);
    let channel = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect()).await.ok()?.ok()?;
    Some(WatchClient::new(channel).max_decoding_message_size(usize::MAX))
}

/// Why a watch is over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// The server cancelled it because of a compaction.
    Compacted {
        compact_revision: i64,
    },
    /// The server cancelled it for another reason, or confirmed the watcher's cancel request.
    Cancelled,
    /// The watcher closed the stream.
    Closed,
    Disconnected,
}

/// One watch while it runs.
struct Watch<'a> {
    recorder: &'a Recorder,
    stream: Stream,
    plan: Plan,
    requests: mpsc::Sender<pb::WatchRequest>,
    /// The id that the server has given the watch.
    watch_id: i64,
    position: i64,
    has_sent_cancel: bool,
}

impl Watch<'_> {
    /// Opens the gRPC stream with the request that creates the watch.
    async fn open(
        &self,
        mut client: WatchClient<Channel>,
        requests: mpsc::Receiver<pb::WatchRequest>,
    ) -> Option<Streaming<pb::WatchResponse>> {
        let create = pb::WatchCreateRequest { progress_notify: true, ..self.stream.request.to_message() };
        self.send(RequestUnion::CreateRequest(create));

        // The response's headers may come only with its first message, so this needs a deadline, too.
        let call = client.watch(ReceiverStream::new(requests));
        let response = tokio::time::timeout_at(self.plan.until, call).await.ok()?.ok()?;
        Some(response.into_inner())
    }

    async fn run(&mut self, mut responses: Streaming<pb::WatchResponse>) -> Stop {
        let interval = self.plan.progress_interval.unwrap_or(DRAINING_PROGRESS_INTERVAL);
        let mut progress_timer = tokio::time::interval_at(Instant::now() + interval, interval);

        loop {
            let flow = tokio::select! {
                biased;
                message = responses.message() => match message {
                    Ok(Some(response)) => self.on_response(&response),
                    Ok(None) | Err(_) => ControlFlow::Break(Stop::Disconnected),
                },
                _ = progress_timer.tick() => self.on_progress_timer(),
                () = tokio::time::sleep_until(self.plan.until) => self.on_deadline(),
            };
            if let ControlFlow::Break(stop) = flow {
                return stop;
            }
        }
    }

    fn on_response(&mut self, response: &pb::WatchResponse) -> ControlFlow<Stop> {
        let watchers = &self.recorder.watchers;
        let received = Received::from(response);
        watchers.observe_revision(received.revision());
        self.recorder.watch_received(self.stream.id, &received);

        match received {
            Received::Created { revision } => {
                self.watch_id = response.watch_id;
                let is_from_now = self.stream.request.start_revision <= 0;
                if is_from_now {
                    self.position = self.position.max(revision);
                }
            }
            Received::Events { events, fragment, .. } => {
                let last_revision = events.last().map_or(0, |event| event.kv.mod_revision);
                let last_complete_revision = if fragment { last_revision - 1 } else { last_revision };
                self.position = self.position.max(last_complete_revision);

                watchers.count_delivery();
                if is_witness(&self.stream.request) {
                    watchers.witness_revision(self.position);
                }
            }
            Received::Progress { revision } => self.position = self.position.max(revision),
            Received::Cancelled { compact_revision, .. } => {
                let stop = if compact_revision > 0 { Stop::Compacted { compact_revision } } else { Stop::Cancelled };
                return ControlFlow::Break(stop);
            }
        }

        watchers.set_position(self.stream.id, self.position);
        ControlFlow::Continue(())
    }

    fn on_progress_timer(&self) -> ControlFlow<Stop> {
        if self.plan.progress_interval.is_some() || self.recorder.watchers.is_draining() {
            self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
        ControlFlow::Continue(())
    }

    fn on_deadline(&mut self) -> ControlFlow<Stop> {
        if self.has_sent_cancel {
            return ControlFlow::Break(Stop::Closed);
        }

        if !self.recorder.watchers.is_draining() {
            if !self.plan.cancels {
                return ControlFlow::Break(Stop::Closed);
            }
            self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: self.watch_id }));
            self.has_sent_cancel = true;
        }

        // The watch stays open for the response to its cancel request, or for the rest of the run.
        self.plan.until += CANCEL_TIMEOUT;
        ControlFlow::Continue(())
    }

    /// Queues a request. If the queue is full, the connection is stalled, and the request is dropped.
    fn send(&self, request: RequestUnion) {
        let _ = self.requests.try_send(pb::WatchRequest { request_union: Some(request) });
    }
}

/// Starts a *witness* at each member: a watcher of all keys, which resumes after each failure.
///
/// Where checkpoints have trimmed the members' WALs, the witnesses' events show what each revision changed.
pub fn start_witnesses(recorder: &Arc<Recorder>, members: &[Address]) {
    recorder.watchers.witness_revision(EMPTY_REVISION);
    for member in members {
        recorder.watchers.spawn(run_witness(recorder.clone(), member.clone()));
    }
}

async fn run_witness(recorder: Arc<Recorder>, member: Address) {
    let until = Instant::now() + Duration::from_secs(SECONDS_MAX);
    let plan = Plan { until, progress_interval: None, cancels: false };

    let mut next_revision = EMPTY_REVISION;
    while !recorder.watchers.is_draining() {
        let ended = watch(&recorder, &member, witness_request(next_revision), plan).await;
        next_revision = ended.compact_revision.unwrap_or(ended.position + 1).max(next_revision);
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

/// The request for all changes from `start_revision` on, each revision in one response.
pub(crate) fn witness_request(start_revision: i64) -> Request {
    Request { key: "\0".into(), range_end: "\0".into(), start_revision, ..Request::default() }
}

/// Whether this is the request of a witness.
pub(crate) fn is_witness(request: &Request) -> bool {
    *request == Request { asked_ns: request.asked_ns, ..witness_request(request.start_revision) }
}
