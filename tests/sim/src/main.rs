//! `cargo sim --seed N`: runs the simulator, repeats a failure, shrinks it and draws it.

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use mechi_harness::arguments::Seeds;
use mechi_sim::campaign::{Sums, campaign};
use mechi_sim::page::page;
use mechi_sim::shrink::{RUNS_MAX, shrink};
use mechi_sim::{Keep, Numbers, Plan, Report, run_by};
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of events printed before a failure.
const LAST_EVENTS: usize = 60;

/// Threads that run seeds.
const THREADS_MAX: u64 = 1_024;

/// Time between two lines of progress, on a terminal and elsewhere.
const PROGRESS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(20)];

const EXAMPLES: &str = "\
The exit code is 1 if a promise was broken; such a seed ends with what happened last, and with its command.

Examples:
  cargo sim --seeds 2500                        the seeds 0 to 2499, with a line that says how far it is
  cargo sim --seed 4711 --shrink                what is left of a failure, as a command
  cargo sim --seed 4711 --page run.html         the run as a picture, for a browser
  cargo sim --seed 4711 --without Pause --until 900 --verbose";

/// Simulate whole clusters with faults of processes, networks, disks and clocks, each from its seed
#[derive(Debug, Parser)]
#[command(bin_name = "cargo sim", after_help = EXAMPLES, allow_negative_numbers = true)]
struct Wanted {
    /// Run only this seed
    #[arg(long, value_name = "N", conflicts_with = "seeds", value_parser = RangedU64ValueParser::<u64>::new().range(..u64::MAX))]
    seed: Option<u64>,
    /// Run the seeds from A to below B, or the first N
    #[arg(long, value_name = "A..B|N", default_value = "0..10", value_parser = seeds)]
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
    #[arg(long, value_name = "CLASS,...", value_delimiter = ',', value_parser = Plan::class)]
    without: Vec<&'static str>,
    /// Inject faults only after this many milliseconds
    #[arg(long, value_name = "MS", value_parser = milliseconds())]
    from: Option<u64>,
    /// Begin no fault and no request after this many milliseconds
    #[arg(long, value_name = "MS", value_parser = milliseconds())]
    until: Option<u64>,
    /// Inject only these faults, as 1..5,9 or none
    #[arg(long, value_name = "LIST")]
    faults: Option<Numbers>,
    /// Send only these requests of clients
    #[arg(long, value_name = "LIST")]
    ops: Option<Numbers>,
    /// Put this known bug back
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    mutant: Option<String>,
}

/// The largest time on the command line: a day.
fn milliseconds() -> RangedU64ValueParser<u64> {
    RangedU64ValueParser::new().range(..=86_400_000)
}

fn seeds(text: &str) -> Result<Seeds, String> {
    match text.parse::<u64>() {
        Ok(count) => format!("0..{count}").parse(),
        Err(_) => text.parse(),
    }
}

impl Wanted {
    fn threads(&self) -> usize {
        // The events of two seeds would be mixed.
        if self.verbose { 1 } else { self.threads.unwrap_or_else(cores) }
    }

    fn plan(&self) -> Plan {
        Plan {
            without: self.without.iter().copied().collect(),
            from: self.from,
            until: self.until,
            faults: self.faults.clone(),
            ops: self.ops.clone(),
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
fn mutant(name: &str) -> Result<String, String> {
    let known: Vec<&str> = mechi_sim::tested_core::mutants::TABLE.iter().map(|bug| bug.name).collect();
    if known.contains(&name) { Ok(name.to_owned()) } else { Err(format!("there are {}", known.join(", "))) }
}

#[cfg(not(feature = "mutants"))]
fn mutant(_: &str) -> Result<String, String> {
    Err("known bugs are built in only with --features mutants".into())
}

fn main() -> ExitCode {
    let wanted = mechi_text::arguments::parse::<Wanted>();
    // A failure is reported with its seed; the panic's own message would lack it.
    std::panic::set_hook(Box::new(|_| {}));
    let well = wanted.seed.map_or_else(|| many(&wanted), |seed| one(seed, &wanted));
    if well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs many seeds; returns whether all passed.
fn many(wanted: &Wanted) -> bool {
    let (began, plan, seeds) = (Instant::now(), wanted.plan(), wanted.seeds.0.clone());
    let count = seeds.end - seeds.start;
    let terminal = std::io::stderr().is_terminal();
    let told = Mutex::new(Instant::now());
    let around = |body: &mut dyn FnMut()| under(wanted, body);
    let seen = |report: &Report, sums: &Sums| {
        if let Some((at, text)) = &report.broken {
            broken(wanted, report.options.seed, &plan, *at, text);
        }
        let mut told = told.lock().expect("nobody panics with it");
        if told.elapsed() < PROGRESS[usize::from(!terminal)] && sums.seeds < count {
            return;
        }
        *told = Instant::now();
        let (done, took) = (sums.seeds, began.elapsed().as_secs_f64());
        let left = took / done as f64 * (count - done) as f64;
        let line = format!(
            "{done} of {count} seeds, {} broken, {} faults with effect, {took:.0} s, {left:.0} s to go",
            sums.broken.len(),
            sums.all.faults
        );
        // One changing line on a terminal, separate lines elsewhere.
        let (before, after) = if terminal { ("\r\x1b[K", if done == count { "\n" } else { "" }) } else { ("", "\n") };
        let mut out = std::io::stderr().lock();
        // Progress that cannot be written is not worth an error.
        let _ = write!(out, "{before}{line}{after}").and_then(|()| out.flush());
    };
    let sums = if wanted.verbose {
        // Already printed.
        let mut sums = Sums::default();
        for seed in seeds {
            let began = Instant::now();
            let report = under(wanted, || run_by(seed, &plan, Keep::Print, false));
            let took = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            sums.add(&report, took);
            seen(&report, &sums);
        }
        sums
    } else {
        campaign(seeds, wanted.threads(), &plan, around, seen)
    };
    let took = began.elapsed().as_secs_f64();
    println!("{sums}\n  in {took:.1} s on {} threads, {:.2} s a seed and thread", wanted.threads(), {
        took * wanted.threads() as f64 / sums.seeds.max(1) as f64
    });
    sums.broken.is_empty()
}

fn broken(wanted: &Wanted, seed: u64, plan: &Plan, at: u64, text: &str) {
    let command = wanted.command(seed, plan);
    println!("\nseed {seed} is broken at {}.{:06}: {text}\n  again: {command}", at / 1_000_000, at % 1_000_000);
}

/// Runs a seed and prints its result; returns whether it passed.
fn one(seed: u64, wanted: &Wanted) -> bool {
    let mut plan = wanted.plan();
    if wanted.shrink {
        let say = &mut |line: &str| eprintln!("{line}");
        match under(wanted, || shrink(seed, &plan, RUNS_MAX, say)) {
            Some(shrunk) => plan = shrunk.plan,
            None => println!("there is nothing to shrink: no promise is broken"),
        }
    }
    let began = Instant::now();
    let keep = if wanted.verbose { Keep::Print } else { Keep::Last(LAST_EVENTS) };
    let report = under(wanted, || run_by(seed, &plan, keep, wanted.page.is_some()));
    let (stats, command) = (&report.stats, wanted.command(seed, &plan));
    println!("{}\n  seed={seed} {stats} in {:.2} s", report.options, began.elapsed().as_secs_f64());
    if let Some((at, text)) = &report.broken {
        report.last.iter().for_each(|line| println!("{line}"));
        broken(wanted, seed, &plan, *at, text);
    }
    if let Some(file) = &wanted.page {
        let html = page(&report, &plan, &command).expect("the run was traced");
        if let Err(error) = std::fs::write(file, html) {
            eprintln!("write {}: {error}", file.display());
            return false;
        }
        println!("drawn: {}", file.display());
    }
    report.broken.is_none()
}

#[cfg(feature = "mutants")]
fn under<T>(wanted: &Wanted, body: impl FnOnce() -> T) -> T {
    match &wanted.mutant {
        Some(name) => mechi_sim::tested_core::mutants::with(name, body),
        None => body(),
    }
}

#[cfg(not(feature = "mutants"))]
fn under<T>(_: &Wanted, body: impl FnOnce() -> T) -> T {
    body()
}
