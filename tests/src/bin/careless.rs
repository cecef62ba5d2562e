//! Runs the campaign of the careless operator; see `mechi_tests::careless`.

use anyhow::{Result, ensure};
use clap::Parser;
use mechi_harness::arguments::Seeds;
use mechi_harness::oracle;
use mechi_tests::careless::{Plan, mutants, run_all};
use std::path::{Path, PathBuf};

const EXAMPLE: &str = "\
The programs are those of this build (or MECHI_BIN and MECHICTL_BIN), and the etcds that tests/oracles.sh fetches.

Examples:
  target/debug/careless --seeds 0..300
  target/debug/careless --takeovers --seeds 0..200
  target/debug/careless --mutants target/careless";

/// Run sequences of the documented procedures with slips on real processes, and check that no cluster splits or loses a write
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE)]
struct Options {
    /// The sequences, from A to below B
    #[arg(long, value_name = "A..B", default_value = "0..300")]
    seeds: Seeds,
    /// Take over etcd clusters instead, with kills, partitions and returns to etcd
    #[arg(long)]
    takeovers: bool,
    /// Number of sequences that run at once
    #[arg(long, value_name = "N", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=64))]
    at_once: u8,
    /// Build servers without one guard each in this folder, and fail unless the sequences find every one
    #[arg(long, value_name = "DIR")]
    mutants: Option<PathBuf>,
}

fn main() -> Result<()> {
    let options = Options::parse();
    match &options.mutants {
        Some(folder) => find_mutants(&options, &std::path::absolute(folder)?),
        None => run(&options),
    }
}

fn run(options: &Options) -> Result<()> {
    let (mut sequences, mut violations, mut writes) = (0, 0, 0);
    let draw = if options.takeovers { Plan::draw_takeover } else { Plan::draw };
    run_all(options.seeds.0.clone().map(draw), &oracle::mechi(), options.at_once.into(), |plan, outcome| {
        sequences += 1;
        match outcome {
            Ok(acknowledged) => {
                writes += acknowledged;
                println!("seed {}: ok", plan.seed);
            }
            Err(violation) => {
                violations += 1;
                println!("{violation:#}\n");
            }
        }
        true
    });
    println!("{sequences} sequences, {writes} acknowledged writes, {violations} violations");
    ensure!(violations == 0, "--seeds N..N+1 repeats a sequence");
    Ok(())
}

fn find_mutants(options: &Options, folder: &Path) -> Result<()> {
    mutants::build(folder)?;
    let mut missed = Vec::new();
    for mutant in mutants::TABLE {
        let mut found = None;
        let plans = options
            .seeds
            .0
            .clone()
            .flat_map(|seed| [Plan::draw(seed), Plan::draw_takeover(seed)])
            .filter(mutant.matters);
        run_all(plans, &mutant.program(folder)?, options.at_once.into(), |_, outcome| {
            found = found.take().or(outcome.err());
            found.is_none()
        });
        match found {
            Some(violation) => {
                println!("{}: {}", mutant.name, format!("{violation:#}").lines().next().unwrap_or_default())
            }
            None => missed.push(mutant.name),
        }
    }
    ensure!(missed.is_empty(), "no sequence found {}", missed.join(", "));
    Ok(())
}
