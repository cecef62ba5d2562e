//! The current member, as services find it: the listeners stay while a member is stopped and opened again.

use crate::api::grpc::Server;
use crate::api::grpc::status::Status as Refusal;
use crate::api::http;
use crate::member::cluster::ClusterInfo;
use crate::member::handle::MemberHandle;
use crate::peer::hello::{self, Expecting};
use axum::Router;
use axum::extract::Request;
use axum::response::IntoResponse;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;
use tower::ServiceExt;

/// Time between two checks whether the last call has ended.
const DRAIN_POLL: Duration = Duration::from_millis(5);

/// The open member, if there is one; cheap to clone. Without one, calls are refused with `server stopped`.
#[derive(Clone, Default)]
pub struct CurrentMember(Arc<RwLock<State>>);

#[derive(Default)]
struct State {
    /// The data directory is empty and the member asks its peers before it takes part.
    is_blank: bool,
    /// An empty list of members is not served.
    is_not_new: bool,
    /// The member that has called last before this one was open.
    caller: Option<Expecting>,
    /// What the data directory holds, while the member asks its peers before it takes part.
    loaded: Option<ClusterInfo>,
    /// A member was open, and has been stopped.
    has_stopped: bool,
    handle: Option<MemberHandle>,
    /// Serves the clients, once the member may.
    server: Option<Arc<Server>>,
    refresh: Option<Arc<dyn Fn() + Send + Sync>>,
    /// Serves the other members.
    peers: Option<Router>,
}

impl CurrentMember {
    /// This member has no data yet: the list of members is empty, and other new members need not wait for it.
    pub fn set_blank(&self) {
        self.0.write().is_blank = true;
    }

    /// This member reads its data again, which no restart would shorten.
    pub fn set_starting(&self) {
        self.0.write().has_stopped = false;
    }

    /// This member's cluster has data, even if this one has none yet. Until then it does not look like a member of a
    /// new cluster: one that has lost its directory would found an empty cluster with it.
    pub fn set_not_new(&self) {
        self.0.write().is_not_new = true;
    }

    /// The member that has called last before this one was open.
    pub fn caller(&self) -> Option<Expecting> {
        self.0.read().caller.clone()
    }

    /// This member has read its data. Members that start at the same time learn from it what it knows.
    pub fn set_loaded(&self, info: ClusterInfo) {
        self.0.write().loaded = Some(info);
    }

    /// Sets the open member. Health and metrics see it from now on. `refresh` updates its gauges, `peers` serves the
    /// other members.
    pub fn set(&self, handle: MemberHandle, refresh: Arc<dyn Fn() + Send + Sync>, peers: Router) {
        let mut state = self.0.write();
        state.is_blank = false;
        state.handle = Some(handle);
        state.refresh = Some(refresh);
        state.peers = Some(peers);
    }

    /// Serves clients from now on.
    pub fn serve(&self, server: Server) {
        self.0.write().server = Some(Arc::new(server));
    }

    /// Removes the member: new calls are refused from now on. Waits at most `max` for the open calls; returns whether
    /// they have ended.
    pub async fn clear(&self, max: Duration) -> bool {
        let left = std::mem::replace(&mut *self.0.write(), State { has_stopped: true, ..State::default() });
        let Some(server) = left.server else { return true };
        let ended = async {
            // Each open call holds the server.
            while Arc::strong_count(&server) > 1 {
                tokio::time::sleep(DRAIN_POLL).await;
            }
        };
        tokio::time::timeout(max, ended).await.is_ok()
    }

    /// The server for clients, if they are served now.
    pub fn server(&self) -> Option<Arc<Server>> {
        self.0.read().server.clone()
    }

    /// A router that passes the calls of other members to the open one; without one it refuses them, and they are
    /// repeated.
    pub fn peer_router(&self) -> Router {
        let current = self.clone();
        Router::new().fallback(move |request: Request| {
            let peers = current.0.read().peers.clone();
            if peers.is_none() {
                let caller = hello::expecting_caller(request.headers());
                let mut state = current.0.write();
                state.caller = caller.or(state.caller.take());
            }
            async move {
                match peers {
                    Some(peers) => peers.oneshot(request).await.into_response(),
                    None => Refusal::from(Error::Stopped).response(),
                }
            }
        })
    }

    /// The open member, if there is one.
    pub fn handle(&self) -> Option<MemberHandle> {
        self.0.read().handle.clone()
    }

    /// Updates the gauges, for a scrape.
    pub fn refresh(&self) {
        let refresh = self.0.read().refresh.clone();
        if let Some(refresh) = refresh {
            refresh();
        }
    }

    /// The member's interface for the HTTP handlers; without an open member, reads and lists of members are refused.
    pub fn for_http(&self) -> http::Member {
        let (status, read, members) = (self.clone(), self.clone(), self.clone());
        let (cluster, reached, starting) = (self.clone(), self.clone(), self.clone());
        http::Member {
            status: Arc::new(move || status.handle().map(|handle| handle.status()).unwrap_or_default()),
            read: Arc::new(move |serializable| {
                let handle = read.handle();
                // A member is not ready before it serves all calls, although it may know a leader by now.
                if !serializable && read.server().is_some_and(|server| server.options.only_backups) {
                    return Box::pin(async { Err(Error::NoLeader) });
                }
                Box::pin(async move { handle.ok_or(Error::Stopped)?.check_read(serializable).await })
            }),
            is_starting: Arc::new(move || {
                let state = starting.0.read();
                !state.has_stopped && state.handle.is_none()
            }),
            members: Arc::new(move || members.members()),
            cluster: Arc::new(move || {
                let open = cluster.handle().map(|handle| handle.cluster_info());
                let state = cluster.0.read();
                let info = open.or_else(|| state.loaded.clone());
                info.filter(|info| !(state.is_not_new && info.members.is_empty())).ok_or(Error::Stopped)
            }),
            reached: Arc::new(move |member| {
                let handle = reached.handle();
                Box::pin(async move { handle.ok_or(Error::Stopped)?.reached(member).await })
            }),
        }
    }

    fn members(&self) -> Result<Vec<pb::Member>, Error> {
        let state = self.0.read();
        match &state.handle {
            Some(handle) => {
                Some(handle.members()).filter(|all| !(state.is_not_new && all.is_empty())).ok_or(Error::Stopped)
            }
            None if state.is_blank => Ok(Vec::new()),
            None => Err(Error::Stopped),
        }
    }
}
