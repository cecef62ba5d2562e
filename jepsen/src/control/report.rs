//! The result of a run: the verdict, with a page and a JSON file that explain it.

use super::ControlOptions;
use super::api::RequestCounts;
use super::faults::KINDS;
use super::progress::PREEMPTIONS;
use super::recorder::Coverage;
use super::trace::Tally;
use crate::cell::commit;
use crate::limits::{REVISIONS_PER_SECOND_MIN, SECONDS_PER_EFFECT_MAX};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The result as JSON, in the run's folder.
pub const RESULT: &str = "result.json";
/// The result as Markdown.
pub const PAGE: &str = "result.md";

/// If the faults lasted at least this long, a run is valid only if every kind of fault had an effect.
const LONG_RUN: Duration = Duration::from_secs(300);

/// The verdict on a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Enough happened, without a finding.
    Valid,
    /// There are findings.
    Wrong,
    /// No finding, but too little happened for a verdict.
    Unknown,
}

/// The facts and findings of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Broken rules.
    pub findings: Vec<String>,
    /// The number of findings beyond those that are listed.
    pub omitted_findings: usize,
    /// The reasons why the run is inconclusive, such as too few faults or requests.
    pub gaps: Vec<String>,
    pub(super) facts: Facts,
}

/// What happened in a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) time_with_faults: Duration,
    pub(super) faults: BTreeMap<&'static str, Tally>,
    /// The time from healing until the desired state was reached, if it was.
    pub(super) converged_after: Option<Duration>,
    /// The percentage of the time that this process waited for a CPU.
    pub(super) late_percent: f64,

    pub(super) requests: RequestCounts,
    /// The number of namespaces that the tenant, the user in `tenant.rs`, has filled with objects.
    pub(super) namespaces: u64,

    pub(super) coverage: Coverage,
    /// How many times the run's watchers have listed the store.
    pub(super) lists: u64,
    /// The lines in the journal of the simulated nodes.
    pub(super) journal_lines: u64,
    /// How many times schedulers have checked their queues.
    pub(super) queue_audits: u64,
    /// The control plane's counters, over all processes.
    pub(super) metrics: BTreeMap<&'static str, u64>,
}

impl Facts {
    fn tally(&self, kind: &str) -> Tally {
        self.faults.get(kind).copied().unwrap_or_default()
    }
}

impl Outcome {
    /// The verdict.
    pub fn verdict(&self) -> Verdict {
        if !self.findings.is_empty() || self.omitted_findings > 0 {
            Verdict::Wrong
        } else if !self.gaps.is_empty() {
            Verdict::Unknown
        } else {
            Verdict::Valid
        }
    }

    /// The verdict in one word.
    pub fn verdict_word(&self) -> &'static str {
        match self.verdict() {
            Verdict::Valid => "valid",
            Verdict::Wrong => "INVALID",
            Verdict::Unknown => "unknown",
        }
    }

    /// Adds an entry to `gaps` for each kind of activity that happened too rarely for a verdict.
    pub(super) fn find_gaps(&mut self) {
        let facts = &self.facts;
        let mut require = |what: &str, actual: u64, minimum: u64| {
            if actual < minimum {
                self.gaps.push(format!("{what}: {actual} of at least {minimum}"));
            }
        };

        let seconds = facts.time_with_faults.as_secs();
        let effects = facts.faults.values().map(|tally| tally.effects).sum();
        require("faults with an effect", effects, (seconds / SECONDS_PER_EFFECT_MAX).max(1));
        require("revisions", facts.coverage.revisions, seconds * REVISIONS_PER_SECOND_MIN);
        require("changes of objects", facts.coverage.object_changes, 1);
        require("successful requests of users", facts.requests.done, seconds / 2);
        require("namespaces of the tenant", facts.namespaces, 1);
        require("pages and batches of watchers (S9)", facts.coverage.compared_responses, 1);
        require("lines of the nodes' journal (S10)", facts.journal_lines, 1);
        require("checks of schedulers' queues (S11)", facts.queue_audits, 1);

        if facts.time_with_faults >= LONG_RUN {
            require("preemption attempts (S13)", facts.metrics.get(PREEMPTIONS).copied().unwrap_or(0), 1);
            for kind in KINDS {
                require(&format!("effects of {kind}"), facts.tally(kind).effects, 1);
            }
        }
    }

    /// Writes [`RESULT`] and [`PAGE`].
    pub(super) fn write(&self, options: &ControlOptions) -> Result<()> {
        let json = serde_json::to_string_pretty(&self.to_json(options))?;
        for (name, text) in [(RESULT, json), (PAGE, self.to_markdown(options))] {
            let path = options.dir.join(name);
            std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    fn to_json(&self, options: &ControlOptions) -> Value {
        let facts = &self.facts;
        let RequestCounts { done, refused, unknown } = facts.requests;
        let mut faults = serde_json::Map::new();
        for (kind, Tally { rounds, effects }) in &facts.faults {
            faults.insert(kind.to_string(), json!({"rounds": rounds, "effects": effects}));
        }

        json!({
            "verdict": self.verdict_word(),
            "findings": self.findings,
            "moreFindings": self.omitted_findings,
            "gaps": self.gaps,
            "command": options.command(),
            "commit": commit(),
            "seed": options.seed,
            "server": options.server,
            "loadSeconds": options.load.as_secs_f64(),
            "faultSeconds": facts.time_with_faults.as_secs_f64(),
            "nodes": options.nodes,
            "users": options.users,
            "faults": faults,
            "revisions": facts.coverage.revisions,
            "changesOfObjects": facts.coverage.object_changes,
            "leaders": facts.coverage.leaders,
            "watched": facts.coverage.compared_responses,
            "watchersLists": facts.lists,
            "requests": {"done": done, "refused": refused, "unknown": unknown},
            "journalLines": facts.journal_lines,
            "queueAudits": facts.queue_audits,
            "metrics": facts.metrics,
            "settledAfterSeconds": facts.converged_after.map(|time| time.as_secs_f64()),
            "latePercent": facts.late_percent,
        })
    }

    fn to_markdown(&self, options: &ControlOptions) -> String {
        let mut page =
            format!("# The control plane under faults: {}\n\n`{}`\n\n", self.verdict_word(), options.command());

        page += &list_section("Findings", &self.findings);
        page += &list_section("Too little happened", &self.gaps);
        if self.omitted_findings > 0 {
            page += &format!("{} more findings.\n\n", self.omitted_findings);
        }

        page += &fault_table(&self.facts);
        page += "\n";
        page + &fact_table(&self.facts, options)
    }
}

/// A heading and a list, or nothing if the list is empty.
fn list_section(title: &str, items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }
    let list: String = items.iter().map(|item| format!("- {item}\n")).collect();
    format!("## {title}\n\n{list}\n")
}

fn fault_table(facts: &Facts) -> String {
    let mut table = "| fault | rounds | with an effect |\n| --- | ---: | ---: |\n".to_owned();
    for kind in KINDS {
        let Tally { rounds, effects } = facts.tally(kind);
        table += &format!("| {kind} | {rounds} | {effects} |\n");
    }
    table
}

fn fact_table(facts: &Facts, options: &ControlOptions) -> String {
    let coverage = &facts.coverage;
    let RequestCounts { done, refused, unknown } = facts.requests;
    let leaders: Vec<String> =
        coverage.leaders.iter().map(|(component, count)| format!("{component} {count}")).collect();
    let converged = facts.converged_after.map_or("never".to_owned(), |time| format!("{:.1} s", time.as_secs_f64()));

    let rows = [
        ("server", options.server.clone()),
        ("seconds of load, of faults", format!("{}, {}", options.load.as_secs(), facts.time_with_faults.as_secs())),
        ("revisions, changes of objects", format!("{}, {}", coverage.revisions, coverage.object_changes)),
        ("requests done, refused, unknown", format!("{done}, {refused}, {unknown}")),
        ("leaders", leaders.join(", ")),
        ("watchers' pages and batches, lists", format!("{}, {}", coverage.compared_responses, facts.lists)),
        ("journal lines", facts.journal_lines.to_string()),
        ("checks of queues", facts.queue_audits.to_string()),
        ("converged after healing", converged),
        ("this process waited for a CPU", format!("{:.1} % of the time", facts.late_percent)),
    ];

    let mut table = "| | |\n| --- | --- |\n".to_owned();
    for (name, value) in rows {
        table += &format!("| {name} | {value} |\n");
    }
    for (name, count) in &facts.metrics {
        table += &format!("| `{name}` | {count} |\n");
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    /// A run of ten minutes with enough events.
    fn enough() -> Outcome {
        let coverage = Coverage { revisions: 100_000, object_changes: 1, compared_responses: 1, ..Coverage::default() };
        let faults = KINDS.map(|kind| (kind, Tally { rounds: 9, effects: 8 })).into();
        let facts = Facts {
            time_with_faults: Duration::from_secs(600),
            faults,
            coverage,
            requests: RequestCounts { done: 1_000, refused: 0, unknown: 701 },
            namespaces: 1,
            journal_lines: 1,
            queue_audits: 1,
            metrics: [(PREEMPTIONS, 1)].into(),
            ..Facts::default()
        };
        Outcome { facts, ..Outcome::default() }
    }

    #[test]
    fn a_run_is_valid_only_if_enough_happened() {
        let mut outcome = enough();
        outcome.find_gaps();
        assert_eq!(outcome.verdict(), Verdict::Valid, "{:?}", outcome.gaps);

        type Edit = fn(&mut Facts);
        let breaks: [(Edit, &str); 9] = [
            (|facts| facts.faults.clear(), "faults with an effect: 0 of at least 40"),
            (|facts| _ = facts.faults.remove("compact"), "effects of compact: 0 of at least 1"),
            (|facts| facts.coverage.revisions = 2_999, "revisions: 2999 of at least 3000"),
            (|facts| facts.coverage.compared_responses = 0, "pages and batches of watchers (S9): 0 of at least 1"),
            (|facts| facts.requests.done = 299, "successful requests of users: 299 of at least 300"),
            (|facts| facts.namespaces = 0, "namespaces of the tenant: 0 of at least 1"),
            (|facts| facts.journal_lines = 0, "lines of the nodes' journal (S10): 0 of at least 1"),
            (|facts| facts.queue_audits = 0, "checks of schedulers' queues (S11): 0 of at least 1"),
            (|facts| facts.metrics.clear(), "preemption attempts (S13): 0 of at least 1"),
        ];
        for (change, gap) in breaks {
            let mut outcome = enough();
            change(&mut outcome.facts);
            outcome.find_gaps();
            assert_eq!((outcome.verdict(), outcome.gaps[0].as_str()), (Verdict::Unknown, gap));
        }

        let mut wrong = enough();
        wrong.omitted_findings = 1;
        assert_eq!(wrong.verdict(), Verdict::Wrong);
    }

    #[test]
    fn the_files_have_the_verdict_and_the_command() {
        let home = tempfile::tempdir().expect("a folder");
        let options = ControlOptions {
            server: "mechi".to_owned(),
            load: Duration::from_secs(600),
            nodes: 200,
            users: 4,
            seed: 7,
            dir: home.path().to_owned(),
        };
        let outcome = Outcome { findings: vec!["S1 at revision 3".to_owned()], ..enough() };
        outcome.write(&options).expect("is written");
        let read = |name: &str| std::fs::read_to_string(PathBuf::from(home.path()).join(name)).expect("is there");
        let result: Value = serde_json::from_str(&read(RESULT)).expect("is JSON");
        assert_eq!((&result["verdict"], &result["faults"]["compact"]["effects"]), (&json!("INVALID"), &json!(8)));
        let page = read(PAGE);
        assert!(page.contains("- S1 at revision 3") && page.contains("--seed 7"), "{page}");
    }
}
