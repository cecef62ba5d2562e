//! The shared state of all connections between members.

use super::LocalMember;
use super::dial::Dialer;
use super::fence;
use super::fetch::Offer;
use super::hello::{Caller, History, Lane, Once, Standing};
use super::offer::{self, Queues};
use super::outbound;
use super::peers::PeersConfig;
use super::queue::Queue;
use crate::config::urls::Url;
use crate::limits::{PEER_BULK_BYTES_MAX, PEER_FETCHES_MAX, PEER_OFFERS_MAX, PEER_URGENT_BYTES_MAX, PEERS_KNOWN_MAX};
use mechi_core::input::Input;
use mechi_core::types::{Index, MemberId, Term};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::AcqRel;
use std::sync::atomic::Ordering::Release;
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(super) struct Shared {
    pub(super) config: PeersConfig,
    pub(super) local: LocalMember,
    pub(super) dialer: Dialer,
    known: RwLock<Known>,
    runtime: Handle,
    pub(super) stop: watch::Sender<bool>,
    /// All running tasks; none is added once `stop` is true.
    pub(super) tasks: Mutex<JoinSet<()>>,
    pub(super) refusals: Once,
    /// Becomes true when another member says that an operator removed this one.
    pub(super) is_removed: watch::Sender<bool>,
    /// Bounds the files of snapshots that are sent at once.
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
    pub(super) dial_errors: [Once; 2],
    pub(super) offer_errors: Once,
    /// The urgent connection while it is up, and since when.
    pub(super) channel: Mutex<Option<(Channel, Instant)>>,
    /// Counts how often the bulk connection broke.
    pub(super) bulk_breaks: watch::Sender<u64>,
    pub(super) offers: mpsc::Sender<(Index, Term)>,
    pub(super) taken: mpsc::Sender<(Index, bool)>,
    /// When it last asked for a part of a snapshot.
    pub(super) fetched_at: Mutex<Instant>,
    /// The newest stream from it on each lane.
    inbound: [Mutex<Inbound>; 2],
    /// Its reset was reported, and no message came since: when a process ends, four connections break.
    is_reset_told: AtomicBool,
}

#[derive(Debug, Default)]
struct Inbound {
    number: u64,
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
            refusals: Once::default(),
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

    /// Connects to these members, and no longer to `removed` ones, which learn of their removal when they call.
    ///
    /// Other members stay: a new member applies old entries first, whose member list may lack the member that sends
    /// them.
    pub(super) fn set_members(self: &Arc<Self>, others: Vec<(MemberId, Vec<Url>)>, removed: BTreeSet<MemberId>) {
        let own = self.dialer.hello.own;
        let others: BTreeMap<_, _> = others.into_iter().filter(|(id, _)| *id != own).collect();
        let mut known = self.known.write();
        known.removed = removed;
        let Known { members, removed } = &mut *known;
        members.retain(|id, member| others.contains_key(id) || !removed.contains(id) || member.leave(self));
        for (id, urls) in others {
            match known.members.get(&id) {
                Some(member) => *member.urls.lock() = urls,
                None => drop(known.members.insert(id, self.begin(id, urls))),
            }
        }
    }

    /// Adds another member without starting its tasks.
    pub(super) fn know(&self, id: MemberId, urls: Vec<Url>) -> Arc<Member> {
        let member = Arc::new(Member::new(id, urls, mpsc::channel(1).0, mpsc::channel(1).0));
        self.known.write().members.insert(id, member.clone());
        member
    }

    /// Starts the tasks of another member.
    fn begin(self: &Arc<Self>, id: MemberId, urls: Vec<Url>) -> Arc<Member> {
        let (offers, offered) = mpsc::channel(PEER_OFFERS_MAX);
        let (taken, answers) = mpsc::channel(PEER_OFFERS_MAX);
        let member = Arc::new(Member::new(id, urls, offers, taken));
        let own = self.dialer.hello.own.to_string();
        let labels = [own.as_str(), member.label.as_str()];
        self.config.metrics.known_peers.with_label_values(&labels).set(1);
        self.config.metrics.active_peers.with_label_values(&labels).set(0);
        for lane in [Lane::Urgent, Lane::Bulk] {
            self.spawn(outbound::run(self.clone(), member.clone(), lane));
        }
        self.spawn(offer::run(self.clone(), member.clone(), Queues { offers: offered, taken: answers }));
        member
    }

    /// Resolves when this member stops, or the other one has left the cluster.
    pub(super) async fn over(&self, member: &Member) {
        let mut gone = member.gone.subscribe();
        tokio::select! {
            () = self.stopped() => {}
            // The sender lives in `member`.
            _ = gone.wait_for(|gone| *gone) => {}
        }
    }

    /// Ends when the member stops.
    pub(super) async fn stopped(&self) {
        // The sender lives in `self`.
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    /// Starts a task that [`super::peers::Peers::stop`] waits for; returns whether it was started.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut tasks = self.tasks.lock();
        if *self.stop.borrow() {
            return false;
        }
        while tasks.try_join_next().is_some() {}
        tasks.spawn_on(task, &self.runtime);
        true
    }

    /// Checks the handshake of a caller.
    ///
    /// - Errors: `FailedPrecondition`; the same one is logged only once in a while.
    pub(super) fn admit(self: &Arc<Self>, metadata: &MetadataMap) -> Result<(Arc<Member>, Caller), Status> {
        if *self.stop.borrow() {
            return Err(Status::new(Code::Unavailable, "this member stops"));
        }
        let standing = |id| {
            let known = self.known.read();
            match known.members.get(&id) {
                Some(member) => Standing::Member(member.clone()),
                None if known.removed.contains(&id) => Standing::Removed,
                None => Standing::Stranger,
            }
        };
        let welcome = |id, urls| {
            let members = &mut self.known.write().members;
            let has_room = members.len() < PEERS_KNOWN_MAX;
            has_room.then(|| members.entry(id).or_insert_with(|| self.begin(id, urls)).clone())
        };
        let admitted = fence::check(self, metadata).and_then(|()| self.dialer.hello.check(metadata, standing, welcome));
        let admitted = admitted.and_then(|admitted| match History::told(metadata).map(&self.local.check_history) {
            Some(Err(why)) => Err(Status::failed_precondition(why)),
            _ => Ok(admitted),
        });
        admitted.inspect_err(|status| {
            if self.refusals.may_log(status.message()) {
                tracing::warn!(why = status.message(), "refused a call of another member");
            }
        })
    }

    /// An established connection with this member broke.
    pub(super) fn broke(&self, member: &Member) {
        if !member.is_reset_told.swap(true, AcqRel) {
            (self.local.input)(Input::Reset(member.id));
        }
    }
}

impl Member {
    pub(super) fn new(
        id: MemberId,
        urls: Vec<Url>,
        offers: mpsc::Sender<(Index, Term)>,
        taken: mpsc::Sender<(Index, bool)>,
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
            offer_errors: Once::default(),
            channel: Mutex::new(None),
            bulk_breaks: watch::channel(0).0,
            offers,
            taken,
            fetched_at: Mutex::new(Instant::now()),
            inbound: Default::default(),
            is_reset_told: AtomicBool::new(false),
        }
    }

    /// Where it may be, the most likely URL first. A wrong one does no harm: the handshake names cluster and receiver.
    pub(super) fn urls(&self) -> Vec<Url> {
        let mut urls = [self.announced.lock().clone(), self.urls.lock().clone()].concat();
        let mut seen = BTreeSet::new();
        urls.retain(|url| seen.insert(url.clone()));
        let reached_at = self.reached_at.lock();
        urls.sort_by_key(|url| reached_at.as_ref() != Some(url));
        urls
    }

    /// It has accepted a handshake at `url`.
    pub(super) fn reached(&self, url: Url) {
        *self.reached_at.lock() = Some(url);
    }

    /// Takes its URLs from a handshake: its address may have changed while it was down.
    pub(super) fn moved(&self, urls: Vec<Url>) {
        let known = self.urls();
        if urls.iter().any(|url| !known.contains(url)) {
            let shown = urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            tracing::info!(member = self.label, urls = shown, "another member has new peer URLs");
            *self.reached_at.lock() = None;
        }
        *self.announced.lock() = urls;
    }

    /// It has left the cluster: its tasks end. Returns false, for [`BTreeMap::retain`].
    fn leave(&self, shared: &Shared) -> bool {
        self.gone.send_replace(true);
        let own = shared.dialer.hello.own.to_string();
        // An error says that the metric is gone already.
        let _ = shared.config.metrics.known_peers.remove_label_values(&[&own, &self.label]);
        tracing::info!(member = self.label, "a member has left the cluster");
        false
    }

    pub(super) fn queue(&self, lane: Lane) -> &Arc<Queue> {
        match lane {
            Lane::Urgent => &self.urgent,
            Lane::Bulk => &self.bulk,
        }
    }

    /// A message came from it: the next break is reported again.
    pub(super) fn heard(&self) {
        self.is_reset_told.store(false, Release);
    }

    /// It opened a stream, which replaces the one before: perhaps only the other member noticed that the old connection
    /// broke. Returns the number of the stream, and a receiver that ends when this one is replaced.
    pub(super) fn begin_inbound(&self, lane: Lane) -> (u64, oneshot::Receiver<()>) {
        let (replace, replaced) = oneshot::channel();
        let mut inbound = self.inbound[lane as usize].lock();
        inbound.number += 1;
        inbound.replace = Some(replace);
        (inbound.number, replaced)
    }

    pub(super) fn is_current(&self, lane: Lane, number: u64) -> bool {
        self.inbound[lane as usize].lock().number == number
    }
}
