//! The state that all calls of one connection share: who the client is, and which resources it holds.

use crate::admission::fair_queue::{Identity, Queues, Scheduler};
use crate::admission::pool::{self, Outbox};
use crate::api::connection::{Ended, Remote};
use crate::api::grpc::limits::ABANDONED_CALLS_MAX;
use crate::api::grpc::status::Status;
use crate::auth::Credentials;
use crate::auth::certified::CertifiedName;
use crate::limits::CERTIFICATE_NAME_CHARS_MAX;
use crate::telemetry::clients::{CLIENTS, Connected};
use crate::telemetry::troubles::{self, Kind};
use crate::traffic::Address;
use futures_util::task::AtomicWaker;
use http::HeaderMap;
use mechi_core::auth::Caller;
use parking_lot::Mutex;
use std::fmt::Display;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

/// The connection from which a call comes.
pub struct Origin {
    /// The client's address, if it came over TCP.
    pub address: Option<SocketAddr>,
    /// The name of the connection in the traffic statistics.
    pub traffic_address: Arc<Address>,
    /// The connection's share of the pool.
    pub outbox: Arc<Outbox>,
    remote: Remote,
    /// The author of the changes that come without a user.
    anonymous_author: Caller,
    /// Set at the first call of an application.
    connected: OnceLock<Connected>,
    /// The most recent credentials that included a token. They are cached, so that a repeated token is hashed only
    /// once.
    last_credentials: Mutex<Arc<Credentials>>,

    scheduler: Arc<Scheduler>,
    /// The fair queues of calls without a user.
    anonymous_queues: Arc<Queues>,
    /// The fair queues of the last call with a user. The next call usually has the same user.
    last_user_queues: Mutex<Arc<Queues>>,

    /// The number of calls that count against [`ABANDONED_CALLS_MAX`].
    abandoned_calls: AtomicUsize,
    /// Wakes the connection's task when there are too many abandoned calls.
    connection_waker: AtomicWaker,
}

impl Origin {
    /// Makes the state of a new connection.
    pub fn new(remote: Remote, scheduler: Arc<Scheduler>) -> Self {
        let anonymous_queues = scheduler.queues(anonymous_identity(&remote));
        let certified_name = remote.name.as_ref().map(|CertifiedName(name)| name.clone());
        let anonymous_author = certified_name.clone().map_or(Caller::Anonymous, |name| Caller::Certified { name });
        Self {
            anonymous_author,
            connected: OnceLock::new(),
            address: remote.address,
            traffic_address: Arc::new(Address::new(remote.address, certified_name)),
            outbox: pool::POOL.outbox_of(remote.socket.clone()),
            remote,
            last_credentials: Mutex::default(),
            scheduler,
            last_user_queues: Mutex::new(anonymous_queues.clone()),
            anonymous_queues,
            abandoned_calls: AtomicUsize::new(0),
            connection_waker: AtomicWaker::new(),
        }
    }

    /// The author of a change by `caller`. Without a user, that is the name in the connection's certificate.
    pub fn author<'a>(&'a self, caller: &'a Caller) -> &'a Caller {
        if matches!(caller, Caller::Anonymous) { &self.anonymous_author } else { caller }
    }

    /// Notes that an application uses this connection.
    pub fn note_use(&self) {
        self.connected.get_or_init(|| {
            let name = self.remote.name.as_ref().map_or("", |CertifiedName(name)| name);
            CLIENTS.connect(mechi_report::Client {
                name: format!("{name:.CERTIFICATE_NAME_CHARS_MAX$}"),
                host: self.traffic_address.host().to_owned(),
                has_certificate: !self.remote.chain.is_empty(),
                is_secure: self.remote.is_secure,
                uses_gateway: self.remote.uses_gateway,
                has_role: false,
            })
        });
    }

    /// Notes a trouble of this connection's client.
    pub fn note_trouble(&self, kind: Kind, caller: &Caller, detail: &dyn Display) {
        troubles::note(kind, &self.traffic_address.client_name(caller), detail);
    }

    /// Notes the trouble that `status` shows, if any. `call` says what has failed.
    pub fn note_failure(&self, caller: &Caller, call: &dyn Display, status: &Status) {
        if let Some(kind) = status.trouble() {
            self.note_trouble(kind, caller, &format_args!("{call}: {status}"));
        }
    }

    /// Logs and counts a call that breaks the rules of gRPC.
    pub fn log_refusal(&self, status: &Status) {
        self.remote.log_refusal(Ended::Stream, status);
    }

    /// Counts a call that the server has abandoned after it had received only a small part of the request.
    pub fn count_abandoned(&self) {
        let count = self.abandoned_calls.fetch_add(1, SeqCst) + 1;
        if count == ABANDONED_CALLS_MAX + 1 {
            self.connection_waker.wake();
        }
    }

    /// Resolves when more than [`ABANDONED_CALLS_MAX`] calls have been abandoned.
    pub async fn too_many_abandoned(&self) {
        poll_fn(|cx| {
            self.connection_waker.register(cx.waker());
            if self.abandoned_calls.load(SeqCst) > ABANDONED_CALLS_MAX { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// The credentials of a call with these headers.
    pub fn credentials(&self, headers: &HeaderMap) -> Arc<Credentials> {
        let mut last = self.last_credentials.lock();
        if last.are_repeated_in(headers) {
            return last.clone();
        }

        let credentials = Arc::new(Credentials::read(headers, self.remote.name.as_ref()));
        if credentials.token().is_some() {
            *last = credentials.clone();
        }
        credentials
    }

    /// The fair queues in which a call of `caller` waits.
    pub fn queues(&self, caller: &Caller) -> Arc<Queues> {
        let (Caller::User { name, .. } | Caller::Remote { name, .. }) = caller else {
            return self.anonymous_queues.clone();
        };

        let mut last = self.last_user_queues.lock();
        let is_same_user = matches!(&last.identity, Identity::Name(last_name) if last_name == name);
        if !is_same_user {
            *last = self.scheduler.queues(Identity::Name(name.clone()));
        }
        last.clone()
    }
}

/// The identity that the fair queues use for a connection's unauthenticated calls.
fn anonymous_identity(remote: &Remote) -> Identity {
    match (&remote.name, remote.address) {
        (Some(CertifiedName(name)), _) if !name.is_empty() => Identity::Name(name.clone()),
        (_, Some(address)) if address.ip().to_canonical().is_loopback() => Identity::Local(address),
        (_, Some(address)) => Identity::Machine(address.ip().to_canonical()),
        (_, None) => Identity::Unix,
    }
}
