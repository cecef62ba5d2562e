//! Measures the controller library and the control plane. `benches/README.md` describes the scenarios.

use anyhow::{Context, Result};
use clap::Parser;
use clap::builder::{PossibleValuesParser, RangedU64ValueParser};
use mechi_benches::arguments::BothPrograms;
use mechi_benches::control::limits::SIZE_MAX;
use mechi_benches::control::reconciles::KubeRs;
use mechi_benches::control::scenario::{self, Setting};
use mechi_benches::control::{KUBE_RS, KUBE_RS_SCENARIOS, POD_SCENARIOS, SCENARIOS, Scale, page};
use mechi_benches::process;
use mechi_benches::results::{BASELINE, Results, Run};
use mechi_benches::servers::version;
use mechi_harness::process::Kind;
use mechi_harness::{arguments, oracle};
use std::path::PathBuf;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EXAMPLE: &str = "\
Example:
  target/dist/control --rounds 1 --only bound --members 1 --nodes 100 --pods 1000 --out target/quick";

/// Measure the controller library and the control plane on Mechi and on etcd, and write a table
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE)]
struct Options {
    #[command(flatten)]
    programs: BothPrograms,
    /// mechi-control's program [default: `mechi-control` beside this program]
    #[arg(long, value_name = "PATH")]
    control: Option<PathBuf>,
    /// Also run this build of mechi-control on Mechi, and compare the two
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Also run the program of benches/kube-rs on kube-apiserver and etcd
    #[arg(long, value_name = "PATH", requires = "kube_apiserver")]
    kube_rs: Option<PathBuf>,
    /// kube-apiserver's program
    #[arg(long, value_name = "PATH", requires = "kube_rs")]
    kube_apiserver: Option<PathBuf>,
    /// Rounds; each runs all scenarios once with each server
    #[arg(long, value_name = "N", default_value = "5", value_parser = arguments::rounds())]
    rounds: usize,
    /// Run only these scenarios [default: all]
    ///
    /// Of the library: reconcile, reconcile_large, react, react_large, client, place, place_mixed, collect
    ///
    /// Of mechi-control: bound, owned, latency, deployment, killed, stopped, rest, memory
    #[arg(long, value_name = "NAME,...", hide_possible_values = true, value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(SCENARIOS))]
    only: Vec<String>,
    /// Members of the store
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,3")]
    #[arg(value_parser = PossibleValuesParser::new(["1", "3"]))]
    members: Vec<String>,
    /// Objects of `reconcile`, `react` and `client`; the others have ten times as many
    #[arg(long, value_name = "N", default_value_t = Scale::FULL.objects, value_parser = objects())]
    objects: usize,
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

fn objects() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(Scale::SMOKE.objects as u64..=SIZE_MAX / 10)
}

impl Options {
    fn scale(&self) -> Scale {
        let mut scale = Scale { objects: self.objects, ..Scale::FULL };
        scale.nodes = self.nodes.unwrap_or(scale.nodes);
        if let Some(pods) = self.pods {
            (scale.pods, scale.paced, scale.memory_pods) = (pods, pods, pods);
        }
        scale
    }

    /// What runs a scenario in this round: its name in the results, its store, and its programs. The order alternates,
    /// so that a warm machine or dirty pages affect all alike.
    fn contenders(&self, setting: &Setting, scenario: &str, round: usize) -> Vec<(&'static str, Kind, Setting)> {
        let mut contenders = vec![("etcd", Kind::Etcd, setting.clone()), ("mechi", Kind::Mechi, setting.clone())];
        if let Some(control) = self.baseline.clone().filter(|_| POD_SCENARIOS.contains(&scenario)) {
            contenders.push((BASELINE, Kind::Mechi, Setting { control, ..setting.clone() }));
        }
        if let Some((widgets, apiserver)) = self.kube_rs.clone().zip(self.kube_apiserver.clone())
            && KUBE_RS_SCENARIOS.contains(&scenario)
        {
            let kube_rs = Some(KubeRs { widgets, apiserver });
            contenders.push((KUBE_RS, Kind::Etcd, Setting { kube_rs, ..setting.clone() }));
        }

        if round.is_multiple_of(2) {
            contenders.reverse();
        }
        contenders
    }

    /// The names and versions of the optional programs.
    fn other_versions(&self) -> Result<Vec<String>> {
        let programs =
            [("baseline", &self.baseline), ("kube-apiserver", &self.kube_apiserver), (KUBE_RS, &self.kube_rs)];
        let given = programs.into_iter().filter_map(|(name, program)| Some((name, program.as_ref()?)));
        given.map(|(name, program)| Ok(format!("{name}: {}", version(program)?))).collect()
    }
}

fn main() -> Result<()> {
    let options = mechi_text::arguments::parse::<Options>();
    let setting = Setting {
        programs: options.programs.find()?,
        control: options.control.clone().unwrap_or_else(oracle::mechi_control),
        widgets: std::env::current_exe()?.with_file_name("widgets"),
        kube_rs: None,
        scale: options.scale(),
    };
    let others = options.other_versions()?;
    let is_chosen = |name: &&str| options.only.is_empty() || options.only.iter().any(|only| only == name);

    std::fs::create_dir_all(&options.out)?;
    let mut results = Results::begin(&setting.programs);
    for round in 1..=options.rounds {
        println!("round {round} of {}; load average {:?}", options.rounds, process::load_average());
        for name in SCENARIOS.into_iter().filter(is_chosen) {
            for members in &options.members {
                let members: usize = members.parse().context("a number of members")?;
                for (contender, kind, setting) in options.contenders(&setting, name, round) {
                    let scenario = format!("{name}_{members}");
                    let measure = || scenario::run(&setting, name, kind, members);
                    results.runs.push(Run::measure(round, &scenario, contender, "controllers", measure)?);
                    results.save(&options.out.join("control.json"))?;
                    std::fs::write(options.out.join("CONTROL.md"), page::page(&results, &setting.scale, &others))?;
                }
            }
        }
    }
    println!("\n{}\nwritten to {}", page::page(&results, &setting.scale, &others), options.out.display());
    Ok(())
}
