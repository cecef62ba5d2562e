//! The result of a run: the verdict, with a page and a JSON file that explain it.

use super::PlaneOptions;
use super::faults::KINDS;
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
    pub(crate) facts: Facts,
}

/// What happened in a run of any control plane.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    pub(crate) time_with_faults: Duration,
    pub(crate) faults: BTreeMap<&'static str, Tally>,
    /// The time from healing until the desired state was reached, if it was.
    pub(crate) converged_after: Option<Duration>,
    /// The percentage of the time that this process waited for a CPU.
    pub(crate) late_percent: f64,
    pub(crate) requests: RequestCounts,
    /// The number of revisions that were audited.
    pub(crate) revisions: u64,
}

/// The number of requests with each outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestCounts {
    pub(crate) done: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
}

/// What one kind of run adds to its files.
pub(crate) struct Details {
    pub(crate) title: &'static str,
    /// The command that repeats the run.
    pub(crate) command: String,
    /// Further fields of [`RESULT`], as an object.
    pub(crate) fields: Value,
    /// Further rows of [`PAGE`].
    pub(crate) rows: Vec<(String, String)>,
}

impl Facts {
    /// Whether the faults lasted long enough for rare events to be required.
    pub(crate) fn is_long(&self) -> bool {
        self.time_with_faults >= LONG_RUN
    }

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

    /// Adds an entry to `gaps` if something happened too rarely for a verdict.
    pub(crate) fn require(&mut self, what: &str, actual: u64, minimum: u64) {
        if actual < minimum {
            self.gaps.push(format!("{what}: {actual} of at least {minimum}"));
        }
    }

    /// Requires the faults, revisions and requests that every run needs.
    pub(super) fn find_gaps(&mut self) {
        let seconds = self.facts.time_with_faults.as_secs();
        let effects = self.facts.faults.values().map(|tally| tally.effects).sum();
        self.require("faults with an effect", effects, (seconds / SECONDS_PER_EFFECT_MAX).max(1));
        self.require("revisions", self.facts.revisions, seconds * REVISIONS_PER_SECOND_MIN);
        self.require("successful requests of users", self.facts.requests.done, seconds / 2);

        if self.facts.is_long() {
            for kind in KINDS {
                self.require(&format!("effects of {kind}"), self.facts.tally(kind).effects, 1);
            }
        }
    }

    /// Writes [`RESULT`] and [`PAGE`].
    pub(crate) fn write(&self, options: &PlaneOptions, details: &Details) -> Result<()> {
        let json = serde_json::to_string_pretty(&self.to_json(options, details))?;
        for (name, text) in [(RESULT, json), (PAGE, self.to_markdown(options, details))] {
            let path = options.dir.join(name);
            std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    fn to_json(&self, options: &PlaneOptions, details: &Details) -> Value {
        let facts = &self.facts;
        let RequestCounts { done, refused, unknown } = facts.requests;
        let mut faults = serde_json::Map::new();
        for (kind, Tally { rounds, effects }) in &facts.faults {
            faults.insert(kind.to_string(), json!({"rounds": rounds, "effects": effects}));
        }

        let mut result = json!({
            "verdict": self.verdict_word(),
            "findings": self.findings,
            "moreFindings": self.omitted_findings,
            "gaps": self.gaps,
            "command": details.command,
            "commit": commit(),
            "seed": options.seed,
            "server": options.server,
            "loadSeconds": options.load.as_secs_f64(),
            "faultSeconds": facts.time_with_faults.as_secs_f64(),
            "faults": faults,
            "revisions": facts.revisions,
            "requests": {"done": done, "refused": refused, "unknown": unknown},
            "settledAfterSeconds": facts.converged_after.map(|time| time.as_secs_f64()),
            "latePercent": facts.late_percent,
        });
        for (name, value) in details.fields.as_object().expect("the fields are an object") {
            result[name] = value.clone();
        }
        result
    }

    fn to_markdown(&self, options: &PlaneOptions, details: &Details) -> String {
        let mut page =
            format!("# {} under faults: {}\n\n`{}`\n\n", details.title, self.verdict_word(), details.command);

        page += &list_section("Findings", &self.findings);
        page += &list_section("Too little happened", &self.gaps);
        if self.omitted_findings > 0 {
            page += &format!("{} more findings.\n\n", self.omitted_findings);
        }

        page += &fault_table(&self.facts);
        page += "\n";
        page + &fact_table(&self.facts, options, details)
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

fn fact_table(facts: &Facts, options: &PlaneOptions, details: &Details) -> String {
    let RequestCounts { done, refused, unknown } = facts.requests;
    let converged = facts.converged_after.map_or("never".to_owned(), |time| format!("{:.1} s", time.as_secs_f64()));

    let rows = [
        ("server", options.server.clone()),
        ("seconds of load, of faults", format!("{}, {}", options.load.as_secs(), facts.time_with_faults.as_secs())),
        ("revisions", facts.revisions.to_string()),
        ("requests done, refused, unknown", format!("{done}, {refused}, {unknown}")),
        ("converged after healing", converged),
        ("this process waited for a CPU", format!("{:.1} % of the time", facts.late_percent)),
    ];

    let mut table = "| | |\n| --- | --- |\n".to_owned();
    for (name, value) in rows {
        table += &format!("| {name} | {value} |\n");
    }
    for (name, value) in &details.rows {
        table += &format!("| {name} | {value} |\n");
    }
    table
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A run of ten minutes with enough events.
    pub(crate) fn enough() -> Outcome {
        let facts = Facts {
            time_with_faults: Duration::from_secs(600),
            faults: KINDS.map(|kind| (kind, Tally { rounds: 9, effects: 8 })).into(),
            requests: RequestCounts { done: 1_000, refused: 0, unknown: 701 },
            revisions: 100_000,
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
        let breaks: [(Edit, &str); 4] = [
            (|facts| facts.faults.clear(), "faults with an effect: 0 of at least 40"),
            (|facts| _ = facts.faults.remove("compact"), "effects of compact: 0 of at least 1"),
            (|facts| facts.revisions = 2_999, "revisions: 2999 of at least 3000"),
            (|facts| facts.requests.done = 299, "successful requests of users: 299 of at least 300"),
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
}
