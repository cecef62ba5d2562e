//! Measures what clients notice of a fault, on Mechi and etcd; see `mechi_benches::outage`.

use anyhow::Result;
use clap::Parser;
use mechi_benches::outage::{Fault, SERVICE, Seen, measure};
use mechi_harness::arguments;
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Kind;
use mechi_harness::progress::progress;
use std::time::Duration;
use tokio::task::block_in_place;

const EXAMPLE: &str = "\
The programs are those of this build, and etcd 3.5.1 as tests/oracles.sh fetches it. The members are on loopback.

Example:
  target/dist/service --rounds 3 --kinds mechi";

const FAULTS: [(Fault, &str); 4] = [
    (Fault::LeaderKilled, "leader killed (-9), started again after 5 s"),
    (Fault::LeaderPaused, "leader paused for 5 s"),
    (Fault::LeaderCutOff, "leader cut off for 5 s"),
    (Fault::FollowerCutOff, "follower cut off for 5 s"),
];

/// Measure what clients notice of a fault, on Mechi and etcd
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE, allow_negative_numbers = true)]
struct Options {
    /// Number of times that each fault happens
    #[arg(long, value_name = "N", default_value = "10", value_parser = arguments::rounds())]
    rounds: usize,
    /// The servers to measure
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', default_value = "mechi,etcd")]
    kinds: Vec<Kind>,
}

fn main() -> Result<()> {
    let options = mechi_text::arguments::parse::<Options>();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(faults(&options))?;
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    println!("\nload average at the end: {}", load.trim());
    Ok(())
}

async fn faults(options: &Options) -> Result<()> {
    println!(
        "A writer through each of the other two members, one write each 5 ms, given up after 2 s; medians (and most) of"
    );
    println!("{} rounds.\n", options.rounds);
    println!(
        "| fault | server | no write acknowledged, ms | failed until then | failed later | acknowledged | whole again after, ms |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for (fault, text) in FAULTS {
        for kind in &options.kinds {
            let mut cluster = block_in_place(|| Cluster::start(*kind, 3, &[]))?;
            let mut all: Vec<Seen> = Vec::new();
            for round in 1..=options.rounds {
                progress(&format!("{kind:?}, {text}: {round} of {}", options.rounds));
                all.push(measure(&mut cluster, fault, SERVICE).await?);
            }
            progress("");
            let times = |of: fn(&Seen) -> Duration| spread(all.iter().map(of).map(ms).collect());
            let counts = |of: fn(&Seen) -> usize| spread(all.iter().map(of).map(|count| count as f64).collect());
            println!(
                "| {text} | {kind:?} | {} | {} | {} | {} | {} |",
                times(|seen| seen.gap),
                counts(|seen| seen.failed_until),
                counts(|seen| seen.failed_after),
                counts(|seen| seen.acked),
                times(|seen| seen.whole),
            );
        }
    }
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The median and the maximum.
fn spread(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    format!("{:.0} ({:.0})", values[(values.len() - 1) / 2], values[values.len() - 1])
}
