//! Compares Mechi with etcd, and optionally with another build of Mechi.
//!
//! Each scenario starts fresh servers of each program in turn; the next round reverses the order. If steal time
//! disturbs one run, all are repeated. After each scenario the program writes `DIR/results.json`, the table
//! `DIR/RESULTS.md` and the chart, so `--resume` can continue an interrupted comparison.

use anyhow::{Result, ensure};
use clap::Parser;
use clap::builder::PossibleValuesParser;
use mechi_benches::arguments::BothPrograms;
use mechi_benches::load::limits::PODS_MAX;
use mechi_benches::operations::Size;
use mechi_benches::results::{BASELINE, Results, Run, median, server};
use mechi_benches::scenario::{LONG, SCENARIOS, Scale, Scenario, Setting};
use mechi_benches::servers::Programs;
use mechi_benches::steal::{STEAL_PERCENT_MAX, repeat_until_undisturbed};
use mechi_benches::{chart, machine, process, table};
use mechi_harness::arguments;
use mechi_harness::process::Kind;
use std::path::{Path, PathBuf};
use std::time::Instant;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Compare Mechi with etcd in several rounds, and write tables and plots after each scenario
#[derive(Debug, Parser)]
#[command(after_help = after_help(), allow_negative_numbers = true)]
struct Options {
    #[command(flatten)]
    programs: BothPrograms,
    /// Another build of Mechi, which runs in the same rounds and gets a table of its own
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Rounds; each runs all scenarios once with each server, in about 12 minutes on two cores
    #[arg(long, value_name = "N", default_value = "5", value_parser = arguments::rounds())]
    rounds: usize,
    /// Run only these scenarios, listed below [default: all but the long ones]
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(names()),
        hide_possible_values = true
    )]
    only: Vec<String>,
    /// Pods of the scenario objects, at most 200000
    #[arg(long, value_name = "N", default_value_t = Scale::FULL.pods)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=PODS_MAX))]
    pods: u64,
    /// Keys and bytes of a value in the scenario operations, as described below
    #[arg(long, value_name = "SIZE,...", value_delimiter = ',')]
    #[arg(default_values_t = Scale::FULL.sizes.to_vec(), hide_default_value = true)]
    sizes: Vec<Size>,
    /// Chooses the keys and values of the scenario operations; each round has others
    #[arg(long, value_name = "N", default_value = "0")]
    seed: u32,
    /// Write results.json, RESULTS.md and the plots into this folder
    #[arg(long, value_name = "DIR", default_value = "target/compare")]
    out: PathBuf,
    /// Continue the comparison in --out, with the same programs on the same machine
    #[arg(long)]
    resume: bool,
    /// Leave out the runs of etcd, and half_load; --resume without this flag adds them later
    #[arg(long)]
    without_etcd: bool,
    /// Keep the runs that steal time has disturbed, instead of repeating them
    #[arg(long)]
    keep_disturbed: bool,
}

/// Scenario names in one line of the help.
const NAMES_PER_LINE: usize = 7;

fn after_help() -> String {
    let names: Vec<_> = names().collect();
    let lines: Vec<_> = names.chunks(NAMES_PER_LINE).map(|line| format!("  {}", line.join(" "))).collect();
    let (names, long) = (lines.join("\n"), LONG.join(" "));
    let sizes = Scale::FULL.sizes.iter().map(Size::to_string).collect::<Vec<_>>().join(",");
    format!(
        "Scenarios (benches/README.md says what each does):\n{names}\nThe long ones:\n  {long}\n\nA size is \
         KEYSxBYTES, with a multiple of 100 keys and a mean of at most 8000 bytes. The default is\n  {sizes}\n\n\
         Example:\n  target/dist/compare --rounds 1 --only put_1,get_1 --out target/quick"
    )
}

fn names() -> impl Iterator<Item = &'static str> {
    SCENARIOS.iter().map(|scenario| scenario.name)
}

/// One of the compared servers.
struct Contender {
    /// Its name in the results.
    name: &'static str,
    kind: Kind,
    programs: Programs,
}

/// The servers in the order of the odd rounds.
fn contenders(options: &Options, programs: &Programs, baseline: Option<Programs>) -> Vec<Contender> {
    let of_kind = |kind| Contender { name: server(kind), kind, programs: programs.clone() };

    let mut contenders = Vec::new();
    if !options.without_etcd {
        contenders.push(of_kind(Kind::Etcd));
    }
    contenders.push(of_kind(Kind::Mechi));
    if let Some(programs) = baseline {
        contenders.push(Contender { name: BASELINE, kind: Kind::Mechi, programs });
    }
    contenders
}

/// The scenarios to run. `half_load` takes its rate from etcd's `put_3`, of this run or of the resumed `results`.
fn scenarios(options: &Options, results: &Results) -> Result<Vec<&'static Scenario>> {
    let mut scenarios: Vec<_> = SCENARIOS.iter().filter(|scenario| is_selected(&options.only, scenario.name)).collect();

    let measures_rate = !options.without_etcd && is_selected(&options.only, "put_3");
    let has_rate = measures_rate || results.half_rate.is_some();
    if !has_rate && is_selected(&options.only, "half_load") {
        ensure!(options.only.is_empty(), "half_load takes its rate from etcd's put_3: run that, too");
        println!("half_load is left out, since it takes its rate from etcd");
        scenarios.retain(|scenario| scenario.name != "half_load");
    }
    Ok(scenarios)
}

fn main() -> Result<()> {
    let options = mechi_text::arguments::parse::<Options>();
    if is_selected(&options.only, "objects") {
        let file_system = machine::file_system();
        let is_in_memory = ["tmpfs", "ramfs"].contains(&file_system.as_str());
        ensure!(!is_in_memory, "objects needs a cold page cache, but TMPDIR is on {file_system}: set it to a disk");
    }

    let programs = options.programs.find()?;
    if is_selected(&options.only, "operations") && !options.without_etcd {
        let etcdutl = programs.etcdutl();
        ensure!(
            etcdutl.exists(),
            "operations needs {}: give --etcd a program with etcdutl beside it",
            etcdutl.display()
        );
    }
    let baseline = options.baseline.clone().map(|path| Programs::find(programs.etcd.clone(), path)).transpose()?;

    std::fs::create_dir_all(&options.out)?;
    let path = options.out.join("results.json");
    let mut fresh = Results::begin(&programs);
    fresh.baseline = baseline.as_ref().map(|programs| programs.mechi_version.clone());
    let mut results = if options.resume { Results::resume(&path, &fresh)? } else { fresh };
    if is_selected(&options.only, "objects") {
        let pods = *results.pods.get_or_insert(options.pods);
        ensure!(pods == options.pods, "{} was measured with --pods {pods}", path.display());
    }

    let scenarios = scenarios(&options, &results)?;
    let mut contenders = contenders(&options, &programs, baseline);
    let begun = Instant::now();
    let mut runs_left = options.rounds * scenarios.len() * contenders.len();
    let mut runs_done = 0;

    for round in 1..=options.rounds {
        println!("round {round} of {}; load average {:?}", options.rounds, process::load_average());
        for scenario in &scenarios {
            runs_left -= contenders.len();
            let due: Vec<&Contender> =
                contenders.iter().filter(|contender| !results.has(round, scenario.name, contender.name)).collect();
            if due.is_empty() {
                continue;
            }

            results.runs.extend(measure(&options, round, scenario, &due, results.half_rate)?);
            learn_half_rate(&mut results, round);
            write(&results, &options.out, &path)?;

            runs_done += due.len();
            let minutes = begun.elapsed().as_secs_f64() / 60.0 / runs_done as f64 * runs_left as f64;
            println!("    {runs_left} runs left, about {minutes:.0} minutes");
        }
        contenders.reverse();
    }

    println!("\n{}", table::page(&results));
    println!("written to {}", options.out.display());
    Ok(())
}

/// Runs a scenario with each server, until one attempt is undisturbed for all of them.
fn measure(
    options: &Options,
    round: usize,
    scenario: &Scenario,
    contenders: &[&Contender],
    half_rate: Option<f64>,
) -> Result<Vec<Run>> {
    let seed = u64::from(options.seed) << 32 | round as u64;
    let scale = Scale { pods: options.pods, seed, sizes: options.sizes.clone().leak(), ..Scale::FULL };
    let run = |contender: &&Contender| {
        let setting = Setting { programs: contender.programs.clone(), scale, half_rate };
        Run::measure(round, scenario.name, contender.name, "load", || (scenario.run)(&setting, contender.kind))
    };

    let steal_percent_max = if options.keep_disturbed { f64::INFINITY } else { STEAL_PERCENT_MAX };
    let highest_steal = |runs: &Vec<Run>| runs.iter().filter_map(|run| run.steal_percent).fold(0.0, f64::max);
    repeat_until_undisturbed(steal_percent_max, || contenders.iter().map(run).collect(), highest_steal)
}

/// Sets the rate of the open loop after etcd's puts of the first round. All rounds use it.
fn learn_half_rate(results: &mut Results, round: usize) {
    if results.half_rate.is_none() && round == 1 {
        results.half_rate = median(results.samples("put_3", "etcd").iter().map(|sample| sample.value / 2.0));
    }
}

fn write(results: &Results, out: &Path, path: &Path) -> Result<()> {
    results.save(path)?;
    std::fs::write(out.join("RESULTS.md"), table::page(results) + "\n![Times better than etcd](ratios.svg)\n")?;
    std::fs::write(out.join("ratios.svg"), chart::ratios(results))?;
    Ok(())
}

fn is_selected(only: &[String], name: &str) -> bool {
    only.is_empty() && !LONG.contains(&name) || only.iter().any(|only| only == name)
}
