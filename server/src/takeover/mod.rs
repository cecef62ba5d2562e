//! Takes a running etcd cluster over: each member is started on etcd's directory, and they agree on one of their logs.
//!
//! Mechi does not speak etcd's peer protocol, so the two cannot form one cluster. An operator replaces the members one
//! by one, and a replaced member waits. Once a majority waits, etcd has no quorum, and each member takes these steps:
//!
//! 1. It *reads* etcd's files, and publishes its *standing*: where its log ends, and how far it has come.
//! 2. It *converts* them into a *state*: a snapshot, in Mechi's format, of the data after its log's last entry.
//! 3. It *fences* its directory, so that etcd can never start there again, and its log can no longer change.
//! 4. The fenced voters *choose* the most up-to-date of their logs, and each fetches the state of that log.
//! 5. It *installs* that state as the first snapshot of an ordinary member.
//!
//! Writes pause during these steps, the *switch*. A *preparation* shortens the pause: most records are converted ahead.
//!
//! Invariants: before its fence, a member changes none of etcd's files, and may go back to etcd. From the fence on, a
//! standing is durable before it is published. docs/internals/takeover.md shows that no committed entry is lost.

// The next step, as a pure function.
mod decide;
mod own_standing;

// The disk: the fence, the space, etcd's files and their conversion.
mod budget;
mod checks;
mod converter;
mod directory;
mod prepared;
mod reading;

// The ports, and the etcd that still holds them.
mod etcd_process;
mod listen_urls;

// The other members.
mod evidence;
mod fetch;
mod hashes;
mod peers;
mod routes;

// The operator: health probes, and `mechi prepare`.
mod probes;
mod rehearsal;
mod service;
mod waiting;

mod limits;

pub use checks::check;
pub use rehearsal::prepare;
pub use routes::announce;

use crate::config::Config;
use crate::etcd_files::stopped_member::Stopped;
use crate::failpoint::failpoint;
use crate::storage::recovery::identity;
use crate::tls::Sides;
use anyhow::{Context, Result, anyhow, ensure};
use budget::Budget;
use checks::{check_decision, check_flags, check_member, check_start_without_takeover, put_back_message};
use converter::{Converter, Work};
use decide::{Log, Stage, Standing, Step};
use directory::{Directory, KEPT, REPLACE, Record, STATES, fence_file};
use fetch::Fetch;
use limits::{POLL_INTERVAL, PREPARE_DELAY, STEP_INTERVAL};
use mechi_core::disk::Disk;
use mechi_etcd::directory::{DATABASE, lock};
use own_standing::{bootstrap, first_standing};
use parking_lot::Mutex;
use peers::{Answer, Asker, Heard, Published};
use prepared::Verify;
use probes::Report;
use reading::Reading;
use service::Service;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// A takeover that has yet to begin or to end.
pub struct Takeover<'a> {
    config: &'a Config,
    directory: Directory,
    /// The standing in the fence; `None` before there is one.
    recorded: Option<Standing>,
    converter: Converter,
    report: Report,
    _lock: File,
    /// The lock on etcd's database. It keeps etcd from starting while its files are read and moved.
    _etcd_lock: Option<File>,
}

/// What a member has read of etcd's files.
struct Files {
    stopped: Arc<Stopped>,
    budget: Budget,
    /// Receives a difference between the preparation and etcd's database. `None` if the whole database was read.
    audit: Option<oneshot::Receiver<anyhow::Error>>,
}

/// What a member knows while it agrees with the others on a log.
struct Agreement {
    own: Standing,
    /// `None` if the directory was already fenced at startup. The member then has only its recorded standing.
    files: Option<Files>,
    asker: Asker,
    heard: Arc<Mutex<Heard>>,
    /// Receives the ids of the running etcds whose key hashes agree. `None` unless that comparison is under way.
    hash_comparison: Option<oneshot::Receiver<Vec<u64>>>,
    has_prepared: bool,
}

impl Agreement {
    fn unfenced_files(&self) -> &Files {
        self.files.as_ref().expect("a member that is not fenced has read its files")
    }
}

impl<'a> Takeover<'a> {
    /// Looks at the data directory; `None` if a member can be opened on it as it is.
    ///
    /// # Errors
    ///
    /// The directory can neither be opened nor taken over. The message says what to do.
    pub fn find(config: &'a Config) -> Result<Option<Self>> {
        let directory = Directory::new(config);
        if !has_unfinished_record(&directory)? && !directory.is_etcds()? {
            ensure!(!directory.has(STATES)? || directory.has(identity::PATH)?, directory.lost_files_message());
            check_start_without_takeover(config, &directory)?;
            return Ok(None);
        }

        let own_lock = directory.lock()?;
        let recorded = match directory.current_record()? {
            Some(Record { standing: None, .. }) => {
                directory.unfence()?;
                None
            }
            Some(record) => record.standing,
            None => None,
        };

        let etcd_lock = if let Some(standing) = &recorded {
            check_fenced(config, &directory, standing)?;
            // The last process may have ended before its record was durable.
            directory.disk.sync_dir("")?;
            None
        } else {
            check_flags(config, &directory)?;
            Some(lock_etcd_out(config, &directory)?)
        };

        let converter = Converter::new(&directory);
        let report = Report::default();
        Ok(Some(Self { config, directory, recorded, converter, report, _lock: own_lock, _etcd_lock: etcd_lock }))
    }

    /// Serves peers and probes until the data directory is converted. Awaits `on_waiting` once the member has read its
    /// files. May be cancelled at any time.
    ///
    /// # Errors
    ///
    /// This member cannot take part. The message says what to do.
    pub async fn run(mut self, tls: &Sides, on_waiting: impl Future<Output = ()>) -> Result<()> {
        let published = Arc::new(Mutex::new(self.recorded.clone()));
        let mut service = Service::start(self.config, tls, &self.directory, &published, &self.report)?;

        let mut agreement = self.begin(tls, &published, &mut service.background).await?;
        on_waiting.await;

        let log = self.agree(&mut agreement, &published, &service.client_hold).await?;
        self.install(&agreement.own, &log)?;

        // Freeing a large index can take a noticeable fraction of a second, so do it on another thread.
        let files = agreement.files.take();
        spawn_blocking(move || drop(files));
        service.stop(tls).await;
        Ok(())
    }

    /// Finds this member's standing, and starts the tasks that ask the other members.
    async fn begin(&self, tls: &Sides, published: &Published, background: &mut JoinSet<()>) -> Result<Agreement> {
        let config = self.config;
        let (mut own, files) = if let Some(standing) = self.recorded.clone() {
            let converter = self.converter.clone();
            spawn_blocking(move || converter.open(Verify::Changed)).await??;
            (standing, None)
        } else {
            let files = self.read().await?;
            (first_standing(&files.stopped), Some(files))
        };
        own.evidence.is_doubtful &= !config.trusts_data;

        let asker = Asker { config: Arc::new(config.clone()), tls: tls.peers.clone() };
        let heard = Arc::new(Mutex::new(Heard::new()));
        let mut hash_comparison = None;
        if files.is_some() {
            asker.refuse_copy(&own.log).await?;
            own.evidence.etcds = evidence::load(&self.directory, &own);
            if own.evidence.etcds.is_empty() {
                hash_comparison = Some(spawn_hash_comparison(background, asker.clone(), own.clone(), heard.clone()));
            }
        }
        background.spawn(asker.clone().listen(own.log.clone(), published.clone(), heard.clone()));

        Ok(Agreement { own, files, asker, heard, hash_comparison, has_prepared: false })
    }

    /// Takes the steps that [`decide::next`] asks for, until a log is chosen. Returns that log.
    async fn agree(
        &mut self,
        agreement: &mut Agreement,
        published: &Published,
        client_hold: &CancellationToken,
    ) -> Result<Log> {
        let prepares_at = Instant::now() + PREPARE_DELAY;
        loop {
            *published.lock() = Some(agreement.own.clone());
            if let Some(log) = &agreement.own.decided {
                return Ok(log.clone());
            }

            let heard: Heard = agreement.heard.lock().clone();
            let others = other_standings(&agreement.own, &heard)?;
            self.gather_evidence(agreement, &others, &heard).await?;

            let step = decide::next(&agreement.own, &others);
            match &step {
                Step::Wait => self.wait(agreement, &heard, prepares_at, client_hold).await?,
                // There is nothing to record: a standing is kept only in memory until the fence.
                Step::Confirm if self.recorded.is_none() => {}
                Step::Convert => self.convert(agreement.unfenced_files(), agreement.own.log.state).await?,
                Step::Accept(vote) => {
                    // A member votes only for a state that it holds.
                    if !self.obtain(&agreement.asker, &vote.log, &heard).await? {
                        continue;
                    }
                    self.record(agreement.own.after(&step), &step)?;
                }
                Step::Confirm | Step::Fence | Step::Promise(_) | Step::Decide(_) => {
                    self.record(agreement.own.after(&step), &step)?;
                }
            }
            agreement.own = agreement.own.after(&step);
        }
    }

    /// Compares this member's data with that of the `others`, and records the results in its standing.
    async fn gather_evidence(&self, agreement: &mut Agreement, others: &[Standing], heard: &Heard) -> Result<()> {
        let Agreement { own, files, asker, hash_comparison, .. } = agreement;
        if let Some(etcds) = hash_comparison.as_mut().and_then(|result| result.try_recv().ok()) {
            *hash_comparison = None;
            self.record_equal_etcds(own, etcds);
        }

        let Some(files) = files else { return Ok(()) };
        self.check_audit(files)?;

        let wal_dir = self.directory.etcd_wal(self.recorded.is_some());
        evidence::compare_keys(own, others, &files.stopped).await?;
        evidence::compare_items(own, heard, asker, &files.stopped, &wal_dir).await
    }

    /// Sleeps briefly, and reports what the member is waiting for. If there is no majority by `prepares_at`, the wait
    /// is probably long. The member then closes its clients' connections, so that they try other members, and uses the
    /// time to prepare.
    async fn wait(
        &self,
        agreement: &mut Agreement,
        heard: &Heard,
        prepares_at: Instant,
        client_hold: &CancellationToken,
    ) -> Result<()> {
        let own = &agreement.own;
        let is_unprepared = own.can_vote() && own.stage == Stage::Read && !agreement.has_prepared;

        if own.stage <= Stage::Read && Instant::now() >= prepares_at {
            client_hold.cancel();
            if is_unprepared {
                agreement.has_prepared = true;
                return self.prepare(agreement.unfenced_files(), own.log.state).await;
            }
        }

        // When this member reports that it is waiting, the operator replaces the next member. So delay that report
        // until the preparation and the comparison of hashes are done, and at least one peer has been polled.
        if !is_unprepared && !heard.is_empty() {
            let has_etcd_majority = hashes::running(&own.log, heard).len() >= own.log.quorum();
            if agreement.hash_comparison.is_some() && has_etcd_majority {
                self.report.set("compares the keys of the members that run etcd".into());
            } else {
                let obstacle = agreement.files.as_ref().and_then(|files| files.stopped.obstacle.as_deref());
                self.report.set(waiting::describe(own, obstacle, heard));
            }
        }
        sleep(STEP_INTERVAL).await;
        Ok(())
    }

    /// Makes the files of an ordinary member in the cluster that begins with `log`.
    fn install(&self, own: &Standing, log: &Log) -> Result<()> {
        let ids = bootstrap(own, log);
        self.directory
            .install(self.config, own, log, &ids, |state| self.converter.install(state))
            .context("finish the takeover from etcd")?;

        let source = log.label(log.member);
        let kept = self.directory.path(KEPT).display().to_string();
        let index = log.last_index();
        tracing::info!(source, term = log.term, index, revision = log.revision(), kept, "took over from etcd");
        Ok(())
    }

    /// Reads and checks etcd's files.
    async fn read(&self) -> Result<Files> {
        let directory = self.directory.clone();
        let converter = self.converter.clone();
        let read = spawn_blocking(move || reading::read(&directory, &converter)).await?;
        let Reading { stopped, is_anchored } = read.map_err(|why| {
            anyhow!(
                "take etcd's data directory {} over: {why:#}. It is unchanged. If the WAL is the cause, check that \
                 --wal-dir is etcd's. If it is a copy, copy it again. \
                 {REPLACE}. Otherwise start etcd here again: it removes an interrupted write from its WAL, and other \
                 damage must be repaired under etcd",
                self.config.data_dir.display()
            )
        })?;

        let budget = check_member(self.config, &self.directory, &stopped)?;
        let audit = if is_anchored { Some(reading::audit(stopped.clone())?) } else { None };
        Ok(Files { stopped, budget, audit })
    }

    /// Fails if the background comparison has found that the preparation differs from etcd's database. A fenced member
    /// continues, since it can no longer go back.
    fn check_audit(&self, files: &mut Files) -> Result<()> {
        let Some(difference) = files.audit.as_mut().and_then(|audit| audit.try_recv().ok()) else { return Ok(()) };
        if self.recorded.is_some() {
            return Ok(());
        }

        self.converter.discard()?;
        Err(difference.context("the preparation was removed, and etcd's files are unchanged: start again"))
    }

    /// Adds the members that had equal keys under etcd to this member's evidence.
    fn record_equal_etcds(&self, own: &mut Standing, etcds: Vec<u64>) {
        if etcds.is_empty() {
            return;
        }

        own.evidence.etcds = etcds;
        match evidence::store(&self.directory, own) {
            Ok(()) => tracing::info!("a majority of the members runs etcd with equal keys"),
            Err(why) => tracing::warn!(
                error = format!("{why:#}"),
                "the other members have equal keys, but a restart of this one would forget that"
            ),
        }
    }

    /// Brings the preparation of a waiting member up to date, and writes its state. A failure is only logged, because
    /// the data can still be converted during the switch.
    async fn prepare(&self, files: &Files, state: u64) -> Result<()> {
        let converter = self.converter.clone();
        let report = self.report.clone();
        let stopped = files.stopped.clone();
        let budget = files.budget.clone();
        let prepare = move || {
            let budget = budget.beside_etcd()?;
            let progress = |done, all| report.progress("converts etcd's data", done, all);
            let work = Work { budget: &budget, progress: &progress };
            converter.undo_on_error(|| {
                converter.prepare(&stopped, stopped.committed_revision(), work)?;
                converter.set_anchor(&stopped, stopped.committed_revision())?;
                converter.convert(&stopped, state, work)
            })
        };

        if let Err(why) = spawn_blocking(prepare).await? {
            tracing::warn!(error = format!("{why:#}"), "this member converts its data only at the switch");
        }
        Ok(())
    }

    /// Writes this member's state for the switch, unless the state is already on disk.
    async fn convert(&self, files: &Files, state: u64) -> Result<()> {
        let converter = self.converter.clone();
        let report = self.report.clone();
        let stopped = files.stopped.clone();
        let budget = files.budget.clone();
        let convert = move || {
            let progress = |done, all| report.progress("converts etcd's data", done, all);
            let work = Work { budget: &budget, progress: &progress };
            converter.undo_on_error(|| converter.convert(&stopped, state, work))
        };

        if !self.directory.holds(state)? {
            spawn_blocking(convert).await?.context("convert etcd's data, which is unchanged")?;
        }
        failpoint!("takeover_after_convert");
        Ok(())
    }

    /// Gets the state of `log` from a member that holds it; returns whether it is here now.
    async fn obtain(&self, asker: &Asker, log: &Log, heard: &Heard) -> Result<bool> {
        if self.directory.holds(log.state)? {
            return Ok(true);
        }

        let work = format!("fetches the data of {}", log.label(log.member));
        for (peer, answer) in heard {
            if !answer.as_ref().is_ok_and(|answer| answer.standing.holds(log.state)) {
                continue;
            }

            let fetch = Fetch { asker, url: &peer.url, directory: &self.directory, converter: &self.converter };
            let progress = |done, all| self.report.progress(&work, done, all);
            match fetch.state(log.state, progress).await {
                Ok(()) => return Ok(true),
                Err(why) => self.report.set(format!("{work} from {} again: {why:#}", peer.url)),
            }
        }

        sleep(POLL_INTERVAL).await;
        Ok(false)
    }

    /// Durably stores the `standing` that results from `step`, and fences the directory if it is not fenced yet. It
    /// does not yield, so that a signal never interrupts the fence.
    fn record(&mut self, standing: Standing, step: &Step) -> Result<()> {
        if let Step::Decide(chosen) = step {
            check_decision(&standing, chosen)?;
        }

        let is_fenced = self.recorded.is_some();
        self.recorded = Some(standing.clone());
        if is_fenced {
            self.directory.store(&Record::unfinished(&standing))?;
        } else {
            self.directory.fence(&standing).context("move etcd's files aside; start mechi again")?;
            let kept = self.directory.path(KEPT).display().to_string();
            tracing::warn!(kept, fence = fence_file(), "etcd can no longer start on this data directory");
            failpoint!("takeover_after_fence");
        }

        failpoint!(if matches!(step, Step::Promise(_)), "takeover_after_promise");
        failpoint!(if matches!(step, Step::Accept(_)), "takeover_after_accept");
        failpoint!(if matches!(step, Step::Decide(_)), "takeover_after_decide");
        Ok(())
    }
}

impl Drop for Takeover<'_> {
    fn drop(&mut self) {
        self.converter.cancel();
    }
}

/// Whether the directory has the record of a takeover that has begun and not ended.
fn has_unfinished_record(directory: &Directory) -> Result<bool> {
    match directory.record() {
        Ok(record) => Ok(record.is_some_and(|record| !record.is_installed)),
        // The takeover has finished here, so the record is needed only to tell late members which log was chosen.
        Err(why) if directory.has(identity::PATH)? => {
            tracing::warn!(error = format!("{why:#}"), "members that still run etcd cannot follow this one");
            Ok(false)
        }
        Err(why) => Err(why.context(directory.lost_files_message())),
    }
}

/// Checks that a fenced directory still fits its recorded `standing`.
fn check_fenced(config: &Config, directory: &Directory, standing: &Standing) -> Result<()> {
    ensure!(!directory.is_etcds()?, put_back_message(config));

    // Until a log is chosen, the other members may ask for each state that this one has announced.
    if standing.decided.is_none() {
        ensure!(directory.holds(standing.log.state)?, directory.lost_files_message());
        if let Some(vote) = &standing.accepted {
            ensure!(directory.holds(vote.log.state)?, directory.lost_files_message());
        }
    }
    Ok(())
}

/// Takes the lock of etcd's database.
fn lock_etcd_out(config: &Config, directory: &Directory) -> Result<File> {
    let shown = config.data_dir.display();
    lock(&directory.path(DATABASE)).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => anyhow!("an etcd runs on data directory {shown}: stop it first"),
        _ => anyhow!("it is not known whether an etcd runs on data directory {shown}: lock {DATABASE}: {error}"),
    })
}

/// Starts the task that compares the members that still run etcd. The receiver gets those with equal keys.
fn spawn_hash_comparison(
    background: &mut JoinSet<()>,
    asker: Asker,
    own: Standing,
    heard: Arc<Mutex<Heard>>,
) -> oneshot::Receiver<Vec<u64>> {
    let (tx, rx) = oneshot::channel();
    background.spawn(async move {
        let etcds = hashes::agreeing(&asker, own.cluster, &own.log, &heard).await;
        // The receiver is gone if the takeover has ended.
        drop(tx.send(etcds));
    });
    rx
}

/// The standings of the other members, one per member.
///
/// # Errors
///
/// This member has run as Mechi before, so its directory is an old copy.
fn other_standings(own: &Standing, heard: &Heard) -> Result<Vec<Standing>> {
    let id = own.log.member;
    let answers = heard.values().flatten().filter(|answer| answer.standing.cluster == own.cluster);

    let mut others = BTreeMap::new();
    for Answer { standing, started } in answers {
        ensure!(
            started.as_ref().is_none_or(|started| !started.contains(&id)),
            "member {id:x} has already run as mechi in a cluster that was taken over from this etcd, so its data \
             directory is an old copy, or was restored while that cluster runs. To go on with a restore, stop all \
             members of that cluster first. {REPLACE}"
        );

        // Ignore a decision that comes without `started`, because the check above could not rule out that this
        // directory is an old copy. A member that has voted itself is exempt.
        let is_checked = standing.decided.is_none() || started.is_some() || own.accepted.is_some();
        if is_checked && standing.log.member != id {
            others.insert(standing.log.member, standing.clone());
        }
    }
    Ok(others.into_values().collect())
}
