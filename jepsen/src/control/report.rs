//! The result of a run: the verdict, with a page and a JSON file that explain it.

use super::ControlOptions;
use super::faults::KINDS;
use super::progress::PREEMPTIONS;
use super::record::Looked;
use super::trace::Tally;
use crate::cell::commit;
use crate::limits::{REVISIONS_PER_SECOND_MIN, SECONDS_PER_EFFECT};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

/// The result as JSON, in the run's folder.
pub const RESULT: &str = "result.json";
/// The result as Markdown.
pub const PAGE: &str = "result.md";

/// From this length on, a run needs an effect of each kind of fault.
const EVERY_KIND_FROM: Duration = Duration::from_secs(300);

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
    /// Number of further findings.
    pub more: usize,
    /// Why the run proves too little.
    pub gaps: Vec<String>,
    pub(super) facts: Facts,
}

/// Counts of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// Time with faults.
    pub(super) faulty: Duration,
    pub(super) faults: BTreeMap<&'static str, Tally>,
    pub(super) looked: Looked,
    /// Requests of users: done, refused, of unknown outcome.
    pub(super) requests: [u64; 3],
    /// Namespaces that the tenant has filled.
    pub(super) namespaces: u64,
    /// Lists by the run's watchers.
    pub(super) lists: u64,
    /// Lines of the fake nodes' journal.
    pub(super) journal_lines: u64,
    /// Checks of schedulers' queues.
    pub(super) queue_audits: u64,
    /// The control plane's counters, over all processes.
    pub(super) metrics: BTreeMap<&'static str, u64>,
    /// From healing until the desired state was reached; `None` if it never was.
    pub(super) settled: Option<Duration>,
    /// Percentage of the time that this process waited for a CPU.
    pub(super) late_percent: f64,
}

impl Outcome {
    /// The verdict.
    pub fn verdict(&self) -> Verdict {
        match (self.findings.is_empty() && self.more == 0, self.gaps.is_empty()) {
            (false, _) => Verdict::Wrong,
            (true, false) => Verdict::Unknown,
            (true, true) => Verdict::Valid,
        }
    }

    /// The verdict in a word.
    pub fn word(&self) -> &'static str {
        match self.verdict() {
            Verdict::Valid => "valid",
            Verdict::Wrong => "INVALID",
            Verdict::Unknown => "unknown",
        }
    }

    /// Adds the reasons why the run proves too little.
    pub(super) fn find_gaps(&mut self) {
        let seconds = self.facts.faulty.as_secs();
        let effects: u64 = self.facts.faults.values().map(|tally| tally.effects).sum();
        let at_least = |what: &str, is: u64, wanted: u64, gaps: &mut Vec<String>| {
            if is < wanted {
                gaps.push(format!("{what}: {is} of at least {wanted}"));
            }
        };
        let gaps = &mut self.gaps;
        at_least("faults with an effect", effects, (seconds / SECONDS_PER_EFFECT).max(1), gaps);
        at_least("revisions", self.facts.looked.revisions, seconds * REVISIONS_PER_SECOND_MIN, gaps);
        at_least("changes of objects", self.facts.looked.objects, 1, gaps);
        at_least("successful requests of users", self.facts.requests[0], seconds / 2, gaps);
        at_least("namespaces of the tenant", self.facts.namespaces, 1, gaps);
        at_least("pages and batches of watchers (S9)", self.facts.looked.judged, 1, gaps);
        at_least("lines of the nodes' journal (S10)", self.facts.journal_lines, 1, gaps);
        at_least("checks of schedulers' queues (S11)", self.facts.queue_audits, 1, gaps);
        if self.facts.faulty >= EVERY_KIND_FROM {
            let preemptions = self.facts.metrics.get(PREEMPTIONS).copied().unwrap_or(0);
            at_least("preemption attempts (S13)", preemptions, 1, gaps);
            for kind in KINDS {
                let tally = self.facts.faults.get(kind).copied().unwrap_or_default();
                at_least(&format!("effects of {kind}"), tally.effects, 1, gaps);
            }
        }
    }

    fn to_json(&self, options: &ControlOptions) -> Value {
        let facts = &self.facts;
        let faults = facts
            .faults
            .iter()
            .map(|(kind, tally)| (kind.to_string(), json!({"rounds": tally.rounds, "effects": tally.effects})));
        let faults: serde_json::Map<String, Value> = faults.collect();
        json!({
            "verdict": self.word(),
            "findings": self.findings,
            "moreFindings": self.more,
            "gaps": self.gaps,
            "command": options.command(),
            "commit": commit(),
            "seed": options.seed,
            "server": options.server,
            "loadSeconds": options.load.as_secs_f64(),
            "faultSeconds": facts.faulty.as_secs_f64(),
            "nodes": options.nodes,
            "users": options.users,
            "faults": faults,
            "revisions": facts.looked.revisions,
            "changesOfObjects": facts.looked.objects,
            "leaders": facts.looked.leaders,
            "watched": facts.looked.judged,
            "watchersLists": facts.lists,
            "requests": {"done": facts.requests[0], "refused": facts.requests[1], "unknown": facts.requests[2]},
            "journalLines": facts.journal_lines,
            "queueAudits": facts.queue_audits,
            "metrics": facts.metrics,
            "settledAfterSeconds": facts.settled.map(|settled| settled.as_secs_f64()),
            "latePercent": facts.late_percent,
        })
    }

    fn to_page(&self, options: &ControlOptions) -> Result<String> {
        let facts = &self.facts;
        let mut page = format!("# The control plane under faults: {}\n\n`{}`\n\n", self.word(), options.command());
        for (title, lines) in [("Findings", &self.findings), ("Too little happened", &self.gaps)] {
            if !lines.is_empty() {
                writeln!(page, "## {title}\n")?;
                lines.iter().try_for_each(|line| writeln!(page, "- {line}"))?;
                writeln!(page)?;
            }
        }
        if self.more > 0 {
            writeln!(page, "{} more findings.\n", self.more)?;
        }
        writeln!(page, "| fault | rounds | with an effect |\n| --- | ---: | ---: |")?;
        for kind in KINDS {
            let Tally { rounds, effects } = facts.faults.get(kind).copied().unwrap_or_default();
            writeln!(page, "| {kind} | {rounds} | {effects} |")?;
        }
        let settled = facts.settled.map_or("never".to_owned(), |settled| format!("{:.1} s", settled.as_secs_f64()));
        let leaders: Vec<String> =
            facts.looked.leaders.iter().map(|(component, count)| format!("{component} {count}")).collect();
        let rows = [
            ("server", options.server.clone()),
            ("seconds of load, of faults", format!("{}, {}", options.load.as_secs(), facts.faulty.as_secs())),
            ("revisions, changes of objects", format!("{}, {}", facts.looked.revisions, facts.looked.objects)),
            (
                "requests done, refused, unknown",
                format!("{}, {}, {}", facts.requests[0], facts.requests[1], facts.requests[2]),
            ),
            ("leaders", leaders.join(", ")),
            ("watchers' pages and batches, lists", format!("{}, {}", facts.looked.judged, facts.lists)),
            ("journal lines", facts.journal_lines.to_string()),
            ("checks of queues", facts.queue_audits.to_string()),
            ("converged after healing", settled),
            ("this process waited for a CPU", format!("{:.1} % of the time", facts.late_percent)),
        ];
        writeln!(page, "\n| | |\n| --- | --- |")?;
        for (what, is) in rows {
            writeln!(page, "| {what} | {is} |")?;
        }
        for (name, count) in &facts.metrics {
            writeln!(page, "| `{name}` | {count} |")?;
        }
        Ok(page)
    }

    /// Writes [`RESULT`] and [`PAGE`].
    ///
    /// - Errors: one cannot be written.
    pub(super) fn write(&self, options: &ControlOptions) -> Result<()> {
        let text = serde_json::to_string_pretty(&self.to_json(options))?;
        for (name, text) in [(RESULT, text), (PAGE, self.to_page(options)?)] {
            let path = options.dir.join(name);
            std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    /// A run of ten minutes with enough events.
    fn enough() -> Outcome {
        let looked = Looked { revisions: 100_000, objects: 1, judged: 1, ..Looked::default() };
        let faults = KINDS.map(|kind| (kind, Tally { rounds: 9, effects: 8 })).into();
        let facts = Facts {
            faulty: Duration::from_secs(600),
            faults,
            looked,
            requests: [1_000, 0, 0],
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
            (|facts| facts.looked.revisions = 2_999, "revisions: 2999 of at least 3000"),
            (|facts| facts.looked.judged = 0, "pages and batches of watchers (S9): 0 of at least 1"),
            (|facts| facts.requests = [299, 0, 701], "successful requests of users: 299 of at least 300"),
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
        wrong.more = 1;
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
