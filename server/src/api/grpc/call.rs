//! Runs one call: reads the request, calls the handler, sends the answer.
//!
//! Handlers are plain async functions from a request message to an answer message or a [`Status`]; they know neither
//! HTTP nor this file, so that a hot method can be given another transport.

use crate::api::grpc::answer::{self, Answer, Ended, Pieces};
use crate::api::grpc::frame::{self, Body, Messages};
use crate::api::grpc::limits::SHARED_TASK_BYTES_MAX;
use crate::api::grpc::metadata::{Kind, Metadata};
use crate::api::grpc::origin::Origin;
use crate::api::grpc::range_body::{self, Piece};
use crate::api::grpc::slow::{Answered, Watched};
use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::{Server, Session};
use crate::member::handle::RangeReply;
use crate::traffic::{Cost, Folders};
use crate::unsent::Charge;
use futures_util::{FutureExt, TryFutureExt};
use http::HeaderMap;
use mechi_core::auth::Caller;
use mechi_core::auth::access::{Accesses, Checked};
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb::{RangeRequest, SnapshotRequest};
use prost::Message;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

/// A call whose method is known, not yet read.
pub struct Call {
    server: Arc<Server>,
    headers: HeaderMap,
    body: Body,
    answer: Answer,
    origin: Arc<Origin>,
}

impl Call {
    /// Takes the request of a known method.
    pub fn new(server: Arc<Server>, headers: HeaderMap, body: Body, answer: Answer, origin: Arc<Origin>) -> Self {
        Self { server, headers, body, answer, origin }
    }

    /// Ends the call before it is read.
    pub fn refuse(self, status: &Status) {
        self.answer.refuse(status);
    }

    /// Runs a method with one message each way.
    pub fn unary<S, Q, A, H, F>(self, handler: H) -> impl Future<Output = ()>
    where
        S: From<Session>,
        Q: Message + Default + Accesses,
        A: Message + 'static,
        H: FnOnce(S, Q) -> F,
        F: Future<Output = Result<A, Status>>,
    {
        self.charged(|session: S, request| handler(session, request).map_ok(|answer| (answer, None)))
    }

    /// Like [`Call::unary`], for a handler that may have charged its answer to the outbox already.
    pub async fn charged<S, Q, A, H, F>(self, handler: H)
    where
        S: From<Session>,
        Q: Message + Default + Accesses,
        A: Message + 'static,
        H: FnOnce(S, Q) -> F,
        F: Future<Output = Result<(A, Option<Charge>), Status>>,
    {
        let Some((session, request, mut asked)) = self.read().await else { return };
        let work = pin!(handler(session.into(), request));
        let done = asked.answer.unless_over(asked.deadline, work).await;
        let bytes = asked.note(done.as_ref(), |(answer, _)| Answered::message(answer)) as usize;
        match done {
            None => {}
            Some(Err(status)) => asked.answer.refuse(&status),
            Some(Ok((answer, charge))) => match charge.or_else(|| asked.origin.outbox.try_charge(bytes)) {
                Some(charge) if bytes <= SHARED_TASK_BYTES_MAX => asked.message(&answer, charge),
                // Encoding a long message is slow, so it gets its own task.
                charge => drop(tokio::spawn(asked.message_with_room(answer, bytes, charge))),
            },
        }
    }

    /// Runs `KV.Range`. One key is answered by the task that runs this, more by a task of their own.
    pub async fn range<H, F>(self, handler: H)
    where
        H: FnOnce(Session, RangeRequest) -> F,
        F: Future<Output = Result<(RangeReply, Charge), Status>> + Send + 'static,
    {
        let Some((session, request, asked)) = self.read::<RangeRequest>().await else { return };
        if request.range_end.is_empty() {
            asked.range(pin!(handler(session, request))).await;
        } else {
            tokio::spawn(asked.range(handler(session, request)));
        }
    }

    /// Runs a method with one request and a stream of answers, each a frame in wire form.
    pub async fn server_stream<S, Q, H, F>(self, handler: H)
    where
        S: From<Session>,
        Q: Message + Default + Accesses,
        H: FnOnce(S, Q) -> F,
        F: Future<Output = Result<Pieces, Status>>,
    {
        let one = async |mut session: Session, mut messages: Messages| {
            let (request, _) = messages.only().await?;
            if Q::CHECKED != Checked::Never {
                session.caller = session.identify().await?;
            }
            session.server.member.check_arrival(&session.caller, &request)?;
            handler(session.into(), request).await
        };
        self.streaming(Kind::ServerStream, one).await;
    }

    /// Runs `Maintenance.Snapshot`.
    pub async fn backup<H, F>(self, handler: H)
    where
        H: FnOnce(Arc<Server>, SnapshotRequest) -> F,
        F: Future<Output = Result<Pieces, Status>>,
    {
        let one = async |session: Session, mut messages: Messages| {
            let (request, _) = messages.only::<SnapshotRequest>().await?;
            let caller = session.identify_for_backup().await?;
            session.server.member.check_arrival(&caller, &request)?;
            handler(session.server, request).await
        };
        self.streaming(Kind::ServerStream, one).await;
    }

    /// Runs a method with a stream each way.
    ///
    /// The handler checks each message that it reads.
    pub async fn bidi_stream<H, F>(self, handler: H)
    where
        H: FnOnce(Session, Messages) -> F,
        F: Future<Output = Result<Pieces, Status>>,
    {
        self.streaming(Kind::BidiStream, handler).await;
    }

    /// Reads the one message, then checks the headers and the user, in grpc-go's order; `None` if the call is over
    /// already.
    async fn read<Q: Message + Default + Accesses>(mut self) -> Option<(Session, Q, Asked)> {
        let metadata = match Metadata::read(&self.headers, Instant::now) {
            Ok(metadata) => metadata,
            Err(status) => {
                self.origin.log_refusal(&status);
                self.answer.refuse(&status);
                return None;
            }
        };
        let bytes_max = self.server.options.message_bytes_max();
        let mut messages = Messages::new(Kind::Unary, &self.headers, self.body, bytes_max)
            .counted_by(self.answer.method().cloned(), self.origin.clone());
        let member = &self.server.member;
        let is_checked = Q::CHECKED != Checked::Never && member.enforces_permissions();
        let credentials = is_checked.then(|| self.origin.credentials(&self.headers));
        drop(self.headers);
        let request = self.answer.unless_over(metadata.deadline, pin!(messages.only())).await?;
        let request = request.and_then(|request| metadata.check(Kind::Unary, member).map(|()| request));
        let caller = match &credentials {
            Some(credentials) if request.is_ok() => {
                let mut identified = pin!(member.identify(credentials).err_into::<Status>());
                match identified.as_mut().now_or_never() {
                    Some(caller) => caller,
                    // An unknown token waits for a read point. A reset or the deadline must end that wait.
                    None => Box::pin(self.answer.unless_over(metadata.deadline, identified)).await?,
                }
            }
            _ => Ok(Caller::Anonymous),
        };
        let permitted = request.and_then(|(request, message)| {
            let caller = self.server.admit(self.origin.address, caller?, Q::CHECKED)?;
            member.check_arrival(&caller, &request)?;
            Ok((caller, request, message))
        });
        match permitted {
            Ok((caller, request, message)) => {
                let request_bytes = message.len();
                let watched = Watched::begin(self.answer.method(), message, self.origin.address);
                let deadline = metadata.deadline;
                let account = (caller.clone(), Folders::of(&request));
                let (server, origin, answer) = (self.server, self.origin, self.answer);
                let session =
                    Session { server: server.clone(), caller, credentials, origin: origin.clone(), request_bytes };
                Some((session, request, Asked { server, origin, deadline, answer, watched, account }))
            }
            Err(status) => {
                self.answer.refuse(&status);
                None
            }
        }
    }

    async fn streaming<H, F>(self, kind: Kind, handler: H)
    where
        H: FnOnce(Session, Messages) -> F,
        F: Future<Output = Result<Pieces, Status>>,
    {
        let Self { server, headers, body, mut answer, origin } = self;
        let method = answer.method().cloned();
        let started = async move {
            let metadata = Metadata::read(&headers, Instant::now).inspect_err(|status| origin.log_refusal(status))?;
            metadata.check(kind, &server.member)?;
            let messages = Messages::new(kind, &headers, body, server.options.message_bytes_max())
                .counted_by(method, origin.clone());
            // A stream may live for days, and its metadata may take megabytes.
            let credentials = Some(origin.credentials(&headers));
            drop(headers);
            let session = Session { server, caller: Caller::Anonymous, credentials, origin, request_bytes: 0 };
            let mut ended: Ended = Box::pin(ended(session.server.clone(), metadata));
            let pieces = tokio::select! {
                biased;
                pieces = handler(session, messages) => pieces?,
                status = &mut ended => return Err(status),
            };
            Ok((pieces, ended))
        };
        match answer.unless_over(None, pin!(started)).await {
            None => {}
            // A new task frees the much larger future that has started the stream.
            Some(Ok((pieces, ended))) => drop(tokio::spawn(answer.stream(pieces, Some(ended)))),
            Some(Err(status)) => answer.refuse(&status),
        }
    }
}

/// A call whose one message was read and whose headers were checked.
struct Asked {
    server: Arc<Server>,
    origin: Arc<Origin>,
    deadline: Option<Instant>,
    answer: Answer,
    watched: Watched,
    /// Where its cost is accounted.
    account: (Caller, Folders),
}

impl Asked {
    /// Counts the time that the handler took, and logs the request if that was long. `done` is `None` if the client has
    /// given up; `answered` summarizes the response. Returns the response's bytes.
    fn note<T>(&self, done: Option<&Result<T, Status>>, answered: impl FnOnce(&T) -> Answered) -> u64 {
        let answer = done.and_then(|done| done.as_ref().ok()).map(answered).unwrap_or_default();
        let Some(method) = self.answer.method() else { return answer.bytes };
        let took = self.watched.elapsed();
        let code = match done {
            Some(Ok(_)) => Code::Ok,
            Some(Err(status)) => status.code(),
            None => Code::Cancelled,
        };
        method.took(took, code as i32);
        if method.is_slow(took) || tracing::enabled!(tracing::Level::DEBUG) {
            self.watched.log(method, took, answer);
        }
        // Locks and elections wait for other clients, which is no load.
        let micros = if method.path().starts_with("/v3") { 0 } else { took.as_micros() as u64 };
        let (caller, folders) = &self.account;
        let cost = Cost { requests: 1, bytes: self.watched.bytes as u64 + answer.bytes, micros };
        self.server.member.traffic().record(&self.origin.named, caller, folders, cost);
        answer.bytes
    }

    /// The answer may be too big to be built: it streams then under the client's flow control.
    async fn range(mut self, work: impl Future<Output = Result<(RangeReply, Charge), Status>>) {
        let done = self.answer.unless_over(self.deadline, pin!(work)).await;
        self.note(done.as_ref(), |(reply, _)| Answered::range(reply));
        let Some(done) = done else { return };
        let member = &self.server.member;
        match done.and_then(|(reply, charge)| Ok((range_body::message(member.header(reply.revision), reply)?, charge)))
        {
            Ok((Piece::Whole(message), charge)) => self.answer.message(message, charge),
            Ok((Piece::Stream(pieces), charge)) => {
                tokio::spawn(self.answer.stream(answer::charged(pieces, charge), None));
            }
            Err(status) => self.answer.refuse(&status),
        }
    }

    fn message(self, message: &impl Message, charge: Charge) {
        match frame::encode(message) {
            Ok(message) => self.answer.message(message, charge),
            Err(status) => self.answer.refuse(&status),
        }
    }

    /// Encodes a message of `bytes` once it has its charge. Until then it shares its values with the store.
    async fn message_with_room(mut self, message: impl Message, bytes: usize, charge: Option<Charge>) {
        let outbox = self.origin.outbox.clone();
        let charged = match charge {
            Some(charge) => Some(Ok(charge)),
            None => self.answer.unless_over(self.deadline, pin!(outbox.charge(bytes).map(Ok))).await,
        };
        match charged {
            None => {}
            Some(Ok(charge)) => self.message(&message, charge),
            Some(Err(status)) => self.answer.refuse(&status),
        }
    }
}

/// Resolves when a stream must end whatever its handler does.
async fn ended(server: Arc<Server>, metadata: Metadata) -> Status {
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
        let txn = future_bytes(|call| call.charged(kv::charged_txn));
        println!("bytes of a call: put {put}, range {range}, txn {txn}");
        assert!(put.max(range).max(txn) <= 4 * 1024, "put {put}, range {range}, txn {txn}");
    }
}
