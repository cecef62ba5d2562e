//! What a run of the example must have done for a verdict, and what it prints and adds to the result's files.

use super::Run;
use super::audit::Coverage;
use crate::limits::{JOBS_PER_SECOND_MIN, SECONDS_PER_RARE_EVENT_MAX};
use crate::plane::outcome::{Details, Outcome};
use serde_json::{Map, json};

/// The events that a run counts, with their numbers.
fn events(coverage: &Coverage) -> [(&'static str, u64); 7] {
    [
        ("jobs created", coverage.created_jobs),
        ("jobs finished", coverage.finished_jobs),
        ("placements that filled a worker", coverage.filling_placements),
        ("jobs taken off a removed worker", coverage.displaced_jobs),
        ("batches grown", coverage.grown_batches),
        ("batches removed", coverage.removed_batches),
        ("leaders", coverage.leaders),
    ]
}

/// Adds a gap for each kind of event that happened too rarely for a verdict.
///
/// The few faults of a short run may stop all work until they are healed. A long run must make progress among them.
pub(super) fn find_gaps(total: &Coverage, under_faults: &Coverage, outcome: &mut Outcome) {
    let seconds = outcome.facts.time_with_faults.as_secs();
    let jobs_min = (seconds * JOBS_PER_SECOND_MIN).max(1);
    outcome.require("jobs finished", total.finished_jobs, jobs_min);
    outcome.require("placements that filled a worker", total.filling_placements, 1);

    if outcome.facts.is_long() {
        outcome.require("jobs finished under faults", under_faults.finished_jobs, jobs_min);
        for (name, count) in events(under_faults) {
            outcome.require(&format!("{name} under faults"), count, seconds / SECONDS_PER_RARE_EVENT_MAX);
        }
    }
}

pub(super) fn details(total: &Coverage, under_faults: &Coverage, command: String) -> Details {
    let mut counts = Map::new();
    let mut rows = Vec::new();
    for ((name, total), (_, under_faults)) in events(total).into_iter().zip(events(under_faults)) {
        counts.insert(name.to_owned(), json!({"total": total, "underFaults": under_faults}));
        rows.push((name.to_owned(), format!("{total}, of these {under_faults} under faults")));
    }
    Details { title: "The example `jobs`", command, fields: json!({"events": counts}), rows }
}

/// The current state of the run in one line.
pub(super) fn line(run: &Run) -> String {
    let Coverage { revisions, created_jobs, finished_jobs, leaders, .. } = run.recorder.audit().coverage;
    let faults: u64 = run.trace.faults().values().map(|tally| tally.rounds).sum();
    format!(
        "{seconds:5.0} s  revisions {revisions}  jobs {created_jobs} created, {finished_jobs} finished  \
         faults {faults}  leaders {leaders}  findings {findings}",
        seconds = run.trace.seconds(),
        findings = run.trace.findings().len() + run.trace.omitted_findings(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plane::outcome::tests::enough;

    const BUSY: Coverage = Coverage {
        revisions: 100_000,
        leaders: 10,
        grown_batches: 10,
        removed_batches: 10,
        created_jobs: 600,
        finished_jobs: 600,
        filling_placements: 10,
        displaced_jobs: 10,
    };

    fn gaps(total: Coverage, under_faults: Coverage) -> Vec<String> {
        let mut outcome = enough();
        find_gaps(&total, &under_faults, &mut outcome);
        outcome.gaps
    }

    #[test]
    fn a_run_without_progress_under_faults_has_no_verdict() {
        assert_eq!(gaps(BUSY, BUSY), [""; 0]);

        let slow = Coverage { finished_jobs: 599, ..BUSY };
        assert_eq!(gaps(slow, BUSY), ["jobs finished: 599 of at least 600"]);
        assert_eq!(gaps(BUSY, slow), ["jobs finished under faults: 599 of at least 600"]);
        assert_eq!(gaps(BUSY, Coverage { leaders: 9, ..BUSY }), ["leaders under faults: 9 of at least 10"]);

        let roomy = Coverage { filling_placements: 0, ..BUSY };
        assert_eq!(gaps(roomy, BUSY), ["placements that filled a worker: 0 of at least 1"]);
    }
}
