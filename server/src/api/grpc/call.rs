//! Runs one call: reads and checks the request, runs the handler, and sends the response.
//!
//! A handler is a plain async function from a request message to a response or a [`Status`], and knows nothing of
//! HTTP/2. [`Call`] has one method for each form of handler. The handler's first argument, `Ctx`, is the [`Session`],
//! or only the [`Server`] if the handler needs no user.
//!
//! The connection's task polls the frequent unary calls itself. The futures of these calls therefore must stay small,
//! and slow work, such as encoding a long response or reading a list, moves to a task of its own.

use crate::admission::pool::Charge;
use crate::api::grpc::frame::{self, Body, Messages};
use crate::api::grpc::limits::SHARED_TASK_BYTES_MAX;
use crate::api::grpc::metadata::{Kind, Metadata};
use crate::api::grpc::origin::Origin;
use crate::api::grpc::range_body::Reply;
use crate::api::grpc::response::{self, Failure, Interruption, Outflow, Pieces, Prepared, Responder};
use crate::api::grpc::server::Server;
use crate::api::grpc::session::Session;
use crate::api::grpc::slow_requests::{ResponseSummary, TimedRequest};
use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::windowed_range;
use crate::auth::Credentials;
use crate::limits::TROUBLED_REQUEST_TIME;
use crate::member::handle::{RangeReply, TxnReply};
use crate::telemetry::metrics::grpc::Method;
use crate::telemetry::troubles;
use crate::traffic::{Cost, Folders};
use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt};
use http::HeaderMap;
use mechi_core::auth::Caller;
use mechi_core::auth::access::{Accesses, Checked};
use mechi_core::command;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb::{RangeRequest, SnapshotRequest, TxnRequest, TxnResponse};
use prost::Message;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The key that health checks read. They take "permission denied" for a success, and are not a client's work.
const HEALTH_KEY: &str = "health";

/// A call whose request has not been read yet.
pub struct Call {
    server: Arc<Server>,
    headers: HeaderMap,
    body: Body,
    responder: Responder,
    origin: Arc<Origin>,
}

impl Call {
    /// Makes a call from the two sides of an HTTP/2 stream.
    pub fn new(server: Arc<Server>, headers: HeaderMap, body: Body, responder: Responder, origin: Arc<Origin>) -> Self {
        Self { server, headers, body, responder, origin }
    }

    /// Refuses the call without reading its request, and logs the refusal.
    pub fn refuse(self, status: &Status) {
        self.origin.log_refusal(status);
        self.responder.refuse(status);
    }

    /// Runs a method with one request and one response.
    pub async fn unary<Ctx, Req, Resp, H, F>(self, handler: H)
    where
        Ctx: From<Session>,
        Req: Message + Default + Accesses,
        Resp: Message + 'static,
        H: FnOnce(Ctx, Req) -> F,
        F: Future<Output = Result<Resp, Status>>,
    {
        let Some((session, request, mut call)) = self.begin_unary::<Req>().await else { return };

        let result = call.responder.wait_for(call.deadline, pin!(handler(session.into(), request))).await;
        call.finish(result);
    }

    /// Runs `KV.Txn`, with the handler `read` if the txn only reads. That is done as for [`Call::range`].
    pub async fn txn<W, R>(
        self,
        write: impl FnOnce(Session, TxnRequest) -> W,
        read: impl FnOnce(Session, TxnRequest) -> R,
    ) where
        W: Future<Output = Result<TxnResponse, Status>>,
        R: Future<Output = Result<Prepared<TxnReply>, Status>> + Send + 'static,
    {
        let Some((session, request, mut call)) = self.begin_unary::<TxnRequest>().await else { return };

        if !command::is_read_only(&request) {
            let result = call.responder.wait_for(call.deadline, pin!(write(session, request))).await;
            call.finish(result);
        } else if command::reads_list(&request) {
            tokio::spawn(call.finish_read(Box::pin(read(session, request))));
        } else {
            Box::pin(call.finish_read(Box::pin(read(session, request)))).await;
        }
    }

    /// Runs `KV.Range`. A single key is read in the current task, and a range of keys in a new task.
    pub async fn range<H, F>(self, handler: H)
    where
        H: FnOnce(Session, RangeRequest) -> F,
        F: Future<Output = Result<Prepared<RangeReply>, Status>> + Send + 'static,
    {
        let Some((session, request, mut call)) = self.begin_unary::<RangeRequest>().await else { return };
        call.is_health_check = request.key == HEALTH_KEY;

        if request.range_end.is_empty() {
            call.finish_read(pin!(handler(session, request))).await;
        } else {
            tokio::spawn(call.finish_read(handler(session, request)));
        }
    }

    /// Runs a method with one request and a stream of responses, which the handler returns in wire form.
    pub async fn server_stream<Ctx, Req, Resp, H, F>(self, handler: H)
    where
        Ctx: From<Session>,
        Req: Message + Default + Accesses,
        Resp: Into<Outflow>,
        H: FnOnce(Ctx, Req) -> F,
        F: Future<Output = Result<Resp, Status>>,
    {
        let check_and_handle = async |mut session: Session, mut messages: Messages| {
            let (request, _) = messages.only().await?;
            if Req::CHECKED != Checked::Never {
                session.caller = session.identify().await?;
            }
            session.server.member.check_arrival(&session.caller, &request)?;
            handler(session.into(), request).await
        };
        self.run_stream(Kind::ServerStream, check_and_handle).await;
    }

    /// Runs `Maintenance.Snapshot`: like [`Call::server_stream`], but it also accepts a backup-only token.
    pub async fn backup<H, F>(self, handler: H)
    where
        H: FnOnce(Arc<Server>, SnapshotRequest) -> F,
        F: Future<Output = Result<Pieces, Status>>,
    {
        let check_and_handle = async |session: Session, mut messages: Messages| {
            let (request, _) = messages.only::<SnapshotRequest>().await?;
            let caller = session.identify_for_backup().await?;
            session.server.member.check_arrival(&caller, &request)?;
            handler(session.server, request).await
        };
        self.run_stream(Kind::ServerStream, check_and_handle).await;
    }

    /// Runs a method with a stream each way. The handler must identify the user for each request that it reads.
    pub async fn bidi_stream<H, F>(self, handler: H)
    where
        H: FnOnce(Session, Messages) -> F,
        F: Future<Output = Result<Pieces, Status>>,
    {
        self.run_stream(Kind::BidiStream, handler).await;
    }

    /// Receives the request of a unary call. Returns the handler's two arguments, and the state that is needed to send
    /// the response.
    ///
    /// Returns `None` if the call is over, because it was refused or its client has canceled it.
    async fn begin_unary<Req: Message + Default + Accesses>(mut self) -> Option<(Session, Req, UnaryCall)> {
        let received = receive::<Req>(&self.server, &self.origin, self.headers, self.body, &mut self.responder).await;
        let Received { request, encoded, caller, credentials, deadline } = match received {
            Ok(received) => received,
            Err(failure) => {
                fail_on_arrival(&self.origin, self.responder, failure);
                return None;
            }
        };

        let session = Session {
            server: self.server.clone(),
            caller: caller.clone(),
            credentials,
            origin: self.origin.clone(),
            request_bytes: encoded.len(),
        };
        let timed_request = TimedRequest::begin(self.responder.method(), encoded, self.origin.address);
        let call = UnaryCall {
            server: self.server,
            origin: self.origin,
            deadline,
            responder: self.responder,
            timed_request,
            caller,
            folders: Folders::of(&request),
            is_health_check: false,
        };
        Some((session, request, call))
    }

    /// Checks the headers of a streaming call, runs its handler, and sends the stream that the handler returns.
    async fn run_stream<Resp, H, F>(self, kind: Kind, handler: H)
    where
        Resp: Into<Outflow>,
        H: FnOnce(Session, Messages) -> F,
        F: Future<Output = Result<Resp, Status>>,
    {
        let Self { server, headers, body, mut responder, origin } = self;
        let method = responder.method().cloned();
        if method.as_deref().is_some_and(Method::is_for_applications) {
            origin.note_use();
        }

        let connection = origin.clone();
        let start = async move {
            let metadata = Metadata::read(&headers, Instant::now).inspect_err(|status| origin.log_refusal(status))?;
            metadata.check(kind, &server.member)?;

            let messages = Messages::new(kind, &headers, body, server.options.message_bytes_max())
                .counted_by(method, origin.clone());
            let credentials = Some(origin.credentials(&headers));
            // Free the headers now: they may take megabytes, and a stream may live for days.
            drop(headers);

            let session = Session { server, caller: Caller::Anonymous, credentials, origin, request_bytes: 0 };
            let mut interruption: Interruption = Box::pin(wait_for_interruption(session.server.clone(), metadata));
            let outflow: Outflow = tokio::select! {
                biased;
                responses = handler(session, messages) => responses?.into(),
                status = &mut interruption => return Err(status),
            };
            Ok((outflow, interruption))
        };

        // No deadline is passed here, because `interruption` already resolves at the deadline.
        match responder.wait_for(None, pin!(start)).await {
            Ok((outflow, interruption)) => {
                // A new task sends the stream, so that the much larger future of this task is freed.
                tokio::spawn(responder.send_stream(outflow, Some(interruption)));
            }
            Err(failure) => fail_on_arrival(&connection, responder, failure),
        }
    }
}

/// Ends a call that has failed before its user was known.
fn fail_on_arrival(origin: &Origin, responder: Responder, failure: Failure) {
    if let (Some(method), Failure::Status(status)) = (responder.method(), &failure)
        && method.is_for_applications()
    {
        origin.note_failure(&Caller::Anonymous, &method.name(), status);
    }
    responder.fail(failure);
}

/// The request of a unary call, after it has passed the checks on arrival.
struct Received<Req> {
    request: Req,
    /// The request in wire form.
    encoded: Bytes,
    caller: Caller,
    credentials: Option<Arc<Credentials>>,
    deadline: Option<Instant>,
}

/// Reads the one message of a unary call, and then checks the headers and the user. That is grpc-go's order, so a
/// request with several faults gets the same error as from etcd.
async fn receive<Req: Message + Default + Accesses>(
    server: &Server,
    origin: &Arc<Origin>,
    headers: HeaderMap,
    body: Body,
    responder: &mut Responder,
) -> Result<Received<Req>, Failure> {
    let member = &server.member;
    let metadata = Metadata::read(&headers, Instant::now).inspect_err(|status| origin.log_refusal(status))?;
    let mut messages = Messages::new(Kind::Unary, &headers, body, server.options.message_bytes_max())
        .counted_by(responder.method().cloned(), origin.clone());
    let needs_user = Req::CHECKED != Checked::Never && member.enforces_permissions();
    let credentials = if needs_user { Some(origin.credentials(&headers)) } else { None };
    drop(headers);

    let (request, encoded) = responder.wait_for(metadata.deadline, pin!(messages.only::<Req>())).await?;
    metadata.check(Kind::Unary, member)?;

    let caller = match &credentials {
        Some(credentials) => {
            let mut identifying = pin!(member.identify(credentials).err_into::<Status>());
            match identifying.as_mut().now_or_never() {
                Some(identified) => identified?,
                // The token is unknown, but an entry that is not applied yet may grant it, so the member waits to catch
                // up. A reset or the deadline must be able to end that wait.
                None => Box::pin(responder.wait_for(metadata.deadline, identifying)).await?,
            }
        }
        None => Caller::Anonymous,
    };
    let caller = server.admit(origin.address, caller, Req::CHECKED)?;
    member.check_arrival(&caller, &request)?;

    Ok(Received { request, encoded, caller, credentials, deadline: metadata.deadline })
}

/// The state of a unary call while its handler runs. It records the call's statistics, and sends the response.
struct UnaryCall {
    server: Arc<Server>,
    origin: Arc<Origin>,
    deadline: Option<Instant>,
    responder: Responder,
    timed_request: TimedRequest,
    /// The user under whom the traffic statistics record the call.
    caller: Caller,
    /// The key prefixes under which the traffic statistics record the call.
    folders: Folders,
    is_health_check: bool,
}

impl UnaryCall {
    /// Records the handler's result in the metrics, the log of slow requests and the traffic statistics. Returns the
    /// size of the response.
    fn record<T>(&self, result: &Result<T, Failure>, summarize: impl FnOnce(&T) -> ResponseSummary) -> u64 {
        let (code, summary) = match result {
            Ok(response) => (Code::Ok, summarize(response)),
            Err(Failure::Status(status)) => (status.code(), ResponseSummary::default()),
            Err(Failure::Canceled) => (Code::Cancelled, ResponseSummary::default()),
        };
        let Some(method) = self.responder.method() else { return summary.bytes };

        let took = self.timed_request.elapsed();
        method.took(took, code as i32);
        if method.is_slow(took) || tracing::enabled!(tracing::Level::DEBUG) {
            self.timed_request.log(method, took, summary);
        }

        if method.is_for_applications() && !self.is_health_check {
            self.origin.note_use();
            if code != Code::Ok || took >= TROUBLED_REQUEST_TIME {
                self.note_trouble(method, result.as_ref().err(), took);
            }
        }

        // Lock and election calls (`/v3lockpb`, `/v3electionpb`) mostly wait for other clients, so their duration does
        // not count as load.
        let is_lock_or_election = method.path().starts_with("/v3");
        let micros = if is_lock_or_election { 0 } else { took.as_micros() as u64 };
        let cost = Cost { requests: 1, bytes: self.timed_request.bytes as u64 + summary.bytes, micros };
        self.server.member.traffic().record(&self.origin.traffic_address, &self.caller, &self.folders, cost);

        summary.bytes
    }

    #[cold]
    fn note_trouble(&self, method: &Method, failure: Option<&Failure>, took: Duration) {
        let call = match self.folders.path() {
            [] => method.name().to_owned(),
            folder => format!("{} in {}", method.name(), String::from_utf8_lossy(folder)),
        };

        if let Some(Failure::Status(status)) = failure {
            self.origin.note_failure(&self.caller, &call, status);
        }
        if took >= TROUBLED_REQUEST_TIME {
            let outcome = if failure.is_some() { "failed after" } else { "took" };
            self.origin.note_trouble(troubles::Kind::Slow, &self.caller, &format_args!("{call} {outcome} {took:.1?}"));
        }
    }

    /// Records the call, and sends its response. If that is slow to encode or must wait for room in the pool, a new
    /// task sends it.
    fn finish<Resp: Message + 'static>(self, result: Result<Resp, Failure>) {
        let bytes = self.record(&result, ResponseSummary::of_message) as usize;
        let response = match result {
            Ok(response) => response,
            Err(failure) => return self.responder.fail(failure),
        };

        match self.origin.outbox.try_charge(bytes) {
            Some(charge) if bytes <= SHARED_TASK_BYTES_MAX => self.encode_and_send(&response, charge),
            charge => {
                tokio::spawn(self.send_when_charged(response, bytes, charge));
            }
        }
    }

    /// Waits for a charge if there is none yet, and only then encodes the response. Until it is encoded, the response
    /// shares its values with the store, and so takes little memory while it waits.
    async fn send_when_charged(mut self, response: impl Message, bytes: usize, charge: Option<Charge>) {
        let outbox = self.origin.outbox.clone();
        let charged = match charge {
            Some(charge) => Ok(charge),
            None => self.responder.wait_for(self.deadline, pin!(outbox.charge(bytes).map(Ok))).await,
        };

        match charged {
            Ok(charge) => self.encode_and_send(&response, charge),
            Err(failure) => self.responder.fail(failure),
        }
    }

    fn encode_and_send(self, response: &impl Message, charge: Charge) {
        match frame::encode(response) {
            Ok(encoded) => self.responder.send_message(encoded, charge),
            Err(status) => self.responder.refuse(&status),
        }
    }

    /// Waits for the handler of a read, records the call, and sends the response.
    async fn finish_read<R: Reply>(mut self, work: impl Future<Output = Result<Prepared<R>, Status>>) {
        let result = self.responder.wait_for(self.deadline, pin!(work)).await;
        self.record(&result, |prepared| ResponseSummary::of_read(&prepared.response));

        match result {
            Ok(Prepared { response, charge }) => self.send_read(response, charge),
            Err(failure) => self.responder.fail(failure),
        }
    }

    /// Sends a reply: in one buffer if its key-values are in memory, and otherwise as the client reads.
    fn send_read(self, reply: impl Reply, charge: Option<Charge>) {
        let header = self.server.member.header(reply.revision());
        let outflow = match (reply.encode(header), charge) {
            (Err(status), _) => return self.responder.refuse(&status),
            (Ok(body), charge) if body.lists.is_empty() => {
                return self.responder.send_message(body.rest.into(), charge.unwrap_or_default());
            }
            (Ok(body), Some(charge)) => response::charged(body.into_pieces(), charge).into(),
            // The pool had no room, so read only as much at a time as the client's flow-control window accepts.
            (Ok(body), None) => windowed_range::message(body, self.origin.outbox.clone()),
        };
        tokio::spawn(self.responder.send_stream(outflow, None));
    }
}

/// Waits until a stream must end, whatever its handler does, and returns the status that ends it.
async fn wait_for_interruption(server: Arc<Server>, metadata: Metadata) -> Status {
    let deadline = async {
        match metadata.deadline {
            Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
            None => std::future::pending().await,
        }
    };

    tokio::select! {
        biased;
        () = server.member.stopping() => Error::Stopped.into(),
        () = server.member.leaderless(), if metadata.requires_leader => Error::NoLeader.into(),
        () = deadline => Status::deadline(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::kv;

    fn future_bytes<F>(_: impl FnOnce(Call) -> F) -> usize {
        size_of::<F>()
    }

    /// A call's future is moved and allocated for each call: when it had grown to many kilobytes, a quarter of a put's
    /// time went into that.
    #[test]
    fn the_futures_of_frequent_calls_are_small() {
        let put = future_bytes(|call| call.unary(kv::put));
        let range = future_bytes(|call| call.range(kv::range));
        let txn = future_bytes(|call| call.txn(kv::txn, kv::read_txn));
        println!("bytes of a call: put {put}, range {range}, txn {txn}");
        assert!(put.max(range).max(txn) <= 4 * 1024, "put {put}, range {range}, txn {txn}");
    }
}
