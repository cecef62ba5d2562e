//! Shrinks a failing run to fewer classes of faults, less time, fewer faults and fewer operations.
//!
//! Leaving something out may change everything after it. So the shrinker runs each smaller plan, and keeps it only if
//! it violates the rule that the original run violated.

use crate::config::number_set::NumberSet;
use crate::config::plan::Plan;
use crate::recording::event_log::Keep;
use crate::report::Report;
use crate::runner::run_with_plan;

/// The default number of runs after which shrinking stops.
pub const RUNS_MAX: u64 = 400;

/// The smallest number of operations that are left out at once; removing them one by one would take too many runs.
const OPERATIONS_CHUNK_MIN: usize = 4;

/// A bisection stops when its interval has shrunk to about `high / TIME_PRECISION`.
const TIME_PRECISION: u64 = 64;

/// A shrunk run.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest plan that still fails.
    pub plan: Plan,
    /// The report of that plan's run.
    pub report: Report,
    /// The number of runs that the shrinking took.
    pub runs: u64,
}

/// Shrinks the run of a seed with at most `runs_max` runs, and passes a line to `on_progress` after each pass. Returns
/// `None` if the run does not fail.
pub fn shrink(seed: u64, plan: &Plan, runs_max: u64, on_progress: &mut dyn FnMut(&str)) -> Option<Shrunk> {
    let report = run_with_plan(seed, plan, Keep::Nothing, false);
    let wanted_kind = failure_kind(report.finding()?);
    let best = Shrunk { plan: plan.clone(), report, runs: 1 };
    let mut shrinker = Shrinker { seed, runs_max, wanted_kind, best, on_progress };

    shrinker.remove_classes();
    shrinker.narrow_time();
    shrinker.remove_faults();
    shrinker.remove_operations();

    // With fewer operations, further faults may have become unnecessary.
    shrinker.remove_classes();
    shrinker.remove_faults();
    Some(shrinker.best)
}

/// The kind of a failure: the beginning of its message, without the numbers that differ between runs.
pub fn failure_kind(message: &str) -> String {
    let mut parts = message.split(": ").map(without_numbers);
    let prefix = parts.next().unwrap_or_default();

    // All panics share one prefix, as do all failed starts, so include the next part of the message.
    if prefix == "panic" || prefix.contains("does not open") {
        return format!("{prefix}: {}", parts.next().unwrap_or_default());
    }
    prefix
}

/// Removes the digits of a text, unless it is the name of a rule, such as `R1` or `W13`.
fn without_numbers(text: &str) -> String {
    let is_rule = text.len() <= 3 && !text.contains(' ');
    if is_rule {
        return text.to_owned();
    }
    text.replace(|letter: char| letter.is_ascii_digit(), "").trim().to_owned()
}

struct Shrinker<'a> {
    seed: u64,
    runs_max: u64,
    wanted_kind: String,
    best: Shrunk,
    on_progress: &'a mut dyn FnMut(&str),
}

impl Shrinker<'_> {
    fn remove_classes(&mut self) {
        for class in self.best.report.options.enabled_classes() {
            self.try_change(|plan| {
                plan.without.insert(class);
            });
        }
        self.report_progress("classes");
    }

    /// Finds the earliest end of the load, and then the latest start of the faults, with which the run still fails.
    fn narrow_time(&mut self) {
        let failure_ms = self.best.report.failure.as_ref().map_or(0, |failure| failure.at_us / 1_000 + 1);
        let until_ms = self.best.plan.until_ms.unwrap_or(failure_ms).min(failure_ms);
        let until_ms = bisect(0, until_ms, |middle| self.try_change(|plan| plan.until_ms = Some(middle)));

        let from_ms = self.best.plan.from_ms.unwrap_or(0);
        bisect(from_ms, until_ms, |middle| !self.try_change(|plan| plan.from_ms = Some(middle)));

        self.report_progress("time");
    }

    fn remove_faults(&mut self) {
        let numbers = self.best.report.faults.iter().map(|fault| fault.number).collect();
        self.remove_chunks(numbers, 1, |plan, kept| plan.faults = Some(kept));
        self.report_progress("faults");
    }

    fn remove_operations(&mut self) {
        let numbers = match &self.best.plan.operations {
            Some(operations) => operations.iter().collect(),
            None => (1..=self.best.report.stats.operations).collect(),
        };
        self.remove_chunks(numbers, OPERATIONS_CHUNK_MIN, |plan, kept| plan.operations = Some(kept));
        self.report_progress("operations");
    }

    /// Tries to leave out all numbers, then each half, each quarter and so on. `restrict` limits a plan to the
    /// remaining numbers.
    fn remove_chunks(&mut self, mut kept: Vec<u64>, chunk_min: usize, restrict: impl Fn(&mut Plan, NumberSet)) {
        let mut fails_with =
            |numbers: &[u64]| self.try_change(|plan| restrict(plan, numbers.iter().copied().collect()));
        if fails_with(&[]) {
            return;
        }

        let mut chunk = kept.len().div_ceil(2).max(chunk_min);
        loop {
            let mut start = 0;
            while start < kept.len() {
                let end = kept.len().min(start + chunk);
                let rest = [&kept[..start], &kept[end..]].concat();
                if fails_with(&rest) {
                    kept = rest;
                } else {
                    start = end;
                }
            }

            if chunk <= chunk_min || kept.is_empty() {
                return;
            }
            chunk = (chunk / 2).max(chunk_min);
        }
    }

    /// Runs the best plan with a change, and keeps the change if the failure remains. Returns whether the change was
    /// kept.
    fn try_change(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.best.plan.clone();
        change(&mut plan);
        if plan == self.best.plan || self.best.runs >= self.runs_max {
            return false;
        }

        self.best.runs += 1;
        let report = run_with_plan(self.seed, &plan, Keep::Nothing, false);
        let still_fails = report.finding().is_some_and(|message| failure_kind(message) == self.wanted_kind);
        if still_fails {
            self.best.plan = plan;
            self.best.report = report;
        }
        still_fails
    }

    fn report_progress(&mut self, pass: &str) {
        let Shrunk { plan, report, runs } = &self.best;
        let faults = report.faults.len();
        let operations = report.stats.operations;
        (self.on_progress)(&format!("{pass}: after {runs} runs {faults} faults, {operations} operations:{plan}"));
    }
}

/// Finds roughly the earliest time between `low` and `high` at which `holds` is true.
fn bisect(mut low: u64, mut high: u64, mut holds: impl FnMut(u64) -> bool) -> u64 {
    while high > low + high / TIME_PRECISION + 1 {
        let middle = low.midpoint(high);
        if holds(middle) {
            high = middle;
        } else {
            low = middle;
        }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::failure_kind;

    #[test]
    fn a_failure_has_the_name_of_its_rule() {
        assert_eq!(failure_kind("R8: in term 4 3 votes for 1 and for 2"), "R8");
        assert_eq!(failure_kind("W13: watcher 2 is at 5 of Some(9)"), "W13");
        assert_eq!(failure_kind("panic: to_commit 17 is out of range"), "panic: to_commit  is out of range");
        assert_eq!(failure_kind("2 does not open: D1: open: corrupt WAL"), "does not open: D1");
        assert_eq!(failure_kind("read 7 is answered 8"), failure_kind("read 12 is answered 3"));
    }
}
