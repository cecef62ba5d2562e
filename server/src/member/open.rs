//! Starts the threads of a member, and connects them.
//!
//! The threads feed each other in a circle: the driver feeds the WAL and apply, and both report back to it. So an
//! opening first makes the queues and the shared state (`Parts`), and then starts the threads. Where a lower module
//! must call a higher one, it gets a callback that is made here.
//!
//! The driver starts after all threads that it feeds, because from then on the member takes part in its cluster.

use super::bootstrap::Bootstrap;
use super::bootstrap::moved::Addresses;
use super::bootstrap::outdated::Position;
use super::handle::{Inner, MemberHandle};
use super::load::{Loaded, peer_urls};
use super::peer_callbacks::local_member;
use super::quota::QuotaGuard;
use super::{Member, Reopen, Surroundings, Threads};
use crate::admission::pool;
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
use crate::read::{Reads, Views};
use crate::storage::disk::RealDisk;
use crate::storage::health::DiskHealth;
use crate::storage::layout::MEMBER_DIR;
use crate::storage::recovery::{self, Opened, Settings};
use crate::storage::space::Space;
use crate::storage::store::Database;
use crate::watch::{self, Watches};
use anyhow::{Context, Result};
use mechi_core::apply::AnswerTo;
use mechi_core::apply::state::State;
use mechi_core::auth::users::Auth;
use mechi_core::disk;
use mechi_core::input::Input;
use mechi_core::keeper::{Budget, MemoryBudget, Policy};
use mechi_core::limits::{FLUSH_AGE_MAX, FLUSH_BYTES, GRPC_OVERHEAD_BYTES, STORE_SPARE_BYTES, WATCH_TOTAL_BYTES_MAX};
use mechi_core::member::{Member as Core, MemberConfig};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::raft::ReplicaConfig;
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

/// The part (1/n) of the pool that all watch streams together may hold. Above that, the limit of each stream
/// is lowered.
const WATCH_UNSENT_SHARE: usize = 4;

/// The context of the error if a thread cannot be started.
const SPAWN_CONTEXT: &str = "start a thread";

/// The handler of errors after which a thread cannot go on.
type OnFatal = Arc<dyn Fn(&Fatal) + Send + Sync>;

impl Member {
    /// Starts every thread of the member.
    ///
    /// # Errors
    ///
    /// The core refuses the loaded data, or a thread cannot be started.
    pub fn open(config: &Config, bootstrap: &Bootstrap, surroundings: &Surroundings, loaded: Loaded) -> Result<Self> {
        let Loaded { settings, opened, position } = loaded;
        let Opened { disk, locks, boot, state, database, wal, applied, tail, audit, .. } = opened;
        let (applied_index, _) = applied;
        let space = Arc::new(Space::new(disk.clone(), config.quota.bytes()));
        if surroundings.has_met_full_disk {
            space.doubt();
        }

        // The queues.
        let replies = Replies::start();
        let pending = Pending::new(replies.clone());
        let (driver_handle, driver_queue) = driver::queue(pending.clone(), request_timeout(config));
        let (wal_handle, wal_queue) = wal_queue();
        let (stopping_tx, stopping_rx) = signals::channel(false);
        // The core bounds this queue: it refuses proposals above `APPLY_BACKLOG_BYTES_MAX`.
        let apply_stage = Stage::new("apply");

        // The shared state.
        let metrics = &surroundings.metrics;
        let fatal = on_fatal(database.clone(), pending.clone(), surroundings.reopen.clone());
        let progress = Arc::new(Progress::at(&state));
        let health = Arc::new(DiskHealth::new(&disk.resolve(recovery::WAL_DIR), metrics));
        metrics.mechi.repaired_from_peers_timestamp_seconds.set(recovery::replace::last_repair_time(&disk));
        let parts = Parts {
            config,
            bootstrap,
            surroundings,
            settings,
            boot,
            disk,
            space,
            database,
            state: Arc::new(RwLock::new(state)),
            progress,
            views: Arc::default(),
            replies,
            pending,
            driver: driver_handle,
            wal: wal_handle,
            health,
            fatal,
        };

        let term = tail.hard_state.term;
        let checkpoint =
            parts.database.pin_checkpoint().and_then(|checkpoint| checkpoint.last_entry()).unwrap_or_default();
        let tap = surroundings.backups.as_ref().map(|setup| setup.tap(&parts.state.read(), &tail.entries));
        let core = parts.core(tail, applied_index, checkpoint)?;

        // The threads and tasks that the write path calls.
        let (watches, watch_thread) = parts.start_watches(term).context(SPAWN_CONTEXT)?;
        let keeper = Arc::new(parts.start_keeper(watches.clone()).context(SPAWN_CONTEXT)?);
        keeper.scrub(audit);
        let peers = Arc::new(parts.start_peers(position));
        let handle = parts.handle(&watches, &keeper, &peers, tap.clone(), stopping_rx);

        // The write path, from its last stage to its first.
        let apply_thread =
            apply_stage.spawn(parts.applier(&handle, &keeper, &peers, tap.clone())).context(SPAWN_CONTEXT)?;
        let wal_stage = WalThread {
            wal,
            folders: [MEMBER_DIR, recovery::WAL_DIR].map(|folder| parts.disk.resolve(folder)),
            snapshot: checkpoint.0,
            queue: wal_queue,
            driver: parts.driver.clone(),
            space: parts.space.clone(),
            health: parts.health.clone(),
            metrics: metrics.clone(),
        };
        let wal_thread = wal_stage.spawn().context(SPAWN_CONTEXT)?;
        let driver = parts.driver(core, driver_queue, apply_stage, keeper.clone(), peers.clone());
        let driver_thread = driver.spawn().context(SPAWN_CONTEXT)?;

        let archive = parts.start_backups(tap, &keeper).context(SPAWN_CONTEXT)?;
        Ok(Self {
            handle,
            space: parts.space,
            pending: parts.pending,
            keeper,
            driver: parts.driver,
            wal: parts.wal,
            peers,
            database: parts.database,
            threads: Threads { driver: driver_thread, apply: apply_thread, watch: watch_thread, wal: wal_thread },
            archive,
            stopping: stopping_tx,
            _locks: locks,
        })
    }
}

/// The settings, state and queues that the threads of a member share.
struct Parts<'a> {
    config: &'a Config,
    bootstrap: &'a Bootstrap,
    surroundings: &'a Surroundings,
    settings: Settings,
    /// The number of this start.
    boot: u64,

    disk: RealDisk,
    space: Arc<Space>,
    database: Arc<Database>,
    state: Arc<RwLock<State>>,
    progress: Arc<Progress>,
    views: Arc<Views>,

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

    /// Makes the core's state machine, and queues the inputs that it must see first.
    fn core(&self, tail: LogTail, applied: Index, checkpoint: (Index, Term)) -> Result<Core> {
        let config = self.config;
        let state = self.state.read();

        // Ignore a checkpoint from before a recovery or a restore: it belongs to the predecessor, and must not be sent
        // to new members.
        let snapshot = Some(checkpoint).filter(|(index, _)| *index >= state.begins_at);
        let core = Core::new(MemberConfig {
            replica: replica_config(config, self.space.budget(), self.id(), self.boot, &state),
            tail,
            applied,
            snapshot: snapshot.unwrap_or_default(),
            leases: state.leases.to_meta(),
            lease_checkpoint_ms: millis(config.lease_checkpoint_interval),
            feature_level: state.feature_level,
            roster: state.roster(),
        })?;

        if state.is_unproven() {
            // After a takeover from etcd or a restore, there is no leader yet, and clients are waiting. So campaign
            // without waiting for the election timeout.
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
            total_bytes_max: (pool::POOL.bytes_max() / WATCH_UNSENT_SHARE).min(WATCH_TOTAL_BYTES_MAX),
            ahead_bytes_max: self.config.shares().watch_ahead as usize,
            ..watch::Config::default()
        };
        let header = watch::Header { cluster_id: self.settings.identity.cluster_id, member_id: self.id(), raft_term };
        let revision = self.state.read().mvcc.revision();

        let state = self.state.clone();
        let progress = self.progress.clone();
        let driver = self.driver.clone();
        let source = Box::new(move |visit: &mut dyn FnMut(&Mvcc, &Auth, u64)| {
            let state = state.read();
            visit(&state.mvcc, &state.auth, progress.term(&driver));
        });

        let replies = self.replies.clone();
        let deliver = Box::new(move |batch: Vec<_>| {
            replies.send(batch.into_iter().map(|(slot, message)| Reply::Watch(slot, message)).collect());
        });

        let fatal = self.fatal.clone();
        let on_fatal = Box::new(move |error| fatal(&error));
        Watches::spawn(config, header, revision, source, (self.database.clone(), self.views.clone()), deliver, on_fatal)
    }

    fn start_keeper(&self, watches: Watches) -> io::Result<Keeper> {
        let views = self.views.clone();
        let space = self.space.clone();
        let hooks = Hooks {
            disk: self.disk.clone(),
            state: self.state.clone(),
            database: self.database.clone(),
            started: Instant::now(),
            floor: Box::new(move |compact_revision| views.floor(compact_revision)),
            dispatched: Box::new(move || watches.dispatched_and_wake()),
            free_space: Box::new(move || space.measure()),
            fatal: self.fatal.clone(),
            space: self.space.clone(),
            wal: self.wal.clone(),
            driver: self.driver.clone(),
            metrics: self.surroundings.metrics.clone(),
        };

        let policy = Policy {
            budget: MemoryBudget { limit: self.settings.resident_bytes },
            flush_age: match self.config.store_flush_interval {
                Duration::ZERO => FLUSH_AGE_MAX,
                interval => interval.min(FLUSH_AGE_MAX),
            },
            checkpoint_log_bytes: self.config.snapshot_log_bytes,
            flush_bytes: FLUSH_BYTES.min(self.space.budget().step),
            segment_bytes: self.settings.wal.segment_bytes,
            ..Policy::default()
        };

        let config = KeeperConfig {
            cache_bytes: self.config.shares().store_cache,
            policy,
            scrub_period: self.config.scrub_period,
        };
        Keeper::start(config, hooks)
    }

    /// Starts the continuous backups, if they are configured.
    fn start_backups(&self, tap: Option<Arc<Tap>>, keeper: &Arc<Keeper>) -> io::Result<Option<Archive>> {
        let Some(setup) = self.surroundings.backups.clone() else { return Ok(None) };
        let Some(tap) = tap else { return Ok(None) };

        let source = backup::Source {
            setup,
            member: self.id(),
            tap,
            state: Arc::downgrade(&self.state),
            driver: self.driver.clone(),
            keeper: keeper.clone(),
            database: self.database.clone(),
            on_read_error: self.fatal.clone(),
            disk: self.disk.clone(),
            metrics: self.surroundings.metrics.clone(),
        };
        Archive::start(source).map(Some)
    }

    fn start_peers(&self, position: Position) -> Peers {
        let Self { config, bootstrap, surroundings, .. } = self;
        let state = self.state.read();

        let local = local_member(
            &self.driver,
            self.progress.clone(),
            Arc::downgrade(&self.state),
            self.boot,
            position,
            &surroundings.reopen,
            bootstrap.known_founders(),
        );

        let progress = self.progress.clone();
        let [freeing, measuring, noting] = [(); 3].map(|()| self.space.clone());
        let peers_config = PeersConfig {
            cluster_id: self.settings.identity.cluster_id,
            own: MemberId(self.id()),
            own_urls: bootstrap.own_urls(config, &state),
            others: peer_urls(&Addresses::new(config), bootstrap.peers(&state)),
            removed: removed_members(&state),
            tls: surroundings.tls.clone(),
            source: config.peer_source,
            disk: self.disk.clone(),
            database: Some(self.database.clone()),
            on_read_error: self.fatal.clone(),
            applied: Arc::new(move || progress.applied_index.load(Relaxed)),
            election_timeout: config.election_timeout,
            message_bytes_max: peers::message_bytes_max(),
            snapshot_silence: Timeouts::snapshot_silence(config.election_timeout),
            reserve_bytes: STORE_SPARE_BYTES,
            free_spare: Arc::new(move || freeing.delete_evidence()),
            budget: Arc::new(move || measuring.budget()),
            on_declined: Arc::new(move |file_bytes| noting.set_declined_snapshot(file_bytes)),
            metrics: surroundings.metrics.network.clone(),
        };
        drop(state);

        Peers::start(peers_config, local)
    }

    fn handle(
        &self,
        watches: &Watches,
        keeper: &Arc<Keeper>,
        peers: &Arc<Peers>,
        tap: Option<Arc<Tap>>,
        stopping: signals::Receiver<bool>,
    ) -> MemberHandle {
        let Self { config, surroundings, .. } = self;

        let budget = config.shares().reads;
        let on_error = on_read_error(stopping.clone(), self.fatal.clone());
        let reads = Reads::new(self.state.clone(), self.database.clone(), self.views.clone(), budget, on_error)
            .caching_up_to(self.settings.resident_bytes);
        let authenticator =
            Authenticator::new(&config.auth_token, surroundings.jwt.clone(), config.auth_token_ttl, config.bcrypt_cost);

        MemberHandle::new(Inner {
            range_times: Default::default(),
            member_id: self.id(),
            cluster_id: self.settings.identity.cluster_id,
            founders: self.settings.identity.voters.clone(),
            strict_changes: config.strict_changes,
            learners_max: config.learners_max,
            peer_tls: surroundings.tls.clone(),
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
            metrics: surroundings.metrics.clone(),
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
        Applier {
            members_changed: Box::new(self.on_members_changed(peers.clone())),
            applied: Box::new(move |entry, state| {
                if let Some(tap) = &tap {
                    tap.add(entry, state);
                }
            }),
            state: self.state.clone(),
            values: self.database.clone(),
            answer: AnswerTo { member: self.id(), boot: self.boot },
            pending: self.pending.clone(),
            driver: self.driver.clone(),
            progress: self.progress.clone(),
            wait_for_memory: {
                let keeper = keeper.clone();
                Box::new(move |timeout| keeper.wait_for_room(timeout))
            },
            has_memory: {
                let keeper = keeper.clone();
                Box::new(move |state| keeper.has_room(state))
            },
            tell_keeper: {
                let keeper = keeper.clone();
                Box::new(move |has_compacted| keeper.applied(has_compacted))
            },
            watches: handle.watches().clone(),
            authenticator: handle.0.authenticator.clone(),
            metrics: self.surroundings.metrics.clone(),
            fatal: self.fatal.clone(),
        }
    }

    /// Makes apply's callback for a new member list, which passes the list on to TLS, the connections and the driver.
    fn on_members_changed(&self, peers: Arc<Peers>) -> impl Fn(&State) + use<> {
        let id = self.id();
        let addresses = Addresses::new(self.config);
        let tls = self.surroundings.tls.clone();
        let driver = self.driver.clone();
        let reopen = self.surroundings.reopen.clone();

        move |state: &State| {
            let others = peer_urls(&addresses, state.members.values().filter(|member| member.id != id));
            if let Some(tls) = &tls {
                tls.set_members(others.iter().flat_map(|(_, urls)| urls));
            }
            peers.set_members(others, removed_members(state));
            driver.feed(Input::Members(state.roster()));

            if state.has_left(MemberId(id)) {
                let _ = reopen.try_send(Reopen::Removed(Removal::Removed));
            }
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
        let late_heartbeats = self.surroundings.metrics.server.heartbeat_send_failures_total.clone();
        let interval = self.config.heartbeat_interval;
        let reopen = self.surroundings.reopen.clone();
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
            build_snapshot: Box::new(move || keeper.want_checkpoint()),
            slow_disk: Box::new(move |to, own_ms, others_ms| health.handed_over(&to.to_string(), own_ms, others_ms)),
            leader_ticked: Box::new(move |delay| late_heartbeats.inc_by(u64::from(delay > interval))),
            // If the channel is full, the member is about to be reopened anyway.
            diverged: Box::new(move |index| drop(reopen.try_send(Reopen::Diverged { index }))),
        }
    }
}

/// How long a request may wait for its outcome. This includes enough time for an election.
fn request_timeout(config: &Config) -> Duration {
    Duration::from_secs(5) + config.election_timeout * 2
}

/// The core's identity and timing.
fn replica_config(config: &Config, budget: Budget, own: u64, boot: u64, state: &State) -> ReplicaConfig {
    let tick = config.heartbeat_interval;

    ReplicaConfig {
        member: MemberId(own),
        conf: state.conf.clone(),
        boot,
        seed: boot,
        tick_ms: millis(tick),
        heartbeat_ticks: 1,
        election_ticks: ticks(config.election_timeout, tick),
        log_window_bytes: usize::try_from(config.snapshot_log_bytes.min(budget.generation_bytes()))
            .unwrap_or(usize::MAX),
        append_bytes: mechi_core::limits::RAFT_MESSAGE_BYTES_MAX,
        linger_ms: mechi_core::limits::LINGER_MS,
        avoids_leadership: config.avoids_leadership,
    }
}

/// Makes the handler of fatal errors. If only the database is lost, or the disk is full, the program restarts; after
/// any other error, it exits.
fn on_fatal(database: Arc<Database>, pending: Pending, reopen: mpsc::Sender<Reopen>) -> OnFatal {
    Arc::new(move |error| {
        let (reason, why) = match error {
            Fatal::EngineLost(why) => (Reopen::StoreLost, why.clone()),
            Fatal::Io { source, .. } if disk::is_full(source) => (Reopen::DiskFull, error.to_string()),
            _ => end_process(error),
        };

        // Mark the store as lost first, so that no reader and no snapshot uses a state with a partly applied entry.
        let _ = database.store.lose(why.clone());

        // If the channel is full, the member is about to be reopened anyway.
        let text = reason.to_string();
        if reopen.try_send(reason).is_ok() {
            tracing::error!(why, "{text}");
        }

        // Fail the waiting proposals last. If the member is still starting, this fails its start, and the request to
        // reopen must already be in the channel by then.
        pending.stop();
    })
}

/// Makes the handler for a failure of the database during a read.
///
/// A read that is still running when the member stops finds the database closed. That does not indicate damage, so it
/// is only logged.
fn on_read_error(stopping: signals::Receiver<bool>, fatal: OnFatal) -> OnFatal {
    Arc::new(move |error| {
        let is_stopping = stopping.borrow();
        if *is_stopping {
            tracing::warn!(%error, "a read is cut off, since the member stops");
        } else {
            fatal(error);
        }
    })
}

/// The ids of the cluster's former members.
fn removed_members(state: &State) -> BTreeSet<MemberId> {
    state.members_removed.iter().copied().map(MemberId).collect()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn ticks(timeout: Duration, tick: Duration) -> usize {
    usize::try_from(timeout.as_millis() / tick.as_millis().max(1)).unwrap_or(usize::MAX)
}
