//! A watcher: one watch stream over one connection, with every response recorded.

use crate::limits::SECONDS_MAX;
use crate::recorder::Recorder;
use bytes::Bytes;
use mechi_checker::watch::{Received, Request, Stream};
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

/// How long a connection may take.
const CONNECT_MAX: Duration = Duration::from_secs(1);

/// Between two progress requests once clients have stopped writing.
const FINAL_PROGRESS: Duration = Duration::from_millis(300);

/// Between two watches of a witness.
const RECONNECT: Duration = Duration::from_millis(100);

/// The watchers of a run.
#[derive(Default)]
pub struct Watchers {
    tasks: Mutex<Vec<JoinHandle<()>>>,
    stopped: AtomicBool,
    next: AtomicU64,
    /// The newest revision in any response to a client or a watcher.
    newest: AtomicI64,
    /// Responses with events.
    deliveries: AtomicU64,
    /// The newest revision that a witness has seen; 0 without witnesses.
    witnessed: AtomicI64,
    /// The open streams with the revision that each has reached.
    open: Mutex<Vec<(u64, Arc<AtomicI64>)>>,
}

impl Watchers {
    /// Keeps a watcher running until [`Watchers::stop`].
    pub(crate) fn keep(&self, task: JoinHandle<()>) {
        self.tasks.lock().expect("no panic while locked").push(task);
    }

    /// Whether no new watches are wanted; open ones continue.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Starts no new watches from now on.
    pub(crate) fn settle(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Ends all watchers.
    pub(crate) fn stop(&self) {
        self.settle();
        self.tasks.lock().expect("no panic while locked").drain(..).for_each(|task| task.abort());
    }

    /// Whether every open stream has reached `revision`.
    pub(crate) fn are_through(&self, revision: i64) -> bool {
        let open = self.open.lock().expect("no panic while locked");
        open.iter().all(|(_, through)| through.load(Ordering::Relaxed) >= revision)
    }

    /// The number of responses with events so far.
    pub(crate) fn deliveries(&self) -> u64 {
        self.deliveries.load(Ordering::Relaxed)
    }

    /// Lowers the revision of a compaction, so that it removes nothing that every witness still lacks.
    pub(crate) fn compactable(&self, revision: i64) -> i64 {
        match self.witnessed.load(Ordering::Relaxed) {
            0 => revision,
            witnessed => revision.min(witnessed),
        }
    }

    /// Notes the revision of a response.
    pub(crate) fn heard(&self, revision: i64) {
        self.newest.fetch_max(revision, Ordering::Relaxed);
    }

    /// The newest revision in any response so far.
    pub(crate) fn newest(&self) -> i64 {
        self.newest.load(Ordering::Relaxed)
    }
}

/// When and how a watcher ends its watch.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The end; a run's last watches continue instead.
    pub until: Instant,
    /// Between two progress requests.
    pub progress_every: Option<Duration>,
    /// Whether it cancels the watch before it closes the stream.
    pub cancels: bool,
}

/// How a watch ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The last revision that it has reached.
    pub through: i64,
    /// The compact revision, if the server ended it because of a compaction.
    pub compacted: Option<i64>,
    /// Whether the connection failed.
    pub broken: bool,
}

/// Watches until the plan or the server ends it, and records all responses. After `Watchers::settle`, it continues until it
/// is aborted.
pub async fn watch(recorder: &Arc<Recorder>, member: &Address, request: Request, plan: Plan) -> Ended {
    let watchers = &recorder.watchers;
    let id = watchers.next.fetch_add(1, Ordering::Relaxed);
    let mut ended = Ended { through: (request.start_revision - 1).max(0), compacted: None, broken: false };
    let Some(client) = connect(member).await else {
        return Ended { broken: true, ..ended };
    };
    let request = Request { asked_ns: recorder.now_ns(), ..request };
    let stream = Stream { id, node: member.name.clone(), request, received: vec![], closed_ns: None };
    recorder.stream(&stream);
    let through = Arc::new(AtomicI64::new(0));
    watchers.open.lock().expect("no panic while locked").push((id, through.clone()));
    let mut open = Open { recorder, id, request: &stream.request, plan, through, watch_id: 0 };
    open.run(client, &mut ended).await;
    watchers.open.lock().expect("no panic while locked").retain(|(other, _)| *other != id);
    ended
}

/// The request for all changes from `start_revision` on, each revision in one response.
pub(crate) fn everything(start_revision: i64) -> Request {
    Request { key: "\0".into(), range_end: "\0".into(), start_revision, ..Request::default() }
}

/// Whether [`everything`] has made this request.
pub(crate) fn is_of_everything(request: &Request) -> bool {
    *request == Request { asked_ns: request.asked_ns, ..everything(request.start_revision) }
}

/// Starts a witness of each member: it watches all keys for the whole run, and resumes after each failure.
pub fn witnesses(recorder: &Arc<Recorder>, members: &[Address]) {
    recorder.watchers.witnessed.fetch_max(1, Ordering::Relaxed);
    for member in members {
        let (own, member) = (recorder.clone(), member.clone());
        recorder.watchers.keep(tokio::spawn(async move {
            let until = Instant::now() + Duration::from_secs(SECONDS_MAX);
            let mut next = 1;
            while !own.watchers.is_stopped() {
                let plan = Plan { until, progress_every: None, cancels: false };
                let ended = watch(&own, &member, everything(next), plan).await;
                next = ended.compacted.unwrap_or(ended.through + 1).max(next);
                tokio::time::sleep(RECONNECT).await;
            }
        }));
    }
}

async fn connect(member: &Address) -> Option<WatchClient<tonic::transport::Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.endpoint)).ok()?.connect_timeout(CONNECT_MAX);
    let channel = tokio::time::timeout(CONNECT_MAX, endpoint.connect()).await.ok()?.ok()?;
    Some(WatchClient::new(channel).max_decoding_message_size(usize::MAX))
}

/// An open watch.
struct Open<'a> {
    recorder: &'a Arc<Recorder>,
    id: u64,
    request: &'a Request,
    plan: Plan,
    through: Arc<AtomicI64>,
    /// Its id from the server, for a cancel request.
    watch_id: i64,
}

impl Open<'_> {
    async fn run(&mut self, mut client: WatchClient<tonic::transport::Channel>, ended: &mut Ended) {
        let (tx, rx) = mpsc::channel(16);
        let ask = |request| tx.try_send(pb::WatchRequest { request_union: Some(request) });
        if ask(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            progress_notify: true,
            ..self.request.to_message()
        }))
        .is_err()
        {
            return;
        }
        // The response's headers may come only with the first message, so that this needs a limit, too.
        let opened = tokio::time::timeout_at(self.plan.until, client.watch(ReceiverStream::new(rx))).await;
        let Ok(Ok(answers)) = opened else {
            ended.broken = true;
            return self.recorder.closed(self.id);
        };
        let mut answers = answers.into_inner();
        let every = self.plan.progress_every.unwrap_or(FINAL_PROGRESS);
        let mut tick = tokio::time::interval_at(Instant::now() + every, every);
        let mut is_cancelled = false;
        loop {
            tokio::select! {
                biased;
                message = answers.message() => match message {
                    Ok(Some(response)) => {
                        if self.receive(&response, ended) {
                            return;
                        }
                    }
                    Ok(None) | Err(_) => {
                        ended.broken = true;
                        return self.recorder.closed(self.id);
                    }
                },
                _ = tick.tick() => {
                    // At the end of a run, all watchers ask for progress.
                    if self.plan.progress_every.is_some() || self.recorder.watchers.is_stopped() {
                        let _ = ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                    }
                }
                () = tokio::time::sleep_until(self.plan.until) => {
                    if is_cancelled || (!self.plan.cancels && !self.recorder.watchers.is_stopped()) {
                        return self.recorder.closed(self.id);
                    }
                    self.plan.until += Duration::from_secs(2);
                    if !self.recorder.watchers.is_stopped() {
                        // The response to the cancel request is still read.
                        is_cancelled = true;
                        let _ = ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: self.watch_id }));
                    }
                }
            }
        }
    }

    /// Records one response; returns whether it is the last.
    fn receive(&mut self, response: &pb::WatchResponse, ended: &mut Ended) -> bool {
        let watchers = &self.recorder.watchers;
        let received = Received::from(response);
        let revision = received.revision();
        watchers.heard(revision);
        self.recorder.received(self.id, &received);
        match &received {
            Received::Created { .. } => {
                self.watch_id = response.watch_id;
                if self.request.start_revision <= 0 {
                    ended.through = ended.through.max(revision);
                }
            }
            Received::Events { events, fragment, .. } => {
                let last = events.last().map_or(0, |event| event.kv.mod_revision);
                // The last revision is incomplete.
                ended.through = ended.through.max(if *fragment { last - 1 } else { last });
                watchers.deliveries.fetch_add(1, Ordering::Relaxed);
                if is_of_everything(self.request) {
                    watchers.witnessed.fetch_max(ended.through, Ordering::Relaxed);
                }
            }
            Received::Progress { .. } => ended.through = ended.through.max(revision),
            Received::Cancelled { compact_revision, .. } => {
                ended.compacted = (*compact_revision > 0).then_some(*compact_revision);
            }
        }
        self.through.store(ended.through, Ordering::Relaxed);
        matches!(received, Received::Cancelled { .. })
    }
}

/// The end of the range of all keys that begin with `prefix`.
pub fn prefix_end(prefix: &str) -> Bytes {
    mechi_client::prefix_end(prefix.as_bytes())
}
