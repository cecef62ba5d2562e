//! Runs real clusters under faults and judges them: one run, a matrix of runs, or a stored run again.

use anyhow::{Context, Result, bail};
use clap::builder::RangedU64ValueParser;
use clap::{Args, Parser, Subcommand};
use mechi_checker::verdict::Results;
use mechi_harness::arguments;
use mechi_jepsen::cell::{self, CellOptions};
use mechi_jepsen::cluster::Program;
use mechi_jepsen::control::{self, ControlOptions};
use mechi_jepsen::limits::{
    CONTROL_MINUTES_MAX, CONTROL_NODES_MAX, CONTROL_NODES_MIN, CONTROL_USERS_MAX, MEMBERS_MAX, PAUSE_MS_MAX,
    SECONDS_MAX,
};
use mechi_jepsen::matrix::{self, Cell, MatrixOptions};
use mechi_jepsen::nemesis::Nemesis;
use mechi_jepsen::plane::{self, Outcome, PlaneOptions};
use mechi_jepsen::workload::{PAUSE_MS, Workload};
use mechi_jepsen::{jobs, judge, report, run_files};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::signal::unix::{SignalKind, signal};

/// The folder of the runs, unless `--out` names another.
const DEFAULT_OUT: &str = "target/jepsen";

const EXAMPLES: &str = "\
Everything runs on loopback. At the end or after Ctrl-C, only the files below --out remain.
The exit code is 0 for a valid run, 1 for findings and failures, 2 for wrong arguments.

Examples:
  jepsen run --workload register --nemesis kill --seconds 15
  jepsen run --workload watch --nemesis partition --server etcd
  jepsen matrix --cells txn/all,watch/kill
  jepsen control --minutes 10
  jepsen control --etcd /usr/bin/etcd --seed 7
  jepsen jobs --minutes 10
  jepsen check target/jepsen/register-kill-7";

/// Run real clusters of Mechi or etcd under faults, and check what their clients saw
#[derive(Debug, Parser)]
#[command(name = "jepsen", after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run one workload under one nemesis
    #[command(after_help = EXAMPLES)]
    Run {
        /// What clients do; `jepsen list` names them
        #[arg(long, value_name = "NAME", default_value = "register")]
        workload: Workload,
        /// The faults; `jepsen list` explains them
        #[arg(long, value_name = "NAME", default_value = "none")]
        nemesis: Nemesis,
        #[command(flatten)]
        run: RunArguments,
    },
    /// Run many cells, and write a report of them
    #[command(after_help = EXAMPLES)]
    Matrix {
        /// Leave out cells that have a verdict below --out
        #[arg(long)]
        resume: bool,
        /// The cells to run; all if none is named
        #[arg(long, value_name = "W/N,...", value_delimiter = ',')]
        cells: Vec<Cell>,
        /// Run the cells that continuous integration runs for this commit instead
        #[arg(long, value_name = "HASH", conflicts_with = "cells")]
        of_commit: Option<String>,
        #[command(flatten)]
        run: RunArguments,
    },
    /// Run the control plane under faults, and audit its store's whole history
    #[command(after_help = EXAMPLES)]
    Control(ControlArguments),
    /// Run the example of the controller library under faults, and audit its store's whole history
    #[command(after_help = EXAMPLES)]
    Jobs(PlaneArguments),
    /// Check a stored run again
    #[command(after_help = EXAMPLES)]
    Check {
        /// The run's folder
        dir: PathBuf,
    },
    /// Write the report of all runs below a folder
    #[command(after_help = EXAMPLES)]
    Report {
        /// The folder of the runs' folders
        dir: PathBuf,
    },
    /// List the workloads, and the nemeses
    #[command(after_help = EXAMPLES)]
    List,
}

#[derive(Debug, Args)]
struct RunArguments {
    /// Seconds of load in each run
    #[arg(long, value_name = "N", default_value = "30")]
    #[arg(value_parser = RangedU64ValueParser::<u64>::new().range(5..=SECONDS_MAX))]
    seconds: u64,
    /// The server: mechi of this build, etcd 3.5.1, or the path of either
    #[arg(long, value_name = "NAME", default_value = "mechi")]
    server: String,
    /// Members of the cluster
    #[arg(long, value_name = "N", default_value = "3")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=MEMBERS_MAX))]
    members: usize,
    /// Seed of all random choices; a new one for each run by default
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Milliseconds between two operations of each client
    #[arg(long, value_name = "MS", default_value_t = PAUSE_MS)]
    #[arg(value_parser = RangedU64ValueParser::<u64>::new().range(..=PAUSE_MS_MAX))]
    pause_ms: u64,
    /// The folder for the files of the runs
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct ControlArguments {
    #[command(flatten)]
    plane: PlaneArguments,
    /// Fake nodes
    #[arg(long, value_name = "N", default_value = "200")]
    #[arg(value_parser = RangedU64ValueParser::<u32>::new().range(CONTROL_NODES_MIN..=CONTROL_NODES_MAX))]
    nodes: u32,
    /// Users that change Deployments, pods and nodes
    #[arg(long, value_name = "N", default_value = "4")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=CONTROL_USERS_MAX))]
    users: usize,
}

#[derive(Debug, Args)]
struct PlaneArguments {
    /// Minutes of load; healing and checks come on top
    #[arg(long, value_name = "N", default_value = "10")]
    #[arg(value_parser = arguments::time(60.0, 0.2..=CONTROL_MINUTES_MAX))]
    minutes: Duration,
    /// The store: mechi of this build, etcd 3.5.1, or the path of either
    #[arg(long, value_name = "NAME", default_value = "mechi")]
    server: String,
    /// The same as --server PATH
    #[arg(long, value_name = "PATH", conflicts_with = "server")]
    etcd: Option<String>,
    /// Seed of all random choices; a new one for each run by default
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The folder for the run's files
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

fn main() -> ExitCode {
    let result = match mechi_text::arguments::parse::<Arguments>().command {
        Action::Run { workload, nemesis, run } => run_cell(Cell { workload, nemesis }, run),
        Action::Matrix { resume, cells, of_commit, run } => run_matrix(cells, of_commit, resume, run),
        Action::Control(arguments) => run_control(arguments),
        Action::Jobs(arguments) => run_jobs(arguments),
        Action::Check { dir } => check(&dir),
        Action::Report { dir } => write_report(&dir),
        Action::List => Ok(list()),
    };

    result.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run_cell(cell: Cell, arguments: RunArguments) -> Result<ExitCode> {
    let Cell { workload, nemesis } = cell;
    let RunArguments { seconds, server, members, seed, pause_ms, out } = arguments;
    let seed = seed.unwrap_or_else(seed_from_clock);
    let dir = out.unwrap_or_else(|| Path::new(DEFAULT_OUT).join(format!("{workload}-{nemesis}-{seed}")));
    ensure_no_run_in(&dir, run_files::OPTIONS)?;

    let options = CellOptions { workload, nemesis, seconds, server, members, seed, pause_ms, dir };
    println!("{}", options.command());

    let results = run_until_signal(cell::run(&options))?;
    Ok(print_results(&results, &options.dir))
}

fn run_matrix(cells: Vec<Cell>, of_commit: Option<String>, resume: bool, arguments: RunArguments) -> Result<ExitCode> {
    let RunArguments { seconds, server, members, seed, pause_ms, out } = arguments;
    let kind = Program::find(&server)?.kind;
    let cells = match of_commit {
        Some(commit) => matrix::of_commit(&commit, kind),
        None if cells.is_empty() => matrix::all(kind),
        None => cells,
    };
    let seed = seed.unwrap_or_else(seed_from_clock);
    let out = out.unwrap_or_else(|| PathBuf::from(DEFAULT_OUT));

    let options = MatrixOptions { cells, resume, seconds, server, members, seed, pause_ms, out };
    let summary = run_until_signal(matrix::run(&options))?;

    println!(
        "{} valid, {} with findings: {:?}, {} failed: {:?}, {} had a verdict before; {}",
        summary.valid,
        summary.wrong.len(),
        summary.wrong,
        summary.failed.len(),
        summary.failed,
        summary.resumed,
        matrix::report_path(&options.out).display()
    );
    Ok(exit_code(summary.is_valid()))
}

fn run_control(arguments: ControlArguments) -> Result<ExitCode> {
    let ControlArguments { plane, nodes, users } = arguments;
    let options = ControlOptions { plane: plane_options("control", plane)?, nodes, users };
    println!("{}", options.command());

    let outcome = run_until_signal(control::run(&options))?;
    Ok(print_outcome(&outcome, &options.plane.dir))
}

fn run_jobs(arguments: PlaneArguments) -> Result<ExitCode> {
    let options = plane_options("jobs", arguments)?;
    println!("{}", jobs::command(&options));

    let outcome = run_until_signal(jobs::run(&options))?;
    Ok(print_outcome(&outcome, &options.dir))
}

/// Fills in the defaults. The default folder is named after `action`.
fn plane_options(action: &str, arguments: PlaneArguments) -> Result<PlaneOptions> {
    let PlaneArguments { minutes: load, server, etcd, seed, out } = arguments;
    let seed = seed.unwrap_or_else(seed_from_clock);
    let dir = out.unwrap_or_else(|| Path::new(DEFAULT_OUT).join(format!("{action}-{seed}")));
    ensure_no_run_in(&dir, plane::RESULT)?;
    Ok(PlaneOptions { server: etcd.unwrap_or(server), load, seed, dir })
}

fn check(dir: &Path) -> Result<ExitCode> {
    let results = judge::judge(dir)?;
    Ok(print_results(&results, dir))
}

fn write_report(dir: &Path) -> Result<ExitCode> {
    let path = matrix::report_path(dir);
    report::write(dir, &path)?;
    println!("{}", path.display());
    Ok(ExitCode::SUCCESS)
}

fn list() -> ExitCode {
    println!("workloads: {}", Workload::ALL.map(Workload::name).join(", "));
    for nemesis in Nemesis::ALL {
        println!("{:18} {}", nemesis.name(), nemesis.about());
    }
    ExitCode::SUCCESS
}

/// The seconds since 1970.
fn seed_from_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |now| now.as_secs())
}

/// Fails if `dir` contains the file `marker`, which shows that an earlier run has used the folder.
fn ensure_no_run_in(dir: &Path, marker: &str) -> Result<()> {
    if dir.join(marker).exists() {
        bail!("{} holds a run already: name another folder, or another seed", dir.display());
    }
    Ok(())
}

/// Prints the findings and the verdict of a cell.
fn print_results(results: &Results, dir: &Path) -> ExitCode {
    matrix::print_findings(results);
    println!("{}: {}", matrix::verdict_word(results), dir.display());
    exit_code(results.verdict().is_valid())
}

/// Prints the findings and the verdict of a run of a control plane.
fn print_outcome(outcome: &Outcome, dir: &Path) -> ExitCode {
    for finding in &outcome.findings {
        println!("{finding}");
    }
    for gap in &outcome.gaps {
        println!("too little happened: {gap}");
    }
    if outcome.omitted_findings > 0 {
        println!("{} more findings", outcome.omitted_findings);
    }

    println!("{}: {}", outcome.verdict_word(), dir.join(plane::PAGE).display());
    exit_code(outcome.verdict() == plane::Verdict::Valid)
}

fn exit_code(is_valid: bool) -> ExitCode {
    if is_valid { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a future to its end. SIGINT or SIGTERM drops it, which ends all its processes.
fn run_until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).context("handle SIGINT")?;
        let mut terminate = signal(SignalKind::terminate()).context("handle SIGTERM")?;
        tokio::select! {
            result = work => result,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    })
}
