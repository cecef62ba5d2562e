//! The handle through which a member talks to all others.
//!
//! The driver calls [`Peers::send`], and must never wait for the network. So a message is only queued here, and the
//! task of its lane sends it. If a raft message or an offer cannot be queued, the driver gets an input that says so.

use super::dial::Dialer;
use super::fence;
use super::fetch;
use super::hello::{Hello, Lane, PROTOCOL};
use super::inbound::Inbound;
use super::lease;
use super::shared::{Loss, Member, Shared};
use super::timeouts::Timeouts;
use super::{LocalMember, Outgoing};
use crate::admission::request_budget::bodies;
use crate::config::urls::Url;
use crate::limits::{PEER_DIAL_PAUSE_MIN, PEER_OVERHEAD_BYTES};
use crate::storage::disk::RealDisk;
use crate::storage::store::Database;
use crate::telemetry::metrics::names::Network;
use crate::tls::Tls;
use axum::Router;
use axum::middleware::map_request;
use mechi_core::input::Input;
use mechi_core::keeper::Budget;
use mechi_core::lease::Remaining;
use mechi_core::limits::{PEER_MESSAGE_BYTES_MAX, READ_TIMEOUT_MS};
use mechi_core::outcome::{Error, Fatal};
use mechi_core::types::{Index, LeaseId, MemberId};
use mechi_proto::mechipeerpb::PeerProbe;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use mechi_proto::mechipeerpb::peer_message::Message;
use mechi_proto::mechipeerpb::peer_server::PeerServer;
use mechi_proto::mechipeerpb::{BatchRefused, Digest, SnapshotOffer};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::server::NamedService;
use tonic::service::Routes;

/// Settings of the connections between members.
#[derive(Clone)]
pub struct PeersConfig {
    /// This member's cluster.
    pub cluster_id: u64,
    /// This member.
    pub own: MemberId,
    /// This member's peer URLs. A peer that does not know this member yet takes them from the handshake.
    pub own_urls: Vec<Url>,
    /// The other members, each with its peer URLs.
    pub others: Vec<(MemberId, Vec<Url>)>,
    /// Former members.
    pub removed: BTreeSet<MemberId>,
    /// TLS between members.
    pub tls: Option<Arc<Tls>>,
    /// The local address of connections; `None` leaves it to the system.
    pub source: Option<IpAddr>,
    /// The data directory's disk.
    pub disk: RealDisk,
    /// The database from which snapshots are streamed; `None` while the member is repaired.
    pub database: Option<Arc<Database>>,
    /// Handles a failure to read that database.
    pub on_read_error: Arc<dyn Fn(&Fatal) + Send + Sync>,
    /// Returns this member's applied index; older snapshots are not fetched.
    pub applied: Arc<dyn Fn() -> Index + Send + Sync>,
    /// The election timeout, from which the [`Timeouts`] of connections are derived.
    pub election_timeout: Duration,
    /// The maximum size of one message: [`message_bytes_max`], except in tests.
    pub message_bytes_max: usize,
    /// How long to wait for the receiver of a snapshot to request a part: [`Timeouts::snapshot_silence`], except in
    /// tests.
    pub snapshot_silence: Duration,
    /// Bytes of the disk that a fetched snapshot must leave free, for the WAL and the database.
    pub reserve_bytes: u64,
    /// Deletes expendable files to make room for a snapshot. Returns whether it has freed any space.
    pub free_spare: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The budget that a fetched snapshot must fit into.
    pub budget: Arc<dyn Fn() -> Budget + Send + Sync>,
    /// Is told the size of each snapshot that is declined for lack of room, and `None` for one that is not.
    pub on_declined: Arc<dyn Fn(Option<u64>) + Send + Sync>,
    /// Where traffic is counted.
    pub metrics: Network,
}

/// The maximum size of a message between members. It depends on no flag, because an entry that one member has accepted
/// must reach all others, whatever their `--max-request-bytes`.
pub const fn message_bytes_max() -> usize {
    PEER_MESSAGE_BYTES_MAX + PEER_OVERHEAD_BYTES
}

/// The connections to all other members.
pub struct Peers {
    pub(super) shared: Arc<Shared>,
}

/// The state of the connections to another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The other member.
    pub id: MemberId,
    /// Since when it is connected; `None` if it is not.
    pub active_since: Option<Instant>,
    /// How it was last lost.
    pub loss: Loss,
}

impl Peers {
    /// Starts to dial all other members; needs a tokio runtime.
    pub fn start(config: PeersConfig, local: LocalMember) -> Self {
        Self::start_as(config, local, PROTOCOL)
    }

    /// Like [`Peers::start`], with any version of the protocol.
    pub(super) fn start_as(config: PeersConfig, local: LocalMember, protocol: u64) -> Self {
        let peers = Self::idle(config, local, protocol);

        let shared = &peers.shared;
        shared.set_members(shared.config.others.clone(), shared.config.removed.clone());
        shared.spawn(fetch::run(shared.clone()));
        shared.spawn(fence::run(shared.clone()));
        peers
    }

    /// Makes the handle without any connection or task.
    pub(super) fn idle(config: PeersConfig, local: LocalMember, protocol: u64) -> Self {
        let urls = config.own_urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let hello = Hello { cluster: config.cluster_id, own: config.own, urls, protocol };
        let dialer = Dialer {
            hello,
            tls: config.tls.clone(),
            source: config.source,
            timeouts: Timeouts::lasting(config.election_timeout),
            ping_interval: Timeouts::ping_interval(config.election_timeout),
        };
        Self { shared: Arc::new(Shared::new(config, local, dialer)) }
    }

    /// Connects to the `others`, and disconnects from the `removed` members. A removed member learns of its removal
    /// when it next calls this member.
    pub fn set_members(&self, others: Vec<(MemberId, Vec<Url>)>, removed: BTreeSet<MemberId>) {
        self.shared.set_members(others, removed);
    }

    /// The service for HTTP/2 on the peer URLs.
    pub fn service(&self) -> Router {
        let server = || PeerServer::new(Inbound(self.shared.clone()));

        // Only the message stream needs a large size limit, because it carries entries, and it is read only after its
        // handshake was checked. All other calls keep tonic's small default.
        let streams = server().max_decoding_message_size(self.shared.config.message_bytes_max);
        let path = format!("/{}{}", <PeerServer<Inbound> as NamedService>::NAME, bodies::MESSAGES_PATH_SUFFIX);
        Routes::new(server()).into_axum_router().route_service(&path, streams).layer(map_request(bodies::bound))
    }

    /// Queues a message for another member, or drops it. Never waits.
    ///
    /// A dropped raft message is reported as [`Input::Unreachable`], and a dropped offer as a failed
    /// [`Input::SnapshotSent`], possibly before this call returns. A dropped batch needs no report, because batches are
    /// resent until they are committed.
    pub fn send(&self, to: MemberId, outgoing: Outgoing) {
        let Some(member) = self.shared.member(to) else {
            tracing::debug!(%to, "nothing is sent to a member that is not known");
            return self.report_undelivered(to, &outgoing);
        };

        let (lane, message) = match &outgoing {
            Outgoing::Raft { message, urgent } => {
                let lane = if *urgent { Lane::Urgent } else { Lane::Bulk };
                (lane, Message::Raft(message.clone()))
            }
            Outgoing::Batch(batch) => (Lane::Bulk, Message::Batch(batch.clone())),
            Outgoing::Refused { boot, number, why } => {
                (Lane::Bulk, Message::Refused(BatchRefused { boot: *boot, number: *number, why: why.clone() }))
            }
            Outgoing::Digest { index, chain } => (Lane::Bulk, Message::Digest(Digest { index: *index, chain: *chain })),
            &Outgoing::Snapshot { index, term } => {
                if member.offers.try_send(SnapshotOffer { index, term, streamed_bytes: None }).is_err() {
                    self.report_undelivered(to, &outgoing);
                }
                return;
            }
        };

        // The receiver would break the connection at each attempt to send an oversized message.
        let bytes = message.encoded_len();
        if bytes > self.shared.config.message_bytes_max {
            tracing::error!(%to, bytes, "a message to another member is larger than any may be");
            self.shared.config.metrics.peer_sent_failures_total.with_label_values(&[&member.label]).inc();
            return self.report_undelivered(to, &outgoing);
        }

        self.enqueue(&member, lane, message, bytes);
    }

    /// Queues a message of `bytes`. A full queue drops this message or older ones, which is counted and reported.
    fn enqueue(&self, member: &Member, lane: Lane, message: Message, bytes: usize) {
        let pushed = member.queue(lane).push(message);

        let metrics = &self.shared.config.metrics;
        if pushed.taken.is_some() {
            metrics.peer_sent_bytes_total.with_label_values(&[&member.label]).inc_by(bytes as u64);
        }
        // `dropped_raft` includes a refused raft message, but no other kind.
        let failures = if pushed.taken.is_some() { pushed.dropped_raft } else { pushed.dropped_raft.max(1) };
        if failures > 0 {
            metrics.peer_sent_failures_total.with_label_values(&[&member.label]).inc_by(failures as u64);
        }

        if pushed.dropped_raft > 0 {
            (self.shared.local.input)(Input::Unreachable(member.id));
        }
    }

    /// Tells the driver of a message that was not queued, if raft must know.
    fn report_undelivered(&self, to: MemberId, outgoing: &Outgoing) {
        match outgoing {
            Outgoing::Raft { .. } => (self.shared.local.input)(Input::Unreachable(to)),
            Outgoing::Snapshot { .. } => (self.shared.local.input)(Input::SnapshotSent { to, ok: false }),
            Outgoing::Batch(_) | Outgoing::Refused { .. } | Outgoing::Digest { .. } => {}
        }
    }

    /// Renews a lease at the leader; returns its new time to live in seconds, 0 or less if there is no such lease.
    ///
    /// # Errors
    ///
    /// The lessor's own error, `NoLeader` without a connection, `LeaderChanged` if the connection broke, or `Timeout`.
    pub async fn keep_alive(&self, leader: MemberId, id: LeaseId) -> Result<i64, Error> {
        lease::keep_alive(&self.shared, leader, id, self.call_timeout()).await
    }

    /// Asks the leader how long a lease has left. It fails like [`Peers::keep_alive`].
    pub async fn time_to_live(&self, leader: MemberId, id: LeaseId) -> Result<Option<Remaining>, Error> {
        lease::time_to_live(&self.shared, leader, id, self.call_timeout()).await
    }

    fn call_timeout(&self) -> Duration {
        Duration::from_millis(READ_TIMEOUT_MS) + self.shared.config.election_timeout * 2
    }

    /// Resolves once another member has responded to a new request.
    ///
    /// An open connection would be weaker evidence: it stays open for several election timeouts after the member hangs
    /// or vanishes.
    pub async fn responds(&self, id: MemberId) {
        while !self.probe(id).await {
            tokio::time::sleep(PEER_DIAL_PAUSE_MIN).await;
        }
    }

    /// Sends one probe over the urgent connection. Returns whether the member has responded.
    async fn probe(&self, id: MemberId) -> bool {
        let connection = self.shared.member(id).and_then(|member| member.channel.lock().clone());
        let Some((channel, _)) = connection else { return false };

        let request = self.shared.dialer.request(PeerProbe {}, id, Lane::Urgent);
        PeerClient::new(channel).probe(request).await.is_ok()
    }

    /// Resolves once a peer reports that an operator has removed the local member.
    pub async fn told_of_removal(&self) {
        // This cannot fail, because `self` owns the channel's sender.
        let _ = self.shared.is_removed.subscribe().wait_for(|is_removed| *is_removed).await;
    }

    /// Since when another member is connected.
    pub fn active_since(&self, member: MemberId) -> Option<Instant> {
        let member = self.shared.member(member)?;
        member.channel.lock().as_ref().map(|(_, since)| *since)
    }

    /// The state of the connections to all other members.
    pub fn status(&self) -> Vec<PeerStatus> {
        let status = |member: &Arc<Member>| {
            let active_since = self.active_since(member.id);
            PeerStatus { id: member.id, active_since, loss: member.loss.lock().clone() }
        };
        self.shared.members().iter().map(status).collect()
    }

    /// Sends the queued messages, closes every connection cleanly, and waits for all tasks. Afterwards the service
    /// refuses calls.
    pub async fn stop(&self) {
        // Set the stop flag under the lock, so that no task can be added after we have taken the set of tasks.
        let mut tasks = {
            let mut tasks = self.shared.tasks.lock();
            self.shared.stop.send_replace(true);
            std::mem::take(&mut *tasks)
        };

        while let Some(ended) = tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a task between members failed");
            }
        }
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        // The tasks keep the shared state alive, so they must be told to end.
        self.shared.stop.send_replace(true);
    }
}
