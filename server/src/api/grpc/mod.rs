//! The gRPC surface: etcd's services on the client port, in etcd's words.
//!
//! Methods are dispatched here, over `frame` and `call`, and not by a generated server: refusals of the library are
//! grpc-go's to the letter, ranges and watches go out without being encoded again, and a large answer is streamed.
//!
//! In reading order:
pub mod accept;
pub mod answer;
pub mod auth;
pub mod call;
pub mod cluster;
mod candidates;
pub mod downgrade;
pub mod election;
pub mod frame;
pub mod header;
pub mod health;
pub mod history;
pub mod inspect;
pub mod kv;
pub mod lease;
pub mod limits;
pub mod lock;
pub mod maintenance;
pub mod metadata;
pub mod origin;
pub mod quota;
pub mod range_body;
pub mod slow;
pub mod status;
pub mod watch;

use crate::api::current::CurrentMember;
use crate::api::listen::{self, Http2, Limits, Remote};
use crate::api::listen::{routes, streams};
use crate::auth::Credentials;
use crate::fairness::{Class, Queues, Scheduler};
use crate::limits::SEAT_BYTES;
use crate::member::handle::MemberHandle;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::grpc::{Calls, Client};
use crate::telemetry::traces::Traces;
use crate::traffic::{Cost, Folders};
use answer::Answer;
use axum::Router;
use bytes::Bytes;
use call::Call;
use frame::Body;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use h2::RecvStream;
use h2::server::SendResponse;
use http::Request;
use http::request::Parts;
use mechi_core::auth::Caller;
use mechi_core::auth::access::Checked;
use mechi_core::command::{self, RequestLimits};
use mechi_core::limits::{GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX, TXN_OPS_MAX};
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request as Command;
use origin::Origin;
use status::Status;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// What the services are told by the flags.
#[derive(Clone)]
pub struct Options {
    /// `--max-request-bytes`; a message above this and gRPC's overhead is refused before it is read.
    pub max_request_bytes: usize,
    /// `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// The shortest lease in seconds: election timeout × 1.5, rounded up.
    pub lease_ttl_min: i64,
    /// Whether clients on other machines are refused while authentication is disabled.
    pub requires_authentication: bool,
    /// `--insecure-peers`.
    pub insecure_peers: bool,
    /// The member has found no quorum since its start, and serves only logins and snapshots.
    pub only_backups: bool,
}

impl Options {
    /// The most bytes that one request message may have.
    pub fn message_bytes_max(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }

    /// What a request may hold.
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits { txn_ops_max: self.max_txn_ops, request_bytes_max: self.max_request_bytes }
    }

    /// The shortest lease, in seconds, under an election timeout in milliseconds.
    pub fn lease_ttl_min(election_timeout_ms: u64) -> i64 {
        i64::try_from(election_timeout_ms.saturating_mul(3).div_ceil(2000)).unwrap_or(i64::MAX)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            max_request_bytes: REQUEST_BYTES_MAX,
            max_txn_ops: TXN_OPS_MAX,
            requires_authentication: false,
            insecure_peers: false,
            only_backups: false,
            lease_ttl_min: Self::lease_ttl_min(1000),
        }
    }
}

/// What handlers work with.
pub struct Server {
    /// The running member.
    pub member: MemberHandle,
    /// The flags.
    pub options: Options,
    /// The export of spans, if it is enabled.
    pub traces: Option<Arc<Traces>>,
}

impl Server {
    /// The caller as which a client is served. If only passwords keep other machines out, a client there must be a user,
    /// and becomes a [`Caller::Remote`]: authentication may be disabled before its request is checked.
    ///
    /// - Errors: `LocalClientsOnly`, `UserEmpty`.
    fn admit(&self, address: Option<SocketAddr>, caller: Caller, checked: Checked) -> Result<Caller, Error> {
        let is_remote = |address: SocketAddr| !address.ip().to_canonical().is_loopback();
        if !self.options.requires_authentication || !address.is_some_and(is_remote) {
            return Ok(caller);
        }
        match caller {
            _ if !self.member.enforces_permissions() => Err(Error::LocalClientsOnly),
            Caller::User { name, revision } => Ok(Caller::Remote { name, revision }),
            _ if checked == Checked::Never => Ok(caller),
            _ => Err(Error::UserEmpty),
        }
    }
}

/// One call of one client: what handlers work with that act for a user.
#[derive(Clone)]
pub struct Session {
    /// The server.
    pub server: Arc<Server>,
    /// The client's user, when the call came.
    pub caller: Caller,
    credentials: Option<Arc<Credentials>>,
    origin: Arc<Origin>,
    /// The size of the request, if the call is unary.
    request_bytes: usize,
}

impl Session {
    /// The client's user now: a stream can live longer than its token.
    ///
    /// - Errors: `InvalidAuthToken`; `LocalClientsOnly` and `UserEmpty` for a client on another machine.
    pub async fn identify(&self) -> Result<Caller, Error> {
        let caller =
            self.server.member.identify(self.credentials.as_deref().unwrap_or(&Credentials::default())).await?;
        self.server.admit(self.origin.address, caller, Checked::WithData)
    }

    /// Like [`Session::identify`], but also accepts a token that this member has given for backups.
    async fn identify_for_backup(&self) -> Result<Caller, Error> {
        match self.credentials.as_ref().and_then(|credentials| self.server.member.backup_user(credentials)) {
            Some(caller) => self.server.admit(self.origin.address, caller, Checked::WithData),
            None => self.identify().await,
        }
    }

    /// Proves the user again after a long wait, in which users or roles may have changed. If the token has expired, the former
    /// proof stays, and counts until the next such change.
    async fn refresh(&mut self) {
        if let Ok(caller) = self.identify().await {
            self.caller = caller;
        }
    }

    /// Puts a request through the log if etcd's API layer would not refuse it.
    pub async fn propose(&self, request: Command) -> Result<Response, Status> {
        command::check(&request, &self.server.options.request_limits())?;
        use Command::{DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        let queues = self.queues();
        let _seats = match request {
            Put(_) | DeleteRange(_) | Txn(_) | LeaseGrant(_) | LeaseRevoke(_) => {
                Some(queues.admit(Class::Write, 1 + self.request_bytes / SEAT_BYTES).await?)
            }
            _ => None,
        };
        Ok(self.server.member.propose(&self.caller, request).await?)
    }

    /// The queues in which this call waits.
    fn queues(&self) -> Arc<Queues> {
        self.origin.queues(&self.caller)
    }

    /// Accounts a message of a stream; [`Call`] accounts unary calls.
    fn account(&self, caller: &Caller, folders: &Folders, cost: Cost) {
        self.server.member.traffic().record(&self.origin.named, caller, folders, cost);
    }

    /// Completes an answer's header.
    pub fn fill(&self, header: &mut Option<pb::ResponseHeader>) {
        header::fill(&self.server.member, header);
    }
}

/// For handlers that access no keys.
impl From<Session> for Arc<Server> {
    fn from(session: Session) -> Self {
        session.server
    }
}

/// The gRPC surface: serves every HTTP/2 connection of the client port.
#[derive(Clone)]
pub struct Service {
    current: CurrentMember,
    calls: Calls,
    scheduler: Arc<Scheduler>,
    /// Answers the requests that are not gRPC; without it they are refused.
    routes: Option<Router>,
}

impl Service {
    /// Serves the member in `current`, and counts calls.
    pub fn new(current: CurrentMember, metrics: &Metrics) -> Self {
        Self { current, calls: metrics.grpc.clone(), scheduler: Scheduler::new(&metrics.mechi), routes: None }
    }

    /// Whether `metadata` has a token that proves a user. None does while authentication is disabled.
    ///
    /// - Errors: an invalid token, a stopped member.
    pub async fn has_valid_token(&self, metadata: &http::HeaderMap) -> Result<bool, Status> {
        let server = self.current.server().ok_or(Error::Stopped)?;
        Ok(server.member.identify(&Credentials::read(metadata, None)).await? != Caller::Anonymous)
    }
}

impl Http2 for Service {
    fn beside(self, routes: Router) -> Self {
        Self { routes: Some(routes), ..self }
    }

    fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        remote: Remote,
        limits: Limits,
        shutdown: tokio::sync::watch::Receiver<bool>,
    ) -> impl Future<Output = Result<(), listen::Error>> + Send {
        let routes = self.routes.map(|router| (router, remote.clone()));
        let client = self.calls.client();
        let origin = Arc::new(Origin::new(remote.clone(), self.scheduler));
        let mut connection = Connection { current: self.current, client, origin: origin.clone(), routes };
        let open = move |request, respond| connection.open(request, respond);
        async move {
            tokio::select! {
                biased;
                () = origin.too_many_abandoned() => Err("too many calls were left unfinished".into()),
                served = origin.outbox.unless_shed(streams::serve(io, remote, open, limits, shutdown)) => served,
            }
        }
    }
}

/// One client's connection.
struct Connection {
    current: CurrentMember,
    client: Client,
    origin: Arc<Origin>,
    routes: Option<(Router, Remote)>,
}

impl Connection {
    /// Dispatches one request; without a server it is refused as one that comes too late.
    fn open(&mut self, request: Request<RecvStream>, respond: SendResponse<Bytes>) -> Option<BoxFuture<'static, ()>> {
        if let Some((router, remote)) = self.routes.as_ref().filter(|_| !routes::is_grpc(request.headers())) {
            return apart(routes::answer(router.clone(), remote.clone(), self.origin.outbox.clone(), request, respond));
        }
        let (Parts { method, uri, headers, .. }, body) = request.into_parts();
        if let Err(refusal) = accept::check(&method, &headers) {
            self.origin.log_refusal(&refusal);
            Answer::new(respond, None).refuse(&refusal);
            return None;
        }
        let path = uri.path();
        let mut counted = self.client.begin(path, &headers);
        let Some(server) = self.current.server() else {
            Answer::new(respond, counted).refuse(&Error::Stopped.into());
            return None;
        };
        if server.options.only_backups && !BACKUP_METHODS.contains(&path) {
            Answer::new(respond, counted).refuse(&Error::NoLeader.into());
            return None;
        }
        if let (Some(counted), Some(traces)) = (&mut counted, &server.traces) {
            counted.span = traces.begin(path, &headers, self.origin.address);
        }
        let answer = Answer::new(respond, counted);
        let is_packed = headers.get(metadata::ENCODING).is_some_and(|encoding| encoding != "identity");
        let call = Call::new(server, headers, Body::Stream(body), answer, self.origin.clone());
        // What clients call by the thousand mostly waits for the log or looks up one key: the connection's own task
        // runs it. What it may find to be long it gives to a task of its own (see [`Call`]).
        let running = match path {
            "/etcdserverpb.KV/Range" => call.range(kv::range).boxed(),
            "/etcdserverpb.KV/RangeStream" => return apart(call.server_stream(kv::range_stream)),
            "/etcdserverpb.KV/Put" => call.unary(kv::put).boxed(),
            "/etcdserverpb.KV/DeleteRange" => call.unary(kv::delete_range).boxed(),
            "/etcdserverpb.KV/Txn" => call.charged(kv::charged_txn).boxed(),
            "/etcdserverpb.KV/Compact" => return apart(call.unary(kv::compact)),
            "/etcdserverpb.Watch/Watch" => return apart(call.bidi_stream(watch::watch)),
            "/etcdserverpb.Lease/LeaseGrant" => call.unary(lease::grant).boxed(),
            "/etcdserverpb.Lease/LeaseRevoke" => call.unary(lease::revoke).boxed(),
            "/etcdserverpb.Lease/LeaseKeepAlive" => return apart(call.bidi_stream(lease::keep_alive)),
            "/etcdserverpb.Lease/LeaseTimeToLive" => return apart(call.unary(lease::time_to_live)),
            "/etcdserverpb.Lease/LeaseLeases" => return apart(call.unary(lease::leases)),
            "/etcdserverpb.Cluster/MemberList" => return apart(call.unary(cluster::member_list)),
            "/etcdserverpb.Cluster/MemberAdd" => return apart(call.unary(cluster::member_add)),
            "/etcdserverpb.Cluster/MemberRemove" => return apart(call.unary(cluster::member_remove)),
            "/etcdserverpb.Cluster/MemberUpdate" => return apart(call.unary(cluster::member_update)),
            "/etcdserverpb.Cluster/MemberPromote" => return apart(call.unary(cluster::member_promote)),
            "/etcdserverpb.Maintenance/Alarm" => return apart(call.unary(maintenance::alarm)),
            "/etcdserverpb.Maintenance/Status" => return apart(call.unary(maintenance::status)),
            "/etcdserverpb.Maintenance/Defragment" => return apart(call.unary(maintenance::defragment)),
            "/etcdserverpb.Maintenance/Hash" => return apart(call.unary(maintenance::hash)),
            "/etcdserverpb.Maintenance/HashKV" => return apart(call.unary(maintenance::hash_kv)),
            "/etcdserverpb.Maintenance/Snapshot" => return apart(call.backup(maintenance::snapshot)),
            "/etcdserverpb.Maintenance/MoveLeader" => return apart(call.unary(maintenance::move_leader)),
            "/etcdserverpb.Maintenance/Downgrade" => return apart(call.unary(downgrade::downgrade)),
            "/etcdserverpb.Auth/AuthStatus" => return apart(call.unary(auth::status)),
            "/etcdserverpb.Auth/Authenticate" => return apart(call.unary(auth::authenticate)),
            "/etcdserverpb.Auth/AuthEnable" => return apart(call.unary(auth::enable)),
            "/etcdserverpb.Auth/AuthDisable" => return apart(call.unary(auth::disable)),
            "/etcdserverpb.Auth/UserAdd" => return apart(call.unary(auth::user_add)),
            "/etcdserverpb.Auth/UserGet" => return apart(call.unary(auth::user_get)),
            "/etcdserverpb.Auth/UserList" => return apart(call.unary(auth::user_list)),
            "/etcdserverpb.Auth/UserDelete" => return apart(call.unary(auth::user_delete)),
            "/etcdserverpb.Auth/UserChangePassword" => return apart(call.unary(auth::user_change_password)),
            "/etcdserverpb.Auth/UserGrantRole" => return apart(call.unary(auth::user_grant_role)),
            "/etcdserverpb.Auth/UserRevokeRole" => return apart(call.unary(auth::user_revoke_role)),
            "/etcdserverpb.Auth/RoleAdd" => return apart(call.unary(auth::role_add)),
            "/etcdserverpb.Auth/RoleGet" => return apart(call.unary(auth::role_get)),
            "/etcdserverpb.Auth/RoleList" => return apart(call.unary(auth::role_list)),
            "/etcdserverpb.Auth/RoleDelete" => return apart(call.unary(auth::role_delete)),
            "/etcdserverpb.Auth/RoleGrantPermission" => return apart(call.unary(auth::role_grant_permission)),
            "/etcdserverpb.Auth/RoleRevokePermission" => return apart(call.unary(auth::role_revoke_permission)),
            "/v3lockpb.Lock/Lock" => return apart(call.unary(lock::lock)),
            "/v3lockpb.Lock/Unlock" => return apart(call.unary(lock::unlock)),
            "/v3electionpb.Election/Campaign" => return apart(call.unary(election::campaign)),
            "/v3electionpb.Election/Proclaim" => return apart(call.unary(election::proclaim)),
            "/v3electionpb.Election/Leader" => return apart(call.unary(election::leader)),
            "/v3electionpb.Election/Observe" => return apart(call.server_stream(election::observe)),
            "/v3electionpb.Election/Resign" => return apart(call.unary(election::resign)),
            "/mechi.v1.Audit/History" => return apart(call.unary(history::history)),
            "/mechi.v1.Audit/Revisions" => return apart(call.unary(history::revisions)),
            "/mechi.v1.Usage/Inspect" => return apart(call.unary(inspect::inspect)),
            "/mechi.v1.Membership/JoinToken" => return apart(call.unary(cluster::join_token)),
            "/mechi.v1.Quota/Set" => return apart(call.unary(quota::set)),
            "/mechi.v1.Quota/Delete" => return apart(call.unary(quota::delete)),
            "/mechi.v1.Quota/List" => return apart(call.unary(quota::list)),
            "/grpc.health.v1.Health/Check" => return apart(call.unary(health::check)),
            "/grpc.health.v1.Health/Watch" => return apart(call.server_stream(health::watch)),
            path => {
                let refusal = unknown(path);
                self.origin.log_refusal(&refusal);
                call.refuse(&refusal);
                return None;
            }
        };
        // To unpack a message may take long.
        if is_packed { apart(running) } else { Some(running) }
    }
}

/// Runs a call that may be long in a task of its own.
fn apart(call: impl Future<Output = ()> + Send + 'static) -> Option<BoxFuture<'static, ()>> {
    tokio::spawn(call);
    None
}

/// The methods that a backup needs.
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

/// The refusal of a path that is no method, as grpc-go words it.
fn unknown(path: &str) -> Status {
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
            assert_eq!(unknown(path).text(), text);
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
