//! What the runs of control planes share: [`control`](crate::control) and [`jobs`](crate::jobs).
//!
//! A run has a store of three members, and the processes of a control plane. While users change objects, the faults
//! kill, pause and cut off all of these, and compact the store's history. A recorder follows every revision of the
//! store, and audits it as it comes. After healing, the control plane must reach the desired state.

pub(crate) mod trace;
pub(crate) mod recorder;
pub(crate) mod processes;
mod faults;
pub(crate) mod outcome;

pub use outcome::{Outcome, PAGE, RESULT, Verdict};

use crate::cluster::{self, Needs, Program};
use crate::limits::SETTLE_MAX;
use crate::run_files::{self, LOGS};
use crate::starvation::StarvationMeter;
use anyhow::{Context, Result, bail, ensure};
use faults::ChooseVictims;
use mechi_checker::logs;
use mechi_client::{Client, Config};
use mechi_controller::kv::{Etcd, Revision};
use mechi_harness::cluster::{Cluster, LATE};
use outcome::Facts;
use processes::Plane;
use recorder::{Audit, Recorder};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use trace::Trace;

const STORE_MEMBERS: usize = 3;

/// The time before the first fault. Short runs use a shorter warm-up.
const WARM_UP: Duration = Duration::from_secs(10);

/// If this process waited for a CPU for at least this percentage of the time, the machine counts as overloaded, and
/// missed deadlines are not findings.
const STARVED_PERCENT: f64 = 10.0;

/// How often the state is compared with the desired one.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a line about the run is printed.
pub(crate) const PRINT_INTERVAL: Duration = Duration::from_secs(10);

/// The number of items that a finding lists. It only counts the rest.
const ITEMS_SHOWN: usize = 10;

/// The options that every run of a control plane has.
#[derive(Clone, Debug)]
pub struct PlaneOptions {
    /// The value of `--server`: `mechi`, `etcd`, or the path of a program.
    pub server: String,
    /// How long users send requests.
    pub load: Duration,
    /// Seed of all random choices. The order of events still differs between runs.
    pub seed: u64,
    /// A new folder for the run's files.
    pub dir: PathBuf,
}

impl PlaneOptions {
    /// The part of the load before the first fault.
    pub(crate) fn warm_up(&self) -> Duration {
        WARM_UP.min(self.load / 4)
    }
}

/// One run, while its processes are running. When it is dropped, the processes and the store's data are gone.
pub(crate) struct Run<A> {
    pub(crate) options: PlaneOptions,
    pub(crate) plane: Plane,
    pub(crate) cluster: Cluster,
    /// A client of all members. It has no proxy, so no fault of the network reaches it.
    pub(crate) operator: Client,

    pub(crate) trace: Arc<Trace>,
    pub(crate) recorder: Arc<Recorder<A>>,
    starvation: StarvationMeter,
    start: Instant,
}

/// The end of the faults.
pub(crate) struct Healed {
    pub(crate) at: Instant,
    pub(crate) time_with_faults: Duration,
}

pub(crate) fn store_client(endpoints: Vec<String>) -> Result<Client> {
    Ok(Client::lazy(Config::new(endpoints).require_leader())?)
}

impl<A: Audit> Run<A> {
    /// Starts the store, and then the control plane. `new_audit` gets the cluster's id and its first revision.
    pub(crate) async fn start(
        options: &PlaneOptions,
        command: &str,
        new_audit: impl FnOnce(u64, Revision) -> A,
        configure: impl FnOnce(&Cluster) -> Result<Plane>,
    ) -> Result<Self> {
        let program = Program::find(&options.server)?;
        let store_logs = store_logs(options);
        std::fs::create_dir_all(&store_logs).with_context(|| format!("create {}", store_logs.display()))?;
        let trace = Arc::new(Trace::create(&options.dir)?);
        trace.log(command);

        let needs = Needs { default_flags: true, ..Needs::default() };
        let cluster = cluster::start(&program, STORE_MEMBERS, needs, options.seed).await.context("start the store")?;

        let operator = store_client(cluster.members.iter().map(|member| member.endpoint()).collect())?;
        let recorder::Position { cluster_id, revision } = recorder::read_position(&Etcd::new(operator.clone())).await?;
        ensure!(
            revision == 1,
            "the store begins at revision {revision}, so that the recorder misses earlier revisions"
        );

        let plane = configure(&cluster)?;
        for process in plane.processes() {
            process.spawn()?;
        }

        Ok(Self {
            options: options.clone(),
            plane,
            cluster,
            operator,
            trace,
            recorder: Arc::new(Recorder::new(new_audit(cluster_id, revision), revision)),
            starvation: StarvationMeter::start(),
            start: Instant::now(),
        })
    }

    /// Records the store's history during `work`, and then stops the store.
    ///
    /// # Errors
    ///
    /// Fails if `work` fails, or if the recorder has lost history.
    pub(crate) async fn record<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut recording = JoinSet::new();
        recording.spawn(self.recorder.clone().follow(Etcd::new(self.operator.clone()), self.trace.clone()));
        let failure = async {
            recording.join_next().await.expect("it has a task").context("the recorder")??;
            bail!("the recorder has ended")
        };
        let result = tokio::select! {
            result = work => result,
            failure = failure => failure,
        };
        recording.shutdown().await;

        // Save the members' logs even if the run has failed, since they help to explain the failure.
        tokio::task::block_in_place(|| self.cluster.stop_all())?;
        self.cluster.write_logs(&store_logs(&self.options))?;
        result
    }

    /// Injects faults from the end of the warm-up to the end of the load, heals them, and then sets `is_healed`.
    pub(crate) async fn disturb(&self, choose_victims: ChooseVictims<A>, is_healed: &AtomicBool) -> Result<Healed> {
        let end = Instant::now() + self.options.load;
        tokio::time::sleep(self.options.warm_up()).await;

        let start = Instant::now();
        let result = faults::run(self, choose_victims, end).await.context("inject faults");
        let time_with_faults = start.elapsed();

        if let Err(error) = faults::heal(&self.cluster, &self.plane).await {
            // Continue the run. The harness has added a violation to the log of each member that does not serve, so the
            // final checks will report it.
            self.trace.log(&format!("after healing: {error:#}"));
        }
        self.trace.log("healed");
        is_healed.store(true, Ordering::Relaxed);
        result.map(|()| Healed { at: Instant::now(), time_with_faults })
    }

    /// Waits until the recorder has seen the store's current revision.
    pub(crate) async fn wait_for_recorder(&self) -> Result<()> {
        let revision = recorder::read_position(&Etcd::new(self.operator.clone())).await?.revision;
        let reached = tokio::time::timeout(SETTLE_MAX, self.recorder.wait_for(revision)).await;
        reached.context("the recorder does not reach the store's revision")
    }

    /// L1: waits until there are no `differences` from the desired state, and nothing was written for `quiet_period`.
    /// A controller that keeps rewriting a correct state has not converged. `prepare` is called before each look.
    ///
    /// Returns the time at which the state was reached. After [`SETTLE_MAX`], reports what remains and returns `None`.
    pub(crate) async fn converge(
        &self,
        quiet_period: Duration,
        prepare: impl AsyncFn(),
        differences: impl Fn() -> Vec<String>,
    ) -> Option<Instant> {
        let deadline = Instant::now() + SETTLE_MAX;
        let mut last_work_revision = self.recorder.last_work_revision();
        let mut quiet_since = Instant::now();

        while Instant::now() < deadline {
            prepare().await;

            let revision = self.recorder.last_work_revision();
            if revision != last_work_revision {
                last_work_revision = revision;
                quiet_since = Instant::now();
            }
            if quiet_since.elapsed() >= quiet_period && differences().is_empty() {
                return Some(quiet_since);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let mut remaining = differences();
        if remaining.is_empty() {
            let age = quiet_since.elapsed();
            remaining.push(format!(
                "the store is still written to: the last revision, {last_work_revision}, is {age:?} old"
            ));
        }
        for difference in &remaining {
            self.trace.log(&format!("left: {difference}"));
        }
        self.report_lateness(format!("L1: the desired state is not reached after healing: {}", summarize(&remaining)));
        None
    }

    /// Reports a process that has ended by itself, and starts again those that a supervisor would.
    pub(crate) fn check_processes(&self) {
        if let Some(exit) = self.plane.unexpected_exit() {
            self.trace.finding(exit);
        }
    }

    /// Stops the control plane, and waits until its last writes are recorded.
    pub(crate) async fn stop_plane(&self) -> Result<()> {
        if let Err(error) = tokio::task::block_in_place(|| self.plane.stop()) {
            self.trace.finding(format!("{error:#}"));
        }
        self.wait_for_recorder().await
    }

    /// Reports that something took too long. On an overloaded machine, that leaves the verdict unknown.
    fn report_lateness(&self, text: String) {
        if self.late_percent() >= STARVED_PERCENT {
            self.trace.gap(text);
        } else {
            self.trace.finding(text);
        }
    }

    /// The percentage of the time that this process waited for a CPU.
    fn late_percent(&self) -> f64 {
        100.0 * self.starvation.late_ns() as f64 / self.start.elapsed().as_nanos().max(1) as f64
    }

    /// Checks the logs of the stopped processes, and collects the outcome.
    pub(crate) fn conclude(&self, facts: Facts) -> Result<Outcome> {
        self.check_logs()?;

        let mut outcome = Outcome {
            findings: self.trace.findings(),
            omitted_findings: self.trace.omitted_findings(),
            gaps: self.trace.gaps(),
            facts: Facts { faults: self.trace.faults(), late_percent: self.late_percent(), ..facts },
        };
        outcome.find_gaps();
        Ok(outcome)
    }

    /// Searches all logs for panics and violations.
    fn check_logs(&self) -> Result<()> {
        let store_logs = store_logs(&self.options);
        let mut verdict = mechi_checker::verdict::Verdict::Valid;
        for entry in std::fs::read_dir(&store_logs).with_context(|| format!("list {}", store_logs.display()))? {
            let path = entry?.path();
            verdict = verdict.and(logs::check(&run_files::file_name(&path), run_files::open(&path)?, &[])?);
        }
        for process in self.plane.processes() {
            verdict = verdict.and(logs::check(process.name(), process.read_logs()?.as_slice(), &[])?);
        }

        for finding in verdict.findings() {
            if finding.text.contains(LATE) {
                self.report_lateness(finding.to_string());
            } else {
                self.trace.finding(finding.to_string());
            }
        }
        Ok(())
    }
}

fn store_logs(options: &PlaneOptions) -> PathBuf {
    options.dir.join(LOGS).join("stores")
}

/// The first items of a list, and the number of the others.
pub(crate) fn summarize(items: &[String]) -> String {
    if items.len() <= ITEMS_SHOWN {
        return items.join("; ");
    }
    format!("{}; and {} more", items[..ITEMS_SHOWN].join("; "), items.len() - ITEMS_SHOWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_shortened() {
        let lines: Vec<String> = (0..ITEMS_SHOWN + 2).map(|n| n.to_string()).collect();
        assert_eq!(summarize(&lines[..2]), "0; 1");
        assert!(summarize(&lines).ends_with("9; and 2 more"));
    }
}
