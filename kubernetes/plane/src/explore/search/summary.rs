//! The score of a systematic search, and its summary.

use super::coverage::{Coverage, Stage};
use crate::explore::calibrate::report_variations;
use crate::explore::conclusion::{Gap, Results};
use crate::explore::flags::Test;
use crate::explore::pool::Pool;
use crate::explore::report::junit::{Case, Outcome};
use crate::explore::report::{self, evidence};
use crate::explore::run::{Run, Verdict};
use crate::explore::text::announce;
use anyhow::Result;
use mechi_apiserver::faults::{Fault, Kind, StepClass};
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
    /// Those among them whose step never occurred.
    pub(super) unreached: usize,

    pub(super) bugs: usize,
    /// The number of findings that fail the search, including the bugs.
    pub(super) findings: usize,
    pub(super) suspicions: usize,
}

/// How a search has ended, and where its files go.
pub(super) struct Ending<'a> {
    /// Why plans were left untried.
    pub(super) reason: &'static str,
    pub(super) duration: Duration,
    pub(super) folder: &'a Path,
    pub(super) junit: &'a Path,
}

impl Score {
    pub(super) fn count_run(&mut self, plan: &[Fault], run: &Run, is_unreached: bool) {
        if let [single] = plan {
            self.untried_singles.remove(single);
            self.tried_singles += 1;
        } else {
            self.tried_pairs += 1;
        }

        for fault in plan {
            self.coverage.advance(fault, if run.has_injected(fault) { Stage::Injected } else { Stage::Missed });
        }
        self.missed += usize::from(!plan.iter().all(|fault| run.has_injected(fault)));
        self.unreached += usize::from(is_unreached);
    }

    /// Prints the summary.
    pub(super) fn summarize(mut self, pool: &Pool<'_>, ending: &Ending<'_>) -> Result<Results> {
        let clean = self.clean_outcome(pool, ending)?;
        self.cases.insert(0, Case::without_faults(clean));
        for fault in &self.untried_singles {
            let outcome = Outcome::Skipped { reason: format!("not tried: {}", ending.reason) };
            self.cases.push(Case {
                name: report::case_name(std::slice::from_ref(fault)),
                duration: Duration::ZERO,
                outcome,
            });
        }

        self.print_effort(pool.test, ending);
        announce(&self.coverage.describe(ending.reason, why_missed(pool.test)));
        let others = self.findings - self.bugs + self.suspicions;
        announce(&format!("bugs: {}; other findings: {others}; report: {}", self.bugs, ending.junit.display()));
        if self.bugs > 0 && !pool.test.envtest && pool.test.exec.is_none() {
            announce("to repeat a finding on real Kubernetes, add --confirm-on KUBECONFIG to its replay");
        }

        let gaps = self.gaps(&pool.test.faults, ending.reason);
        Ok(Results { cases: self.cases, gaps, command_code: 0 })
    }

    /// Judges the runs without faults.
    fn clean_outcome(&mut self, pool: &Pool<'_>, ending: &Ending<'_>) -> Result<Outcome> {
        let unsteadiness = report_variations(pool);
        self.suspicions += usize::from(unsteadiness.is_some());

        if let Some(flake) = &pool.learned.borrow().flake {
            let log = ending.folder.join("flaky.log");
            report::write_log(&log, flake, &[])?;

            let headline = format!("the test is flaky: it fails in {} without faults", pool.clean());
            announce(&format!("{headline} ({}); see {}", evidence::failure_summary(flake), log.display()));
            return Ok(Outcome::new(Verdict::Failed, &headline, &evidence::describe(flake, &[])));
        }
        Ok(unsteadiness.map_or(Outcome::Passed, |headline| Outcome::new(Verdict::Suspicious, &headline, "")))
    }

    /// Lists what the search has left undone. `kinds` are those of `--faults`.
    fn gaps(&self, kinds: &[Kind], reason: &'static str) -> Vec<Gap> {
        let faults = self.untried_singles.len();
        let pairs = self.known_pairs - self.tried_pairs;
        if self.tried_singles + faults == 0 {
            return vec![Gap::NoFaultFits];
        }

        let mut gaps = Vec::new();
        let wants_writes = kinds.is_empty() || kinds.iter().any(|kind| kind.class() == StepClass::Write);
        if wants_writes && !self.coverage.has_injected() && faults == 0 {
            gaps.push(Gap::NoWriteFault);
        }
        if faults + pairs > 0 {
            gaps.push(Gap::Untried { faults, pairs, reason });
        }
        if self.unreached > 0 {
            gaps.push(Gap::Missed(self.unreached));
        }
        if self.coverage.has_too_many_steps() {
            gaps.push(Gap::TooManySteps);
        }
        gaps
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
    use mechi_apiserver::faults::Injected;

    #[test]
    fn a_single_fault_or_pair_that_was_not_tried_or_not_injected_is_a_gap() {
        let plan = [Fault { fault: Kind::Delay, object: "a".to_owned(), nth: 1 }];
        let hit = Run { faults: vec![Injected { fault: plan[0].clone(), step: String::new() }], ..Run::default() };
        let gaps = |score: &Score| score.gaps(&[Kind::Delay], "why");

        let mut score = Score::default();
        assert_eq!(gaps(&score), [Gap::NoFaultFits]);
        score.untried_singles.insert(plan[0].clone());
        assert_eq!(gaps(&score), [Gap::Untried { faults: 1, pairs: 0, reason: "why" }]);
        score.count_run(&plan, &hit, false);
        assert_eq!(gaps(&score), []);

        score.known_pairs = 1;
        score.count_run(&plan, &Run::default(), true);
        assert_eq!(gaps(&score), [Gap::Untried { faults: 0, pairs: 1, reason: "why" }, Gap::Missed(1)]);
    }
}
