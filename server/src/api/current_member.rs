//! How the services reach the member that is open now.
//!
//! The listeners live as long as the process, but the member does not: it opens after them, and is stopped and opened
//! again, for example to install a snapshot. So no service keeps the member. Each request looks it up in a
//! [`CurrentMember`], and is refused with `server stopped` if there is none.
//!
//! During startup, the `CurrentMember` is filled in step by step, and each step lets more requests be served:
//!
//! 1. [`CurrentMember::set_blank`] or [`CurrentMember::set_loaded`]: other starting members can ask whether this member
//!    has data.
//! 2. [`CurrentMember::set`]: peers, health checks and metrics reach the open member.
//! 3. [`CurrentMember::serve`]: clients are served.
//!
//! [`CurrentMember::clear`] undoes all steps.

use crate::api::grpc::Server;
use crate::api::grpc::status::Status;
use crate::api::http;
use crate::member::handle::MemberHandle;
use crate::member::peer_info::{ClusterInfo, Progress};
use crate::peer::hello::{self, CallingPeer};
use crate::telemetry::activity;
use axum::Router;
use axum::extract::Request;
use axum::response::IntoResponse;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_report::Report;
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tower::ServiceExt;

/// The time between two checks whether the last call has ended.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The open member, if there is one. Clones are cheap, and share their state.
#[derive(Clone, Default)]
pub struct CurrentMember {
    state: Arc<RwLock<State>>,
    /// Why clients are turned away, if they are. It outlasts a reopening, which is how such a member often catches up.
    stepped_out: watch::Sender<Option<Arc<str>>>,
}

#[derive(Default)]
struct State {
    // Before the member is open.
    /// Whether the data directory is empty.
    is_blank: bool,
    /// Whether the cluster is known to have data. An empty list of members is then not served.
    cluster_has_data: bool,
    /// The last peer that has called while no member was open.
    caller: Option<CallingPeer>,
    /// What the data directory says about the cluster.
    loaded: Option<ClusterInfo>,
    /// Whether a member has been stopped, and no new one is starting yet.
    has_stopped: bool,

    // While the member is open.
    handle: Option<MemberHandle>,
    /// Updates the member's gauges.
    refresh: Option<Arc<dyn Fn() + Send + Sync>>,
    /// Serves the other members.
    peers: Option<Router>,
    /// Serves the clients.
    server: Option<Arc<Server>>,
}

impl CurrentMember {
    /// Records that this member has no data yet. It serves an empty list of members, so that other new members need
    /// not wait for it.
    pub fn set_blank(&self) {
        self.state.write().is_blank = true;
    }

    /// Records that the member is being opened. Liveness checks pass meanwhile, since a restart would not make it open
    /// any sooner.
    pub fn set_starting(&self) {
        self.state.write().has_stopped = false;
    }

    /// Records that the cluster has data, even if this member has none yet.
    ///
    /// This member must then not look like a member of a new cluster. Otherwise a peer that has lost its directory
    /// would bootstrap an empty cluster together with this member.
    pub fn set_cluster_has_data(&self) {
        self.state.write().cluster_has_data = true;
    }

    /// Records what the member has read from its data directory, for other members that start at the same time.
    pub fn set_loaded(&self, info: ClusterInfo) {
        self.state.write().loaded = Some(info);
    }

    /// Sets the open member, which health checks and metrics see from now on. `refresh` updates its gauges, and `peers`
    /// serves the other members.
    pub fn set(&self, handle: MemberHandle, refresh: Arc<dyn Fn() + Send + Sync>, peers: Router) {
        let mut state = self.state.write();
        state.is_blank = false;
        state.handle = Some(handle);
        state.refresh = Some(refresh);
        state.peers = Some(peers);
    }

    /// Serves clients from now on.
    pub fn serve(&self, server: Server) {
        self.state.write().server = Some(Arc::new(server));
    }

    /// Turns clients away for this reason, or with `None` serves them again. Returns whether it was otherwise before.
    pub fn set_stepped_out(&self, why: Option<Arc<str>>) -> bool {
        let is_out = why.is_some();
        self.stepped_out.send_replace(why).is_some() != is_out
    }

    /// A channel with the reason why clients are turned away, if they are.
    pub fn stepped_out(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.stepped_out.subscribe()
    }

    /// Removes the member, so that new calls are refused, and waits up to `timeout` for the open calls. Returns whether
    /// they have ended.
    pub async fn clear(&self, timeout: Duration) -> bool {
        let stopped = State { has_stopped: true, ..State::default() };
        let previous = std::mem::replace(&mut *self.state.write(), stopped);
        let Some(server) = previous.server else { return true };

        let calls_ended = async {
            // Each open call holds a reference to the server.
            while Arc::strong_count(&server) > 1 {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(timeout, calls_ended).await.is_ok()
    }

    /// The open member, if there is one.
    pub fn handle(&self) -> Option<MemberHandle> {
        self.state.read().handle.clone()
    }

    /// The server for clients, if they are served now.
    pub fn server(&self) -> Option<Arc<Server>> {
        self.state.read().server.clone()
    }

    /// The last peer that has called while no member was open. That peer expects a member of its cluster at this
    /// address.
    pub fn caller(&self) -> Option<CallingPeer> {
        self.state.read().caller.clone()
    }

    /// Updates the gauges, for a scrape.
    pub fn refresh(&self) {
        let refresh = self.state.read().refresh.clone();
        if let Some(refresh) = refresh {
            refresh();
        }
    }

    /// A router that passes the calls of peers to the open member. Without one it refuses them, and the peers retry.
    pub fn peer_router(&self) -> Router {
        let current = self.clone();
        Router::new().fallback(move |request: Request| {
            let peers = current.state.read().peers.clone();
            if peers.is_none()
                && let Some(caller) = hello::calling_peer(request.headers())
            {
                current.state.write().caller = Some(caller);
            }

            async move {
                match peers {
                    Some(peers) => peers.oneshot(request).await.into_response(),
                    None => Status::from(Error::Stopped).response(),
                }
            }
        })
    }

    /// The member's interface for the HTTP handlers. Each of its functions looks up the open member anew.
    pub fn for_http(&self) -> http::Member {
        let for_status = self.clone();
        let for_read = self.clone();
        let for_starting = self.clone();
        let for_serving = self.clone();
        let for_members = self.clone();
        let for_cluster = self.clone();
        let for_progress = self.clone();
        let for_report = self.clone();

        http::Member {
            status: Arc::new(move || for_status.handle().map(|handle| handle.status()).unwrap_or_default()),
            read: Arc::new(move |is_serializable| for_read.check_read(is_serializable)),
            is_starting: Arc::new(move || for_starting.is_starting()),
            serves_clients: Arc::new(move || for_serving.server().is_some()),
            members: Arc::new(move || for_members.members()),
            cluster: Arc::new(move || for_cluster.cluster_info()),
            report: Arc::new(move |asker| for_report.clone().report(asker).boxed()),
            reached: Arc::new(move |member_id| for_progress.progress_of(member_id)),
        }
    }

    /// What the open member says about itself, or else what the process does.
    async fn report(self, asker: Option<http::Asker>) -> Report {
        let Some(handle) = self.handle() else {
            let (state, reason) = activity::get();
            return Report { state, reason, ..Report::default() };
        };

        let server = self.server();
        let (state, reason) = handle.state(server.as_ref().is_some_and(|server| !server.options.only_backups));
        let has_names = match server.zip(asker) {
            Some((server, asker)) => server.may_see_clients(&asker.credentials, asker.address).await,
            None => false,
        };

        let peers = handle.peers_for_report().await;
        let (members, clients) = (handle.members_for_report(), handle.clients_for_report());
        Report { state, reason, peers, has_names, members, clients, ..Report::default() }
    }

    /// Reads one key, to show that reads work.
    fn check_read(&self, is_serializable: bool) -> BoxFuture<'static, Result<(), Error>> {
        let handle = self.handle();

        // A member that serves only backups is not ready, although it may know a leader by now.
        if !is_serializable && self.server().is_some_and(|server| server.options.only_backups) {
            return Box::pin(async { Err(Error::NoLeader) });
        }
        Box::pin(async move { handle.ok_or(Error::Stopped)?.check_read(is_serializable).await })
    }

    fn is_starting(&self) -> bool {
        let state = self.state.read();
        !state.has_stopped && state.handle.is_none()
    }

    fn members(&self) -> Result<Vec<pb::Member>, Error> {
        let state = self.state.read();
        let Some(handle) = &state.handle else {
            return if state.is_blank { Ok(Vec::new()) } else { Err(Error::Stopped) };
        };

        let members = handle.members();
        if state.cluster_has_data && members.is_empty() {
            return Err(Error::Stopped);
        }
        Ok(members)
    }

    /// What the open member knows about the cluster, or else what its data directory says.
    fn cluster_info(&self) -> Result<ClusterInfo, Error> {
        let of_open_member = self.handle().map(|handle| handle.cluster_info());
        let state = self.state.read();
        let info = of_open_member.or_else(|| state.loaded.clone()).ok_or(Error::Stopped)?;

        if state.cluster_has_data && info.members.is_empty() {
            return Err(Error::Stopped);
        }
        Ok(info)
    }

    /// The replication progress of a member, which only the leader knows.
    fn progress_of(&self, member_id: u64) -> BoxFuture<'static, Result<Progress, Error>> {
        let handle = self.handle();
        Box::pin(async move { handle.ok_or(Error::Stopped)?.reached(member_id).await })
    }
}
