//! The client at the other end of one connection.

use crate::api::grpc::limits::ABANDONED_CALLS_MAX;
use crate::api::grpc::status::Status;
use crate::api::listen::{Ended, Remote};
use crate::auth::Credentials;
use crate::auth::certified::CertifiedName;
use crate::fairness::{Identity, Queues, Scheduler};
use crate::traffic::Address;
use crate::unsent::{self, Outbox};
use futures_util::task::AtomicWaker;
use http::HeaderMap;
use mechi_core::auth::Caller;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::Poll;

/// What all calls of a connection share.
pub struct Origin {
    /// The client's address, if it came over TCP.
    pub address: Option<SocketAddr>,
    /// The connection in the accounts of the load.
    pub named: Arc<Address>,
    /// Its responses that the socket has not taken.
    pub outbox: Arc<Outbox>,
    remote: Remote,
    /// The credentials of the last call with a token, so that it is hashed only once.
    credentials: Mutex<Arc<Credentials>>,
    scheduler: Arc<Scheduler>,
    /// The queues of calls without a user.
    anonymous: Arc<Queues>,
    /// The queues of the last call with a user; the next call usually has the same one.
    last: Mutex<Arc<Queues>>,
    /// Calls that were given up while little of their message had come.
    abandoned: AtomicUsize,
    /// The connection's task.
    task: AtomicWaker,
}

impl Origin {
    /// Finds the identity of a new connection.
    pub fn new(remote: Remote, scheduler: Arc<Scheduler>) -> Self {
        let (address, certified) = (remote.address, &remote.name);
        let anonymous = scheduler.queues(match (certified, address) {
            (Some(CertifiedName(name)), _) if !name.is_empty() => Identity::Name(name.clone()),
            (_, Some(address)) if address.ip().to_canonical().is_loopback() => Identity::Local(address),
            (_, Some(address)) => Identity::Machine(address.ip().to_canonical()),
            (_, None) => Identity::Unix,
        });
        Self {
            address,
            named: Arc::new(Address::new(address, certified.as_ref().map(|name| name.0.clone()))),
            outbox: unsent::BUDGET.outbox(),
            remote,
            credentials: Mutex::default(),
            scheduler,
            last: Mutex::new(anonymous.clone()),
            anonymous,
            abandoned: 0.into(),
            task: AtomicWaker::new(),
        }
    }

    /// Logs and counts a call that breaks the rules of gRPC.
    pub fn log_refusal(&self, status: &Status) {
        self.remote.log_refusal(Ended::Stream, status);
    }

    /// Counts a call that was given up while little of its message had come.
    pub fn count_abandoned(&self) {
        if self.abandoned.fetch_add(1, SeqCst) == ABANDONED_CALLS_MAX {
            self.task.wake();
        }
    }

    /// Resolves when there are too many such calls.
    pub async fn too_many_abandoned(&self) {
        poll_fn(|cx| {
            self.task.register(cx.waker());
            if self.abandoned.load(SeqCst) > ABANDONED_CALLS_MAX { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// The credentials of a call.
    pub fn credentials(&self, headers: &HeaderMap) -> Arc<Credentials> {
        let mut last = self.credentials.lock();
        if last.are_repeated_in(headers) {
            return last.clone();
        }
        let credentials = Arc::new(Credentials::read(headers, self.remote.name.as_ref()));
        if credentials.token().is_some() {
            *last = credentials.clone();
        }
        credentials
    }

    /// The queues in which a call of `caller` waits.
    pub fn queues(&self, caller: &Caller) -> Arc<Queues> {
        let (Caller::User { name, .. } | Caller::Remote { name, .. }) = caller else { return self.anonymous.clone() };
        let mut last = self.last.lock();
        if !matches!(&last.identity, Identity::Name(known) if known == name) {
            *last = self.scheduler.queues(Identity::Name(name.clone()));
        }
        last.clone()
    }
}
