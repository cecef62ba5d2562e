//! An open member: wires all its parts together, and stops them in order.

pub mod run;
pub mod bootstrap;
pub mod identity;
pub mod current;
pub mod handle;
pub mod cluster;
pub(crate) mod ask;
pub mod survey;
pub mod join;
pub mod recover;
mod changes;
pub mod downgrade;
mod users;
pub mod compactor;
pub mod divergence;
pub mod allocator;
pub mod panics;

use crate::auth::Authenticator;
use crate::auth::jwt::Jwt;
use crate::backup::Exports;
use crate::config::memory;
use crate::config::urls::Url;
use crate::config::{Config, Quota};
use crate::failpoint::failpoint;
use crate::limits::{DISK_PART_BYTES_MAX, STORE_CACHE_BYTES_MAX};
use crate::member::bootstrap::moved::Addresses;
use crate::member::bootstrap::outdated::{self, Position};
use crate::member::bootstrap::{Bootstrap, succession};
use crate::member::handle::{Inner, MemberHandle};
use crate::peer::{History, LocalMember, Peers, PeersConfig, Pins, Removal, Timeouts, peers};
use crate::pipeline::apply::{Applier, Progress};
use crate::pipeline::driver::{self, Driver, DriverHandle};
use crate::pipeline::pending::Pending;
use crate::pipeline::replies::Replies;
use crate::pipeline::stage::Stage;
use crate::pipeline::wal_thread::{WalHandle, WalThread, end_process, wal_queue};
use crate::read::view::{Reads, Views};
use crate::storage::quota::{self, QuotaGuard};
use crate::storage::recovery::preload::{self, Preloaded};
use crate::storage::recovery::{self, Opened, Settings, folder};
use crate::storage::space::{self, Space};
use crate::storage::store::budget::MemoryBudget;
use crate::storage::store::keeper::{Hooks, Keeper, KeeperConfig};
use crate::storage::store::sled::SledStore;
use crate::telemetry::metrics::Metrics;
use crate::tls::Tls;
use crate::watch::{self, Watches};
use anyhow::{Context, Result};
use axum::Router;
use mechi_core::apply::AnswerTo;
use mechi_core::apply::state::State;
use mechi_core::auth::users::Auth;
use mechi_core::input::Input;
use mechi_core::limits::{GRPC_OVERHEAD_BYTES, WAL_RESERVE_SEGMENTS};
use mechi_core::member::MemberConfig;
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::replica::ReplicaConfig;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::Values;
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::WalOptions;
use mechi_proto::etcdserverpb as pb;
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::watch as signals;

/// The share of the memory limit that values in memory may take.
const RESIDENT_SHARE: u64 = 2;

/// The share that all reads together may hold.
const READS_SHARE: u64 = 8;

/// The share that the log's entries may take, during an open and for members that lag.
const LOG_SHARE: u64 = 4;

/// The share that a segment of the log may take at the most, since it is read whole.
const SEGMENT_SHARE: u64 = 8;

/// The share of the store's own cache.
const CACHE_SHARE: u64 = 8;

/// What a thread calls when it cannot go on.
type OnFatal = Arc<dyn Fn(&Fatal) + Send + Sync>;

/// Why a running member is to be stopped, and opened again if it may still take part.
#[derive(Debug)]
pub enum Reopen {
    /// Another member's snapshot lies beyond this member's log: opening installs it.
    SnapshotReceived {
        /// The snapshot's last entry.
        index: Index,
        /// Its term.
        term: Term,
        /// Its state, if that was restored during the fetch.
        preloaded: Option<Box<Preloaded>>,
    },
    /// An agreeing majority has another digest: the working store is not what the log says.
    Diverged {
        /// Where the digests differ.
        index: Index,
    },
    /// The working store failed or hangs. Snapshot and log hold all that it held.
    StoreLost,
    /// The member was removed from its cluster.
    Removed(Removal),
    /// Another cluster that was made from the same one goes on.
    Outranked {
        /// That cluster.
        by: u64,
    },
    /// Another member knows of a boot that the data directory lacks.
    Outdated {
        /// What the directory had when it was opened.
        own: Position,
        /// That boot.
        known_boot: u64,
    },
}

impl Reopen {
    /// Whether a write that the member acknowledged from now on would be lost.
    pub fn loses_writes(&self) -> bool {
        matches!(self, Self::Removed(Removal::Replaced { .. }) | Self::Outranked { .. } | Self::Outdated { .. })
    }

    /// Whether the member must not be opened again.
    pub fn is_final(&self) -> bool {
        self.loses_writes() || matches!(self, Self::Removed(_))
    }
}

impl fmt::Display for Reopen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SnapshotReceived { index, term, .. } => {
                write!(f, "received a snapshot up to index {index} of term {term}")
            }
            Self::Diverged { index } => {
                write!(f, "the working store differs from the log at index {index}")
            }
            Self::StoreLost => write!(f, "the working store is lost"),
            Self::Removed(removal) => write!(f, "this member was removed from its cluster{removal}"),
            Self::Outranked { by } => {
                write!(f, "cluster {by:x} was made from the same cluster as this member's, and goes on")
            }
            Self::Outdated { .. } => write!(f, "the data directory is older than what the cluster knows"),
        }
    }
}

/// What a member shares with the process around it, over all its openings.
#[derive(Clone)]
pub struct Surroundings {
    /// Counts on over a reopening.
    pub metrics: Arc<Metrics>,
    /// Where a member asks to be opened again; one wish at a time is enough.
    pub reopen: mpsc::Sender<Reopen>,
    /// TLS between members.
    pub tls: Option<Arc<Tls>>,
    /// The keys of signed tokens, if users have these.
    pub jwt: Option<Arc<Jwt>>,
}

/// A member's parts, from the data directory to the handle that services use.
pub struct Member {
    /// The handle that services use.
    pub handle: MemberHandle,
    /// The data directory's room.
    pub space: Arc<Space>,
    /// The clients that wait for outcomes.
    pub pending: Pending,
    keeper: Arc<Keeper>,
    driver: DriverHandle,
    wal: WalHandle,
    peers: Arc<Peers>,
    store: Arc<SledStore>,
    threads: Threads,
    stopping: signals::Sender<bool>,
    /// Whether an orderly stop makes the store durable.
    syncs: bool,
    _locks: recovery::Locks,
}

/// The threads that [`Member::stop`] waits for, in its order.
struct Threads {
    driver: JoinHandle<()>,
    apply: JoinHandle<()>,
    watch: JoinHandle<()>,
    wal: JoinHandle<()>,
}

/// A data directory that is read, and whose member does not take part yet.
pub struct Loaded {
    settings: Settings,
    opened: Opened,
    /// How far its log reaches, and the number of this start.
    pub position: Position,
}

impl Loaded {
    /// Opens the data directory, and checks the flags against it. `preloaded` is the state of a received snapshot.
    ///
    /// - Errors: a sentence for the person who starts the member.
    pub fn open(
        config: &Config,
        bootstrap: &Bootstrap,
        around: &Surroundings,
        preloaded: Option<Preloaded>,
    ) -> Result<Self> {
        let settings = settings(config, bootstrap)?;
        let opened = recovery::open_with(&settings, preloaded)?;
        tracing::info!(
            boot = opened.boot,
            applied = opened.applied.0,
            revision = opened.state.mvcc.revision(),
            rebuilt = opened.rebuilt.as_ref().map(ToString::to_string),
            "opened the data directory"
        );
        bootstrap.check(config, &opened.state)?;
        recovery::space::tidy(&settings.data_dir)?;
        if let Some(tls) = &around.tls {
            let others = reachable(&Addresses::new(config), bootstrap.peers(&opened.state));
            tls.set_members(others.iter().flat_map(|(_, urls)| urls));
        }
        let Opened { boot, tail, .. } = &opened;
        let last = tail.entries.last().map_or(tail.before.0, |entry| entry.index);
        let position = outdated::as_first_refused(config, Position { boot: *boot, last, term: tail.hard_state.term })?;
        Ok(Self { settings, opened, position })
    }

    /// The replicated state.
    pub fn state(&self) -> &State {
        &self.opened.state
    }
}

impl Member {
    /// What answers the other members' calls.
    pub fn peer_service(&self) -> Router {
        self.peers.service()
    }

    /// Starts every thread of the member.
    ///
    /// - Errors: a sentence for the person who starts the member.
    pub fn start(config: &Config, bootstrap: &Bootstrap, around: &Surroundings, loaded: Loaded) -> Result<Self> {
        let Loaded { settings, opened, position } = loaded;
        let Opened { disk, locks, boot, state, store, flusher, snapshots, wal: log, applied, tail, audit, .. } = opened;
        let (own, cluster_id) = (settings.identity.member_id, settings.identity.cluster_id);
        let newest = snapshots.last();
        let newest_index = newest.map_or(0, Manifest::index);
        // One of an earlier cluster is not offered to new members.
        let own_snapshot = newest.filter(|manifest| manifest.index() >= state.begins_at);
        let snapshot = own_snapshot.map_or((0, 0), |manifest| (manifest.index(), manifest.term()));
        let (total, free) = space::disk_bytes(disk.root()).context("ask for the disk's size")?;
        let snapshotted = newest.map_or(0, |manifest| manifest.tally.bytes);
        let space = Arc::new(Space::new(disk.clone(), space::part_bytes(total), state.mvcc.live_bytes(), snapshotted));
        let quota = match config.quota {
            Quota::Unlimited => 0,
            Quota::Bytes(bytes) => u64::try_from(bytes).unwrap_or(0),
            Quota::FromDisk => quota::from_disk(total, free, disk.root()),
        };
        let addresses = Addresses::new(config);
        let (others, former) = (reachable(&addresses, bootstrap.peers(&state)), removed(&state));
        let own_urls = bootstrap.own_urls(config, &state);
        let metrics = &around.metrics;

        // The threads feed each other, so all queues come before the first thread.
        let request_timeout = Duration::from_secs(5) + config.election_timeout * 2;
        let replies = Replies::start();
        let pending = Pending::new(replies.clone());
        let (driver, driver_queue) = driver::queue(pending.clone(), request_timeout);
        let (wal, wal_queue) = wal_queue();
        // The core refuses proposals while too many committed bytes wait (`APPLY_BACKLOG_BYTES_MAX`).
        let apply = Stage::new("apply");
        let (stopping, stopped) = signals::channel(false);
        let fatal = on_fatal(store.clone(), pending.clone(), around.reopen.clone());

        // The core.
        let header = watch::Header { cluster_id, member_id: own, raft_term: tail.hard_state.term };
        let core = mechi_core::member::Member::new(MemberConfig {
            replica: replica_config(config, own, boot, &state),
            tail,
            applied: applied.0,
            snapshot,
            leases: state.leases.to_meta(),
            lease_checkpoint_ms: millis(config.lease_checkpoint_interval),
            feature_level: state.feature_level,
            roster: state.roster(),
        })?;
        if state.downgraded_at != 0 {
            tracing::warn!(
                feature_level = state.feature_level,
                "a downgrade is enabled: `mechictl downgrade cancel` ends it"
            );
            driver.feed(Input::Downgraded(state.feature_level));
        }

        // The state and its readers.
        let progress = Arc::new(Progress::at(&state));
        let (revision, syncs) = (state.mvcc.revision(), disk.syncs());
        let state = Arc::new(RwLock::new(state));
        let values: Arc<dyn Values + Send + Sync> = store.clone();
        let views = Arc::new(Views::default());
        let budget = config.memory_limit / READS_SHARE;
        let reads = Reads::new(
            state.clone(),
            values.clone(),
            views.clone(),
            budget,
            unreadable(stopped.clone(), fatal.clone()),
        );
        let watch_config = watch::Config {
            fragment_bytes: config.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES),
            progress_interval_ms: millis(config.watch_progress_interval),
            ..watch::Config::default()
        };
        let (watched, shown, led) = (state.clone(), progress.clone(), driver.clone());
        let source = Box::new(move |look: &mut dyn FnMut(&Mvcc, &Auth, u64)| {
            let state = watched.read();
            look(&state.mvcc, &state.auth, shown.term(&led));
        });
        let watch_fatal = fatal.clone();
        let watch_fatal = Box::new(move |error: Fatal| watch_fatal(&error));
        let (watches, watch_thread) =
            Watches::spawn(watch_config, header, revision, source, values.clone(), replies.clone(), watch_fatal)
                .context("start a thread")?;

        // Snapshots and the working store.
        let pins = Arc::<Pins>::default();
        let (dispatched, room) = (watches.clone(), space.clone());
        let hooks = Hooks {
            floor: Box::new(move || views.floor().min(dispatched.dispatched())),
            may_flush: Box::new(move |bytes| room.may_flush(bytes)),
            fatal: fatal.clone(),
            space: space.clone(),
            wal: wal.clone(),
            driver: driver.clone(),
            metrics: metrics.clone(),
            pins: pins.clone(),
        };
        let resident = MemoryBudget { limit: settings.resident_bytes };
        let keeper_config = KeeperConfig {
            disk: disk.clone(),
            snapshots: recovery::SNAP_DIR.to_owned(),
            member: own,
            budget: resident,
            flush_age: config.store_flush_interval,
            snapshot_log_bytes: config.snapshot_log_bytes,
        };
        let keeper = Keeper::start(keeper_config, state.clone(), store.clone(), flusher, snapshots, hooks);
        let keeper = Arc::new(keeper.context("start a thread")?);
        keeper.scrub(audit);

        let exports = Exports::new(disk.clone(), keeper.clone(), pins.clone());

        // The other members.
        let (at, present, repairing) = (progress.clone(), Arc::downgrade(&state), keeper.clone());
        let peers_config = PeersConfig {
            cluster_id,
            own: MemberId(own),
            own_urls,
            others,
            removed: former,
            tls: around.tls.clone(),
            source: config.peer_source,
            disk,
            snapshots: recovery::SNAP_DIR.to_owned(),
            pins,
            repair: Arc::new(move |name| repairing.repair(name)),
            applied: Arc::new(move || at.applied_index.load(Relaxed)),
            may_preload: Arc::new(move |manifest| {
                present
                    .upgrade()
                    .is_some_and(|state| preload::fits(manifest, resident, state.read().mvcc.resident_bytes()))
            }),
            election_timeout: config.election_timeout,
            message_bytes_max: peers::message_bytes_max(config.max_request_bytes),
            snapshot_silence: Timeouts::snapshot_silence(config.election_timeout),
            reserve_bytes: DISK_PART_BYTES_MAX,
            metrics: metrics.network.clone(),
        };
        let local = local_member(
            &driver,
            progress.clone(),
            Arc::downgrade(&state),
            (boot, position),
            &around.reopen,
            bootstrap.members.clone(),
        );
        let peers = Arc::new(Peers::start(peers_config, local));

        let authenticator = Arc::new(Authenticator::new(
            &config.auth_token,
            around.jwt.clone(),
            config.auth_token_ttl,
            config.bcrypt_cost,
        ));

        // Apply, the log, and the driver, with which the member begins to take part in its cluster.
        let (connected, told, leaving) = (peers.clone(), driver.clone(), around.reopen.clone());
        let tls = around.tls.clone();
        let members_changed = Box::new(move |state: &State| {
            let others = reachable(&addresses, state.members.values().filter(|member| member.id != own));
            if let Some(tls) = &tls {
                tls.set_members(others.iter().flat_map(|(_, urls)| urls));
            }
            connected.set_members(others, removed(state));
            told.feed(Input::Members(state.roster()));
            if state.left(MemberId(own)) {
                let _ = leaving.try_send(Reopen::Removed(Removal::Removed));
            }
        });
        let applier = Applier {
            members_changed,
            state,
            values: store.clone(),
            answer: AnswerTo { member: own, boot },
            pending: pending.clone(),
            driver: driver.clone(),
            progress: progress.clone(),
            keeper: keeper.clone(),
            watches: watches.clone(),
            authenticator: authenticator.clone(),
            metrics: metrics.clone(),
            fatal,
        };
        let apply_thread = apply.spawn(applier).context("start a thread")?;
        let wal_thread = WalThread {
            wal: log,
            snapshot: newest_index,
            queue: wal_queue,
            driver: driver.clone(),
            space: space.clone(),
            metrics: metrics.clone(),
        };
        let wal_thread = wal_thread.spawn().context("start a thread")?;
        let (sending, building, reopen) = (peers.clone(), keeper.clone(), around.reopen.clone());
        let (late_heartbeats, interval) =
            (metrics.server.heartbeat_send_failures_total.clone(), config.heartbeat_interval);
        let driver_thread = Driver {
            id: MemberId(own),
            member: core,
            queue: driver_queue,
            pending: pending.clone(),
            replies,
            wal: wal.clone(),
            apply,
            send: Box::new(move |to, outgoing| sending.send(to, outgoing)),
            build_snapshot: Box::new(move || building.want_snapshot()),
            leader_ticked: Box::new(move |delay| late_heartbeats.inc_by((delay > interval).into())),
            // A request to reopen that waits already serves this one too.
            diverged: Box::new(move |index| {
                let _ = reopen.try_send(Reopen::Diverged { index });
            }),
        };
        let driver_thread = driver_thread.spawn().context("start a thread")?;

        let handle = MemberHandle::new(Inner {
            member_id: own,
            cluster_id,
            founders: settings.identity.voters.clone(),
            strict_changes: config.strict_changes,
            learners_max: config.learners_max,
            peer_tls: around.tls.clone(),
            peer_source: config.peer_source,
            election_timeout: config.election_timeout,
            driver: driver.clone(),
            quota: QuotaGuard::new(quota, own, reads.clone(), space.clone()),
            reads,
            watches,
            progress,
            authenticator,
            keeper: keeper.clone(),
            exports,
            store: store.clone(),
            metrics: metrics.clone(),
            request_timeout,
            peers: peers.clone(),
            stopping: stopped,
        });
        let threads = Threads { driver: driver_thread, apply: apply_thread, watch: watch_thread, wal: wal_thread };
        Ok(Self { handle, space, pending, keeper, driver, wal, peers, store, threads, stopping, syncs, _locks: locks })
    }

    /// Whether a connection to another member stands.
    pub fn reaches_others(&self) -> bool {
        self.peers.status().iter().any(|peer| peer.active_since.is_some())
    }

    /// Lets the scrubber check the file `advertised`, once the start has written it.
    pub fn guard_advertised(&self) {
        self.keeper.guard(recovery::small::ADVERTISED);
    }

    /// Ends the streams of clients, which never end by themselves.
    pub fn end_streams(&self) {
        self.stopping.send_replace(true);
        self.handle.watches().stop();
    }

    /// Writes the whole state to the store, even if it fits into memory, so that people can look at it later.
    pub async fn fill_store(&self) -> Result<()> {
        let keeper = self.keeper.clone();
        Ok(tokio::task::spawn_blocking(move || keeper.flush()).await?)
    }

    /// Stops every thread in the order in which they feed each other, and notes the orderly stop in the log.
    pub async fn stop(self) -> Result<()> {
        self.end_streams();
        self.driver.stop();
        join(self.threads.driver).await?;
        // The driver's last messages still leave, such as the one that makes another member the leader.
        self.peers.stop().await;
        join(self.threads.apply).await?;
        join(self.threads.watch).await?;
        let keeper = self.keeper.clone();
        let flusher = tokio::task::spawn_blocking(move || keeper.stop()).await?;
        let (store, syncs) = (self.store.clone(), self.syncs);
        let closed = tokio::task::spawn_blocking(move || -> Result<()> {
            store.close()?;
            failpoint!("ckpt_after_flush_before_fsync");
            if syncs { folder::sync_all(store.folder()) } else { Ok(()) }
        });
        // A store that is not durable must not be called cleanly closed: the next boot of the machine would trust it.
        let flushed = flusher.as_ref().and_then(|flusher| flusher.applied()).filter(|_| syncs);
        match (closed.await?, flushed.map(|applied| applied.index)) {
            (Ok(()), Some(applied)) => {
                failpoint!("ckpt_after_fsync_before_record");
                self.wal.close_clean(applied).await;
                failpoint!("ckpt_after_record");
            }
            (closed, _) => {
                if let Err(error) = closed {
                    tracing::warn!(error = format!("{error:#}"), "the store is not closed cleanly and will be rebuilt");
                }
                self.wal.stop();
            }
        }
        join(self.threads.wal).await?;
        tracing::info!("the member has stopped");
        Ok(())
    }
}

/// The core's identity and timing.
fn replica_config(config: &Config, own: u64, boot: u64, state: &State) -> ReplicaConfig {
    let tick = config.heartbeat_interval;
    ReplicaConfig {
        member: MemberId(own),
        conf: state.conf.clone(),
        boot,
        seed: own ^ boot.rotate_left(32),
        tick_ms: millis(tick),
        heartbeat_ticks: 1,
        election_ticks: ticks(config.election_timeout, tick),
        log_memory_bytes: usize::try_from(config.snapshot_log_bytes.min(config.memory_limit / LOG_SHARE))
            .unwrap_or(usize::MAX),
    }
}

/// The function for an error that this member cannot go on from. If only the working store is lost, the program starts
/// again without it, else the process ends.
fn on_fatal(store: Arc<SledStore>, pending: Pending, reopen: mpsc::Sender<Reopen>) -> OnFatal {
    Arc::new(move |error| match error {
        Fatal::EngineLost(why) => {
            // This comes first: from here on no reader and no snapshot uses a state that was changed in part.
            let _ = store.lose(why.clone());
            pending.stop();
            // A request to reopen that waits already serves this one too.
            if reopen.try_send(Reopen::StoreLost).is_ok() {
                tracing::error!(why, "the working store is lost");
            }
        }
        error => end_process(error),
    })
}

/// The function for a store that fails under a read. While the member stops, a read that is still open finds the store
/// closed, which is no damage.
fn unreadable(stopped: signals::Receiver<bool>, fatal: OnFatal) -> OnFatal {
    Arc::new(move |error| match *stopped.borrow() {
        true => tracing::warn!(%error, "a read is cut off, since the member stops"),
        false => fatal(error),
    })
}

/// This member as the connections to the others use it; `boot` is the number of this start.
fn local_member(
    driver: &DriverHandle,
    progress: Arc<Progress>,
    state: Weak<RwLock<State>>,
    (boot, own): (u64, Position),
    reopen: &mpsc::Sender<Reopen>,
    founders: Vec<pb::Member>,
) -> LocalMember {
    let [inputs, keep_alive, time_to_live, roles] = [(); 4].map(|()| driver.clone());
    let [reopen, leaving, outranked, outdated] = [(); 4].map(|()| reopen.clone());
    let (told, checked) = (state.clone(), state.clone());
    LocalMember {
        removed: Box::new(move |removal| {
            let _ = leaving.try_send(Reopen::Removed(removal));
        }),
        fence: Box::new(move || succession::fence(&state.upgrade()?.read(), &founders)),
        outranked: Box::new(move |by| {
            let _ = outranked.try_send(Reopen::Outranked { by });
        }),
        history: Box::new(move |member| {
            let history = |state: &State| History { boot: state.windows.boot(member.0), founding: state.founding };
            told.upgrade().map(|state| history(&state.read())).unwrap_or_default()
        }),
        check_history: Box::new(move |History { boot: known_boot, founding }| {
            if checked.upgrade().is_some_and(|state| state.read().was_founded_apart(founding)) {
                return Err(
                    "the two members are of clusters that were founded separately with the same flags: restart the one \
                            without a quorum, and follow its message",
                );
            }
            // Only through a leader can the cluster have learned of this start.
            let is_outdated = if roles.has_had_leader() { known_boot > boot } else { known_boot >= own.boot };
            if is_outdated {
                let _ = outdated.try_send(Reopen::Outdated { own, known_boot });
                return Err("the receiver's data directory is outdated");
            }
            Ok(())
        }),
        input: Box::new(move |input| inputs.feed(input)),
        snapshot_received: Box::new(move |index, term, preloaded| {
            // The log may have brought the member there meanwhile.
            if progress.applied_index.load(Relaxed) < index {
                let _ = reopen.try_send(Reopen::SnapshotReceived { index, term, preloaded: preloaded.map(Box::new) });
            }
        }),
        keep_alive: Box::new(move |id| {
            let driver = keep_alive.clone();
            Box::pin(async move { driver.keep_alive(id).await })
        }),
        time_to_live: Box::new(move |id| {
            let driver = time_to_live.clone();
            Box::pin(async move { driver.time_to_live(id).await })
        }),
    }
}

/// These members, and where to reach them.
fn reachable<'a>(addresses: &Addresses, members: impl Iterator<Item = &'a pb::Member>) -> Vec<(MemberId, Vec<Url>)> {
    members.map(|member| (MemberId(member.id), addresses.of(member))).collect()
}

/// Former members.
fn removed(state: &State) -> BTreeSet<MemberId> {
    state.members_removed.iter().copied().map(MemberId).collect()
}

/// What opening the data directory needs.
pub fn settings(config: &Config, bootstrap: &Bootstrap) -> Result<Settings> {
    let log = config.wal_dir.as_ref().unwrap_or(&config.data_dir);
    let (total, _) = space::disk_bytes(log).context("ask for the disk's size")?;
    Ok(Settings {
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        syncs: !config.unsafe_no_fsync,
        identity: bootstrap.identity.clone(),
        founders: bootstrap.members.clone(),
        wal: WalOptions {
            segment_bytes: space::segment_bytes(total).min((config.memory_limit / SEGMENT_SHARE) >> 20 << 20),
            reserve_segments: WAL_RESERVE_SEGMENTS,
            memory_bytes: config.memory_limit / LOG_SHARE,
        },
        cache_bytes: (config.memory_limit / CACHE_SHARE).min(STORE_CACHE_BYTES_MAX),
        resident_bytes: config.memory_limit / RESIDENT_SHARE,
        memory_bytes: memory::total(),
        expects_store: !config.store_flush_interval.is_zero(),
        machine_boot: folder::machine_boot(),
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn ticks(timeout: Duration, tick: Duration) -> usize {
    usize::try_from(timeout.as_millis() / tick.as_millis().max(1)).unwrap_or(usize::MAX)
}

async fn join(thread: JoinHandle<()>) -> Result<()> {
    let name = thread.thread().name().unwrap_or("unnamed").to_owned();
    let joined = tokio::task::spawn_blocking(move || thread.join()).await?;
    joined.map_err(|_| anyhow::anyhow!("the thread {name} panicked"))
}
