//! Runs a member: opens it, serves, stops it, and opens it again if needed. All threads have ended when it returns.

mod auto_join;
mod gauges;
pub mod notify;
mod repair;
mod signals;

use crate::api::current::CurrentMember;
use crate::api::grpc;
use crate::api::http;
use crate::api::join;
use crate::api::listeners::Listeners;
use crate::auth::jwt::Jwt;
use crate::config::addresses::WITHOUT_CERTIFICATES;
use crate::config::{AuthToken, AutoCompaction, Config, memory};
use crate::failpoint::failpoint;
use crate::limits::{ANONYMOUS_PERCENT_MAX, HAND_OVER_MAX, STORE_HANGS_AGAIN_TIME, STORE_LOST_SOON};
use crate::member::bootstrap::notes::Note;
use crate::member::bootstrap::outdated::Position;
use crate::member::bootstrap::{self, Bootstrap};
use crate::member::cluster::ClusterInfo;
use crate::member::compactor::{self, Retention};
use crate::member::divergence::Divergences;
use crate::member::handle::MemberHandle;
use crate::member::recover;
use crate::member::{Loaded, Member, Reopen, Surroundings};
use crate::peer::Removal;
use crate::pipeline::pending::Pending;
use crate::storage::space::Space;
use crate::storage::{damage, recovery};
use crate::takeover::{self, Takeover};
use crate::telemetry::logs;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::traces::Traces;
use crate::tls::{Sides, reload};
use crate::{allocator, platform, unsent};
use anyhow::{Context, Result, bail};
use gauges::Counting;
use mechi_core::effect::RoleKind;
use mechi_core::types::MemberId;
use parking_lot::Mutex;
use signals::Signals;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// The time that open calls get to end before the member is opened again.
const PAUSE_DRAIN_MAX: Duration = Duration::from_secs(5);

/// The time that they get before the process ends; less, since the rest of the stop takes time too.
const STOP_DRAIN_MAX: Duration = Duration::from_secs(3);

/// The interval of checks of the disk and updates of the gauges.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The environment variable that tells the program that it was started again because sled hung.
const HAS_HUNG: &str = "MECHI_INHERITED_HANG";

/// Runs a member until a signal or its own failure; returns the process's exit code.
pub fn run(config: &Config) -> ExitCode {
    let ended = begin(config);
    if let Err(error) = &ended {
        let error = format!("{error:#}");
        tracing::error!(
            error = format!("{error}{}", bootstrap::advice::for_joined(config, &error)),
            "the member stops"
        );
    }
    logs::flush();
    if ended.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn begin(config: &Config) -> Result<()> {
    let signals = Signals::hear()?;
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.enable_all().on_thread_park(allocator::tidy_if_asked).build().context("start the runtime")?;
    let ended = runtime.block_on(run_member(config, signals));
    // The member's own threads have ended. Blocked work must not keep the process.
    runtime.shutdown_background();
    ended
}

async fn run_member(config: &Config, mut signals: Signals) -> Result<()> {
    let jwt = match &config.auth_token {
        AuthToken::Jwt(options) => Some(Arc::new(Jwt::load(options).context("--auth-token")?)),
        AuthToken::Simple | AuthToken::None => None,
    };
    let backups = crate::archive::Setup::load(config)?;
    // Before the peers are asked, and before `--auto-tls` writes into the directory.
    let unfinished = Takeover::find(config)?;
    let tls = Sides::load(config)?;
    recover::check_flags(config)?;
    if let Some(takeover) = unfinished {
        // A service manager must not restart a member that waits for the others.
        tokio::select! {
            done = takeover.run(&tls, notify::tell(notify::READY)) => done?,
            () = signals.stop() => return Ok(()),
        }
    }
    let config = &tokio::select! {
        decided = auto_join::decide(config, &tls) => decided?,
        () = signals.stop() => return Ok(()),
    };
    let found = tokio::select! {
        found = Bootstrap::find(config, tls.peers.as_deref()) => found,
        () = signals.stop() => return Ok(()),
    };
    let bootstrap = match found {
        Ok(bootstrap) => bootstrap,
        Err(error) => return repair::without_identity(error, config, &tls, &mut signals).await,
    };
    let listeners = Listeners::bind(config, &tls)?;
    let current = CurrentMember::default();
    let metrics = Arc::new(Metrics::new(config, bootstrap.identity.member_id));
    damage::import_counts(&metrics);
    let scraped = current.clone();
    let shared = http::Shared::new(current.for_http(), metrics.clone(), config)
        .refreshed_by(Arc::new(move || scraped.refresh()));
    let (reopen, reopens) = mpsc::channel(1);
    // It ends with the member, since the set aborts its tasks when it is dropped.
    let mut background = JoinSet::new();
    let sides = [&tls.clients, &tls.peers].into_iter().flatten().cloned().collect();
    background.spawn(reload::run(sides, metrics.mechi.certificate_expiration_timestamp_seconds.clone()));
    let join = join::router(current.clone(), tls.clone());
    let mut run = Run {
        config,
        bootstrap,
        listeners,
        current,
        shared,
        around: Surroundings { metrics, reopen, jwt, backups, tls: tls.peers },
        reopens,
        signals,
        divergences: Divergences::default(),
        began: Instant::now(),
        has_consulted: false,
        has_served: false,
        has_rebuilt: false,
        traces: config.traces.as_ref().map(Traces::start).transpose()?.map(Arc::new),
    };
    let is_blank = recovery::is_blank(&config.data_dir)?;
    let is_founder = if is_blank { !config.joins } else { Note::Unconfirmed.is_in(&config.data_dir)? };
    if is_blank || is_founder {
        run.current.set_blank();
    }
    // Before the guards: members that start at the same time must not take each other for stopped.
    let donor = crate::api::repair::router(run.current.clone()).merge(takeover::announce(config, &run.current));
    let donor = donor.merge(auto_join::router(config, run.current.clone()));
    run.listeners.serve_peers(&run.shared, &join, &donor, run.current.peer_router());
    let tls = run.around.tls.clone();
    if is_founder {
        tokio::select! {
            known = run.bootstrap.refuse_known(config, tls.as_deref(), || run.current.caller()) => known?,
            () = run.signals.stop() => return Ok(()),
        }
    }
    if config.forces_new_cluster && !is_blank {
        run.bootstrap = recover::forced(config, run.bootstrap, tls.as_deref()).await?;
    }
    while let Some(why) = run.open_and_serve().await? {
        if let Reopen::Removed(removal) = why {
            // Without the note, the members of a replaced cluster could form a quorum at their next start.
            Note::Removed.write(&config.data_dir, &why.to_string())?;
            bootstrap::log_removal();
            let data = match removal {
                Removal::Removed => "its data directory can be deleted",
                Removal::Replaced { .. } => "its data directory may hold writes that the new cluster lacks",
            };
            tracing::warn!("{why}: it has stopped, and {data}");
            // A supervisor would restart the process at once, and undo the removal.
            if config.auto_join && run.has_served && matches!(removal, Removal::Removed) && !run.signals.has_stop() {
                tracing::warn!("this process waits for SIGTERM: with --auto-join, its next start joins again");
                run.signals.stop().await;
            }
            break;
        }
        // A signal may come while the member stops for another reason.
        if run.signals.has_stop() {
            break;
        }
        run.prepare(why)?;
    }
    run.traces.inspect(|traces| traces.stop());
    Ok(())
}

/// The parts that live as long as the process.
struct Run<'a> {
    config: &'a Config,
    bootstrap: Bootstrap,
    listeners: Listeners,
    current: CurrentMember,
    shared: http::Shared,
    around: Surroundings,
    reopens: mpsc::Receiver<Reopen>,
    signals: Signals,
    divergences: Divergences,
    began: Instant,
    /// Whether the other members were asked if this one may take part.
    has_consulted: bool,
    has_served: bool,
    /// Whether this process has rebuilt the database.
    has_rebuilt: bool,
    traces: Option<Arc<Traces>>,
}

/// The reason why an open member is stopped.
enum End {
    Signal,
    Reopen(Reopen),
}

impl Run<'_> {
    /// Opens the member, serves, and stops it. Returns the reason to open it again, or `None` to end.
    async fn open_and_serve(&mut self) -> Result<Option<Reopen>> {
        // This opening also serves earlier requests to reopen.
        while self.reopens.try_recv().is_ok() {}
        self.current.set_starting();
        let loaded = match Loaded::open(self.config, &self.bootstrap, &self.around) {
            Ok(loaded) => loaded,
            Err(error) => {
                let around = (self.around.tls.clone(), &*self.around.metrics);
                return repair::or_refuse(error, self.config, around, &self.current, &mut self.signals)
                    .await
                    .map(|()| None);
            }
        };
        self.has_rebuilt |= loaded.is_rebuilt();
        if !std::mem::replace(&mut self.has_consulted, true) {
            recover::note_flag(self.config)?;
            let (identity, tls) = (&self.bootstrap.identity, self.around.tls.as_deref());
            let info = ClusterInfo::new(identity.cluster_id, identity.member_id, &identity.voters, loaded.state());
            self.current.set_loaded(info);
            let removal = tokio::select! {
                removal = self.bootstrap.consult(self.config, tls, loaded.state(), loaded.position, || self.current.caller()) => removal?,
                () = self.signals.stop() => return Ok(None),
            };
            if let Some(removal) = removal {
                return Ok(Some(Reopen::Removed(removal)));
            }
        }
        let member = Member::open(self.config, &self.bootstrap, &self.around, loaded)?;
        self.around.metrics.server.snapshot_apply_in_progress_total.set(0);
        let handle = member.handle.clone();
        let refresh = refresher(handle.clone(), self.around.metrics.clone(), member.pending.clone());
        self.current.set(handle.clone(), refresh.clone(), member.peer_service());
        let tasks = [
            tokio::spawn(handle.clone().expire_join_tokens()).abort_handle(),
            tokio::spawn(handle.clone().gauge_quota_rules()).abort_handle(),
            tokio::spawn(handle.clone().vouch_for_unstarted()).abort_handle(),
            tokio::spawn(compactor::run(handle.clone(), retention(self.config))).abort_handle(),
            tokio::spawn(watch_stalls(handle.clone())).abort_handle(),
            tokio::spawn(look(member.space.clone(), handle.clone(), refresh)).abort_handle(),
        ];
        let server = self.server(&handle, true);
        let backups = async {
            handle.leaderless().await;
            if !handle.members().is_empty() {
                tracing::warn!("until this member finds a quorum, it serves only `snapshot save`");
                serve_clients(
                    &self.current,
                    server,
                    &mut self.listeners,
                    &self.shared,
                    self.config,
                    &self.around.metrics,
                );
            }
            std::future::pending().await
        };
        let settled = tokio::select! {
            never = backups => never,
            settled = self.bootstrap.settle(&handle, self.config) => match settled {
                Ok(()) => {
                    member.guard_advertised();
                    None
                }
                // A lost database also fails the proposals of the start.
                Err(error) => match self.reopens.try_recv() {
                    Ok(why) => Some(End::Reopen(why)),
                    Err(_) => return Err(error.context("begin the cluster")),
                },
            },
            () = self.signals.stop() => Some(End::Signal),
            Some(why) = self.reopens.recv() => Some(End::Reopen(why)),
        };
        let end = match settled {
            Some(end) => end,
            None if self.config.requires_authentication && !self.has_served && !handle.enforces_permissions() => {
                self.stop(member, &tasks, true).await?;
                bail!(
                    "other machines reach --listen-client-urls, and authentication is disabled: {WITHOUT_CERTIFICATES}"
                );
            }
            None => {
                self.serve(&handle);
                notify::tell(notify::READY).await;
                tokio::select! {
                    () = self.signals.stop() => End::Signal,
                    Some(why) = self.reopens.recv() => End::Reopen(why),
                }
            }
        };
        match &end {
            End::Signal => notify::tell(notify::STOPPING).await,
            End::Reopen(why) if why.is_final() => tracing::warn!(%why, "the member stops"),
            End::Reopen(why) => tracing::warn!(%why, "the member is stopped and opened again"),
        }
        if matches!(&end, End::Reopen(why) if why.loses_writes()) {
            member.pending.stop();
        } else if member.reaches_others() {
            self.signals.awaits("another leader");
            hand_over(&handle, self.config.election_timeout.min(HAND_OVER_MAX)).await;
        }
        drop(handle);
        let for_good = !matches!(&end, End::Reopen(why) if !why.is_final());
        self.stop(member, &tasks, for_good).await?;
        Ok(match end {
            End::Signal => None,
            End::Reopen(why) => Some(why),
        })
    }

    fn server(&self, handle: &MemberHandle, only_backups: bool) -> grpc::Server {
        let options = grpc::Options {
            only_backups,
            max_request_bytes: self.config.max_request_bytes,
            max_txn_ops: self.config.max_txn_ops,
            requires_authentication: self.config.requires_authentication,
            insecure_peers: self.config.insecure_peers,
            lease_ttl_min: grpc::Options::lease_ttl_min(
                u64::try_from(self.config.election_timeout.as_millis()).unwrap_or(u64::MAX),
            ),
        };
        grpc::Server { member: handle.clone(), options, traces: self.traces.clone() }
    }

    fn serve(&mut self, handle: &MemberHandle) {
        self.has_served = true;
        let server = self.server(handle, false);
        serve_clients(&self.current, server, &mut self.listeners, &self.shared, self.config, &self.around.metrics);
        tracing::info!(addresses = self.listeners.client_addresses().join(","), "ready to serve client requests");
    }

    /// Waits for open calls, then stops the member; with `for_good` also the listeners.
    async fn stop(&mut self, member: Member, tasks: &[AbortHandle], for_good: bool) -> Result<()> {
        tasks.iter().for_each(AbortHandle::abort);
        member.end_streams();
        self.signals.awaits("the calls of clients");
        if for_good && !self.listeners.close_clients(STOP_DRAIN_MAX).await {
            tracing::warn!("some calls did not end in time and are cut off");
        }
        if !for_good {
            member.fail_calls();
        }
        let drain = if for_good { Duration::ZERO } else { PAUSE_DRAIN_MAX };
        if !self.current.clear(drain).await && !for_good {
            tracing::warn!("some calls did not end in time and find the database closed");
        }
        self.signals.awaits("the member's threads");
        let stopped = member.stop().await;
        self.signals.awaits("the connections of other members");
        if for_good && !self.listeners.close_peers(STOP_DRAIN_MAX).await {
            tracing::warn!("some connections of other members did not end in time and are cut off");
        }
        stopped
    }

    /// Prepares the next opening.
    fn prepare(&mut self, why: Reopen) -> Result<()> {
        match why {
            // Opening uses the newest verified snapshot.
            Reopen::SnapshotReceived { .. } => {
                failpoint!("snap_before_apply");
                self.around.metrics.server.snapshot_apply_in_progress_total.set(1);
                Ok(())
            }
            Reopen::Diverged { index } => self.divergences.set_aside(&self.config.data_dir, index),
            // The next start trusts only the checkpoint, as after a kill.
            Reopen::StoreHangs
                if std::env::var_os(HAS_HUNG).is_none() || self.began.elapsed() > STORE_HANGS_AGAIN_TIME =>
            {
                Err(restart_program(&self.around.metrics, true))
            }
            Reopen::StoreLost | Reopen::StoreHangs => {
                recovery::set_stores_aside(&self.config.data_dir)?;
                if self.has_rebuilt && self.began.elapsed() < STORE_LOST_SOON {
                    bail!("the sled database was lost right after it was rebuilt: check the disk");
                }
                Err(restart_program(&self.around.metrics, false))
            }
            Reopen::Removed(_) => bail!("a removed member is not opened again"),
            Reopen::Outranked { .. } => bail!(
                "{why}: only one of them may accept writes. This member's data directory is unchanged, and may hold writes that \
                 the other lacks. Start it again while that cluster runs: the refusal says how to continue with either"
            ),
            Reopen::Outdated { own, known_boot } => {
                Err(self.bootstrap.outdated(self.config, own, Position { boot: known_boot, ..Position::default() }))
            }
        }
    }
}

/// Serves clients with `server` from now on.
fn serve_clients(
    current: &CurrentMember,
    server: grpc::Server,
    listeners: &mut Listeners,
    shared: &http::Shared,
    config: &Config,
    metrics: &Metrics,
) {
    current.serve(server);
    let service = grpc::Service::new(current.clone(), metrics);
    listeners.serve_clients(shared, &http::gateway::router(service.clone(), config), service);
}

/// Starts this program again in this process, with the same arguments; returns only if that fails.
///
/// All stores of a process share one lock in sled, so a call that hangs would also hold up the next store. The threads that
/// hang end with the old program.
fn restart_program(metrics: &Metrics, has_hung: bool) -> anyhow::Error {
    logs::flush();
    let mut arguments = std::env::args_os();
    // An upgrade may have removed the file that this process was started from.
    let file = std::env::current_exe().ok().filter(|file| file.exists());
    let mut program = Command::new(file.unwrap_or_else(|| "/proc/self/exe".into()));
    if let Some(name) = arguments.next() {
        program.arg0(name);
    }
    if has_hung {
        program.env(HAS_HUNG, "1");
    } else {
        program.env_remove(HAS_HUNG);
    }
    anyhow::Error::from(program.args(arguments).envs([damage::export_counts(metrics)]).exec())
        .context("start this program again")
}

/// Transfers leadership before a leader stops, so that no election timeout must pass; waits at most `max`.
async fn hand_over(handle: &MemberHandle, max: Duration) {
    let mut roles = handle.driver().role_changes();
    if roles.borrow().kind != RoleKind::Leader {
        return;
    }
    handle.driver().transfer(MemberId(0));
    let led = roles.wait_for(|role| role.kind != RoleKind::Leader && role.leader.is_some());
    match tokio::time::timeout(max, led).await {
        Ok(Ok(role)) => tracing::info!(
            leader = role.leader.map(|leader| leader.to_string()),
            term = role.term,
            "handed leadership over"
        ),
        Ok(Err(_)) | Err(_) => tracing::warn!("leadership was not handed over in time"),
    }
}

fn retention(config: &Config) -> Retention {
    match config.auto_compaction {
        None => Retention::Off,
        Some(AutoCompaction::Periodic(period)) => Retention::Period(period),
        Some(AutoCompaction::Revision(kept)) => Retention::Revisions(kept, config.auto_compaction_revision_interval),
    }
}

/// Returns the function that updates the gauges. All callers share it, so that each difference counts once.
fn refresher(handle: MemberHandle, metrics: Arc<Metrics>, pending: Pending) -> Arc<dyn Fn() + Send + Sync> {
    let counting = Mutex::new(Counting::default());
    Arc::new(move || gauges::refresh(&metrics, &handle, &pending, &mut counting.lock()))
}

/// Reports a slow disk and sheds stalled clients, until it is dropped. It does not touch the disk, which may hang.
async fn watch_stalls(handle: MemberHandle) {
    let bytes_max = memory::total() / 100 * ANONYMOUS_PERCENT_MAX;
    loop {
        handle.disk_health().report();
        unsent::BUDGET.shed(|| platform::anonymous_bytes().is_some_and(|bytes| bytes > bytes_max));
        // No interval, which would make up for a pause of the process: clients cannot read meanwhile.
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Checks the disk and updates the gauges periodically, until it is dropped.
async fn look(space: Arc<Space>, handle: MemberHandle, refresh: Arc<dyn Fn() + Send + Sync>) {
    let mut interval = tokio::time::interval(LOOK_INTERVAL);
    let governor = Arc::<Mutex<allocator::Governor>>::default();
    loop {
        interval.tick().await;
        let (governor, revision) = (governor.clone(), handle.reads().state.read().mvcc.revision());
        let (seen, live) = (space.clone(), handle.reads().state.read().mvcc.live_bytes());
        // It may read a whole snapshot before it removes an older one.
        let _ = tokio::task::spawn_blocking(move || {
            governor.lock().step(revision);
            allocator::tidy_if_asked();
            seen.look(live)
        })
        .await;
        refresh();
    }
}
