//! One run: a workload under one nemesis (a source of faults). Such a pair is one cell of the [matrix](crate::matrix).
//!
//! The clients work through three phases: a warm-up, the faults, and the recovery after healing. Each phase lasts at
//! least its planned time, and continues until enough has happened for a verdict. A slow machine therefore makes a run
//! longer, but does not make it fail. The runner then reads the final state, stops the members, merges their WALs, and
//! judges the files.

use crate::cluster::{self, Needs, Program};
use crate::limits::CONVERGE_MAX;
use crate::merged_log::{self, StoppedMember};
use crate::nemesis::{self, Nemesis, Schedule};
use crate::recorder::Recorder;
use crate::run_files::{LOGS, OPTIONS};
use crate::workload::{self, PAUSE_MS, Workload, WorkloadOptions};
use crate::{judge, watcher};
use anyhow::{Context, Result, bail};
use mechi_checker::edn::Edn;
use mechi_checker::stats::WARM_UP_SECONDS;
use mechi_checker::verdict::{Results, Verdict};
use mechi_harness::cluster::{Cluster, member_name};
use mechi_harness::process::Kind;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// A run whose seed is a multiple of this number is first judged without the members' WALs. The server's own code reads
/// the WALs, so a bug in that code could otherwise hide a finding.
const SEEDS_PER_RUN_WITHOUT_WALS: u64 = 10;

/// What to run.
#[derive(Clone, Debug)]
pub struct CellOptions {
    /// What clients do.
    pub workload: Workload,
    /// The faults.
    pub nemesis: Nemesis,
    /// The planned length of all three phases together.
    pub seconds: u64,
    /// The value of `--server`: `mechi`, `etcd`, or the path of a program.
    pub server: String,
    /// Number of members.
    pub members: usize,
    /// Seed of all random choices. The order of events still differs between runs.
    pub seed: u64,
    /// Milliseconds between two operations of a client. [`PAUSE_MS`] suits a machine with two cores.
    pub pause_ms: u64,
    /// A new folder for the run's files.
    pub dir: PathBuf,
}

/// The planned seconds of each phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Phases {
    warm_up: u64,
    faults: u64,
    recovery: u64,
}

impl CellOptions {
    /// The command that repeats the run.
    pub fn command(&self) -> String {
        let Self { workload, nemesis, seconds, server, members, seed, pause_ms, .. } = self;
        let pause = if *pause_ms == PAUSE_MS { String::new() } else { format!(" --pause-ms {pause_ms}") };
        format!(
            "jepsen run --workload {workload} --nemesis {nemesis} --seconds {seconds} --server {server} \
             --members {members} --seed {seed}{pause}"
        )
    }

    fn phases(&self) -> Phases {
        let warm_up = (self.seconds / 3).clamp(1, WARM_UP_SECONDS);
        let recovery = (self.seconds / 4).clamp(1, 8);
        let faults = self.seconds.saturating_sub(warm_up + recovery).max(1);
        Phases { warm_up, faults, recovery }
    }

    fn effects_wanted(&self) -> u64 {
        self.nemesis.effects_wanted(self.phases().faults)
    }

    /// The content of [`OPTIONS`]: what the judge needs, and a description of the machine.
    fn to_edn(&self, kind: Kind) -> Edn {
        let members = (0..self.members).map(member_name).map(Edn::text);
        let expected_logs = self.nemesis.expected_logs().iter().copied().map(Edn::text);
        let load_averages = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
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
            ("election-ms", cluster::ELECTION_MS.into()),
            ("expected-logs", Edn::Vector(expected_logs.collect())),
            ("effects-wanted", self.effects_wanted().into()),
            ("nproc", cores.into()),
            ("load", Edn::text(load_averages.split(' ').next().unwrap_or_default())),
        ])
    }
}

/// The checked-out commit, or `unknown`.
pub fn commit() -> String {
    match Command::new("git").args(["rev-parse", "HEAD"]).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        _ => "unknown".to_owned(),
    }
}

/// Runs a cell and judges it. When this returns or is dropped, the processes and their data are gone.
///
/// # Errors
///
/// Fails if the run cannot be carried out, for example because a program does not start. Findings are returned in the
/// results, not as errors.
pub async fn run(options: &CellOptions) -> Result<Results> {
    let program = Program::find(&options.server)?;
    if let Some(reason) = options.nemesis.why_impossible(program.kind) {
        bail!("{} is impossible with {}: {reason}", options.nemesis, options.server);
    }

    let dir = &options.dir;
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    std::fs::write(dir.join(OPTIONS), format!("{}\n", options.to_edn(program.kind)))?;

    let needs = options.nemesis.needs(program.kind);
    let cluster = cluster::start(&program, options.members, needs, options.seed).await.context("start the members")?;
    if options.nemesis == Nemesis::Failpoint && !nemesis::has_failpoints(&cluster, 0) {
        bail!("{} was built without its failpoints", options.server);
    }

    // Save the members' logs even if the load has failed, since they help to explain the failure.
    let load_result = run_load(options, &cluster, needs).await;
    tokio::task::block_in_place(|| cluster.stop_all())?;
    cluster.write_logs(&dir.join(LOGS))?;
    load_result?;

    tokio::task::block_in_place(|| conclude(options, &program, &cluster))
}

/// Runs the three phases, and reads the final state.
async fn run_load(options: &CellOptions, cluster: &Cluster, needs: Needs) -> Result<()> {
    let recorder = Recorder::create(&options.dir)?;
    let phases = options.phases();
    let workload_options = WorkloadOptions::new(options.seed, options.seconds, options.pause_ms);

    let clients =
        Task::spawn(workload::run(options.workload, cluster.addresses(), workload_options.clone(), recorder.clone()));
    let ballast = start_helpers(cluster, needs, &recorder, options.seed);

    let successes_wanted = options.workload.ok_per_second() * WARM_UP_SECONDS;
    wait_for_evidence(phases.warm_up, || recorder.successes() >= successes_wanted).await;

    let end = Instant::now() + Duration::from_secs(phases.faults);
    let schedule = Schedule { end, effects: options.effects_wanted() };
    nemesis::run(options.nemesis, cluster, &recorder, options.seed, schedule).await.context("inject faults")?;

    if let Err(error) = nemesis::heal(cluster, &recorder).await {
        // Continue the run. The harness has added a violation to the log of each member that does not serve, so the
        // judge will report it.
        eprintln!("after healing: {error:#}");
    }
    recorder.record_healed();
    drop(ballast);

    wait_for_recovery(options.workload, phases.recovery, &recorder).await;
    recorder.end_load();
    clients.join().await.context("the workload")?;

    let members = cluster.addresses();
    if let Err(error) = workload::read_final_state(options.workload, &members, &workload_options, &recorder).await {
        cluster.violation(0, &format!("failed the last reads, perhaps with others: {error:#}"));
    }
    for member in 0..cluster.len() {
        // `ended` records a violation if the member has ended by itself.
        cluster.ended(member);
    }
    recorder.finish()
}

/// Starts the extra clients of a run, and returns the ballast writer's task, if any.
///
/// Witnesses are watchers that record every change, in case checkpoints trim the WALs. The ballast writer stores large
/// values, so that the WALs grow quickly.
fn start_helpers(cluster: &Cluster, needs: Needs, recorder: &Arc<Recorder>, seed: u64) -> Option<Task> {
    // etcd needs neither: its WALs are not read, and it takes a snapshot every hundred entries, whatever their size.
    if cluster.members[0].kind != Kind::Mechi {
        return None;
    }

    watcher::start_witnesses(recorder, &cluster.addresses());
    if !needs.ballast {
        return None;
    }
    Some(Task::spawn(nemesis::ballast::write_steadily(cluster.addresses(), recorder.clone(), seed)))
}

/// Waits until requests succeed again after healing. If the workload tests watches, also waits for new events.
async fn wait_for_recovery(workload: Workload, seconds: u64, recorder: &Recorder) {
    let successes_wanted = recorder.successes() + workload.ok_per_second();
    let deliveries_before = recorder.watchers.deliveries();
    let needs_events = workload.checker() == "watch";

    let has_recovered = || {
        let has_events = recorder.watchers.deliveries() > deliveries_before;
        recorder.successes() >= successes_wanted && (has_events || !needs_events)
    };
    wait_for_evidence(seconds, has_recovered).await;
}

/// Lets the clients work for `seconds`, and then until `has_evidence` is true or [`CONVERGE_MAX`] has passed. A timeout
/// is not an error here, because the judge reports missing evidence.
async fn wait_for_evidence(seconds: u64, has_evidence: impl Fn() -> bool) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;

    let deadline = Instant::now() + CONVERGE_MAX;
    while !has_evidence() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Merges the WALs of the stopped members, and judges the run.
fn conclude(options: &CellOptions, program: &Program, cluster: &Cluster) -> Result<Results> {
    let dir = &options.dir;
    if program.kind != Kind::Mechi {
        return judge::judge(dir).context("judge the run");
    }

    if options.seed.is_multiple_of(SEEDS_PER_RUN_WITHOUT_WALS) {
        let results = judge::judge(dir).context("judge the run without the members' logs")?;
        if matches!(results.verdict(), Verdict::Invalid(_)) {
            return Ok(results);
        }
    }

    let members: Vec<StoppedMember<'_>> = (0..cluster.len())
        .map(|member| StoppedMember { name: cluster.name(member), data_dir: cluster.data_dir(member) })
        .collect();
    merged_log::merge(&program.path, &members, dir).context("merge the members' logs")?;
    judge::judge(dir).context("judge the run")
}

/// A task that is aborted when this is dropped.
struct Task {
    handle: JoinHandle<Result<()>>,
}

impl Task {
    fn spawn(future: impl Future<Output = Result<()>> + Send + 'static) -> Self {
        Self { handle: tokio::spawn(future) }
    }

    async fn join(mut self) -> Result<()> {
        (&mut self.handle).await?
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_a_warm_up_then_faults_then_time_to_recover() {
        let phases = |seconds| {
            let options = CellOptions {
                workload: Workload::Register,
                nemesis: Nemesis::Kill,
                seconds,
                server: "mechi".to_owned(),
                members: 3,
                seed: 7,
                pause_ms: PAUSE_MS,
                dir: PathBuf::new(),
            };
            options.phases()
        };
        assert_eq!(phases(30), Phases { warm_up: 5, faults: 18, recovery: 7 });
        assert_eq!(phases(15), Phases { warm_up: 5, faults: 7, recovery: 3 });
        assert_eq!(phases(1), Phases { warm_up: 1, faults: 1, recovery: 1 });
    }
}
