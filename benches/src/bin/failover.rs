//! Measures how long three members acknowledge no write after their leader is gone, on Mechi and etcd; see
//! `mechi_benches::outage`.

use anyhow::Result;
use clap::Parser;
use mechi_benches::outage::{FAILOVER, Fault, measure};
use mechi_harness::arguments;
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Kind;
use mechi_harness::progress::progress;
use std::collections::BTreeMap;

const EXAMPLE: &str = "\
The programs are those of this build, and etcd 3.5.1 as tests/oracles.sh fetches it.

Example:
  target/dist/failover --rounds 10 --kinds mechi --ends kill";

/// How the leader ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum End {
    /// SIGKILL: measured until the first acknowledgement of a write that was sent later.
    Kill,
    /// SIGTERM, at which it transfers leadership: the longest time between two acknowledgements is measured.
    Term,
}

/// Measure how long three members acknowledge no write after their leader is gone, on Mechi and etcd
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE, allow_negative_numbers = true)]
struct Options {
    /// Number of times that the leader ends, for each server and signal
    #[arg(long, value_name = "N", default_value = "50", value_parser = arguments::rounds())]
    rounds: usize,
    /// The servers to measure
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', default_value = "mechi,etcd")]
    kinds: Vec<Kind>,
    /// How the leaders end: by SIGKILL or by SIGTERM
    #[arg(long, value_name = "END,...", value_delimiter = ',', default_value = "kill,term")]
    ends: Vec<End>,
}

fn main() -> Result<()> {
    let options = mechi_text::arguments::parse::<Options>();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut tables = BTreeMap::<End, Vec<String>>::new();
    for kind in &options.kinds {
        for end in &options.ends {
            let (mut cluster, mut times) = (Cluster::direct(*kind, None, 3, &[])?, Vec::new());
            let fault = if *end == End::Kill { Fault::LeaderKilled } else { Fault::LeaderTerminated };
            for round in 1..=options.rounds {
                progress(&format!("{kind:?} {end:?} {round}/{}", options.rounds));
                let seen = runtime.block_on(measure(&mut cluster, fault, FAILOVER))?;
                times.push(if *end == End::Kill { seen.failover } else { seen.gap });
            }
            progress("");
            times.sort_unstable();
            let at = |part: usize| times[((times.len() * part).div_ceil(100)).max(1) - 1].as_secs_f64() * 1e3;
            let row = format!(
                "| {kind:?} | {} | {:.0} | {:.0} | {:.0} | {:.0} |",
                times.len(),
                at(0),
                at(50),
                at(99),
                at(100)
            );
            tables.entry(*end).or_default().push(row);
        }
    }
    for (end, rows) in tables {
        let title = match end {
            End::Kill => "kill -9 of the leader to the next acknowledged write, ms",
            End::Term => "SIGTERM of the leader: longest gap between two acknowledged writes, ms",
        };
        println!("\n{title}\n\n| server | rounds | least | p50 | p99 | most |\n| --- | --- | --- | --- | --- | --- |");
        rows.iter().for_each(|row| println!("{row}"));
    }
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    println!("\nload average at the end: {}", load.trim());
    Ok(())
}
