//! Opens the member, serves it, stops it, and opens it again if needed.
//!
//! A member must replace its state after it has received a snapshot or has diverged, but it cannot do so while it runs.
//! It asks to be *reopened* instead: the [`Supervisor`] stops it, prepares the data directory, and opens it as at
//! startup. The listeners and metrics stay alive, so clients keep their connections, although their calls are refused
//! meanwhile.

use super::frontend::{Calls, Frontend};
use super::runs::Runs;
use super::signals::Signals;
use super::{STOP_DRAIN_MAX, background, gauges, notify, repair, restart};
use crate::api::listener::Listeners;
use crate::auth::jwt::Jwt;
use crate::backup;
use crate::config::Config;
use crate::config::addresses::WITHOUT_CERTIFICATES;
use crate::failpoint::failpoint;
use crate::limits::{DIVERGED_SOON, HAND_OVER_MAX, SPACE_TRIAL_PAUSE, STORE_LOST_SOON};
use crate::member::bootstrap::notes::Note;
use crate::member::bootstrap::outdated::Position;
use crate::member::bootstrap::{self, Bootstrap};
use crate::member::handle::MemberHandle;
use crate::member::peer_info::ClusterInfo;
use crate::member::recover;
use crate::member::{Loaded, Member, Reopen, Surroundings};
use crate::peer::Removal;
use crate::storage::disk::RealDisk;
use crate::storage::no_space::{self, Cause};
use crate::storage::recovery::doubts::Doubt;
use crate::storage::recovery::free_space;
use crate::storage::{damage, recovery};
use crate::telemetry::activity;
use crate::telemetry::metrics::Metrics;
use crate::tls::Sides;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::effect::RoleKind;
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::types::MemberId;
use mechi_report::State;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// How long open calls get to end before the member is reopened.
const REOPEN_DRAIN_MAX: Duration = Duration::from_secs(5);

/// Runs the member, and holds the parts that live as long as the process.
pub(super) struct Supervisor<'a> {
    config: &'a Config,
    bootstrap: Bootstrap,
    frontend: Frontend<'a>,
    tls: Sides,
    surroundings: Surroundings,
    /// Receives the open member's requests to be reopened, or to be stopped for good.
    reopen_requests: mpsc::Receiver<Reopen>,
    signals: Signals,
    began: Instant,
    /// `None` until the member is first open.
    runs: Option<Runs>,

    /// Whether the peers were asked if this member may take part. A process asks only once.
    has_consulted: bool,
    /// Whether this process has been ready for clients.
    has_served: bool,

    _certificate_reload: JoinSet<()>,
}

/// The reason why an open member is stopped.
enum End {
    Signal,
    Reopen(Reopen),
}

/// What follows when the member has stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterStop {
    Exit,
    Reopen,
}

impl<'a> Supervisor<'a> {
    /// Binds the listeners, and sets up all other parts that outlive a reopening.
    pub(super) fn new(
        config: &'a Config,
        bootstrap: Bootstrap,
        tls: Sides,
        jwt: Option<Arc<Jwt>>,
        backups: Option<Arc<backup::Setup>>,
        signals: Signals,
    ) -> Result<Self> {
        let listeners = Listeners::bind(config, &tls)?;

        let metrics = Arc::new(Metrics::new(config, bootstrap.identity.member_id));
        damage::import_counts(&metrics);
        let certificate_reload = background::reload_certificates(&tls, &metrics);
        let frontend = Frontend::new(config, listeners, metrics.clone())?;

        let (reopen, reopen_requests) = mpsc::channel(1);
        let has_met_full_disk = restart::follows_restart();
        let surroundings = Surroundings { metrics, reopen, jwt, backups, tls: tls.peers.clone(), has_met_full_disk };
        Ok(Self {
            config,
            bootstrap,
            frontend,
            tls,
            surroundings,
            reopen_requests,
            signals,
            began: Instant::now(),
            runs: None,
            has_consulted: false,
            has_served: false,
            _certificate_reload: certificate_reload,
        })
    }

    /// Checks that the member may start, and runs it until a signal, its removal, or an error.
    pub(super) async fn run(mut self) -> Result<()> {
        let config = self.config;
        let is_blank = recovery::is_blank(&config.data_dir)?;
        // A founder is a member that starts a new cluster. It remains one, even across restarts, until it is
        // confirmed that the cluster is new.
        let is_founder = if is_blank { !config.joins } else { Note::Unconfirmed.is_in(&config.data_dir)? };
        if is_blank || is_founder {
            self.frontend.current.set_blank();
        }

        // Peers are served before the checks below, or members that start together would see each other as stopped.
        self.frontend.serve_peers(&self.tls);

        if is_founder {
            activity::set(State::Starting, "it asks the other members whether the cluster is new");
            let (tls, backups) = (self.tls.peers.as_deref(), self.surroundings.backups.as_ref());
            let check = self.bootstrap.refuse_known(config, tls, backups, || self.frontend.current.caller());
            let Some(checked) = self.signals.unless_stopped(check).await else { return Ok(()) };
            checked?;
        }
        if config.forces_new_cluster && !is_blank {
            self.bootstrap = recover::forced(config, self.bootstrap, self.tls.peers.as_deref()).await?;
        }

        while let End::Reopen(why) = self.run_one_opening().await? {
            if let Reopen::Removed(removal) = why {
                self.record_removal(removal).await?;
                break;
            }
            // A signal may have come while the member stopped for another reason.
            if self.signals.is_stop_requested() {
                break;
            }
            self.prepare_reopening(why)?;
        }

        if let Some(runs) = self.runs.filter(|_| self.signals.is_stop_requested()) {
            runs.end_by_signal();
        }
        if let Some(traces) = &self.frontend.traces {
            traces.stop();
        }
        Ok(())
    }

    /// Opens the member, serves it, and stops it. Returns why it has stopped.
    async fn run_one_opening(&mut self) -> Result<End> {
        // Discard pending requests to reopen, since this opening satisfies them.
        while self.reopen_requests.try_recv().is_ok() {}
        self.frontend.current.set_starting();
        activity::set(State::Starting, "it reads its data");

        let loaded = match self.load().await {
            Ok(Some(loaded)) => loaded,
            Ok(None) => return Ok(End::Signal),
            Err(error) => {
                let Self { config, tls, frontend, signals, .. } = self;
                repair::if_damaged(error, config, tls, &frontend.metrics, &frontend.current, signals).await?;
                return Ok(End::Signal);
            }
        };

        if !self.has_consulted {
            self.has_consulted = true;
            if let Some(end) = self.consult_peers(&loaded).await? {
                return Ok(end);
            }
        }

        let member = Member::open(self.config, &self.bootstrap, &self.surroundings, loaded)?;
        self.runs.get_or_insert_with(|| Runs::begin(&self.config.data_dir));
        self.frontend.metrics.server.snapshot_apply_in_progress_total.set(0);
        let refresh_gauges = gauges::refresher(&member, self.frontend.metrics.clone());
        self.frontend.current.set(member.handle.clone(), refresh_gauges.clone(), member.peer_service());
        let tasks = background::spawn_for_member(&member, self.config, refresh_gauges);

        let end = match self.wait_until_ready(&member).await? {
            Some(end) => end,
            None if self.lacks_required_authentication(&member.handle) => {
                self.stop(member, &tasks, AfterStop::Exit).await?;
                bail!(
                    "other machines reach --listen-client-urls, and authentication is disabled: {WITHOUT_CERTIFICATES}"
                );
            }
            None => self.serve_until_end(&member.handle).await,
        };

        self.announce_end(&member, &end).await;
        let after_stop = match &end {
            End::Reopen(why) if !why.is_final() => AfterStop::Reopen,
            End::Reopen(_) | End::Signal => AfterStop::Exit,
        };
        self.stop(member, &tasks, after_stop).await?;
        Ok(end)
    }

    /// Opens the data directory. If that fails for lack of space, it gives up the ballast. If that is not enough, a
    /// member that was running waits for space, and returns `None` on a stop signal.
    async fn load(&mut self) -> Result<Option<Loaded>> {
        let data_dir = &self.config.data_dir;
        let was_running = self.has_consulted || restart::follows_restart();
        let mut has_waited = false;
        loop {
            let error = match Loaded::open(self.config, &self.bootstrap, &self.surroundings) {
                Ok(loaded) => return Ok(Some(loaded)),
                Err(error) => error,
            };
            let Some(cause) = Cause::behind(&error, data_dir) else { return Err(error) };
            self.surroundings.has_met_full_disk = true;
            if free_space::free_ballast(&RealDisk::new(data_dir)).unwrap_or(false) {
                continue;
            }

            let cause = cause.describe("the disk");
            if !was_running {
                return Err(error.context(cause));
            }
            activity::set(State::WaitsForSpace, cause.clone());
            if !std::mem::replace(&mut has_waited, true) {
                tracing::error!(error = format!("{error:#}"), "{cause}: the member waits for space to start");
            }
            if self.signals.unless_stopped(tokio::time::sleep(SPACE_TRIAL_PAUSE)).await.is_none() {
                return Ok(None);
            }
        }
    }

    /// Asks the peers whether this member may take part with the data that it has. Returns `None` if it may.
    async fn consult_peers(&mut self, loaded: &Loaded) -> Result<Option<End>> {
        recover::record_force_flag(self.config)?;
        activity::set(State::Starting, "it asks the other members whether it may take part with its data");

        let current = &self.frontend.current;
        let identity = &self.bootstrap.identity;
        current.set_loaded(ClusterInfo::new(identity.cluster_id, identity.member_id, &identity.voters, loaded.state()));

        let tls = self.tls.peers.as_deref();
        let consultation =
            self.bootstrap.consult(self.config, tls, loaded.state(), loaded.position, || current.caller());
        let Some(consulted) = self.signals.unless_stopped(consultation).await else { return Ok(Some(End::Signal)) };
        Ok(consulted?.map(|removal| End::Reopen(Reopen::Removed(removal))))
    }

    /// Waits until the member can serve clients. Returns `None` once it can, or the reason why it must stop first.
    async fn wait_until_ready(&mut self, member: &Member) -> Result<Option<End>> {
        let settled = tokio::select! {
            settled = self.bootstrap.settle(&member.handle, self.config) => settled,
            never = self.frontend.serve_while_stuck(&member.handle, &self.tls) => match never {},
            () = self.signals.stop_requested() => return Ok(Some(End::Signal)),
            Some(why) = self.reopen_requests.recv() => return Ok(Some(End::Reopen(why))),
        };

        if let Err(error) = settled {
            // The error may only be a symptom, for example of a lost database. If the member has asked to be reopened,
            // that request has the real cause.
            return match self.reopen_requests.try_recv() {
                Ok(why) => Ok(Some(End::Reopen(why))),
                Err(_) => Err(error.context("begin the cluster")),
            };
        }

        member.guard_advertised();
        Ok(None)
    }

    /// Whether the start must fail, because the configuration requires authentication and it is disabled. A reopening
    /// does not fail for that.
    fn lacks_required_authentication(&self, handle: &MemberHandle) -> bool {
        self.config.requires_authentication && !self.has_served && !handle.enforces_permissions()
    }

    /// Serves clients until the member must stop.
    async fn serve_until_end(&mut self, handle: &MemberHandle) -> End {
        self.has_served = true;
        self.frontend.serve_clients(handle, Calls::All);
        let addresses = self.frontend.listeners.client_addresses().join(",");
        tracing::info!(addresses, "ready to serve client requests");
        notify::tell(notify::READY).await;

        tokio::select! {
            () = self.signals.stop_requested() => End::Signal,
            Some(why) = self.reopen_requests.recv() => End::Reopen(why),
            never = self.frontend.follow_standing(handle, &self.tls) => match never {},
        }
    }

    /// Reports that the member is about to stop, and hands its leadership over.
    async fn announce_end(&self, member: &Member, end: &End) {
        match end {
            End::Signal => notify::tell(notify::STOPPING).await,
            End::Reopen(why) if why.is_final() => tracing::warn!(%why, "the member stops"),
            End::Reopen(why) => tracing::warn!(%why, "the member is stopped and opened again"),
        }

        if matches!(end, End::Reopen(why) if why.loses_writes()) {
            // Stop accepting writes, because any write acknowledged from now on would be lost.
            member.pending.stop();
        } else if member.reaches_others() {
            self.signals.set_awaited("another leader");
            hand_over_leadership(&member.handle, self.config.election_timeout.min(HAND_OVER_MAX)).await;
        }
    }

    /// Waits for the open calls, and stops the member. Before an exit, it also closes the listeners.
    async fn stop(&mut self, member: Member, tasks: &[AbortHandle], after_stop: AfterStop) -> Result<()> {
        for task in tasks {
            task.abort();
        }
        member.end_streams();
        activity::set(State::Starting, "it closes its data");

        self.signals.set_awaited("the calls of clients");
        match after_stop {
            AfterStop::Exit => {
                let have_calls_ended = self.frontend.listeners.close_clients(STOP_DRAIN_MAX).await;
                if !have_calls_ended {
                    tracing::warn!("some calls did not end in time and are cut off");
                }
                self.frontend.current.clear(Duration::ZERO).await;
            }
            AfterStop::Reopen => {
                member.fail_calls();
                let have_calls_ended = self.frontend.current.clear(REOPEN_DRAIN_MAX).await;
                if !have_calls_ended {
                    tracing::warn!("some calls did not end in time and find the database closed");
                }
            }
        }

        self.signals.set_awaited("the member's threads");
        let stopped = member.stop().await;

        self.signals.set_awaited("the connections of other members");
        if after_stop == AfterStop::Exit {
            let have_peers_left = self.frontend.listeners.close_peers(STOP_DRAIN_MAX).await;
            if !have_peers_left {
                tracing::warn!("some connections of other members did not end in time and are cut off");
            }
        }
        stopped
    }

    /// Records in the data directory that the member no longer belongs to its cluster, and tells the operator.
    async fn record_removal(&mut self, removal: Removal) -> Result<()> {
        // Leave a file that prevents the next start. Otherwise the members of a replaced cluster could form a quorum
        // again.
        let why = Reopen::Removed(removal);
        Note::Removed.write(&self.config.data_dir, &why.to_string())?;

        bootstrap::log_removal();
        let advice = match removal {
            Removal::Removed => "its data directory can be deleted",
            Removal::Replaced { .. } => "its data directory may hold writes that the new cluster lacks",
        };
        tracing::warn!("{why}: it has stopped, and {advice}");

        // If the process ended now, a service manager would restart it, and `--auto-join` would undo the removal.
        let would_join_again = self.config.auto_join && self.has_served && removal == Removal::Removed;
        if would_join_again && !self.signals.is_stop_requested() {
            tracing::warn!("this process waits for SIGTERM: with --auto-join, its next start joins again");
            self.signals.stop_requested().await;
        }
        Ok(())
    }

    /// Prepares the next opening. If the database is in doubt, it restarts the program instead, and does not return.
    ///
    /// # Errors
    ///
    /// The member must not be opened again, or the preparation has failed.
    fn prepare_reopening(&mut self, why: Reopen) -> Result<()> {
        match why {
            // The opening itself installs the received database.
            Reopen::SnapshotReceived { .. } => {
                failpoint!("snap_before_apply");
                self.frontend.metrics.server.snapshot_apply_in_progress_total.set(1);
                Ok(())
            }
            // The next start finds the database damaged, and the member repairs itself from its peers.
            Reopen::Diverged { index } => {
                tracing::error!(index, "this member's state differs from the majority's; its database is replaced");
                Doubt::Diverged.raise(&RealDisk::new(&self.config.data_dir)).context("note that the state differs")?;
                ensure!(
                    !self.has_restarted_within(DIVERGED_SOON),
                    "this member's state differs from the majority's again: keep its directory, and report a bug"
                );
                Err(restart::restart_program(&self.frontend.metrics))
            }
            Reopen::DiskFull => Err(self.restart_on_full_disk()),
            // sled may also hang or panic on a full disk, which says nothing about the database.
            Reopen::StoreLost if no_space::refusal(&self.config.data_dir, STORE_SPARE_BYTES).is_some() => {
                Err(self.restart_on_full_disk())
            }
            // The database stays. The next start trusts only its checkpoint, as after a kill, and checks every record.
            Reopen::StoreLost => {
                if let Err(error) = Doubt::Suspect.raise(&RealDisk::new(&self.config.data_dir)) {
                    tracing::warn!(%error, "the next start checks only the keys of the database");
                }
                ensure!(
                    !self.has_restarted_within(STORE_LOST_SOON),
                    "the sled database has failed right after a restart: check the disk and the memory. No file was \
                     deleted"
                );
                Err(restart::restart_program(&self.frontend.metrics))
            }
            Reopen::Removed(_) => bail!("a removed member is not opened again"),
            Reopen::Outranked { .. } => bail!(
                "{why}: only one of them may accept writes. This member's data directory is unchanged, and may hold \
                 writes that the other lacks. Start it again while that cluster runs: the refusal says how to continue \
                 with either"
            ),
            Reopen::Outdated { own, known_boot } => {
                let known = Position { boot: known_boot, ..Position::default() };
                Err(self.bootstrap.outdated(self.config, own, known))
            }
        }
    }

    /// Restarts the program, at most once a second. It returns only if that fails.
    fn restart_on_full_disk(&self) -> anyhow::Error {
        std::thread::sleep(SPACE_TRIAL_PAUSE.saturating_sub(self.began.elapsed()));
        restart::restart_program(&self.frontend.metrics)
    }

    /// Whether the program has restarted itself within this `time`. Another restart would then hardly help.
    fn has_restarted_within(&self, time: Duration) -> bool {
        restart::follows_restart() && self.began.elapsed() < time
    }
}

/// Transfers leadership before a leader stops, so that the cluster need not wait for an election timeout.
async fn hand_over_leadership(handle: &MemberHandle, timeout: Duration) {
    const ANY_SUCCESSOR: MemberId = MemberId(0);

    let mut roles = handle.driver().role_changes();
    if roles.borrow().kind != RoleKind::Leader {
        return;
    }
    handle.driver().transfer(ANY_SUCCESSOR);

    let another_leads = roles.wait_for(|role| role.kind != RoleKind::Leader && role.leader.is_some());
    match tokio::time::timeout(timeout, another_leads).await {
        Ok(Ok(role)) => {
            let leader = role.leader.map(|leader| leader.to_string());
            tracing::info!(leader, term = role.term, "handed leadership over");
        }
        Ok(Err(_)) | Err(_) => tracing::warn!("leadership was not handed over in time"),
    }
}
