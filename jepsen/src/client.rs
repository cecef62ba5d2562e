//! A client that sends each request once, with a short timeout, and records it.
//!
//! It never retries. Jepsen's analysis of jetcd shows why: a client that repeats writes by itself causes lost updates
//! and dirty reads. This client records a failed request's outcome as unknown unless it is certain that the request had
//! no effect.

use crate::recorder::{Completion, Level, Recorder};
use anyhow::{Context, Result};
use mechi_checker::history::Kind;
use mechi_checker::history::store::{Request, Response};
use mechi_checker::history::value::Value;
use mechi_harness::cluster::Address;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// How long a request may take. etcd's robustness tests use the same time.
pub const TIMEOUT: Duration = Duration::from_millis(200);

/// After this many timeouts in a row, the client connects again. Over a cut link, a connection may never end by itself.
const TIMEOUTS_BEFORE_RECONNECT: u32 = 5;

/// The thread numbers that identify clients in a history. Clients that run at the same time need different numbers.
pub(crate) mod threads {
    use std::ops::Range;

    /// The workload's clients that use one member each.
    pub(crate) const PINNED: Range<u64> = 0..6;
    /// The workload's clients that use all members.
    pub(crate) const UNPINNED: Range<u64> = 6..8;
    pub(crate) const COMPACTOR: u64 = 8;
    /// The clients of the final reads, one for each member.
    pub(crate) const FIRST_FINAL_READER: u64 = 9;
    /// The informers of the workload `kube`, one for each member.
    pub(crate) const FIRST_INFORMER: u64 = 18;
    pub(crate) const BALLAST_BURST: u64 = 28;
    pub(crate) const BALLAST_STEADY: u64 = 29;
    pub(crate) const ADMIN: u64 = 30;
}

/// The result of a request or an operation.
pub type Outcome<T> = Result<T, Failure>;

/// Why a request or an operation did not succeed. The terms are Jepsen's.
#[derive(Clone, Debug)]
pub enum Failure {
    /// It had no effect, and never will.
    Definite(String),
    /// It may take effect at any time, or never.
    Indefinite(String),
}

impl Failure {
    /// The failure for a response that the client cannot interpret.
    pub(crate) fn unexpected_response() -> Self {
        Self::Indefinite("an answer of another kind".into())
    }

    /// The text of the error.
    pub fn reason(&self) -> &str {
        match self {
            Self::Definite(reason) | Self::Indefinite(reason) => reason,
        }
    }

    /// Whether this is a definite failure whose text contains `text`.
    pub(crate) fn is_refusal_with(&self, text: &str) -> bool {
        matches!(self, Self::Definite(reason) if reason.contains(text))
    }

    /// How a history records this failure.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Definite(_) => Kind::Fail,
            Self::Indefinite(_) => Kind::Info,
        }
    }

    /// Converts the failure into a definite one, for a request whose effect does not matter, such as a read.
    pub(crate) fn into_definite(self) -> Self {
        let (Self::Definite(reason) | Self::Indefinite(reason)) = self;
        Self::Definite(reason)
    }

    fn from_status(status: &Status) -> Self {
        let reason = format!("{:?}: {}", status.code(), status.message());
        let is_refused = matches!(
            status.code(),
            Code::InvalidArgument
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::NotFound
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::Unimplemented
                | Code::ResourceExhausted
        );
        if is_refused || was_not_sent(status) { Self::Definite(reason) } else { Self::Indefinite(reason) }
    }
}

/// Whether there was no connection, so that the request cannot have been sent.
fn was_not_sent(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |&cause| cause.source());
    status.message().starts_with("Service was not ready") || causes.any(|cause| cause.is::<tonic::ConnectError>())
}

/// The client of one thread.
pub struct Client {
    thread: u64,
    recorder: Arc<Recorder>,
    rng: Rng,
    timeout: Duration,
    /// One connection for each member.
    connections: Vec<Connection>,
    /// The member that gets all requests. If this is `None`, each request goes to a random member.
    pinned_member: Option<usize>,
    /// The member that got the last request.
    last_member: usize,
}

impl Client {
    /// Creates a client that talks to `pinned_member`, or to all members if that is `None`. It connects lazily.
    ///
    /// `thread` is its number in the histories, which no other client may have.
    pub fn new(
        thread: u64,
        members: &[Address],
        pinned_member: Option<usize>,
        recorder: &Arc<Recorder>,
        seed: u64,
    ) -> Result<Self> {
        Ok(Self {
            thread,
            recorder: recorder.clone(),
            rng: Rng::new(seed),
            timeout: TIMEOUT,
            connections: members.iter().map(Connection::new).collect::<Result<_>>()?,
            pinned_member,
            last_member: pinned_member.unwrap_or(0),
        })
    }

    /// Overrides the request timeout.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// The client's random number generator.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// The recorder of its requests.
    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    /// The thread number that identifies this client in the histories.
    pub fn thread(&self) -> u64 {
        self.thread
    }

    /// Records the start of an operation, which may take several requests.
    pub fn begin(&self, value: Value) {
        self.recorder.invoke(Level::Operation, self.thread, value, None);
    }

    /// Records that the operation has succeeded.
    pub fn succeed(&self, value: Value, revision: Option<i64>) {
        self.complete(Completion { revision, ..Completion::new(Kind::Ok, value) });
    }

    /// Records that the operation has not succeeded.
    pub fn fail(&self, value: Value, failure: &Failure) {
        self.complete(Completion::with_error(failure.kind(), value, failure.reason()));
    }

    fn complete(&self, completion: Completion) {
        let node = Some(self.connections[self.last_member].member_name.clone());
        self.recorder.complete(Level::Operation, self.thread, Completion { node, ..completion });
    }

    /// Sends one request, once, and records it with its outcome.
    pub async fn send(&mut self, mut request: Request) -> Outcome<Response> {
        if let Request::Compaction(compaction) = &mut request {
            compaction.revision = self.recorder.watchers.limit_compaction(compaction.revision);
        }

        self.last_member = match self.pinned_member {
            Some(member) => member,
            None => self.rng.below(self.connections.len() as u64) as usize,
        };
        let connection = &mut self.connections[self.last_member];

        self.recorder.invoke(
            Level::Request,
            self.thread,
            Value::Request(request.clone()),
            Some(&connection.member_name),
        );
        let mut outcome = connection.send(request.clone(), self.timeout).await;
        if request.is_read() {
            outcome = outcome.map_err(Failure::into_definite);
        }

        self.record_outcome(request, &outcome);
        outcome
    }

    fn record_outcome(&self, request: Request, outcome: &Outcome<Response>) {
        let completion = match outcome {
            Ok(response) => {
                self.recorder.watchers.observe_revision(response.revision());
                Completion {
                    revision: response.header().map(|header| header.revision),
                    raft_term: response.header().map(|header| header.raft_term),
                    ..Completion::new(Kind::Ok, Value::Response(response.clone()))
                }
            }
            Err(failure) => Completion::with_error(failure.kind(), Value::Request(request), failure.reason()),
        };
        self.recorder.complete(Level::Request, self.thread, completion);
    }

    /// Sends a range request.
    pub async fn range(&mut self, request: pb::RangeRequest) -> Outcome<pb::RangeResponse> {
        match self.send(Request::Range(request)).await? {
            Response::Range(response) => Ok(response),
            _ => Err(Failure::unexpected_response()),
        }
    }

    /// Sends a put.
    pub async fn put(&mut self, request: pb::PutRequest) -> Outcome<pb::PutResponse> {
        match self.send(Request::Put(request)).await? {
            Response::Put(response) => Ok(response),
            _ => Err(Failure::unexpected_response()),
        }
    }

    /// Sends a transaction.
    pub async fn txn(
        &mut self,
        compare: Vec<pb::Compare>,
        success: Vec<pb::RequestOp>,
        failure: Vec<pb::RequestOp>,
    ) -> Outcome<pb::TxnResponse> {
        match self.send(Request::Txn(pb::TxnRequest { compare, success, failure })).await? {
            Response::Txn(response) => Ok(response),
            _ => Err(Failure::unexpected_response()),
        }
    }

    /// Compacts the history.
    pub async fn compact(&mut self, revision: i64, physical: bool) -> Outcome<()> {
        self.send(Request::Compaction(pb::CompactionRequest { revision, physical })).await?;
        Ok(())
    }

    /// Grants a lease. With the id 0, the server chooses one.
    pub async fn grant(&mut self, id: i64, ttl: i64) -> Outcome<pb::LeaseGrantResponse> {
        match self.send(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).await? {
            Response::LeaseGrant(response) => Ok(response),
            _ => Err(Failure::unexpected_response()),
        }
    }

    /// Revokes a lease.
    pub async fn revoke(&mut self, id: i64) -> Outcome<()> {
        self.send(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).await?;
        Ok(())
    }
}

/// A client's connection to one member.
struct Connection {
    member_name: String,
    endpoint: Endpoint,
    channel: Channel,
    timeouts_in_a_row: u32,
}

impl Connection {
    fn new(member: &Address) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{}", member.endpoint))
            .with_context(|| format!("{} is not an address", member.endpoint))?
            .connect_timeout(TIMEOUT);
        let channel = endpoint.connect_lazy();
        Ok(Self { member_name: member.name.clone(), endpoint, channel, timeouts_in_a_row: 0 })
    }

    async fn send(&mut self, request: Request, timeout: Duration) -> Outcome<Response> {
        let Ok(result) = tokio::time::timeout(timeout, call(self.channel.clone(), request)).await else {
            self.count_timeout();
            return Err(Failure::Indefinite(format!("no answer in {} ms", timeout.as_millis())));
        };

        match &result {
            Err(status) if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) => self.count_timeout(),
            _ => self.timeouts_in_a_row = 0,
        }
        result.map_err(|status| Failure::from_status(&status))
    }

    fn count_timeout(&mut self) {
        self.timeouts_in_a_row += 1;
        if self.timeouts_in_a_row >= TIMEOUTS_BEFORE_RECONNECT {
            self.channel = self.endpoint.connect_lazy();
            self.timeouts_in_a_row = 0;
        }
    }
}

/// Makes the gRPC call for a request.
async fn call(channel: Channel, request: Request) -> Result<Response, Status> {
    let mut kv =
        KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX).max_encoding_message_size(usize::MAX);
    let mut leases = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);

    Ok(match request {
        Request::Range(range) => Response::Range(kv.range(range).await?.into_inner()),
        Request::Put(put) => Response::Put(kv.put(put).await?.into_inner()),
        Request::DeleteRange(delete) => Response::DeleteRange(kv.delete_range(delete).await?.into_inner()),
        Request::Txn(txn) => Response::Txn(kv.txn(txn).await?.into_inner()),
        Request::Compaction(compaction) => Response::Compaction(kv.compact(compaction).await?.into_inner()),
        Request::LeaseGrant(grant) => Response::LeaseGrant(leases.lease_grant(grant).await?.into_inner()),
        Request::LeaseRevoke(revoke) => Response::LeaseRevoke(leases.lease_revoke(revoke).await?.into_inner()),
        Request::LeaseTimeToLive(query) => {
            Response::LeaseTimeToLive(leases.lease_time_to_live(query).await?.into_inner())
        }
        Request::LeaseKeepAlive(renewal) => Response::LeaseKeepAlive(keep_alive(leases, renewal).await?),
    })
}

/// Renews a lease once, on a stream of its own.
async fn keep_alive(
    mut leases: LeaseClient<Channel>,
    request: pb::LeaseKeepAliveRequest,
) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let (tx, rx) = tokio::sync::mpsc::channel(1);
    tx.try_send(request).expect("a new channel has room");

    let mut responses = leases.lease_keep_alive(ReceiverStream::new(rx)).await?.into_inner();
    let response = responses.message().await?;
    // Closing the stream before the response would cancel the request.
    drop(tx);

    response.ok_or_else(|| Status::unavailable("the stream ended"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certain_refusals_are_failures() {
        let kind = |code, text: &str| Failure::from_status(&Status::new(code, text)).kind();
        for code in [Code::InvalidArgument, Code::FailedPrecondition, Code::OutOfRange, Code::NotFound] {
            assert_eq!(kind(code, "etcdserver: no"), Kind::Fail);
        }
        assert_eq!(kind(Code::ResourceExhausted, "etcdserver: too many requests"), Kind::Fail);
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown, Code::Internal] {
            assert_eq!(kind(code, "etcdserver: request timed out"), Kind::Info, "{code:?}");
        }
    }

    #[tokio::test]
    async fn a_refused_connection_is_a_failure() {
        let home = tempfile::tempdir().expect("a folder");
        let recorder = Recorder::create(home.path()).expect("begins");
        let port = mechi_harness::port::Port::keep();
        let members = [Address { name: "m1".into(), endpoint: format!("127.0.0.1:{port}") }];
        let mut client = Client::new(0, &members, Some(0), &recorder, 1).expect("an address");
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let outcome = client.put(put).await;
        assert!(matches!(outcome, Err(Failure::Definite(_))), "{outcome:?}");
    }
}
