//! Starts the threads of a member, and connects them.

use super::bootstrap::Bootstrap;
use super::bootstrap::moved::Addresses;
use super::bootstrap::outdated::Position;
use super::handle::{Inner, MemberHandle};
use super::load::{LOG_SHARE, Loaded, reachable};
use super::peer_callbacks::local_member;
use super::quota::QuotaGuard;
use super::{Member, Reopen, Surroundings, Threads};
use crate::admission::response_budget;
use crate::auth::Authenticator;
use crate::backup::{self, Archive, Tap};
use crate::config::Config;
use crate::etcd_files::Exports;
use crate::fatal::end_process;
use crate::keeper::{Hooks, Keeper, KeeperConfig};
use crate::peer::{Peers, PeersConfig, Removal, Timeouts, peers};
use crate::pipeline::apply::{Applier, Progress};
use crate::pipeline::driver::{self, Committed, Driver, DriverHandle, DriverQueue};
use crate::pipeline::pending::Pending;
use crate::pipeline::replies::{Replies, Reply};
use crate::pipeline::stage::Stage;
use crate::pipeline::wal_stage::{WalHandle, WalThread, wal_queue};
use crate::read::view::{Reads, Views};
use crate::storage::disk::RealDisk;
use crate::storage::health::DiskHealth;
use crate::storage::pinned_files::Pins;
use crate::storage::recovery::{self, Opened, Settings};
use crate::storage::space::Space;
use crate::storage::store::Database;
use crate::watch::{self, Watches};
use anyhow::{Context, Result};
use mechi_core::apply::AnswerTo;
use mechi_core::apply::state::State;
use mechi_core::auth::users::Auth;
use mechi_core::input::Input;
use mechi_core::keeper::{MemoryBudget, Policy};
use mechi_core::limits::{FLUSH_AGE_MAX, GRPC_OVERHEAD_BYTES, STORE_SPARE_BYTES};
use mechi_core::member::{Member as Core, MemberConfig};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::raft::ReplicaConfig;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::types::entry::LogTail;
use mechi_core::types::{Index, MemberId, Term};
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch as signals};

/// The share of the memory limit that all reads together may hold.
const READS_SHARE: u64 = 8;

/// The largest share of sled's caches.
const CACHE_SHARE: u64 = 8;

/// The share of the budget of unsent responses beyond which watch streams get less.
const WATCH_UNSENT_SHARE: usize = 4;

const SPAWN: &str = "start a thread";

/// What a thread calls when it cannot go on.
type OnFatal = Arc<dyn Fn(&Fatal) + Send + Sync>;

impl Member {
    /// Starts every thread of the member.
    ///
    /// - Errors: a thread cannot be started.
    pub fn open(config: &Config, bootstrap: &Bootstrap, around: &Surroundings, loaded: Loaded) -> Result<Self> {
        let Loaded { settings, opened, position } = loaded;
        response_budget::configure(config.memory_limit);
        let Opened { disk, locks, boot, state, database, snapshots, wal: log, applied, tail, audit, .. } = opened;
        let space = Arc::new(Space::new(disk.clone()));

        // The threads feed each other, so all queues come before the first thread.
        let replies = Replies::start();
        let pending = Pending::new(replies.clone());
        let (driver, driver_queue) = driver::queue(pending.clone(), request_timeout(config));
        let (wal, queue) = wal_queue();
        let (stopping, stopped) = signals::channel(false);
        let fatal = on_fatal(database.clone(), space.clone(), pending.clone(), around.reopen.clone());
        let (progress, state) = (Arc::new(Progress::at(&state)), Arc::new(RwLock::new(state)));
        let (views, pins) = Default::default();
        let health = Arc::new(DiskHealth::new(&disk.resolve(recovery::WAL_DIR), &around.metrics));
        around.metrics.mechi.repaired_from_peers_timestamp_seconds.set(recovery::replace::done_at(&disk));
        #[rustfmt::skip]
        let parts = Parts {
            config, bootstrap, around, settings, boot, disk, space, database, state, progress, views, pins, replies,
            pending, driver, wal, health, fatal,
        };

        let (term, snapshot) = (tail.hard_state.term, snapshots.last().map_or(0, Manifest::index));
        let tap = around.backups.as_ref().map(|setup| setup.tap(&parts.state.read(), &tail.entries));
        let core = parts.core(tail, applied.0, snapshots.last())?;
        let (watches, watch) = parts.start_watches(term).context(SPAWN)?;
        let keeper = Arc::new(parts.start_keeper(snapshots, watches.clone()).context(SPAWN)?);
        keeper.scrub(audit);
        let peers = Arc::new(parts.start_peers(keeper.clone(), position));
        let handle = parts.handle(&watches, &keeper, &peers, tap.clone(), stopped);
        // The core refuses proposals while too many committed bytes wait (`APPLY_BACKLOG_BYTES_MAX`).
        let stage = Stage::new("apply");
        let apply = stage.spawn(parts.applier(&handle, &keeper, &peers, tap.clone())).context(SPAWN)?;
        let (driver, space, metrics) = (parts.driver.clone(), parts.space.clone(), around.metrics.clone());
        let health = parts.health.clone();
        let wal = WalThread { wal: log, snapshot, queue, driver, space, health, metrics }.spawn().context(SPAWN)?;
        // With the driver, the member begins to take part in its cluster.
        let driver = parts.driver(core, driver_queue, stage, keeper.clone(), peers.clone()).spawn().context(SPAWN)?;
        let archive = parts.start_archive(tap, &keeper).transpose().context(SPAWN)?;

        let threads = Threads { driver, apply, watch, wal };
        let Parts { space, pending, driver, wal, database, .. } = parts;
        #[rustfmt::skip]
        let member = Self {
            handle, space, pending, keeper, driver, wal, peers, database, threads, archive, stopping, _locks: locks,
        };
        Ok(member)
    }
}

/// What the threads of a member share.
struct Parts<'a> {
    config: &'a Config,
    bootstrap: &'a Bootstrap,
    around: &'a Surroundings,
    settings: Settings,
    /// The number of this start.
    boot: u64,
    disk: RealDisk,
    space: Arc<Space>,
    database: Arc<Database>,
    state: Arc<RwLock<State>>,
    progress: Arc<Progress>,
    views: Arc<Views>,
    pins: Arc<Pins>,
    replies: Replies,
    pending: Pending,
    driver: DriverHandle,
    wal: WalHandle,
    health: Arc<DiskHealth>,
    fatal: OnFatal,
}

impl Parts<'_> {
    fn id(&self) -> u64 {
        self.settings.identity.member_id
    }

    fn core(&self, tail: LogTail, applied: Index, newest: Option<&Manifest>) -> Result<Core> {
        let (config, state) = (self.config, self.state.read());
        // A snapshot of an earlier cluster is not offered to new members.
        let snapshot = newest.filter(|manifest| manifest.index() >= state.begins_at);
        let core = Core::new(MemberConfig {
            replica: replica_config(config, self.id(), self.boot, &state),
            tail,
            applied,
            snapshot: snapshot.map_or((0, 0), |manifest| (manifest.index(), manifest.term())),
            leases: state.leases.to_meta(),
            lease_checkpoint_ms: millis(config.lease_checkpoint_interval),
            feature_level: state.feature_level,
            roster: state.roster(),
        })?;
        if state.is_unproven() {
            // After a takeover from etcd or a restore, clients wait for the first leader.
            self.driver.feed(Input::Leaderless);
        }
        if state.downgraded_at != 0 {
            tracing::warn!(
                feature_level = state.feature_level,
                "a downgrade is enabled: `mechictl downgrade cancel` ends it"
            );
            self.driver.feed(Input::Downgraded(state.feature_level));
        }
        Ok(core)
    }

    fn start_watches(&self, raft_term: Term) -> io::Result<(Watches, JoinHandle<()>)> {
        let config = watch::Config {
            fragment_bytes: self.config.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES),
            progress_interval_ms: millis(self.config.watch_progress_interval),
            total_bytes_max: response_budget::BUDGET.bytes_max() / WATCH_UNSENT_SHARE,
            ..watch::Config::default()
        };
        let header = watch::Header { cluster_id: self.settings.identity.cluster_id, member_id: self.id(), raft_term };
        let revision = self.state.read().mvcc.revision();
        let (state, progress, driver) = (self.state.clone(), self.progress.clone(), self.driver.clone());
        let source = Box::new(move |visit: &mut dyn FnMut(&Mvcc, &Auth, u64)| {
            let state = state.read();
            visit(&state.mvcc, &state.auth, progress.term(&driver));
        });
        let (replies, fatal) = (self.replies.clone(), self.fatal.clone());
        let deliver = Box::new(move |batch: Vec<_>| {
            replies.send(batch.into_iter().map(|(slot, message)| Reply::Watch(slot, message)).collect());
        });
        let on_fatal = Box::new(move |error| fatal(&error));
        Watches::spawn(config, header, revision, source, self.database.clone(), deliver, on_fatal)
    }

    fn start_keeper(&self, snapshots: Vec<Manifest>, watches: Watches) -> io::Result<Keeper> {
        let (views, space) = (self.views.clone(), self.space.clone());
        let hooks = Hooks {
            disk: self.disk.clone(),
            state: self.state.clone(),
            database: self.database.clone(),
            started: Instant::now(),
            floor: Box::new(move || views.floor()),
            dispatched: Box::new(move || watches.catch_up()),
            free_space: Box::new(move || space.measure()),
            fatal: self.fatal.clone(),
            space: self.space.clone(),
            wal: self.wal.clone(),
            driver: self.driver.clone(),
            metrics: self.around.metrics.clone(),
            pins: self.pins.clone(),
        };
        let policy = Policy {
            budget: MemoryBudget { limit: self.settings.resident_bytes },
            flush_age: match self.config.store_flush_interval {
                Duration::ZERO => FLUSH_AGE_MAX,
                interval => interval.min(FLUSH_AGE_MAX),
            },
            snapshot_log_bytes: self.config.snapshot_log_bytes,
            ..Policy::for_disk(self.space.total_bytes(), self.settings.wal.segment_bytes)
        };
        self.database.catalog.write().set_generation_bytes(policy.generation_bytes);
        let (folder, cache_bytes) = (recovery::SNAP_DIR.to_owned(), self.config.memory_limit / CACHE_SHARE);
        let (member, scrub_period) = (self.id(), self.config.scrub_period);
        Keeper::start(KeeperConfig { snapshots: folder, member, cache_bytes, policy, scrub_period }, snapshots, hooks)
    }

    fn start_archive(&self, tap: Option<Arc<Tap>>, keeper: &Arc<Keeper>) -> Option<io::Result<Archive>> {
        Some(Archive::start(backup::Source {
            setup: self.around.backups.clone()?,
            member: self.id(),
            tap: tap?,
            state: Arc::downgrade(&self.state),
            driver: self.driver.clone(),
            keeper: keeper.clone(),
            pins: self.pins.clone(),
            disk: self.disk.clone(),
            metrics: self.around.metrics.clone(),
        }))
    }

    fn start_peers(&self, keeper: Arc<Keeper>, position: Position) -> Peers {
        let Self { config, bootstrap, around, .. } = self;
        let (state, weak, progress) = (self.state.read(), Arc::downgrade(&self.state), self.progress.clone());
        let (founders, space) = (bootstrap.members.clone(), self.space.clone());
        let local = local_member(&self.driver, progress.clone(), weak, (self.boot, position), &around.reopen, founders);
        let peers = PeersConfig {
            cluster_id: self.settings.identity.cluster_id,
            own: MemberId(self.id()),
            own_urls: bootstrap.own_urls(config, &state),
            others: reachable(&Addresses::new(config), bootstrap.peers(&state)),
            removed: removed(&state),
            tls: around.tls.clone(),
            source: config.peer_source,
            disk: self.disk.clone(),
            snapshots: recovery::SNAP_DIR.to_owned(),
            pins: self.pins.clone(),
            repair: Arc::new(move |name| keeper.repair(name)),
            applied: Arc::new(move || progress.applied_index.load(Relaxed)),
            election_timeout: config.election_timeout,
            message_bytes_max: peers::message_bytes_max(),
            snapshot_silence: Timeouts::snapshot_silence(config.election_timeout),
            reserve_bytes: STORE_SPARE_BYTES,
            free_spare: Arc::new(move |missing| space.free_spare(missing)),
            metrics: around.metrics.network.clone(),
        };
        drop(state);
        Peers::start(peers, local)
    }

    fn handle(
        &self,
        watches: &Watches,
        keeper: &Arc<Keeper>,
        peers: &Arc<Peers>,
        tap: Option<Arc<Tap>>,
        stopping: signals::Receiver<bool>,
    ) -> MemberHandle {
        let Self { config, around, .. } = self;
        let (budget, on_error) = (config.memory_limit / READS_SHARE, unreadable(stopping.clone(), self.fatal.clone()));
        let reads = Reads::new(self.state.clone(), self.database.clone(), self.views.clone(), budget, on_error)
            .caching_up_to(self.settings.resident_bytes);
        let authenticator =
            Authenticator::new(&config.auth_token, around.jwt.clone(), config.auth_token_ttl, config.bcrypt_cost);
        MemberHandle::new(Inner {
            range_times: Default::default(),
            member_id: self.id(),
            cluster_id: self.settings.identity.cluster_id,
            founders: self.settings.identity.voters.clone(),
            strict_changes: config.strict_changes,
            learners_max: config.learners_max,
            peer_tls: around.tls.clone(),
            peer_source: config.peer_source,
            election_timeout: config.election_timeout,
            driver: self.driver.clone(),
            quota: QuotaGuard::new(config.quota, self.id(), reads.clone(), self.space.clone()),
            exports: Exports::new(reads.clone()),
            reads,
            watches: watches.clone(),
            traffic: Default::default(),
            progress: self.progress.clone(),
            authenticator: Arc::new(authenticator),
            keeper: keeper.clone(),
            tap,
            database: self.database.clone(),
            disk_health: self.health.clone(),
            metrics: around.metrics.clone(),
            request_timeout: request_timeout(config),
            peers: peers.clone(),
            stopping,
        })
    }

    fn applier(
        &self,
        handle: &MemberHandle,
        keeper: &Arc<Keeper>,
        peers: &Arc<Peers>,
        tap: Option<Arc<Tap>>,
    ) -> Applier {
        let (id, addresses, tls) = (self.id(), Addresses::new(self.config), self.around.tls.clone());
        let (peers, driver, reopen) = (peers.clone(), self.driver.clone(), self.around.reopen.clone());
        let members_changed = Box::new(move |state: &State| {
            let others = reachable(&addresses, state.members.values().filter(|member| member.id != id));
            if let Some(tls) = &tls {
                tls.set_members(others.iter().flat_map(|(_, urls)| urls));
            }
            peers.set_members(others, removed(state));
            driver.feed(Input::Members(state.roster()));
            if state.left(MemberId(id)) {
                let _ = reopen.try_send(Reopen::Removed(Removal::Removed));
            }
        });
        let (evicting, measuring, told) = (keeper.clone(), keeper.clone(), keeper.clone());
        Applier {
            members_changed,
            applied: Box::new(move |entry, state| tap.iter().for_each(|tap| tap.add(entry, state))),
            state: self.state.clone(),
            values: self.database.clone(),
            answer: AnswerTo { member: id, boot: self.boot },
            pending: self.pending.clone(),
            driver: self.driver.clone(),
            progress: self.progress.clone(),
            wait_for_memory: Box::new(move |timeout| evicting.wait_for_room(timeout)),
            has_memory: Box::new(move |state| measuring.has_room(state)),
            tell_keeper: Box::new(move |has_compacted| told.applied(has_compacted)),
            watches: handle.watches().clone(),
            authenticator: handle.0.authenticator.clone(),
            metrics: self.around.metrics.clone(),
            fatal: self.fatal.clone(),
        }
    }

    fn driver(
        &self,
        member: Core,
        queue: DriverQueue,
        apply: Stage<Committed>,
        keeper: Arc<Keeper>,
        peers: Arc<Peers>,
    ) -> Driver {
        let late_heartbeats = self.around.metrics.server.heartbeat_send_failures_total.clone();
        let (interval, reopen) = (self.config.heartbeat_interval, self.around.reopen.clone());
        let health = self.health.clone();
        Driver {
            id: MemberId(self.id()),
            member,
            queue,
            pending: self.pending.clone(),
            replies: self.replies.clone(),
            wal: self.wal.clone(),
            apply,
            send: Box::new(move |to, outgoing| peers.send(to, outgoing)),
            build_snapshot: Box::new(move || keeper.want_snapshot()),
            slow_disk: Box::new(move |to, own_ms, others_ms| health.handed_over(&to.to_string(), own_ms, others_ms)),
            leader_ticked: Box::new(move |delay| late_heartbeats.inc_by((delay > interval).into())),
            // A request to reopen that waits already serves this one too.
            diverged: Box::new(move |index| drop(reopen.try_send(Reopen::Diverged { index }))),
        }
    }
}

fn request_timeout(config: &Config) -> Duration {
    Duration::from_secs(5) + config.election_timeout * 2
}

/// The core's identity and timing.
fn replica_config(config: &Config, own: u64, boot: u64, state: &State) -> ReplicaConfig {
    let tick = config.heartbeat_interval;
    ReplicaConfig {
        member: MemberId(own),
        conf: state.conf.clone(),
        boot,
        seed: boot,
        tick_ms: millis(tick),
        heartbeat_ticks: 1,
        election_ticks: ticks(config.election_timeout, tick),
        log_memory_bytes: usize::try_from(config.snapshot_log_bytes.min(config.memory_limit / LOG_SHARE))
            .unwrap_or(usize::MAX),
        linger_ms: mechi_core::limits::LINGER_MS,
        avoids_leadership: config.avoids_leadership,
    }
}

/// The function for an error that this member cannot go on from. If only the database is lost, the program starts
/// again, else the process ends.
fn on_fatal(database: Arc<Database>, space: Arc<Space>, pending: Pending, reopen: mpsc::Sender<Reopen>) -> OnFatal {
    Arc::new(move |error| match error {
        Fatal::EngineLost(why) => {
            // This comes first: from here on no reader and no snapshot uses a state that was changed in part.
            let _ = database.store.lose(why.clone());
            // A full disk is no evidence of damage either, and has no room for a rebuild.
            let is_disk_full = space.measure().data.is_some_and(|free| free < STORE_SPARE_BYTES);
            // A request to reopen that waits already serves this one too.
            let request =
                if database.store.has_hung() || is_disk_full { Reopen::StoreHangs } else { Reopen::StoreLost };
            let message = request.to_string();
            if reopen.try_send(request).is_ok() {
                tracing::error!(why, "{message}");
            }
            // This comes last: a start whose proposal fails must find the request to reopen.
            pending.stop();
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

/// Former members.
fn removed(state: &State) -> BTreeSet<MemberId> {
    state.members_removed.iter().copied().map(MemberId).collect()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn ticks(timeout: Duration, tick: Duration) -> usize {
    usize::try_from(timeout.as_millis() / tick.as_millis().max(1)).unwrap_or(usize::MAX)
}
