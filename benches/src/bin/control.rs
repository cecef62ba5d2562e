//! Measures the control plane on Mechi and on etcd. `benches/README.md` describes the scenarios.

use anyhow::{Context, Result};
use clap::Parser;
use clap::builder::{PossibleValuesParser, RangedU64ValueParser};
use mechi_benches::arguments::BothPrograms;
use mechi_benches::control::limits::SIZE_MAX;
use mechi_benches::control::scenario::{self, Setting};
use mechi_benches::control::{SCENARIOS, Scale, page};
use mechi_benches::process;
use mechi_benches::results::{Results, Run, order, server};
use mechi_harness::{arguments, oracle};
use std::path::PathBuf;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EXAMPLE: &str = "\
Example:
  target/dist/control --rounds 1 --only bound --members 1 --nodes 100 --pods 1000 --out target/quick";

/// Measure the control plane on Mechi and on etcd in several rounds, and write a table after each run
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE)]
struct Options {
    #[command(flatten)]
    programs: BothPrograms,
    /// mechi-control's program [default: `mechi-control` beside this program]
    #[arg(long, value_name = "PATH")]
    control: Option<PathBuf>,
    /// Rounds; each runs all scenarios once with each server
    #[arg(long, value_name = "N", default_value = "5", value_parser = arguments::rounds())]
    rounds: usize,
    /// Run only these scenarios [default: all]
    ///
    /// bound, owned, latency, deployment, killed, stopped, rest, memory
    #[arg(long, value_name = "NAME,...", hide_possible_values = true, value_delimiter = ',', value_parser = PossibleValuesParser::new(SCENARIOS))]
    only: Vec<String>,
    /// Members of the store
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,3", value_parser = PossibleValuesParser::new(["1", "3"]))]
    members: Vec<String>,
    /// Fake nodes, except in `deployment` and `rest` [default: 5000]
    #[arg(long, value_name = "N", value_parser = RangedU64ValueParser::<usize>::new().range(1..=SIZE_MAX))]
    nodes: Option<usize>,
    /// Pods of `bound`, `owned`, `latency` and `memory` [default: 10000; of `memory` 150000]
    #[arg(long, value_name = "N", value_parser = RangedU64ValueParser::<usize>::new().range(2..=SIZE_MAX))]
    pods: Option<usize>,
    /// Write control.json and CONTROL.md into this folder
    #[arg(long, value_name = "DIR", default_value = "target/control")]
    out: PathBuf,
}

impl Options {
    fn scale(&self) -> Scale {
        let mut scale = Scale::FULL;
        scale.nodes = self.nodes.unwrap_or(scale.nodes);
        if let Some(pods) = self.pods {
            (scale.pods, scale.paced, scale.memory_pods) = (pods, pods, pods);
        }
        scale
    }
}

fn main() -> Result<()> {
    let options = mechi_text::arguments::parse::<Options>();
    let control = options.control.clone().unwrap_or_else(oracle::mechi_control);
    let setting = Setting { programs: options.programs.find()?, control, scale: options.scale() };
    std::fs::create_dir_all(&options.out)?;
    let mut results = Results::begin(&setting.programs);
    for round in 1..=options.rounds {
        println!("round {round} of {}; load average {:?}", options.rounds, process::load_average());
        for name in
            SCENARIOS.iter().filter(|name| options.only.is_empty() || options.only.iter().any(|only| only == *name))
        {
            for members in &options.members {
                for kind in order(round) {
                    let members: usize = members.parse().context("a number of members")?;
                    let scenario = format!("{name}_{members}");
                    let measure = || scenario::run(&setting, name, kind, members);
                    results.runs.push(Run::measure(round, &scenario, server(kind), "mechi-control", measure)?);
                    results.save(&options.out.join("control.json"))?;
                    std::fs::write(options.out.join("CONTROL.md"), page::page(&results))?;
                }
            }
        }
    }
    println!("\n{}\nwritten to {}", page::page(&results), options.out.display());
    Ok(())
}
