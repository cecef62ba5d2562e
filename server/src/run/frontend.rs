//! Connects the listeners to the gRPC and HTTP services, and the services to the currently open member.

use super::auto_join;
use crate::api::current_member::CurrentMember;
use crate::api::listener::Listeners;
use crate::api::{grpc, http, join, repair};
use crate::config::Config;
use crate::limits::SPACE_TRIAL_PAUSE;
use crate::member::handle::MemberHandle;
use crate::takeover;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::traces::Traces;
use crate::tls::Sides;
use anyhow::Result;
use std::convert::Infallible;
use std::sync::Arc;

/// The parts of the process that face clients and peers. They outlive a reopening of the member.
pub(super) struct Frontend<'a> {
    config: &'a Config,
    pub(super) listeners: Listeners,
    /// The slot through which the services reach the open member. It is empty during a reopening.
    pub(super) current: CurrentMember,
    http: http::Shared,
    pub(super) metrics: Arc<Metrics>,
    pub(super) traces: Option<Arc<Traces>>,
}

/// The calls that clients may make.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Calls {
    All,
    /// Only those of `snapshot save`.
    OnlyBackups,
}

impl<'a> Frontend<'a> {
    pub(super) fn new(config: &'a Config, listeners: Listeners, metrics: Arc<Metrics>) -> Result<Self> {
        let current = CurrentMember::default();

        let scraped = current.clone();
        let http = http::Shared::new(current.for_http(), metrics.clone(), config)
            .refreshed_by(Arc::new(move || scraped.refresh()));

        let traces = match &config.traces {
            Some(settings) => Some(Arc::new(Traces::start(settings)?)),
            None => None,
        };
        Ok(Self { config, listeners, current, http, metrics, traces })
    }

    /// Serves the peer and metrics URLs, and the member's report on the client URLs.
    pub(super) fn serve_peers(&mut self, tls: &Sides) {
        let join = join::router(self.current.clone(), tls.clone(), self.config.safeguards.clone());
        let members_only = repair::router(self.current.clone())
            .merge(takeover::announce(self.config, &self.current))
            .merge(auto_join::router(self.config, self.current.clone()));

        self.listeners.serve_peers(&self.http, &join, &members_only, self.current.peer_router());

        let service = grpc::Service::new(self.current.clone(), &self.metrics);
        let gateway = http::gateway::router(service.clone(), self.config);
        self.listeners.hold_clients(&self.http, &gateway, service);
    }

    /// Serves the client URLs with this member from now on.
    pub(super) fn serve_clients(&mut self, handle: &MemberHandle, calls: Calls) {
        let config = self.config;
        let election_timeout_ms = u64::try_from(config.election_timeout.as_millis()).unwrap_or(u64::MAX);
        let options = grpc::Options {
            only_backups: calls == Calls::OnlyBackups,
            backup_place: config.backups.as_ref().map(|backups| crate::backup::place(&backups.to)),
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            requires_authentication: config.requires_authentication,
            insecure_peers: config.insecure_peers,
            lease_ttl_min: grpc::Options::lease_ttl_min(election_timeout_ms),
        };
        self.current.serve(grpc::Server { member: handle.clone(), options, traces: self.traces.clone() });
        self.listeners.serve_clients();
    }

    /// Turns clients away whenever the member has stepped out. It never returns.
    pub(super) async fn follow_standing(&self, handle: &MemberHandle, tls: &Sides) -> Infallible {
        let mut changes = handle.driver().stepped_out();
        loop {
            let why = handle.status().why_stepped_out();

            // HTTP/2 is refused as a whole, so `/health` and `/metrics` need HTTP/1.
            if let Some(tls) = &tls.clients {
                tls.prefer_http1(why.is_some());
            }
            if self.current.set_stepped_out(why.as_deref().map(Arc::from)) {
                match why {
                    Some(why) => tracing::warn!("{why}"),
                    None => tracing::info!("this member serves its clients again"),
                }
            }

            if changes.changed().await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }

    /// Answers clients of a starting member that may not become ready by itself. It never returns, so the caller drops
    /// it once the member is ready.
    ///
    /// Without a leader, an operator can save a snapshot. A member that has no room to catch up says so.
    pub(super) async fn serve_while_stuck(&mut self, handle: &MemberHandle, tls: &Sides) -> Infallible {
        let lacks_room = async {
            while !*handle.driver().stepped_out().borrow() || handle.status().want.is_none() {
                tokio::time::sleep(SPACE_TRIAL_PAUSE).await;
            }
        };
        tokio::select! {
            () = lacks_room => {}
            () = handle.leaderless() => {
                if handle.members().is_empty() {
                    std::future::pending::<()>().await;
                }
                tracing::warn!("until this member finds a quorum, it serves only `snapshot save`");
            }
        }

        self.serve_clients(handle, Calls::OnlyBackups);
        self.follow_standing(handle, tls).await
    }
}
