//! `cargo sim --seed N`: runs the simulator, repeats a failure, shrinks it and visualizes it.

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use mechi_harness::arguments::Seeds;
use mechi_sim::campaign::{Totals, campaign};
use mechi_sim::page::page;
use mechi_sim::shrink::{RUNS_MAX, shrink};
use mechi_sim::{Failure, Keep, NumberSet, Plan, Report, run_with_plan};
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of events printed before a failure.
const LAST_EVENTS: usize = 60;

/// The largest number of threads that run seeds.
const THREADS_MAX: u64 = 1_024;

/// The time between two updates of the progress on a terminal.
const PROGRESS_INTERVAL_TERMINAL: Duration = Duration::from_millis(200);

/// The time between two lines of progress in a file or a pipe.
const PROGRESS_INTERVAL_FILE: Duration = Duration::from_secs(20);

const EXAMPLES: &str = "\
The exit code is 1 if a promise was broken; such a seed ends with its command. With --seed, the last events and the
state of each member come before it.

Examples:
  cargo sim --seeds 2500                        the seeds 0 to 2499, with a line that says how far it is
  cargo sim --seed 4711 --shrink                what is left of a failure, as a command
  cargo sim --seed 4711 --page run.html         the run as a picture, for a browser
  cargo sim --seed 4711 --without Pause --until 900 --verbose";

/// Simulate whole clusters with faults of processes, networks, disks and clocks, each from its seed
#[derive(Debug, Parser)]
#[command(bin_name = "cargo sim", after_help = EXAMPLES, allow_negative_numbers = true)]
struct Arguments {
    /// Run only this seed
    #[arg(long, value_name = "N", conflicts_with = "seeds", value_parser = seed_parser())]
    seed: Option<u64>,
    /// Run the seeds from A to below B, or the first N
    #[arg(long, value_name = "A..B|N", default_value = "0..10", value_parser = parse_seeds)]
    seeds: Seeds,
    /// Print every event; uses one thread
    #[arg(long)]
    verbose: bool,
    #[arg(
        long,
        value_name = "N",
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=THREADS_MAX),
        help = format!("Seeds that run at once, 1 to {THREADS_MAX} [default: one per core, here {}]", cores())
    )]
    threads: Option<usize>,
    /// Shrink a failing run, and print the command that repeats the result
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    shrink: bool,
    /// Draw the run as an HTML page in this file
    #[arg(long, value_name = "FILE", requires = "seed", conflicts_with = "seeds")]
    page: Option<PathBuf>,
    /// Leave out these classes of faults
    #[arg(long, value_name = "CLASS,...", value_delimiter = ',', value_parser = Plan::parse_class)]
    without: Vec<&'static str>,
    /// Inject faults only after this many milliseconds
    #[arg(long, value_name = "MS", value_parser = time_parser())]
    from: Option<u64>,
    /// Begin no fault and no request after this many milliseconds
    #[arg(long, value_name = "MS", value_parser = time_parser())]
    until: Option<u64>,
    /// Inject only these faults, as 1..5,9 or none
    #[arg(long, value_name = "LIST")]
    faults: Option<NumberSet>,
    /// Send only these requests of clients
    #[arg(long, value_name = "LIST")]
    ops: Option<NumberSet>,
    /// Put this known bug back
    #[arg(long, value_name = "NAME", value_parser = parse_mutant)]
    mutant: Option<String>,
}

fn seed_parser() -> RangedU64ValueParser<u64> {
    RangedU64ValueParser::new().range(..u64::MAX)
}

/// Accepts up to a day, in milliseconds.
fn time_parser() -> RangedU64ValueParser<u64> {
    RangedU64ValueParser::new().range(..=86_400_000)
}

fn parse_seeds(text: &str) -> Result<Seeds, String> {
    match text.parse::<u64>() {
        Ok(count) => format!("0..{count}").parse(),
        Err(_) => text.parse(),
    }
}

impl Arguments {
    fn threads(&self) -> usize {
        // Verbose output needs a single thread, or the events of different seeds would be interleaved.
        if self.verbose { 1 } else { self.threads.unwrap_or_else(cores) }
    }

    fn plan(&self) -> Plan {
        Plan {
            without: self.without.iter().copied().collect(),
            from_ms: self.from,
            until_ms: self.until,
            faults: self.faults.clone(),
            operations: self.ops.clone(),
        }
    }

    /// The command that repeats a seed.
    fn command(&self, seed: u64, plan: &Plan) -> String {
        let mutant = self.mutant.as_ref().map(|name| format!(" --mutant {name}")).unwrap_or_default();
        format!("cargo sim --seed {seed}{plan}{mutant}")
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

#[cfg(feature = "mutants")]
fn parse_mutant(name: &str) -> Result<String, String> {
    let known: Vec<&str> = mechi_sim::tested_core::mutants::TABLE.iter().map(|bug| bug.name).collect();
    if known.contains(&name) { Ok(name.to_owned()) } else { Err(format!("there are {}", known.join(", "))) }
}

#[cfg(not(feature = "mutants"))]
fn parse_mutant(_: &str) -> Result<String, String> {
    Err("known bugs are built in only with --features mutants".into())
}

fn main() -> ExitCode {
    let arguments = mechi_text::arguments::parse::<Arguments>();
    // Silence panics. The runner catches them, and reports each one as a failure with its seed.
    std::panic::set_hook(Box::new(|_| {}));

    let has_passed = match arguments.seed {
        Some(seed) => run_one_seed(&arguments, seed),
        None => run_campaign(&arguments),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed, and prints its result. Returns whether it passed.
fn run_one_seed(arguments: &Arguments, seed: u64) -> bool {
    let mut plan = arguments.plan();
    if arguments.shrink {
        match with_mutant(arguments, || shrink(seed, &plan, RUNS_MAX, &mut |line| eprintln!("{line}"))) {
            Some(shrunk) => plan = shrunk.plan,
            None => println!("there is nothing to shrink: no promise is broken"),
        }
    }

    let began = Instant::now();
    let keep = if arguments.verbose { Keep::Print } else { Keep::Last(LAST_EVENTS) };
    let report = with_mutant(arguments, || run_with_plan(seed, &plan, keep, arguments.page.is_some()));
    println!("{}\n  seed={seed} {} in {:.2} s", report.options, report.stats, began.elapsed().as_secs_f64());

    if let Some(failure) = &report.failure {
        for line in report.last_events.iter().chain(&report.members) {
            println!("{line}");
        }
        print_failure(arguments, seed, &plan, failure);
    }

    if let Some(file) = &arguments.page {
        let html = page(&report, &plan, &arguments.command(seed, &plan)).expect("the run was traced");
        if let Err(error) = std::fs::write(file, html) {
            eprintln!("write {}: {error}", file.display());
            return false;
        }
        println!("drawn: {}", file.display());
    }
    report.failure.is_none()
}

/// Runs many seeds, and prints their failures and totals. Returns whether all passed.
fn run_campaign(arguments: &Arguments) -> bool {
    let seeds = arguments.seeds.0.clone();
    let threads = arguments.threads();
    let plan = arguments.plan();
    let keep = if arguments.verbose { Keep::Print } else { Keep::Nothing };
    let progress = Progress::new(seeds.end - seeds.start);

    let run = |seed| with_mutant(arguments, || run_with_plan(seed, &plan, keep, false));
    let on_report = |report: &Report, totals: &Totals| {
        if let Some(failure) = &report.failure {
            print_failure(arguments, report.options.seed, &plan, failure);
        }
        progress.print_if_due(totals);
    };
    let totals = campaign(seeds, threads, run, on_report);

    let seconds = progress.began.elapsed().as_secs_f64();
    let seconds_per_seed = seconds * threads as f64 / totals.seeds.max(1) as f64;
    println!("{totals}\n  in {seconds:.1} s on {threads} threads, {seconds_per_seed:.2} s a seed and thread");
    totals.failures.is_empty()
}

fn print_failure(arguments: &Arguments, seed: u64, plan: &Plan, failure: &Failure) {
    println!("\nseed {seed} is broken {failure}\n  again: {}", arguments.command(seed, plan));
}

/// Shows the progress of a campaign: as one changing line on a terminal, and as separate lines elsewhere.
struct Progress {
    seed_count: u64,
    is_terminal: bool,
    began: Instant,
    printed_at: Mutex<Instant>,
}

impl Progress {
    fn new(seed_count: u64) -> Self {
        let began = Instant::now();
        Self { seed_count, is_terminal: std::io::stderr().is_terminal(), began, printed_at: Mutex::new(began) }
    }

    fn print_if_due(&self, totals: &Totals) {
        const CLEAR_LINE: &str = "\r\x1b[K";

        let is_last = totals.seeds == self.seed_count;
        let interval = if self.is_terminal { PROGRESS_INTERVAL_TERMINAL } else { PROGRESS_INTERVAL_FILE };
        let mut printed_at = self.printed_at.lock().expect("printing does not panic");
        if printed_at.elapsed() < interval && !is_last {
            return;
        }
        *printed_at = Instant::now();

        let prefix = if self.is_terminal { CLEAR_LINE } else { "" };
        let suffix = if self.is_terminal && !is_last { "" } else { "\n" };
        // Progress that cannot be written is not worth an error.
        let _ = write!(std::io::stderr(), "{prefix}{}{suffix}", self.line(totals));
    }

    fn line(&self, totals: &Totals) -> String {
        let done = totals.seeds;
        let seconds = self.began.elapsed().as_secs_f64();
        let seconds_left = seconds / done as f64 * (self.seed_count - done) as f64;
        format!(
            "{done} of {} seeds, {} broken, {} faults with effect, {seconds:.0} s, {seconds_left:.0} s to go",
            self.seed_count,
            totals.failures.len(),
            totals.all.faults
        )
    }
}

/// Runs `body` with the known bug that the arguments name, if any.
#[cfg(feature = "mutants")]
fn with_mutant<T>(arguments: &Arguments, body: impl FnOnce() -> T) -> T {
    match &arguments.mutant {
        Some(name) => mechi_sim::tested_core::mutants::with(name, body),
        None => body(),
    }
}

#[cfg(not(feature = "mutants"))]
fn with_mutant<T>(_: &Arguments, body: impl FnOnce() -> T) -> T {
    body()
}
