//! The score of a systematic search, and its last lines with the verdict.

use super::coverage::{Coverage, Stage};
use crate::explore::calibrate::report_variations;
use crate::explore::flags::Test;
use crate::explore::pool::Pool;
use crate::explore::report::junit::{self, Case, Outcome};
use crate::explore::report::{self, evidence};
use crate::explore::run::{Run, Verdict};
use crate::explore::text::announce;
use anyhow::Result;
use mechi_apiserver::faults::{Fault, StepClass};
use mechi_apiserver::shown_duration;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

#[derive(Default)]
pub(super) struct Score {
    pub(super) cases: Vec<Case>,
    pub(super) coverage: Coverage,

    pub(super) untried_singles: BTreeSet<Fault>,
    pub(super) tried_singles: usize,
    pub(super) known_pairs: usize,
    pub(super) tried_pairs: usize,
    /// The number of tried plans with a fault that was not injected, because its step never occurred or was an envtest
    /// suite's own write.
    pub(super) missed: usize,
    /// The single faults among them.
    pub(super) missed_singles: usize,

    pub(super) bugs: usize,
    /// The number of findings that fail the search, including the bugs.
    pub(super) findings: usize,
    pub(super) suspicions: usize,
}

/// How a search has ended, and where its files go.
pub(super) struct Ending<'a> {
    /// Why plans were left untried.
    pub(super) reason: &'a str,
    pub(super) duration: Duration,
    pub(super) folder: &'a Path,
    pub(super) junit: &'a Path,
}

impl Score {
    pub(super) fn count_run(&mut self, plan: &[Fault], run: &Run) {
        if let [single] = plan {
            self.untried_singles.remove(single);
            self.tried_singles += 1;
            self.missed_singles += usize::from(!run.has_injected(single));
        } else {
            self.tried_pairs += 1;
        }

        for fault in plan {
            self.coverage.advance(fault, if run.has_injected(fault) { Stage::Injected } else { Stage::Missed });
        }
        self.missed += usize::from(!plan.iter().all(|fault| run.has_injected(fault)));
    }

    /// Writes the JUnit report, prints the summary, and returns the verdict.
    pub(super) fn conclude(mut self, pool: &Pool<'_>, ending: &Ending<'_>) -> Result<Verdict> {
        let overall = self.overall_outcome(pool, ending)?;
        self.cases.insert(0, Case::without_faults(overall));
        for fault in &self.untried_singles {
            let outcome = Outcome::Skipped { reason: format!("not tried: {}", ending.reason) };
            self.cases.push(Case {
                name: report::case_name(std::slice::from_ref(fault)),
                duration: Duration::ZERO,
                outcome,
            });
        }
        junit::write(ending.junit, &self.cases)?;

        self.print_effort(pool.test, ending);
        announce(&self.coverage.describe(ending.reason, why_missed(pool.test)));
        let others = self.findings - self.bugs + self.suspicions;
        announce(&format!("bugs: {}; other findings: {others}; report: {}", self.bugs, ending.junit.display()));
        if self.bugs > 0 && !pool.test.envtest && pool.test.exec.is_none() {
            announce("to repeat a finding on real Kubernetes, add --confirm-on KUBECONFIG to its replay");
        }

        let verdict = self.cases.iter().map(Case::verdict).max().unwrap_or(Verdict::Failed);
        announce(&format!("verdict: {}", self.describe(verdict)));
        Ok(verdict)
    }

    fn describe(&self, verdict: Verdict) -> &'static str {
        let has_mostly_missed =
            2 * self.missed > self.tried_singles + self.tried_pairs || 2 * self.missed_singles > self.tried_singles;
        match verdict {
            Verdict::Passed if has_mostly_missed => "passed, but most faults or pairs were not injected",
            Verdict::Passed if !self.untried_singles.is_empty() => "passed, but not all faults were tried",
            Verdict::Passed => "passed",
            Verdict::Suspicious => "suspicious",
            Verdict::Failed => "failed",
        }
    }

    /// Judges what belongs to no single fault: the runs without faults, and whether the search has tested anything.
    fn overall_outcome(&mut self, pool: &Pool<'_>, ending: &Ending<'_>) -> Result<Outcome> {
        let unsteadiness = report_variations(pool);
        self.suspicions += usize::from(unsteadiness.is_some());

        if let Some(flake) = &pool.learned.borrow().flake {
            let log = ending.folder.join("flaky.log");
            report::write_log(&log, flake, &[])?;

            let headline = format!("the test is flaky: it fails in {} without faults", pool.clean());
            announce(&format!("{headline} ({}); see {}", evidence::failure_summary(flake), log.display()));
            return Ok(Outcome::new(Verdict::Failed, &headline, &evidence::describe(flake, &[])));
        }
        if let Some(headline) = self.why_inconclusive(pool, ending.reason) {
            announce(&headline);
            return Ok(Outcome::new(Verdict::Failed, &headline, ""));
        }
        Ok(unsteadiness.map_or(Outcome::Passed, |headline| Outcome::new(Verdict::Suspicious, &headline, "")))
    }

    /// Returns the reason why the search is inconclusive, or `None` if it has tested enough.
    fn why_inconclusive(&self, pool: &Pool<'_>, reason: &str) -> Option<String> {
        let kinds = &pool.test.faults;
        let wants_writes = kinds.is_empty() || kinds.iter().any(|kind| kind.class() == StepClass::Write);
        let has_missed_all_writes = wants_writes && !self.coverage.has_injected();
        let tried = self.tried_singles + self.tried_pairs;

        if tried == 0 && self.untried_singles.is_empty() {
            Some("nothing was tested: no fault fits; only requests with KUBECONFIG get faults".to_owned())
        } else if tried == 0 {
            Some(format!("nothing was tested: {reason}"))
        } else if tried == self.missed {
            Some(format!("nothing was tested: {}", why_missed(pool.test)))
        } else if pool.is_stopped() {
            Some(reason.to_owned())
        } else if has_missed_all_writes && self.findings == 0 {
            Some("too little was tested: no write got a fault; if the program only reads, name its --faults".to_owned())
        } else {
            None
        }
    }

    fn print_effort(&self, test: &Test, ending: &Ending<'_>) {
        let Self { tried_singles, tried_pairs, known_pairs, missed, .. } = *self;
        let singles = tried_singles + self.untried_singles.len();
        let time = shown_duration(ending.duration.as_secs() as i64);
        announce(&format!(
            "tried {tried_singles} of {singles} faults and {tried_pairs} of {known_pairs} pairs in {time}"
        ));
        if missed > 0 {
            announce(&format!("of those, {missed} were not injected: {}", why_missed(test)));
        }

        let mut by_kind = BTreeMap::<String, usize>::new();
        for fault in &self.untried_singles {
            *by_kind.entry(fault.fault.to_string()).or_default() += 1;
        }
        let mut untried: Vec<String> = by_kind.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        if tried_pairs < known_pairs {
            untried.push(format!("{} pairs", known_pairs - tried_pairs));
        }
        if !untried.is_empty() {
            announce(&format!("not tried ({}): {}", ending.reason, untried.join(", ")));
        }
    }
}

/// Says why a run has not injected its fault.
pub(super) fn why_missed(test: &Test) -> &'static str {
    if test.envtest {
        "the write was the suite's own, or the run took another course"
    } else {
        "the run took another course"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_apiserver::faults::{Injected, Kind};

    #[test]
    fn a_search_that_has_missed_most_faults_does_not_plainly_pass() {
        let plan = [Fault { fault: Kind::Conflict, object: "a".to_owned(), nth: 1 }];
        let hit = Run { faults: vec![Injected { fault: plan[0].clone(), step: String::new() }], ..Run::default() };

        let mut score = Score::default();
        score.count_run(&plan, &hit);
        score.count_run(&plan, &Run::default());
        assert_eq!(score.describe(Verdict::Passed), "passed");

        // Injected pairs do not make up for single faults.
        score.tried_pairs = 10;
        score.count_run(&plan, &Run::default());
        assert_eq!(score.describe(Verdict::Passed), "passed, but most faults or pairs were not injected");
    }
}
