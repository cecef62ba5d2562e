//! The shared state of all connections between members.
//!
//! [`Shared`] knows the other members, and owns all tasks. Each [`Member`] has three tasks: one for each lane
//! (`outbound.rs`), and one that offers it snapshots (`offer.rs`). They end when that member leaves the cluster, or
//! this one stops.

use super::LocalMember;
use super::dial::Dialer;
use super::fence;
use super::hello::{Caller, History, Lane, Standing};
use super::log_limit::LogLimit;
use super::offer::{self, Answer, Queues};
use super::offered::Offer;
use super::offered::Offered;
use super::outbound;
use super::peers::PeersConfig;
use super::queue::Queue;
use crate::config::urls::Url;
use crate::limits::{PEER_BULK_BYTES_MAX, PEER_FETCHES_MAX, PEER_OFFERS_MAX, PEER_URGENT_BYTES_MAX, PEERS_KNOWN_MAX};
use mechi_core::input::Input;
use mechi_core::types::MemberId;
use mechi_proto::mechipeerpb::SnapshotOffer;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

/// What all tasks of the connections share.
pub(super) struct Shared {
    pub(super) config: PeersConfig,
    pub(super) local: LocalMember,
    pub(super) dialer: Dialer,
    known: RwLock<Known>,
    runtime: Handle,

    /// Becomes true when this member stops.
    pub(super) stop: watch::Sender<bool>,
    /// All running tasks; none is added once `stop` is true.
    pub(super) tasks: Mutex<JoinSet<()>>,

    /// Limits the log lines about refused calls.
    refusals: LogLimit,
    /// Becomes true when another member says that an operator removed this one.
    pub(super) is_removed: watch::Sender<bool>,
    /// Limits how many snapshot files are sent at the same time.
    pub(super) fetches: Arc<Semaphore>,
    /// The snapshot that this member was offered last.
    pub(super) wanted: watch::Sender<Option<Offer>>,
}

/// The current and former members.
#[derive(Default)]
struct Known {
    members: BTreeMap<MemberId, Arc<Member>>,
    /// Former members.
    removed: BTreeSet<MemberId>,
}

/// Another member.
pub(super) struct Member {
    pub(super) id: MemberId,
    /// Its label in the metrics.
    pub(super) label: String,

    /// Its URLs in the list of members and in the flags.
    urls: Mutex<Vec<Url>>,
    /// The URLs that it named in its last handshake.
    announced: Mutex<Vec<Url>>,
    /// The URL at which it last accepted a handshake.
    reached_at: Mutex<Option<Url>>,

    /// Becomes true when it has left the cluster.
    gone: watch::Sender<bool>,
    pub(super) urgent: Arc<Queue>,
    pub(super) bulk: Arc<Queue>,
    /// Limits the log lines about failed connections, for each lane.
    pub(super) dial_errors: [LogLimit; 2],
    pub(super) offer_errors: LogLimit,
    /// The urgent connection and the time at which it was established; `None` while it is down.
    pub(super) channel: Mutex<Option<(Channel, Instant)>>,
    /// How the urgent connection has last ended.
    pub(super) loss: Mutex<Loss>,
    /// Counts how many times the bulk connection broke.
    pub(super) bulk_breaks: watch::Sender<u64>,

    /// The snapshots to offer to it.
    pub(super) offers: mpsc::Sender<SnapshotOffer>,
    /// Its answers to offers.
    pub(super) answers: mpsc::Sender<Answer>,
    /// The snapshot that it may fetch.
    pub(super) offered: Mutex<Option<Arc<Offered>>>,
    /// When it last asked for a part of a snapshot.
    pub(super) fetched_at: Mutex<Instant>,

    /// The newest stream from it on each lane.
    inbound: [Mutex<Inbound>; 2],
    /// Whether a broken connection to this member was reported, and the member has not been heard from since. When its
    /// process ends, both lanes break in both directions, and only the first break is reported.
    is_reset_reported: AtomicBool,
}

/// The lack of a connection to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// When the last connection has ended, or when the member became known.
    pub since: Instant,
    /// Whether the member has ended that connection itself.
    pub has_left: bool,
    /// Why the last attempt to connect has failed.
    pub why: String,
}

impl Loss {
    pub(super) fn now() -> Self {
        Self { since: Instant::now(), has_left: false, why: String::new() }
    }
}

/// The newest stream from a member on one lane.
#[derive(Debug, Default)]
struct Inbound {
    /// Counts the streams.
    number: u64,
    /// Dropping this ends the stream's task.
    replace: Option<oneshot::Sender<()>>,
}

impl Shared {
    /// Starts without other members; needs a tokio runtime.
    pub(super) fn new(config: PeersConfig, local: LocalMember, dialer: Dialer) -> Self {
        Self {
            config,
            local,
            dialer,
            known: RwLock::default(),
            runtime: Handle::current(),
            stop: watch::channel(false).0,
            tasks: Mutex::new(JoinSet::new()),
            refusals: LogLimit::default(),
            is_removed: watch::channel(false).0,
            fetches: Arc::new(Semaphore::new(PEER_FETCHES_MAX)),
            wanted: watch::channel(None).0,
        }
    }

    /// Another member, if there is one with this id.
    pub(super) fn member(&self, id: MemberId) -> Option<Arc<Member>> {
        self.known.read().members.get(&id).cloned()
    }

    /// All other members.
    pub(super) fn members(&self) -> Vec<Arc<Member>> {
        self.known.read().members.values().cloned().collect()
    }

    /// Connects to the `others`, and disconnects from the `removed` members. A removed member learns of its removal
    /// when it next calls this member.
    ///
    /// A peer that is in neither set stays connected. A new member first applies old entries, whose member list may not
    /// yet contain the leader that is sending them.
    pub(super) fn set_members(self: &Arc<Self>, others: Vec<(MemberId, Vec<Url>)>, removed: BTreeSet<MemberId>) {
        let own = self.dialer.hello.own;
        let others: BTreeMap<_, _> = others.into_iter().filter(|(id, _)| *id != own).collect();

        let mut known = self.known.write();
        known.members.retain(|id, member| {
            let has_left = removed.contains(id) && !others.contains_key(id);
            if has_left {
                member.leave(self);
            }
            !has_left
        });
        known.removed = removed;

        for (id, urls) in others {
            if let Some(member) = known.members.get(&id) {
                *member.urls.lock() = urls;
            } else {
                known.members.insert(id, self.start_member(id, urls));
            }
        }
    }

    /// Adds another member without starting its tasks.
    pub(super) fn add_idle_member(&self, id: MemberId, urls: Vec<Url>) -> Arc<Member> {
        let member = Arc::new(Member::new(id, urls, mpsc::channel(1).0, mpsc::channel(1).0));
        self.known.write().members.insert(id, member.clone());
        member
    }

    /// Makes the entry of another member, and starts its tasks.
    fn start_member(self: &Arc<Self>, id: MemberId, urls: Vec<Url>) -> Arc<Member> {
        let (offers_tx, offers_rx) = mpsc::channel(PEER_OFFERS_MAX);
        let (answers_tx, answers_rx) = mpsc::channel(PEER_OFFERS_MAX);
        let member = Arc::new(Member::new(id, urls, offers_tx, answers_tx));

        let own = self.dialer.hello.own.to_string();
        let labels = [own.as_str(), member.label.as_str()];
        self.config.metrics.known_peers.with_label_values(&labels).set(1);
        self.config.metrics.active_peers.with_label_values(&labels).set(0);

        for lane in [Lane::Urgent, Lane::Bulk] {
            self.spawn(outbound::run(self.clone(), member.clone(), lane));
        }
        self.spawn(offer::run(self.clone(), member.clone(), Queues { offers: offers_rx, answers: answers_rx }));
        member
    }

    /// Resolves when the local member stops, or `member` leaves the cluster.
    pub(super) async fn stopped_or_gone(&self, member: &Member) {
        let mut gone = member.gone.subscribe();
        tokio::select! {
            () = self.stopped() => {}
            // This cannot fail, because `member` owns the channel's sender.
            _ = gone.wait_for(|gone| *gone) => {}
        }
    }

    /// Resolves when this member stops.
    pub(super) async fn stopped(&self) {
        // This cannot fail, because `self` owns the channel's sender.
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    /// Starts a task that [`super::peers::Peers::stop`] waits for; returns whether it was started.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut tasks = self.tasks.lock();
        if *self.stop.borrow() {
            return false;
        }

        // Forget the tasks that have ended.
        while tasks.try_join_next().is_some() {}
        tasks.spawn_on(task, &self.runtime);
        true
    }

    /// Checks the handshake of a caller.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` for a refused caller, and `Unavailable` if this member stops.
    pub(super) fn admit(self: &Arc<Self>, metadata: &MetadataMap) -> Result<(Arc<Member>, Caller), Status> {
        if *self.stop.borrow() {
            return Err(Status::unavailable("this member stops"));
        }

        let admitted = self.check_caller(metadata);
        if let Err(refusal) = &admitted
            && self.refusals.may_log(refusal.message())
        {
            tracing::warn!(why = refusal.message(), "refused a call of another member");
        }
        admitted
    }

    /// Checks a call against the fence, the handshake, and the history that the caller knows, in that order.
    fn check_caller(self: &Arc<Self>, metadata: &MetadataMap) -> Result<(Arc<Member>, Caller), Status> {
        fence::check(self, metadata)?;

        let standing = |id| {
            let known = self.known.read();
            match known.members.get(&id) {
                Some(member) => Standing::Member(member.clone()),
                None if known.removed.contains(&id) => Standing::Removed,
                None => Standing::Stranger,
            }
        };
        let register_peer = |id, urls| {
            let members = &mut self.known.write().members;
            if members.len() >= PEERS_KNOWN_MAX {
                return None;
            }
            Some(members.entry(id).or_insert_with(|| self.start_member(id, urls)).clone())
        };
        let admitted = self.dialer.hello.check(metadata, standing, register_peer)?;

        if let Some(history) = History::of(metadata) {
            (self.local.check_history)(history).map_err(Status::failed_precondition)?;
        }
        Ok(admitted)
    }

    /// Reports that an established connection with `member` broke, unless that is known already.
    pub(super) fn report_reset(&self, member: &Member) {
        if !member.is_reset_reported.swap(true, AcqRel) {
            (self.local.input)(Input::Reset(member.id));
        }
    }
}

impl Member {
    pub(super) fn new(
        id: MemberId,
        urls: Vec<Url>,
        offers: mpsc::Sender<SnapshotOffer>,
        answers: mpsc::Sender<Answer>,
    ) -> Self {
        Self {
            id,
            label: id.to_string(),
            urls: Mutex::new(urls),
            announced: Mutex::default(),
            reached_at: Mutex::default(),
            gone: watch::channel(false).0,
            urgent: Queue::new(PEER_URGENT_BYTES_MAX),
            bulk: Queue::new(PEER_BULK_BYTES_MAX),
            dial_errors: Default::default(),
            offer_errors: LogLimit::default(),
            channel: Mutex::new(None),
            loss: Mutex::new(Loss::now()),
            bulk_breaks: watch::channel(0).0,
            offers,
            answers,
            offered: Mutex::default(),
            fetched_at: Mutex::new(Instant::now()),
            inbound: Default::default(),
            is_reset_reported: AtomicBool::new(false),
        }
    }

    /// Returns the URLs at which the member may be reached, the most likely first. Dialing a wrong URL is harmless,
    /// because the handshake names the intended cluster and receiver.
    pub(super) fn urls(&self) -> Vec<Url> {
        let mut urls = [self.announced.lock().clone(), self.urls.lock().clone()].concat();
        let mut seen = BTreeSet::new();
        urls.retain(|url| seen.insert(url.clone()));

        // The sort is stable, so it only moves the last URL that worked to the front.
        let reached_at = self.reached_at.lock();
        urls.sort_by_key(|url| reached_at.as_ref() != Some(url));
        urls
    }

    /// Records that the member has accepted a handshake at `url`.
    pub(super) fn note_reached_at(&self, url: Url) {
        *self.reached_at.lock() = Some(url);
    }

    /// Stores the URLs that the member has announced in a handshake. Its address may have changed while it was down.
    pub(super) fn set_announced_urls(&self, urls: Vec<Url>) {
        let known = self.urls();
        if urls.iter().any(|url| !known.contains(url)) {
            let shown = urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            tracing::info!(member = self.label, urls = shown, "another member has new peer URLs");
            *self.reached_at.lock() = None;
        }
        *self.announced.lock() = urls;
    }

    /// Ends the tasks for a member that has left the cluster.
    fn leave(&self, shared: &Shared) {
        self.gone.send_replace(true);

        let own = shared.dialer.hello.own.to_string();
        // Removing fails only if the metric is already gone.
        let _ = shared.config.metrics.known_peers.remove_label_values(&[&own, &self.label]);
        tracing::info!(member = self.label, "a member has left the cluster");
    }

    pub(super) fn queue(&self, lane: Lane) -> &Arc<Queue> {
        match lane {
            Lane::Urgent => &self.urgent,
            Lane::Bulk => &self.bulk,
        }
    }

    /// Records that the member is alive, so that the next broken connection is reported again.
    pub(super) fn note_alive(&self) {
        self.is_reset_reported.store(false, Release);
    }

    /// Registers a new stream from the member. Returns the stream's number, and a receiver that resolves when a newer
    /// stream replaces it.
    ///
    /// A new stream always replaces the previous one, which may have broken without this side noticing.
    pub(super) fn begin_inbound(&self, lane: Lane) -> (u64, oneshot::Receiver<()>) {
        let (replace, replaced) = oneshot::channel();
        let mut inbound = self.inbound[lane as usize].lock();
        inbound.number += 1;
        inbound.replace = Some(replace);
        (inbound.number, replaced)
    }

    /// Whether the stream with this number is the newest one on its lane.
    pub(super) fn is_current(&self, lane: Lane, number: u64) -> bool {
        self.inbound[lane as usize].lock().number == number
    }
}
