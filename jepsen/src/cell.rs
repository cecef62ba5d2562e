//! One run, a cell of the matrix: a workload under one kind of fault, then healing, last reads and the verdict.

use crate::cluster::{Needs, Program, start};
use crate::judge;
use crate::limits::CONVERGE_MAX;
use crate::nemesis::{self, Nemesis, Schedule};
use crate::recorder::Recorder;
use crate::resolve;
use crate::watcher;
use crate::workload::{self, PAUSE_MS, Workload, WorkloadOptions};
use anyhow::{Context, Result, bail};
use mechi_checker::edn::Edn;
use mechi_checker::stats::WARM_UP_SECONDS;
use mechi_checker::verdict::{Results, Verdict};
use mechi_harness::cluster::{Cluster, member_name};
use mechi_harness::process::Kind;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// One run in so many is first judged without the members' logs, since their reader may have bugs.
const WITHOUT_LOGS: u64 = 10;

/// The default election timeout of both servers.
const ELECTION_MS: u64 = 1_000;

/// What to run.
#[derive(Clone, Debug)]
pub struct CellOptions {
    /// What clients do.
    pub workload: Workload,
    /// The faults.
    pub nemesis: Nemesis,
    /// Seconds of load, including faults and healing. Each phase goes on until it has enough evidence for a verdict.
    pub seconds: u64,
    /// The server, as it was named.
    pub server: String,
    /// Number of members.
    pub members: usize,
    /// Seed of all random choices; the order of events still differs between runs.
    pub seed: u64,
    /// Milliseconds between two operations of a client; [`PAUSE_MS`] suits a machine with two cores.
    pub pause_ms: u64,
    /// A new folder for the run's files.
    pub dir: PathBuf,
}

impl CellOptions {
    /// The command that repeats the run.
    pub fn command(&self) -> String {
        let Self { workload, nemesis, seconds, server, members, seed, pause_ms, .. } = self;
        let pause = if *pause_ms == PAUSE_MS { String::new() } else { format!(" --pause-ms {pause_ms}") };
        format!(
            "jepsen run --workload {workload} --nemesis {nemesis} --seconds {seconds} --server {server} --members {members} \
             --seed {seed}{pause}"
        )
    }

    /// Seconds before the faults, with faults, and after healing.
    fn parts(&self) -> (u64, u64, u64) {
        let warm_up = WARM_UP_SECONDS.min(self.seconds / 3).max(1);
        let after = (self.seconds / 4).clamp(1, 8);
        (warm_up, self.seconds.saturating_sub(warm_up + after).max(1), after)
    }

    fn to_edn(&self, kind: Kind) -> Edn {
        let (_, faults, _) = self.parts();
        let members = (0..self.members).map(|n| Edn::text(member_name(n)));
        let logs = self.nemesis.expected_logs().iter().map(|text| Edn::text(*text));
        let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let cores = std::thread::available_parallelism().map_or(0, |cores| cores.get() as u64);
        Edn::map([
            ("workload", Edn::text(self.workload.name())),
            ("nemesis", Edn::text(self.nemesis.name())),
            ("seed", self.seed.into()),
            ("seconds", self.seconds.into()),
            ("server", Edn::text(&self.server)),
            ("kind", Edn::keyword(if kind == Kind::Mechi { "mechi" } else { "etcd" })),
            ("commit", Edn::text(commit())),
            ("members", Edn::Vector(members.collect())),
            ("command", Edn::text(self.command())),
            ("election-ms", ELECTION_MS.into()),
            ("expected-logs", Edn::Vector(logs.collect())),
            ("effects-wanted", self.nemesis.effects_wanted(faults).into()),
            ("nproc", cores.into()),
            ("load", Edn::text(load.split(' ').next().unwrap_or_default())),
        ])
    }
}

/// The checked-out commit, or `unknown`.
pub fn commit() -> String {
    let asked = Command::new("git").args(["rev-parse", "HEAD"]).output().ok().filter(|ran| ran.status.success());
    asked.map_or_else(|| "unknown".to_owned(), |ran| String::from_utf8_lossy(&ran.stdout).trim().to_owned())
}

/// Runs a cell and judges it. When this returns or is dropped, the processes and their data are gone.
///
/// - Errors: the run itself failed: a program does not start, the disk is full.
pub async fn run(options: &CellOptions) -> Result<Results> {
    let program = Program::find(&options.server)?;
    if let Some(why) = options.nemesis.impossible(program.kind) {
        bail!("{} is impossible with {}: {why}", options.nemesis, options.server);
    }
    let dir = &options.dir;
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    std::fs::write(dir.join("options.edn"), format!("{}\n", options.to_edn(program.kind)))?;
    let needs = options.nemesis.needs(program.kind);
    let cluster = start(&program, options.members, needs, options.seed).await.context("start the members")?;
    if options.nemesis == Nemesis::Failpoint && !nemesis::has_failpoints(&cluster, 0) {
        bail!("{} was built without its failpoints", options.server);
    }
    let ran = run_load(options, &cluster, needs).await;
    // Also after a failure, for the logs.
    tokio::task::block_in_place(|| cluster.stop_all())?;
    cluster.write_logs(&dir.join("logs"))?;
    ran?;
    tokio::task::block_in_place(|| conclude(options, &program, &cluster))
}

/// Runs the workload and the faults, heals, and reads the final state.
async fn run_load(options: &CellOptions, cluster: &Cluster, needs: Needs) -> Result<()> {
    let recorder = Recorder::create(&options.dir)?;
    let workload_options = WorkloadOptions::new(options.seed, options.seconds, options.pause_ms);
    let (warm_up, faults, after) = options.parts();
    let load = {
        let (members, recorder, workload) = (cluster.addresses(), recorder.clone(), options.workload);
        let options = workload_options.clone();
        tokio::spawn(async move { workload::run(workload, &members, &options, &recorder).await })
    };
    let load = Abort(load);
    if needs.snapshots && cluster.members[0].kind == Kind::Mechi {
        watcher::witnesses(&recorder, &cluster.addresses());
    }
    // etcd takes a snapshot every hundred entries, whatever their size.
    let ballast = (needs.ballast && cluster.members[0].kind == Kind::Mechi).then(|| {
        let (members, recorder, seed) = (cluster.addresses(), recorder.clone(), options.seed);
        Abort(tokio::spawn(async move { nemesis::ballast::write(&members, &recorder, seed).await }))
    });
    let rate = options.workload.ok_per_second();
    load_for(warm_up, || recorder.successes() >= rate * WARM_UP_SECONDS).await;
    let (end, effects) = (Instant::now() + Duration::from_secs(faults), options.nemesis.effects_wanted(faults));
    let schedule = Schedule { end, effects };
    nemesis::run(options.nemesis, cluster, &recorder, options.seed, schedule).await.context("inject faults")?;
    if let Err(error) = nemesis::heal(cluster, &recorder).await {
        // Each such member has a violation in its log.
        eprintln!("after healing: {error:#}");
    }
    recorder.healed();
    drop(ballast);
    let (successes, deliveries) = (recorder.successes(), recorder.watchers.deliveries());
    let has_events = || options.workload.checker() != "watch" || recorder.watchers.deliveries() > deliveries;
    load_for(after, || recorder.successes() >= successes + rate && has_events()).await;
    recorder.end_load();
    load.join().await.context("the workload")?;
    if let Err(error) = workload::last_reads(options.workload, &cluster.addresses(), &workload_options, &recorder).await
    {
        cluster.violation(0, &format!("failed the last reads, perhaps with others: {error:#}"));
    }
    for n in 0..cluster.len() {
        cluster.ended(n);
    }
    recorder.finish()
}

/// Lets the clients work for so many seconds, and then until there is evidence. The judge reports a lack of it.
async fn load_for(seconds: u64, has_evidence: impl Fn() -> bool) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let deadline = Instant::now() + CONVERGE_MAX;
    while !has_evidence() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Merges the stopped members' logs and judges the run.
fn conclude(options: &CellOptions, program: &Program, cluster: &Cluster) -> Result<Results> {
    let dir = &options.dir;
    if program.kind == Kind::Mechi {
        if options.seed.is_multiple_of(WITHOUT_LOGS) {
            let results = judge::judge(dir).context("judge the run without the members' logs")?;
            // Otherwise the logs are checked, too.
            if matches!(results.verdict(), Verdict::Invalid(_)) {
                return Ok(results);
            }
        }
        let members: Vec<(String, PathBuf)> =
            (0..cluster.len()).map(|n| (cluster.name(n).to_owned(), cluster.data_dir(n))).collect();
        resolve::merge(&program.path, &members, dir).context("merge the members' logs")?;
    }
    judge::judge(dir).context("judge the run")
}

/// A task that is aborted when this is dropped.
struct Abort<T>(tokio::task::JoinHandle<T>);

impl<T> Abort<Result<T>> {
    async fn join(mut self) -> Result<T> {
        (&mut self.0).await?
    }
}

impl<T> Drop for Abort<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_a_warm_up_then_faults_then_time_to_recover() {
        let parts = |seconds| {
            let (workload, nemesis) = (Workload::Register, Nemesis::Kill);
            let (server, dir) = ("mechi".to_owned(), PathBuf::new());
            CellOptions { workload, nemesis, seconds, server, members: 3, seed: 7, pause_ms: PAUSE_MS, dir }.parts()
        };
        assert_eq!((parts(30), parts(15), parts(1)), ((5, 18, 7), (5, 7, 3), (1, 1, 1)));
    }
}
