//! Takes a running etcd cluster over: each member is started on etcd's directory, and they agree on one of their logs.
//!
//! In reading order: `decide` (the next step), `directory` (the fence and the files), `budget` (disk space), `checks`
//! (refusals), `prepared` (etcd's records in Mechi's formats), `converter` (states from those), `reading` (etcd's files
//! at a start), `peers` (what members ask each other), `hashes` (what they ask etcd), `evidence` (whether they agree),
//! `probes` (what an operator sees), `rehearsal` (`mechi prepare`). docs/internals/takeover.md has the argument.

mod budget;
mod checks;
mod converter;
mod decide;
mod directory;
mod evidence;
mod hashes;
mod limits;
mod peers;
mod prepared;
mod probes;
mod reading;
mod rehearsal;

pub use checks::check;
pub use peers::announce;
pub use rehearsal::prepare;

use crate::api::current::CurrentMember;
use crate::api::http;
use crate::api::listeners::Listeners;
use crate::backup::stopped::{Stopped, state_id};
use crate::config::Config;
use crate::failpoint::failpoint;
use crate::member::bootstrap::Bootstrap;
use crate::storage::recovery::identity::{self, Identity};
use crate::telemetry::metrics::Metrics;
use crate::tls::{Sides, reload};
use anyhow::{Context, Result, anyhow, ensure};
use axum::Router;
use budget::Budget;
use checks::{check_flags, check_member, check_other_start, put_back};
use converter::{Converter, Work};
use decide::{Evidence, Log, Seat, Stage, Standing, Step};
use directory::{Directory, KEPT, REPLACE, Record, STATES, fence_file};
use limits::{ASK_INTERVAL, CLOSE_TIME_MAX, HOLD_TIME_MAX, PREPARE_DELAY, STEP_INTERVAL};
use mechi_core::disk::Disk;
use mechi_etcd::directory::{DATABASE, lock};
use mechi_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use peers::{Answer, Asker, Heard};
use prepared::Verify;
use probes::Report;
use reading::Reading;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// What a member has read of etcd's files. One that starts behind its fence has only its recorded standing.
struct Files {
    stopped: Arc<Stopped>,
    budget: Budget,
    /// Gets the difference, if the reading has relied on a preparation that is not etcd's database.
    audit: Option<oneshot::Receiver<anyhow::Error>>,
}

/// A takeover that has yet to begin or to end.
pub struct Takeover<'a> {
    config: &'a Config,
    directory: Directory,
    /// The standing in the fence; `None` before there is one.
    recorded: Option<Standing>,
    converter: Converter,
    report: Report,
    _lock: File,
    /// Keeps etcd out from before its files are read until they are moved.
    _etcd_lock: Option<File>,
}

impl<'a> Takeover<'a> {
    /// Looks at the data directory; `None` if a member can be opened on it as it is.
    ///
    /// - Errors: it can neither be opened nor taken over; with what to do.
    pub fn find(config: &'a Config) -> Result<Option<Self>> {
        let (directory, shown) = (Directory::new(config), config.data_dir.display());
        let is_open = match directory.record() {
            // Only late members need the record of one that runs.
            Err(why) if directory.has(identity::PATH)? => {
                tracing::warn!(error = format!("{why:#}"), "members that still run etcd cannot follow this one");
                false
            }
            record => record.with_context(|| directory.lost())?.is_some_and(|record| !record.is_installed),
        };
        if !is_open && !directory.is_etcds()? {
            ensure!(!directory.has(STATES)? || directory.has(identity::PATH)?, directory.lost());
            return check_other_start(config, &directory).map(|()| None);
        }
        let own_lock = directory.lock()?;
        let recorded = match directory.current_record()? {
            Some(Record { standing: None, .. }) => directory.unfence().map(|()| None)?,
            record => record.and_then(|record| record.standing),
        };
        let mut etcd_lock = None;
        if let Some(standing) = &recorded {
            ensure!(!directory.is_etcds()?, put_back(config));
            let states = [Some(&standing.log), standing.accepted.as_ref().map(|vote| &vote.log)];
            for log in states.into_iter().flatten().filter(|_| standing.decided.is_none()) {
                ensure!(directory.holds(log.state)?, directory.lost());
            }
            // The last process may have ended before its record was durable.
            directory.disk.sync_dir("")?;
        } else {
            check_flags(config, &directory)?;
            etcd_lock = Some(lock(&directory.path(DATABASE)).map_err(|error| match error.kind() {
                ErrorKind::WouldBlock => anyhow!("an etcd runs on data directory {shown}: stop it first"),
                _ => {
                    anyhow!("it is not known whether an etcd runs on data directory {shown}: lock {DATABASE}: {error}")
                }
            })?);
        }
        let (converter, report) = (Converter::new(&directory), Report::default());
        Ok(Some(Self { config, directory, recorded, converter, report, _lock: own_lock, _etcd_lock: etcd_lock }))
    }

    /// Serves peers and probes until the data directory is a member's own. Awaits `waits` once the member has read its
    /// files. May be cancelled at any time.
    ///
    /// - Errors: this member cannot take part; with what to do.
    pub async fn run(mut self, tls: &Sides, waits: impl Future<Output = ()>) -> Result<()> {
        let (config, published) = (self.config, Arc::new(Mutex::new(self.recorded.clone())));
        let mut listeners = Listeners::bind(config, tls)?;
        let metrics = Arc::new(Metrics::new(config, 0));
        let shared = http::Shared::new(CurrentMember::default().for_http(), metrics.clone(), config);
        self.report.set("reads etcd's files".into());
        tls.clients.iter().for_each(|tls| tls.prefer_http1(true));
        let routers = [
            &peers::router(&self.directory, published.clone()),
            &self.report.around(http::client_router(shared.clone(), Router::new())),
            &self.report.around(http::metrics_router(shared)),
        ];
        let held = CancellationToken::new();
        listeners.serve_without_grpc(routers, &held);
        let (mut background, sides) = (JoinSet::new(), [&tls.clients, &tls.peers].into_iter().flatten().cloned());
        background.spawn(self.report.clone().log());
        let holding = held.clone().drop_guard();
        background.spawn(async move {
            sleep(HOLD_TIME_MAX).await;
            drop(holding);
        });
        background.spawn(reload::run(sides.collect(), metrics.mechi.certificate_expiration_timestamp_seconds.clone()));

        let (mut own, mut files) = match self.recorded.clone() {
            Some(standing) => {
                let converter = self.converter.clone();
                spawn_blocking(move || converter.open(Verify::Changed)).await??;
                (standing, None)
            }
            None => self.read().await.map(|files| (standing(&files.stopped), Some(files)))?,
        };
        own.evidence.is_doubtful &= !config.trusts_data;

        let (asker, heard) = (Asker { config: Arc::new(config.clone()), tls: tls.peers.clone() }, Arc::default());
        let mut comparison = None;
        if files.is_some() {
            asker.refuse_copy(&own.log).await?;
            own.evidence.etcds = evidence::load(&self.directory, &own);
        }
        if files.is_some() && own.evidence.etcds.is_empty() {
            let (asker, own, heard) = (asker.clone(), own.clone(), Arc::<Mutex<Heard>>::clone(&heard));
            let (found, etcds) = oneshot::channel();
            background
                .spawn(async move { drop(found.send(hashes::agreeing(&asker, own.cluster, &own.log, &heard).await)) });
            comparison = Some(etcds);
        }
        background.spawn(asker.clone().listen(own.log.clone(), published.clone(), Arc::clone(&heard)));
        waits.await;

        let prepares_at = Instant::now() + PREPARE_DELAY;
        let mut has_prepared = false;
        let log = loop {
            *published.lock() = Some(own.clone());
            if let Some(log) = own.decided.clone() {
                break log;
            }
            let heard: Heard = heard.lock().clone();
            let others = others(&own, &heard)?;
            if let Some(etcds) = comparison.as_mut().and_then(|etcds| etcds.try_recv().ok()) {
                comparison = None;
                self.note_equal(&mut own, etcds);
            }
            if let Some(files) = &mut files {
                self.heed_audit(files)?;
                let wal_dir = self.directory.etcd_wal(self.recorded.is_some());
                evidence::compare_keys(&mut own, &others, &files.stopped).await?;
                evidence::compare_items(&mut own, &heard, &asker, &files.stopped, &wal_dir).await?;
            }

            let step = decide::next(&own, &others);
            let is_unprepared = own.counts() && own.stage == Stage::Read && !has_prepared;
            let is_comparing = comparison.is_some() && hashes::running(&own.log, &heard).len() >= own.log.quorum();
            let waits_long = step == Step::Wait && own.stage <= Stage::Read && Instant::now() >= prepares_at;
            if waits_long {
                held.cancel();
            }
            match &step {
                Step::Wait if is_unprepared && waits_long => {
                    has_prepared = true;
                    self.prepare(files.as_ref().expect("it has read its files"), own.log.state).await?;
                }
                // No peer has had the time to answer. And an operator goes on once this member says that it waits.
                Step::Wait if heard.is_empty() || is_unprepared => sleep(STEP_INTERVAL).await,
                Step::Wait if is_comparing => {
                    self.report.set("compares the keys of the members that run etcd".into());
                    sleep(STEP_INTERVAL).await;
                }
                Step::Wait => {
                    let obstacle = files.as_ref().and_then(|files| files.stopped.obstacle.as_deref());
                    self.report.set(describe(&own, obstacle, &heard));
                    sleep(STEP_INTERVAL).await;
                }
                Step::Confirm if self.recorded.is_none() => {}
                Step::Convert => self.convert(files.as_ref().expect("it has read its files"), own.log.state).await?,
                Step::Accept(vote) if !self.obtain(&asker, &vote.log, &heard).await? => continue,
                step => self.record(own.after(step), step)?,
            }
            own = own.after(&step);
        };
        let (ids, database) = (bootstrap(&own, &log), |state| self.converter.install(state));
        self.directory.install(config, (&own, &log), &ids, database).context("finish the takeover from etcd")?;
        let (source, kept) = (log.label(log.member), self.directory.path(KEPT).display().to_string());
        tracing::info!(source, term = log.term, index = log.last.1, revision = log.keys.0, kept, "took over from etcd");
        // Freeing a large index takes a part of a second.
        spawn_blocking(move || drop(files));
        listeners.close_peers(CLOSE_TIME_MAX).await;
        background.shutdown().await;
        tls.clients.iter().for_each(|tls| tls.prefer_http1(false));
        Ok(())
    }

    /// Reads and checks etcd's files.
    async fn read(&self) -> Result<Files> {
        let (directory, converter) = (self.directory.clone(), self.converter.clone());
        let read = spawn_blocking(move || reading::read(&directory, &converter)).await?;
        let Reading { stopped, is_anchored } = read.map_err(|why| {
            anyhow!(
                "take etcd's data directory {} over: {why:#}. It is unchanged. If it is a copy, copy it again. \
                 {REPLACE}. Otherwise start etcd here again: it removes an interrupted write from its WAL, and other \
                 damage must be repaired under etcd",
                self.config.data_dir.display()
            )
        })?;

        let budget = check_member(self.config, &self.directory, &stopped)?;
        let audit = if is_anchored { Some(reading::audit(stopped.clone())?) } else { None };
        Ok(Files { stopped, budget, audit })
    }

    /// Ends a member whose preparation has turned out to differ from etcd's database, unless it is fenced.
    fn heed_audit(&self, files: &mut Files) -> Result<()> {
        let difference = files.audit.as_mut().and_then(|audit| audit.try_recv().ok());
        let Some(difference) = difference.filter(|_| self.recorded.is_none()) else { return Ok(()) };
        self.converter.discard()?;
        Err(difference.context("the preparation was removed, and etcd's files are unchanged: start again"))
    }

    /// Adds the members that had equal keys under etcd to this member's evidence.
    fn note_equal(&self, own: &mut Standing, etcds: Vec<u64>) {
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

    /// Brings the preparation of a waiting member up to date, and writes its state. This is optional, since the member
    /// may go back to etcd: after a failure it only waits.
    async fn prepare(&self, files: &Files, state: u64) -> Result<()> {
        let (converter, report) = (self.converter.clone(), self.report.clone());
        let (stopped, budget) = (files.stopped.clone(), files.budget.clone());
        let prepare = move || {
            let budget = budget.beside_etcd()?;
            let progress = |done, all| report.progress("converts etcd's data", done, all);
            let work = Work { budget: &budget, progress: &progress };
            converter.undo_on_error(|| {
                converter.prepare(&stopped, stopped.committed.0, work)?;
                converter.anchor(&stopped, stopped.committed.0)?;
                converter.convert(&stopped, state, work)
            })
        };

        if let Err(why) = spawn_blocking(prepare).await? {
            tracing::warn!(error = format!("{why:#}"), "this member converts its data only at the switch");
        }
        Ok(())
    }

    /// Writes this member's state for the switch, unless it is here.
    async fn convert(&self, files: &Files, state: u64) -> Result<()> {
        let (converter, report) = (self.converter.clone(), self.report.clone());
        let (stopped, budget) = (files.stopped.clone(), files.budget.clone());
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
        let holders = heard.iter().filter(|(_, answer)| answer.as_ref().is_ok_and(|it| it.standing.holds(log.state)));
        for ((_, url), _) in holders {
            let progress = |done, all| self.report.progress(&work, done, all);
            match asker.fetch(url, log.state, (&self.directory, &self.converter), progress).await {
                Ok(()) => return Ok(true),
                Err(why) => self.report.set(format!("{work} from {url} again: {why:#}")),
            }
        }
        sleep(ASK_INTERVAL).await;
        Ok(false)
    }

    /// Makes the standing after a `step` durable, with the fence if there is none yet. It does not yield, so that a
    /// signal never interrupts the fence.
    fn record(&mut self, standing: Standing, step: &Step) -> Result<()> {
        if let Step::Decide(log) = step {
            let own = &standing.log;
            ensure!(
                log.members.iter().any(|seat| seat.id == own.member),
                "member {:x} was removed under etcd, and the others have taken the cluster over without it: move its \
                 data directory aside, and add this machine again with `mechictl member add`",
                own.member
            );
            ensure!(
                own.commit <= log.last.1,
                "the other members have taken over at entry {}, and this one knows that entry {} is committed: they \
                 began with older data, as after a restore. To keep their data and lose the rest: {REPLACE}",
                log.last.1,
                own.commit
            );
            if own.contradicts(log) {
                let (revision, chosen) = (own.keys.0, log.keys.0);
                // The others may need a fenced member, and the data of an unfit one proves nothing.
                ensure!(
                    revision <= chosen || matches!(standing.stage, Stage::Unfit | Stage::Fenced),
                    "the other members have taken over at revision {chosen}, and this one has revision {revision} at \
                     the same log position: they were restored from an older snapshot, or etcd's members had \
                     diverged. To keep this member's data, stop all members, and restore one snapshot on all of \
                     them. To keep the others' data and lose the rest: {REPLACE}"
                );
                tracing::warn!(
                    revision,
                    chosen_revision = chosen,
                    "this member's data differs from the others' at the same log position, as after a restore of \
                     another snapshot: it takes theirs, and keeps its own in {KEPT}"
                );
            }
        }
        if self.recorded.replace(standing.clone()).is_some() {
            self.directory.store(Some(&standing), false)?;
        } else {
            self.directory.fence(&standing).context("move etcd's files aside; start mechi again")?;
            let (kept, fence) = (self.directory.path(KEPT).display().to_string(), fence_file());
            tracing::warn!(kept, fence, "etcd can no longer start on this data directory");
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

/// The standing of a member that has just read its files.
fn standing(stopped: &Stopped) -> Standing {
    let Stopped { member, term, commit, meta, tally, committed, obstacle, .. } = stopped;
    let seat = |member: &pb::Member| {
        let pb::Member { id, name, peer_ur_ls: peer_urls, is_learner, .. } = member.clone();
        Seat { id, name, peer_urls, is_learner }
    };
    let log = Log {
        member: *member,
        members: meta.members.iter().map(seat).collect(),
        removed: meta.members_removed.clone(),
        last: (meta.applied_term, meta.applied_index),
        commit: *commit,
        term: *term,
        keys: (meta.revision, meta.content_sum),
        state: state_id(meta, *tally),
    };
    let stage = if obstacle.is_some() { Stage::Unfit } else { Stage::Read };
    let open_items = stopped.open_items.clone();
    let evidence = Evidence { is_doubtful: true, committed: Some(*committed), open_items, ..Evidence::default() };
    Standing { cluster: meta.cluster_id, log, stage, evidence, ..Standing::default() }
}

/// The ids of `own` in the cluster that begins with `log`.
fn bootstrap(own: &Standing, log: &Log) -> Bootstrap {
    let member = |seat: &Seat| {
        let Seat { id, peer_urls: peer_ur_ls, is_learner, .. } = seat.clone();
        pb::Member { id, peer_ur_ls, is_learner, ..pb::Member::default() }
    };
    // etcd's files do not have the token that the ids were made of.
    let (cluster_id, member_id, token) = (own.cluster, own.log.member, String::new());
    let identity = Identity { cluster_id, member_id, token, voters: log.voters().collect() };
    Bootstrap { identity, members: log.members.iter().map(member).collect() }
}

/// The standings of the other members, one of each.
///
/// - Errors: this member has run as Mechi before, so its directory is an old copy.
fn others(own: &Standing, heard: &Heard) -> Result<Vec<Standing>> {
    let (id, mut others) = (own.log.member, BTreeMap::new());
    for Answer { standing, started } in heard.values().flatten().filter(|it| it.standing.cluster == own.cluster) {
        ensure!(
            started.as_ref().is_none_or(|started| !started.contains(&id)),
            "member {id:x} has already run as mechi in a cluster that was taken over from this etcd, so its data \
             directory is an old copy, or was restored while that cluster runs. To go on with a restore, stop all \
             members of that cluster first. {REPLACE}"
        );
        // Without a vote of its own, a member follows a decision only after that check.
        let is_checked = standing.decided.is_none() || started.is_some() || own.accepted.is_some();
        if is_checked && standing.log.member != id {
            others.insert(standing.log.member, standing.clone());
        }
    }
    Ok(others.into_values().collect())
}

/// Says what a member waits for, and what it knows of each other one.
fn describe(own: &Standing, obstacle: Option<&str>, heard: &Heard) -> String {
    let (log, mut agreeing, mut lines) = (&own.log, vec![own.log.member], Vec::new());
    for ((id, url), answer) in heard {
        let state = match answer.as_ref().map(|answer| &answer.standing) {
            Err(why) => why.as_str(),
            Ok(it) if it.cluster != own.cluster => "it is of another cluster",
            Ok(it) if it.log.member == log.member => "it has a copy of this member's directory",
            Ok(it) if it.decided.is_some() => "it has taken over, and loads its data",
            Ok(it) if !it.log.has_members_of(log) => "it lists other members (one of the two must catch up as etcd)",
            Ok(it) if it.log.contradicts(log) => "it has other data at the same log position",
            Ok(it) if it.agrees_with(own) == Some(false) && it.evidence.is_doubtful => "it has had other keys",
            Ok(it) if it.has_items_of(own) == Some(false) && it.evidence.is_doubtful => {
                "it has had other users, roles, leases or alarms"
            }
            Ok(it)
                if it.counts()
                    && it.agrees_with(own).is_none()
                    && it.evidence.is_doubtful
                    && own.evidence.is_doubtful =>
            {
                "its keys are not compared with this member's, as after a compaction"
            }
            Ok(it) if !it.counts() => "it waits, and does not count",
            Ok(it) => {
                agreeing.push(it.log.member);
                match it.stage {
                    Stage::Unfit | Stage::Read => "it has read etcd's files",
                    Stage::Converted => "it has converted its data",
                    Stage::Fenced => "etcd can no longer start there",
                }
            }
        };
        lines.push(format!("{} at {url}: {state}", log.label(*id)));
    }
    agreeing.sort_unstable();
    agreeing.dedup();
    let waits = match (obstacle, log.quorum().saturating_sub(agreeing.len())) {
        (Some(obstacle), _) => format!("waits for the voters to take over, and does not count, since {obstacle}"),
        _ if !own.counts() => "waits for the voters to take over".to_owned(),
        (_, 0) => "waits for a majority of the voters to convert their data and choose a log".to_owned(),
        (_, more) => format!("waits for {more} more of the {} voters to run mechi", log.voters().count()),
    };
    format!("{waits}: {}", lines.join("; "))
}
