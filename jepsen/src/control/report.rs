//! What a run of Kubernetes' control plane must have done for a verdict, and what it adds to the result's files.

use super::ControlOptions;
use super::progress::PREEMPTIONS;
use super::recorder::Coverage;
use crate::plane::outcome::{Details, Outcome};
use serde_json::json;
use std::collections::BTreeMap;

/// What happened in a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Activity {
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

impl Activity {
    /// Adds a gap for each kind of activity that happened too rarely for a verdict.
    pub(super) fn find_gaps(&self, outcome: &mut Outcome) {
        outcome.require("changes of objects", self.coverage.object_changes, 1);
        outcome.require("namespaces of the tenant", self.namespaces, 1);
        outcome.require("pages and batches of watchers (S9)", self.coverage.compared_responses, 1);
        outcome.require("lines of the nodes' journal (S10)", self.journal_lines, 1);
        outcome.require("checks of schedulers' queues (S11)", self.queue_audits, 1);

        if outcome.facts.is_long() {
            outcome.require("preemption attempts (S13)", self.metrics.get(PREEMPTIONS).copied().unwrap_or(0), 1);
        }
    }

    pub(super) fn details(&self, options: &ControlOptions) -> Details {
        let coverage = &self.coverage;
        let fields = json!({
            "nodes": options.nodes,
            "users": options.users,
            "changesOfObjects": coverage.object_changes,
            "leaders": coverage.leaders,
            "watched": coverage.compared_responses,
            "watchersLists": self.lists,
            "journalLines": self.journal_lines,
            "queueAudits": self.queue_audits,
            "metrics": self.metrics,
        });

        let leaders: Vec<String> =
            coverage.leaders.iter().map(|(component, count)| format!("{component} {count}")).collect();
        let rows = [
            ("changes of objects", coverage.object_changes.to_string()),
            ("leaders", leaders.join(", ")),
            ("watchers' pages and batches, lists", format!("{}, {}", coverage.compared_responses, self.lists)),
            ("journal lines", self.journal_lines.to_string()),
            ("checks of queues", self.queue_audits.to_string()),
        ];
        let metrics = self.metrics.iter().map(|(name, count)| (format!("`{name}`"), count.to_string()));
        let rows = rows.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(metrics).collect();

        Details { title: "The control plane", command: options.command(), fields, rows }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plane::outcome::tests::enough;
    use crate::plane::{PAGE, PlaneOptions, RESULT, Verdict};
    use serde_json::Value;
    use std::time::Duration;

    fn busy() -> Activity {
        Activity {
            coverage: Coverage { object_changes: 1, compared_responses: 1, ..Coverage::default() },
            namespaces: 1,
            journal_lines: 1,
            queue_audits: 1,
            metrics: [(PREEMPTIONS, 1)].into(),
            ..Activity::default()
        }
    }

    #[test]
    fn a_run_is_valid_only_if_enough_happened() {
        let mut outcome = enough();
        busy().find_gaps(&mut outcome);
        assert_eq!(outcome.verdict(), Verdict::Valid, "{:?}", outcome.gaps);

        type Edit = fn(&mut Activity);
        let breaks: [(Edit, &str); 5] = [
            (|facts| facts.coverage.compared_responses = 0, "pages and batches of watchers (S9): 0 of at least 1"),
            (|facts| facts.namespaces = 0, "namespaces of the tenant: 0 of at least 1"),
            (|facts| facts.journal_lines = 0, "lines of the nodes' journal (S10): 0 of at least 1"),
            (|facts| facts.queue_audits = 0, "checks of schedulers' queues (S11): 0 of at least 1"),
            (|facts| facts.metrics.clear(), "preemption attempts (S13): 0 of at least 1"),
        ];
        for (change, gap) in breaks {
            let (mut outcome, mut activity) = (enough(), busy());
            change(&mut activity);
            activity.find_gaps(&mut outcome);
            assert_eq!((outcome.verdict(), outcome.gaps[0].as_str()), (Verdict::Unknown, gap));
        }
    }

    #[test]
    fn the_files_have_the_verdict_and_the_command() {
        let home = tempfile::tempdir().expect("a folder");
        let plane = PlaneOptions {
            server: "mechi".to_owned(),
            load: Duration::from_secs(600),
            seed: 7,
            dir: home.path().to_owned(),
        };
        let options = ControlOptions { plane, nodes: 200, users: 4 };
        let outcome = Outcome { findings: vec!["S1 at revision 3".to_owned()], ..enough() };
        outcome.write(&options.plane, &busy().details(&options)).expect("is written");
        let read = |name: &str| std::fs::read_to_string(home.path().join(name)).expect("is there");
        let result: Value = serde_json::from_str(&read(RESULT)).expect("is JSON");
        assert_eq!((&result["verdict"], &result["faults"]["compact"]["effects"]), (&json!("INVALID"), &json!(8)));
        assert_eq!(result["nodes"], 200);
        let page = read(PAGE);
        assert!(page.contains("- S1 at revision 3") && page.contains("--seed 7"), "{page}");
    }
}
