//! What must hold after a procedure that was done as the manual says: no error, no alert, and all members serve.

use super::operator::Operator;
use super::site::MUST_MAX;
use anyhow::{Context, Result, ensure};
use mechi_harness::process::http_get;
use mechi_harness::{command, oracle, wait};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring/alerts.yml");

/// The alert rules see the last sample for so many minutes, which is more than any of them waits.
const HELD_MINUTES: u32 = 35;

/// The alerts that begin with this judge the speed of the machine that runs the test.
const ABOUT_THE_MACHINE: &str = "MechiSlow";

/// The values of one member's series.
type Sample = BTreeMap<String, f64>;

/// The process and the metrics of each member, by its machine.
type Samples = BTreeMap<usize, (Option<u32>, Sample)>;

/// The state of the site before a procedure.
pub(super) struct Before {
    /// The length of each machine's logs.
    logged: Vec<usize>,
    samples: Samples,
}

impl Operator {
    pub(super) fn before(&self) -> Result<Before> {
        let logged = (0..self.site.machines.len()).map(|n| Ok(self.logs(n)?.len())).collect::<Result<_>>()?;
        Ok(Before { logged, samples: self.scrape_all()? })
    }

    /// Checks the site after a procedure whose pages have `announced` these log lines and alerts.
    pub(super) fn audit(&mut self, before: &Before, announced: &[&str]) -> Result<()> {
        let via = self.judge.check_quorum(&self.site)?[0];
        self.members = self.site.members(via)?;
        let (members, load) = (self.machines(), self.judge.load.clone().context("no clients run")?);
        let writes = load.writes();
        // A member responds to a write only after it has applied all earlier ones.
        let serve = || match self.judge.check(&self.site) {
            Ok(serving) if serving != members || !load.has_watched_since(writes) => Err(serving),
            judged => Ok(judged),
        };
        let served = wait::blocking_within(MUST_MAX, serve);
        served
            .with_context(|| format!("O9: not all of {members:?} accept writes, or the watcher gets no events"))??;
        for (n, logged) in before.logged.iter().enumerate() {
            // etcd names the Go file in each line.
            let is_error = |line: &&str| line.contains(r#""level":"error""#) && !line.contains(".go:");
            let logs = self.logs(n)?;
            let mut errors = logs.get(*logged..).unwrap_or_default().lines().filter(is_error);
            let error = errors.find(|line| !announced.iter().any(|text| line.contains(text)));
            ensure!(error.is_none(), "O10: machine {n} has logged {}", error.unwrap_or_default());
        }
        let is_quiet = || self.check_alerts(before, announced);
        // A backup takes seconds to be proven.
        wait::blocking_within(MUST_MAX, is_quiet).or_else(|_| is_quiet())
    }

    /// Fails if an alert fires that was not announced, and did not fire before the procedure.
    fn check_alerts(&self, before: &Before, announced: &[&str]) -> Result<()> {
        let mut alerts = self.firing(&before.samples, &self.scrape_all()?)?;
        alerts.retain(|alert| !announced.contains(&alert.as_str()));
        if alerts.is_empty() {
            return Ok(());
        }

        // Earlier slips and faults may have set them off.
        let old_alerts = self.firing(&before.samples, &before.samples)?;
        alerts.retain(|alert| !old_alerts.contains(alert));
        ensure!(alerts.is_empty(), "O11: these alerts fire: {alerts:?}");
        Ok(())
    }

    /// All that machine `n` has logged.
    pub(super) fn logs(&self, n: usize) -> Result<String> {
        let mut logs = Vec::new();
        self.site.machines[n].server.write_logs(&mut logs)?;
        Ok(String::from_utf8_lossy(&logs).into_owned())
    }

    pub(super) fn metric(&self, n: usize, name: &str) -> Result<f64> {
        self.scrape(n)?.get(name).copied().with_context(|| format!("no metric {name}"))
    }

    /// Machine `n`'s metrics, with each timestamp relative to now.
    fn scrape(&self, n: usize) -> Result<Sample> {
        let (_, text) = http_get(&self.site.machines[n].server.endpoint(), "/metrics")?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
        let lines = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
        let parse = |(series, value): (&str, &str)| {
            Ok((series.to_owned(), value.parse::<f64>()? - if is_timestamp(series) { now } else { 0.0 }))
        };
        // Prometheus adds `up` for a member that has answered.
        lines.chain([("up", "1")]).map(parse).collect()
    }

    fn scrape_all(&self) -> Result<Samples> {
        let mut samples = Samples::new();
        for n in self.machines() {
            samples.insert(n, (self.site.machines[n].server.pid(), self.scrape(n)?));
        }
        Ok(samples)
    }

    /// The shipped alerts that fire if the members go from `earlier` to `later`, and stay so. `promtool` evaluates
    /// them.
    fn firing(&self, earlier: &Samples, later: &Samples) -> Result<BTreeSet<String>> {
        let input = input_series(earlier, later)?;

        // The test expects no series, so that its failure lists them.
        let expr = format!(r#"count by (alertname) (count_over_time(ALERTS{{alertstate="firing"}}[{HELD_MINUTES}m]))"#);
        let query = json!({ "expr": expr, "eval_time": format!("{HELD_MINUTES}m"), "exp_samples": [] });
        let test = json!({ "interval": "1m", "input_series": input, "promql_expr_test": [query] });
        let file = self.site.path("alerts.json");
        std::fs::write(&file, json!({ "rule_files": [RULES], "tests": [test] }).to_string())?;
        let ran = command::run(oracle::dir().join("promtool/promtool"), ["test", "rules", &file.to_string_lossy()]);
        let names: Vec<_> =
            ran.said.split(r#"alertname=""#).skip(1).filter_map(|rest| rest.split('"').next()).collect();
        ensure!(ran.is_done || !names.is_empty(), "no verdict: promtool says {}", ran.said);
        Ok(names.into_iter().filter(|name| !name.starts_with(ABOUT_THE_MACHINE)).map(str::to_owned).collect())
    }
}

/// The series that the rules read, in the notation of `promtool`'s tests.
fn input_series(earlier: &Samples, later: &Samples) -> Result<Vec<Value>> {
    let rules = std::fs::read_to_string(RULES)?;

    let mut input = Vec::new();
    for (n, (pid, sample)) in later {
        let same_process = earlier.get(n).filter(|(earlier_pid, _)| earlier_pid == pid);
        for (series, value) in sample {
            let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
            // Most series count pairs of a method and a code that have not occurred. They add nothing to a rule's
            // sums, but would take most of promtool's time.
            let has_not_occurred = name == "grpc_server_handled_total" && *value == 0.0;
            if has_not_occurred || !rules.contains(name) {
                continue;
            }

            let first = same_process.and_then(|(_, sample)| sample.get(series)).filter(|_| name.ends_with("_total"));
            let values = match first {
                Some(first) => format!("{first} {value}+0x{HELD_MINUTES}"),
                // A timestamp keeps its age.
                None => format!("{value}+{}x{HELD_MINUTES}", if is_timestamp(name) { 60 } else { 0 }),
            };
            let series = format!(r#"{name}{{job="mechi",instance="{n}",{labels}}}"#);
            input.push(json!({ "series": series, "values": values }));
        }
    }
    Ok(input)
}

fn is_timestamp(series: &str) -> bool {
    series.contains("_timestamp_seconds") || series == "process_start_time_seconds"
}
