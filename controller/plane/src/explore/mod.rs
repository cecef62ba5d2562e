//! The command `test`: runs a command against a new control plane, perhaps under faults, and removes everything.
//!
//! In reading order: the flags here; `run` (one run) with `process`, `operator` and `state` (its final objects);
//! `runs` (many runs side by side, each in a `worker`); `explore` with `candidates`, and `seeds` with `shrink` (the two
//! searches); `verdict` (whether a fault is to blame), `report` and `replay` (the files of a finding).

mod state;
mod process;
mod operator;
mod run;
mod worker;
mod runs;
mod replay;
mod verdict;
mod report;
mod candidates;
mod explore;
mod shrink;
mod seeds;

use super::Nodes;
use super::remote::seconds;
use crate::limits::{FAULTS_TOLD_MAX, JOBS_MAX, LINE_CHARS_MAX};
use crate::log;
use anyhow::{Result, ensure};
use mechi_apiserver::faults::{Injected, Kind, Plan};
use run::Mode;
use runs::Runs;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("seeded").args(["seed", "seeds"]).multiple(true))]
#[command(group = clap::ArgGroup::new("search").args(["seed", "seeds", "explore"]).multiple(true))]
pub struct Test {
    /// Learns the program's writes and watch events from runs without faults, and tries each with each fault that
    /// fits: one at a time, and then in pairs
    #[arg(long, conflicts_with = "seeded")]
    explore: bool,
    /// --explore starts no further fault after this time [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = seconds, requires = "explore")]
    time: Option<u64>,
    /// --explore tries at most so many faults and pairs
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), requires = "explore")]
    runs: Option<u32>,
    /// --explore stops at the first bug
    #[arg(long, requires = "explore")]
    fail_fast: bool,
    /// Where --explore writes its findings [default: mechi-report]
    #[arg(long, value_name = "FOLDER", requires = "explore")]
    report: Option<PathBuf>,
    /// Writes the verdict as JUnit XML [default with --explore: junit.xml in --report]
    #[arg(long, value_name = "FILE", requires = "search")]
    junit: Option<PathBuf>,
    /// Runs at a time [default: twice the processors with --explore, otherwise 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=JOBS_MAX), requires = "search")]
    jobs: Option<u32>,
    /// Injects the faults of this seed
    #[arg(long)]
    seed: Option<u32>,
    /// Runs the command without faults, and then with this many seeds, from --seed or 1 on, until a run fails
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    seeds: Option<u32>,
    /// The kinds of faults that --explore and seeds inject
    #[arg(long, value_enum, value_delimiter = ',', requires = "search")]
    faults: Vec<Kind>,
    /// Injects the faults in this file, which a failed run wrote
    #[arg(long, value_name = "FILE", conflicts_with = "search")]
    replay: Option<PathBuf>,
    /// Where a failed seed writes its faults [default: mechi-faults-SEED.jsonl]
    #[arg(long, value_name = "FILE", requires = "seeded")]
    faults_to: Option<PathBuf>,
    /// Keeps all faults of a failed seed, instead of running the command again to find those that matter
    #[arg(long, requires = "seeded")]
    no_shrink: bool,
    /// A shell command that runs first in each run, without faults; it installs CRDs, for example
    #[arg(long, value_name = "SCRIPT")]
    setup: Option<OsString>,
    /// A shell command that runs the operator. Only it gets faults, it is crashed and restarted, and the final
    /// objects are compared with those of runs without faults
    #[arg(long, value_name = "SCRIPT")]
    operator: Option<OsString>,
    /// Compares the final objects without --operator. The command must then wait until its operator is done
    #[arg(long, conflicts_with = "no_compare")]
    compare: bool,
    /// Does not compare the final objects
    #[arg(long)]
    no_compare: bool,
    /// Leaves objects or fields out of the comparison: 'pods/default/job-*' or 'secrets/*/token data.*'; repeatable
    #[arg(long, value_name = "PATTERN")]
    ignore: Vec<String>,
    /// The objects count as final when they have not changed for so long
    #[arg(long, value_name = "DURATION", value_parser = seconds, default_value = "3s")]
    settle: u64,
    /// A difference is no finding if a rerun that waits this much longer ends without it
    #[arg(long, value_name = "DURATION", value_parser = seconds, default_value = "65s")]
    patience: u64,
    /// Stops a command that runs without output [default: ten times the first run or 60s, and with --operator
    /// --patience more]
    #[arg(long, value_name = "DURATION", value_parser = seconds, requires = "search")]
    timeout: Option<u64>,
    /// A shell command that answers `exec` in pods. Its arguments are the pod's command; it gets POD_NAMESPACE,
    /// POD_NAME and CONTAINER_NAME
    #[arg(long, value_name = "SCRIPT")]
    exec: Option<OsString>,
    /// The command is an envtest suite: the API servers that it starts inject the faults
    #[arg(long, conflicts_with_all = ["setup", "operator", "compare", "exec"])]
    envtest: bool,
    #[command(flatten)]
    nodes: Nodes,
    /// The command; it gets KUBECONFIG, and MECHI_OBSERVER_KUBECONFIG for requests without faults
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Test {
    /// Returns the command's exit code, or 1 if it succeeded and the auditor or the comparison has found something.
    pub async fn run(&self, mut stop: watch::Receiver<bool>) -> Result<u8> {
        if let Some(folder) = worker::folder() {
            return self.work(&folder, &mut stop).await;
        }
        self.check_kinds(self.faults.iter().copied())?;
        ensure!(self.ignore.is_empty() || self.compares(), "--ignore needs a comparison: --operator or --compare");
        self.junit.as_deref().map(report::check_junit).transpose()?;
        let runs = Runs::new(self, stop.clone());
        match &self.replay {
            Some(path) => self.repeat(path, runs).await,
            None if self.explore => explore::search(runs).await,
            None if self.seed.is_some() || self.seeds.is_some() => seeds::search(runs).await,
            None => Ok(self.once(run::Job::default(), Mode::Plain, &mut stop).await?.code),
        }
    }

    /// Whether a run waits for its final objects.
    fn settles(&self) -> bool {
        self.compare || self.operator.is_some()
    }

    fn compares(&self) -> bool {
        self.settles() && !self.no_compare
    }

    fn check_kinds(&self, mut kinds: impl Iterator<Item = Kind>) -> Result<()> {
        ensure!(self.operator.is_some() || !kinds.any(Kind::is_crash), "a crash as a fault needs --operator");
        Ok(())
    }

    async fn repeat(&self, path: &Path, mut runs: Runs<'_>) -> Result<u8> {
        let planned = replay::read(path)?;
        self.check_kinds(planned.iter().map(|one| one.fault))?;
        if self.compares()
            && let Err(code) = runs.calibrate().await?
        {
            return Ok(code);
        }
        let run = runs.shown(Some(Plan::Listed(planned.clone()))).await?;
        let missed = planned.iter().filter(|fault| !run.faults.iter().any(|one| one.fault == **fault));
        for fault in missed.take(FAULTS_TOLD_MAX) {
            say(&format!("not injected, since the command never reached this step: {}", serde_json::json!(fault)));
        }
        let code = runs.exit_code(&run);
        if code != 0 && !runs.is_stopped() && !run.faults.is_empty() {
            tell("the replay failed with these faults:", &run.faults);
            log::print(verdict::evidence(&run, &runs.differences(&run)).trim_end());
        }
        Ok(code)
    }
}

fn say(line: &str) {
    log::print(&format!("mechi-control: {line}"));
}

fn tell(heading: &str, faults: &[Injected]) {
    say(heading);
    log::print(sentences(faults).trim_end());
}

fn sentences(faults: &[Injected]) -> String {
    let mut text: String = faults.iter().take(FAULTS_TOLD_MAX).map(|fault| format!("  - {fault}\n")).collect();
    if faults.len() > FAULTS_TOLD_MAX {
        text += &format!("  - and {} more, which are in the file\n", faults.len() - FAULTS_TOLD_MAX);
    }
    text
}

/// The value of a flag, small enough for any sum.
fn duration(seconds: u64) -> Duration {
    Duration::from_secs(seconds.min(u32::MAX.into()))
}

/// A program's text as one short line that cannot steer the terminal.
fn tame(text: &str) -> String {
    let mut line: String = text.chars().take(LINE_CHARS_MAX).collect();
    if line.len() < text.len() {
        line.push('…');
    }
    line.replace(char::is_control, " ")
}

/// The name of a kind in flags and files.
fn name_of(kind: Kind) -> String {
    serde_json::json!(kind).as_str().unwrap_or_default().to_owned()
}
