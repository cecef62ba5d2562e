//! etcd's gRPC services on the client port.
//!
//! Calls are dispatched here, directly on the `h2` crate. A generated server cannot be used: clients match on grpc-go's
//! exact error texts, ranges and watch events must be sent without being encoded again, and a large response must be
//! written as its client reads.
//!
//! [`Service`] serves one connection. For each request it makes a [`Call`], and picks the handler by the request's
//! path. The call then reads the request, runs the handler, and sends the response.
//!
//! The connection's own task polls the calls of the most frequent methods. A future that it polls may compute only for
//! microseconds, since all other calls of the connection wait meanwhile. Each of the remaining calls gets a task of its
//! own.
//!
//! Each module imports only those that are listed before it.

// The protocol.
pub mod limits;
pub mod status;
pub mod accept;
pub mod metadata;
pub mod origin;
pub mod frame;
pub mod response;
pub mod response_header;
pub mod range_body;
mod windowed_range;
pub mod slow_requests;

// What a handler gets.
mod server;
mod session;

// The handlers, by service.
pub mod kv;
pub mod watch;
pub mod lease;
pub mod cluster;
pub mod maintenance;
pub mod downgrade;
pub mod auth;
mod lock_queue;
pub mod lock;
pub mod election;
pub mod audit;
pub mod usage;
pub mod quota;
pub mod health;

// The steps of a call around its handler.
pub mod call;

pub use server::{Options, Server};
pub use session::Session;

use crate::admission::fair_queue::Scheduler;
use crate::api::connection::{self, Http2, Limits, Remote};
use crate::api::connection::{routes, streams};
use crate::api::current_member::CurrentMember;
use crate::auth::Credentials;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::grpc::{Calls, Client};
use crate::telemetry::troubles;
use axum::Router;
use bytes::Bytes;
use call::Call;
use frame::Body;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use h2::RecvStream;
use h2::server::SendResponse;
use http::request::Parts;
use http::{HeaderMap, Request};
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use origin::Origin;
use response::Responder;
use status::Status;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// The methods that a backup needs. A member serves them even before it has found a quorum.
const BACKUP_METHODS: [&str; 2] = ["/etcdserverpb.Auth/Authenticate", "/etcdserverpb.Maintenance/Snapshot"];

/// The services on the client port.
const SERVICES: [&str; 13] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
    "mechi.v1.Audit",
    "mechi.v1.Usage",
    "mechi.v1.Membership",
    "mechi.v1.Quota",
];

/// Serves every HTTP/2 connection of the client port.
#[derive(Clone)]
pub struct Service {
    current: CurrentMember,
    calls: Calls,
    scheduler: Arc<Scheduler>,
    /// Serves the requests that are not gRPC. Without it they are refused.
    http_routes: Option<Router>,
}

impl Service {
    /// Makes a service that serves the member in `current`, and counts its calls in `metrics`.
    pub fn new(current: CurrentMember, metrics: &Metrics) -> Self {
        Self { current, calls: metrics.grpc.clone(), scheduler: Scheduler::new(&metrics.mechi), http_routes: None }
    }

    /// Why the member turns its clients away, if it does.
    pub fn why_stepped_out(&self) -> Option<Arc<str>> {
        self.current.stepped_out().borrow().clone()
    }

    /// Whether `metadata` contains a token that identifies a user. Always false while authentication is disabled.
    ///
    /// # Errors
    ///
    /// The token is invalid, or the member has stopped.
    pub async fn has_valid_token(&self, metadata: &HeaderMap) -> Result<bool, Status> {
        let server = self.current.server().ok_or(Error::Stopped)?;
        let caller = server.member.identify(&Credentials::read(metadata, None)).await?;
        Ok(caller != Caller::Anonymous)
    }
}

impl Http2 for Service {
    fn with_http_routes(self, routes: Router) -> Self {
        Self { http_routes: Some(routes), ..self }
    }

    fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        remote: Remote,
        limits: Limits,
        shutdown: tokio::sync::watch::Receiver<bool>,
    ) -> impl Future<Output = Result<(), connection::Error>> + Send {
        let mut stepped_out = self.current.stepped_out();
        let http_routes = self.http_routes.map(|router| HttpRoutes { router, remote: remote.clone() });
        let metrics = self.calls.client();
        let origin = Arc::new(Origin::new(remote.clone(), self.scheduler));
        let mut connection = Connection { current: self.current, metrics, origin: origin.clone(), http_routes };

        let open = move |request, respond| connection.open(request, respond);
        async move {
            let why_out = stepped_out.borrow().clone();
            if let Some(why) = why_out {
                Box::pin(connection::turn_away(io, &why)).await;
                return Ok(());
            }

            let served = tokio::select! {
                biased;
                () = origin.too_many_abandoned() => Err("too many calls were left unfinished".into()),
                served = origin.outbox.unless_shed(streams::serve(io, remote, open, limits, shutdown)) => served,
                // The connection is dropped as if the process had ended, which every client library can deal with.
                Ok(()) = stepped_out.wait_for(Option::is_some).map_ok(drop) => Ok(()),
            };
            if let Some(why) = origin.outbox.why_closed() {
                origin.note_trouble(troubles::Kind::Refused, &Caller::Anonymous, &why);
            }
            served
        }
    }
}

/// One client's connection.
struct Connection {
    current: CurrentMember,
    /// Counts the connection's calls.
    metrics: Client,
    origin: Arc<Origin>,
    http_routes: Option<HttpRoutes>,
}

/// What a connection needs to serve the requests that are not gRPC.
struct HttpRoutes {
    router: Router,
    remote: Remote,
}

impl Connection {
    /// Dispatches one request. Returns the future of the call if the connection's task is to poll it, and `None` if
    /// the call was refused or has a task of its own.
    fn open(&mut self, request: Request<RecvStream>, respond: SendResponse<Bytes>) -> Option<BoxFuture<'static, ()>> {
        if let Some(HttpRoutes { router, remote }) = &self.http_routes
            && !routes::is_grpc(request.headers())
        {
            spawn(routes::answer(router.clone(), remote.clone(), self.origin.outbox.clone(), request, respond));
            return None;
        }

        let (Parts { method, uri, headers, .. }, body) = request.into_parts();
        if let Err(refusal) = accept::check(&method, &headers) {
            self.origin.log_refusal(&refusal);
            Responder::new(respond, None).refuse(&refusal);
            return None;
        }

        let path = uri.path();
        let is_compressed = headers.get(metadata::ENCODING).is_some_and(|encoding| encoding != "identity");
        let call = self.begin_call(path, headers, body, respond)?;

        // These methods mostly wait for the log or look up one key. `Call` moves any long work to another task.
        let frequent_call = match path {
            "/etcdserverpb.KV/Range" => call.range(kv::range).boxed(),
            "/etcdserverpb.KV/Put" => call.unary(kv::put).boxed(),
            "/etcdserverpb.KV/DeleteRange" => call.unary(kv::delete_range).boxed(),
            "/etcdserverpb.KV/Txn" => call.txn(kv::txn, kv::read_txn).boxed(),
            "/etcdserverpb.Lease/LeaseGrant" => call.unary(lease::grant).boxed(),
            "/etcdserverpb.Lease/LeaseRevoke" => call.unary(lease::revoke).boxed(),
            _ => {
                dispatch_to_task(path, call);
                return None;
            }
        };

        // Decompressing a message may take too long for the connection's task.
        if is_compressed {
            spawn(frequent_call);
            return None;
        }
        Some(frequent_call)
    }

    /// Counts a new call, and begins its span. Refuses it and returns `None` if the member does not serve `path` now.
    fn begin_call(
        &mut self,
        path: &str,
        headers: HeaderMap,
        body: RecvStream,
        respond: SendResponse<Bytes>,
    ) -> Option<Call> {
        let mut counted = self.metrics.begin(path, &headers);

        let Some(server) = self.current.server() else {
            Responder::new(respond, counted).refuse(&Error::Stopped.into());
            return None;
        };
        if server.options.only_backups && !BACKUP_METHODS.contains(&path) {
            Responder::new(respond, counted).refuse(&Error::NoLeader.into());
            return None;
        }

        if let (Some(counted), Some(traces)) = (&mut counted, &server.traces) {
            counted.span = traces.begin(path, &headers, self.origin.address);
        }
        let responder = Responder::new(respond, counted).holding(self.origin.outbox.open_call());
        Some(Call::new(server, headers, Body::Stream(body), responder, self.origin.clone()))
    }
}

/// Runs a call in a task of its own, or refuses it if `path` names no method. This table lists all methods except the
/// frequent ones, which are in [`Connection::open`].
fn dispatch_to_task(path: &str, call: Call) {
    match path {
        "/etcdserverpb.KV/RangeStream" => spawn(call.server_stream(kv::range_stream)),
        "/etcdserverpb.KV/Compact" => spawn(call.unary(kv::compact)),

        "/etcdserverpb.Watch/Watch" => spawn(call.bidi_stream(watch::watch)),

        "/etcdserverpb.Lease/LeaseKeepAlive" => spawn(call.bidi_stream(lease::keep_alive)),
        "/etcdserverpb.Lease/LeaseTimeToLive" => spawn(call.unary(lease::time_to_live)),
        "/etcdserverpb.Lease/LeaseLeases" => spawn(call.unary(lease::leases)),

        "/etcdserverpb.Cluster/MemberList" => spawn(call.unary(cluster::member_list)),
        "/etcdserverpb.Cluster/MemberAdd" => spawn(call.unary(cluster::member_add)),
        "/etcdserverpb.Cluster/MemberRemove" => spawn(call.unary(cluster::member_remove)),
        "/etcdserverpb.Cluster/MemberUpdate" => spawn(call.unary(cluster::member_update)),
        "/etcdserverpb.Cluster/MemberPromote" => spawn(call.unary(cluster::member_promote)),

        "/etcdserverpb.Maintenance/Alarm" => spawn(call.unary(maintenance::alarm)),
        "/etcdserverpb.Maintenance/Status" => spawn(call.unary(maintenance::status)),
        "/etcdserverpb.Maintenance/Defragment" => spawn(call.unary(maintenance::defragment)),
        "/etcdserverpb.Maintenance/Hash" => spawn(call.unary(maintenance::hash)),
        "/etcdserverpb.Maintenance/HashKV" => spawn(call.unary(maintenance::hash_kv)),
        "/etcdserverpb.Maintenance/Snapshot" => spawn(call.backup(maintenance::snapshot)),
        "/etcdserverpb.Maintenance/MoveLeader" => spawn(call.unary(maintenance::move_leader)),
        "/etcdserverpb.Maintenance/Downgrade" => spawn(call.unary(downgrade::downgrade)),

        "/etcdserverpb.Auth/AuthStatus" => spawn(call.unary(auth::status)),
        "/etcdserverpb.Auth/Authenticate" => spawn(call.unary(auth::authenticate)),
        "/etcdserverpb.Auth/AuthEnable" => spawn(call.unary(auth::enable)),
        "/etcdserverpb.Auth/AuthDisable" => spawn(call.unary(auth::disable)),
        "/etcdserverpb.Auth/UserAdd" => spawn(call.unary(auth::user_add)),
        "/etcdserverpb.Auth/UserGet" => spawn(call.unary(auth::user_get)),
        "/etcdserverpb.Auth/UserList" => spawn(call.unary(auth::user_list)),
        "/etcdserverpb.Auth/UserDelete" => spawn(call.unary(auth::user_delete)),
        "/etcdserverpb.Auth/UserChangePassword" => spawn(call.unary(auth::user_change_password)),
        "/etcdserverpb.Auth/UserGrantRole" => spawn(call.unary(auth::user_grant_role)),
        "/etcdserverpb.Auth/UserRevokeRole" => spawn(call.unary(auth::user_revoke_role)),
        "/etcdserverpb.Auth/RoleAdd" => spawn(call.unary(auth::role_add)),
        "/etcdserverpb.Auth/RoleGet" => spawn(call.unary(auth::role_get)),
        "/etcdserverpb.Auth/RoleList" => spawn(call.unary(auth::role_list)),
        "/etcdserverpb.Auth/RoleDelete" => spawn(call.unary(auth::role_delete)),
        "/etcdserverpb.Auth/RoleGrantPermission" => spawn(call.unary(auth::role_grant_permission)),
        "/etcdserverpb.Auth/RoleRevokePermission" => spawn(call.unary(auth::role_revoke_permission)),

        "/v3lockpb.Lock/Lock" => spawn(call.unary(lock::lock)),
        "/v3lockpb.Lock/Unlock" => spawn(call.unary(lock::unlock)),

        "/v3electionpb.Election/Campaign" => spawn(call.unary(election::campaign)),
        "/v3electionpb.Election/Proclaim" => spawn(call.unary(election::proclaim)),
        "/v3electionpb.Election/Leader" => spawn(call.unary(election::leader)),
        "/v3electionpb.Election/Observe" => spawn(call.server_stream(election::observe)),
        "/v3electionpb.Election/Resign" => spawn(call.unary(election::resign)),

        "/mechi.v1.Audit/History" => spawn(call.unary(audit::history)),
        "/mechi.v1.Audit/Revisions" => spawn(call.unary(audit::revisions)),
        "/mechi.v1.Usage/Inspect" => spawn(call.unary(usage::inspect)),
        "/mechi.v1.Membership/JoinToken" => spawn(call.unary(cluster::join_token)),
        "/mechi.v1.Quota/Set" => spawn(call.unary(quota::set)),
        "/mechi.v1.Quota/Delete" => spawn(call.unary(quota::delete)),
        "/mechi.v1.Quota/List" => spawn(call.unary(quota::list)),

        "/grpc.health.v1.Health/Check" => spawn(call.unary(health::check)),
        "/grpc.health.v1.Health/Watch" => spawn(call.server_stream(health::watch)),

        _ => call.refuse(&unknown_path(path)),
    }
}

/// Runs a call in a detached task.
fn spawn(call: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(call);
}

/// The refusal of a path that names no method, with grpc-go's text.
fn unknown_path(path: &str) -> Status {
    let name = path.strip_prefix('/').unwrap_or(path);
    match name.rsplit_once('/') {
        None => Status::malformed_method(path),
        Some((service, method)) if SERVICES.contains(&service) => Status::unknown_method(service, method),
        Some((service, _)) => Status::unknown_service(service),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_paths_are_refused_in_grpc_gos_words() {
        let texts = [
            ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
            ("/etcdserverpb.Kv/Range", "unknown service etcdserverpb.Kv"),
            (
                "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
                "unknown service grpc.reflection.v1.ServerReflection",
            ),
            ("/a/b/c", "unknown service a/b"),
            ("/", "malformed method name: \"/\""),
        ];
        for (path, text) in texts {
            assert_eq!(unknown_path(path).text(), text);
        }
    }

    #[test]
    fn the_shortest_lease_is_one_and_a_half_election_timeouts() {
        assert_eq!(Options::lease_ttl_min(1000), 2);
        assert_eq!(Options::lease_ttl_min(100), 1);
        assert_eq!(Options::lease_ttl_min(2000), 3);
        assert_eq!(Options::lease_ttl_min(2001), 4);
    }
}
