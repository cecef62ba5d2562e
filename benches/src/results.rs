//! The results of a comparison, in `results.json`. It is written after every run, so that `--resume` can continue.

use crate::operations::table::is_operation;
use crate::scenario::Sample;
use crate::servers::Programs;
use crate::steal::CpuTicks;
use crate::table::number;
use crate::{machine, process};
use anyhow::{Context, Result, ensure};
use mechi_harness::process::Kind;
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;
use std::time::Instant;

/// The name in the results of a second build of Mechi, with which the first is compared.
pub const BASELINE: &str = "baseline";

/// One scenario with one server in one round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The round, from 1 on.
    pub round: usize,
    /// The scenario's name.
    pub scenario: String,
    /// `etcd`, `mechi` or [`BASELINE`].
    pub server: String,
    /// The machine's load averages before the run.
    pub load_average: [f64; 3],
    /// The steal time during the run, if it was recorded.
    pub steal_percent: Option<f64>,
    /// Its duration, with start and stop of the servers.
    pub seconds: f64,
    /// Its figures.
    pub samples: Vec<Sample>,
}

/// All runs of a comparison, and their circumstances.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Results {
    /// The command line that started it.
    pub command: String,
    /// Its start in UTC.
    pub date: String,
    /// Processor, memory, kernel.
    pub machine: String,
    /// etcd's version.
    pub etcd: String,
    /// Mechi's version.
    pub mechi: String,
    /// The version of the baseline, if there is one.
    pub baseline: Option<String>,
    /// The pods of the scenario `objects`, if it has run.
    pub pods: Option<u64>,
    /// The commit of the working directory; empty outside a repository.
    pub commit: String,
    /// The rate of the open loop, in puts per second.
    pub half_rate: Option<f64>,
    /// The runs in their order of time.
    pub runs: Vec<Run>,
}

/// The order of a round. It alternates, so that a warm machine or dirty pages affect both servers alike.
pub fn order(round: usize) -> [Kind; 2] {
    if round % 2 == 1 { [Kind::Etcd, Kind::Mechi] } else { [Kind::Mechi, Kind::Etcd] }
}

/// A server's name in the results.
pub fn server(kind: Kind) -> &'static str {
    match kind {
        Kind::Etcd => "etcd",
        Kind::Mechi => "mechi",
    }
}

impl Run {
    /// Measures one scenario with one server, and prints its figures. `client` names the processes whose CPU time is shown
    /// beside the servers'.
    pub fn measure(
        round: usize,
        scenario: &str,
        server: &str,
        client: &str,
        measure: impl FnOnce() -> Result<Vec<Sample>>,
    ) -> Result<Self> {
        print!("  {round} {scenario:<14} {server:<8}");

        let load_average = process::load_average();
        let ticks = CpuTicks::now()?;
        let begun = Instant::now();
        let samples = measure().with_context(|| format!("{scenario} with {server}"))?;
        let steal_percent = Some(CpuTicks::now()?.steal_percent_since(ticks));

        for sample in samples.iter().filter(|sample| !is_operation(sample)) {
            print!(" {} {}", sample.metric, number(sample.value));
            if let (Some(servers), Some(clients)) = (sample.server_us, sample.client_us) {
                print!(" ({} µs, {client} {} µs)", number(servers), number(clients));
            }
        }
        println!("; load average {:.1}", load_average[0]);
        let seconds = begun.elapsed().as_secs_f64();
        Ok(Self {
            round,
            scenario: scenario.into(),
            server: server.into(),
            load_average,
            steal_percent,
            seconds,
            samples,
        })
    }
}

impl Results {
    /// A comparison without runs.
    pub fn begin(programs: &Programs) -> Self {
        Self {
            command: std::env::args().collect::<Vec<_>>().join(" "),
            date: machine::date(),
            machine: machine::describe(),
            etcd: programs.etcd_version.clone(),
            mechi: programs.mechi_version.clone(),
            baseline: None,
            pods: None,
            commit: machine::commit(),
            half_rate: None,
            runs: Vec::new(),
        }
    }

    /// Reads the results of an interrupted comparison.
    ///
    /// - Errors: an unreadable file, and results of other programs or of another machine.
    pub fn resume(path: &Path, now: &Results) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let before: Results = serde_json::from_str(&text).with_context(|| format!("parse {}", path.display()))?;
        let same = before.etcd == now.etcd && before.mechi == now.mechi && before.machine == now.machine;
        ensure!(same, "{} was measured with other programs or on another machine", path.display());
        ensure!(before.baseline == now.baseline, "{} was measured with another --baseline", path.display());
        Ok(before)
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> Result<()> {
        let next = path.with_extension("json.next");
        fs::write(&next, serde_json::to_string_pretty(self)? + "\n")?;
        fs::rename(&next, path).with_context(|| format!("write {}", path.display()))
    }

    /// Whether this run has finished.
    pub fn has(&self, round: usize, scenario: &str, server: &str) -> bool {
        self.runs.iter().any(|run| run.round == round && run.scenario == scenario && run.server == server)
    }

    /// The samples of one figure with one server, in the order of the rounds.
    pub fn samples(&self, metric: &str, server: &str) -> Vec<&Sample> {
        let runs = self.runs.iter().filter(|run| run.server == server);
        runs.flat_map(|run| &run.samples).filter(|sample| sample.metric == metric).collect()
    }
}

/// The median; `None` without values.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_unstable_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results() -> Results {
        let sample = |value| Sample { metric: "put_1".into(), value, server_us: Some(9.0), client_us: None };
        let run = |round, server: &str, value| Run {
            round,
            scenario: "put_1".into(),
            server: server.into(),
            load_average: [0.5, 1.0, 1.5],
            steal_percent: Some(0.5),
            seconds: 2.0,
            samples: vec![sample(value)],
        };
        Results {
            command: "compare".into(),
            date: "today".into(),
            machine: "m".into(),
            etcd: "3.5.1".into(),
            mechi: "0.1".into(),
            baseline: None,
            pods: None,
            commit: "c".into(),
            half_rate: None,
            runs: vec![run(1, "etcd", 1.0), run(1, "mechi", 4.0), run(2, "mechi", 5.0)],
        }
    }

    #[test]
    fn an_interrupted_comparison_continues_with_its_results() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("results.json");
        let results = results();
        results.save(&path).expect("written");
        let again = Results::resume(&path, &Results { runs: Vec::new(), ..results.clone() }).expect("read");
        assert_eq!(again, results);
        assert!(again.has(1, "put_1", "etcd") && !again.has(2, "put_1", "etcd"));
        let values: Vec<f64> = again.samples("put_1", "mechi").iter().map(|sample| sample.value).collect();
        assert_eq!(values, [4.0, 5.0]);
        let other = Results { baseline: Some("0.3.0".into()), ..results.clone() };
        Results::resume(&path, &other).expect_err("another baseline");
        let other = Results { etcd: "3.6.0".into(), ..results };
        Results::resume(&path, &other).expect_err("another version of etcd");
    }

    #[test]
    fn the_median_of_an_even_count_is_the_mean_of_the_middle() {
        assert_eq!(median([]), None);
        assert_eq!(median([3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }
}
