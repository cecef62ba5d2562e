//! The program behind `./test --search`: selects the tests and the first seed, searches, and prints the counts.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use mechi_harness::arguments;
use mechi_search::batch::Runner;
use mechi_search::programs;
use mechi_search::search::{Report, Search};
use mechi_search::table::{Kind, SeededTest, TABLE};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// The largest first seed. It leaves room to count up, and tests may add their own offsets.
const FIRST_SEED_MAX: u64 = u64::MAX / 2;

/// Run the seeded tests with new seeds; use it through ./test --search
#[derive(Debug, Parser)]
struct Arguments {
    /// Begin no seed after this time
    #[arg(long, value_parser = arguments::time(60.0, 0.01..=100_000.0))]
    minutes: Duration,
    /// The seed with which each test begins [default: the time in microseconds]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=FIRST_SEED_MAX))]
    first_seed: Option<u64>,
    /// Also run the tests of real processes
    #[arg(long)]
    full: bool,
    /// The output of cargo test --no-run --message-format=json
    #[arg(long)]
    programs: PathBuf,
    /// The folder for the output of failures
    #[arg(long)]
    logs: PathBuf,
    /// Run only the tests whose name or label contains one of these
    names: Vec<String>,
}

impl Arguments {
    fn selects(&self, test: &SeededTest) -> bool {
        let is_in_tier = self.full || test.kind != Kind::Processes;
        let is_named = self.names.iter().any(|name| test.name.contains(name) || test.label.contains(name));
        is_in_tier && (self.names.is_empty() || is_named)
    }
}

fn main() -> Result<ExitCode> {
    let search = plan(&Arguments::parse())?;
    println!("first seed: {}", search.first_seed);

    let report = search.run()?;
    print(&report, search.first_seed);

    ensure!(report.counts.iter().any(|counts| counts.seeds > 0), "no seed has run");
    Ok(if report.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn plan(arguments: &Arguments) -> Result<Search> {
    let messages = std::fs::read_to_string(&arguments.programs);
    let programs = programs::parse(&messages.with_context(|| format!("read {}", arguments.programs.display()))?)?;

    let selected = TABLE.iter().filter(|test| arguments.selects(test));
    let runners = selected.map(|test| Runner::new(*test, &programs)).collect::<Result<Vec<_>>>()?;
    ensure!(
        !runners.is_empty(),
        "no seeded test of this tier matches {:?}; tests/search/src/table.rs lists them",
        arguments.names
    );

    // A seed takes longer than a microsecond, so a later search begins beyond the last seed of an earlier one.
    let now_us = u64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_micros())?;

    std::fs::create_dir_all(&arguments.logs).with_context(|| format!("create {}", arguments.logs.display()))?;
    Ok(Search {
        runners,
        first_seed: arguments.first_seed.unwrap_or(now_us),
        time: arguments.minutes,
        threads: std::thread::available_parallelism()?.get(),
        logs: arguments.logs.clone(),
    })
}

fn print(report: &Report, first_seed: u64) {
    println!("\n{:<20} {:>9} {:>8} {:>7}", "test", "seeds", "minutes", "failed");
    for counts in &report.counts {
        let minutes = counts.time.as_secs_f64() / 60.0;
        println!("{:<20} {:>9} {minutes:>8.1} {:>7}", counts.test.label, counts.seeds, counts.failures);
    }

    let seeds: u64 = report.counts.iter().map(|counts| counts.seeds).sum();
    println!("\n{seeds} seeds from {first_seed} on; {} failed", report.failures.len());
    for failure in &report.failures {
        println!("  {}\n    output: {}", failure.command, failure.log.display());
    }
}
