//! Shrinks a failing run: fewer classes of faults, less time, fewer faults and fewer operations, as long as it fails in
//! the same way.
//!
//! Each step is a new run, whose result counts: leaving something out may change everything after it.

use super::plan::Numbers;
use super::{Keep, Plan, Report, run_by};

/// After this many runs the result is small enough.
pub const RUNS_MAX: u64 = 400;

/// The smallest number of operations that are left out at once; single ones would need a run each.
const OPS_CHUNK_MIN: usize = 4;

/// A shrunk run.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The plan after shrinking.
    pub plan: Plan,
    /// How it fails.
    pub report: Report,
    /// The number of runs that this took.
    pub runs: u64,
}

struct Shrinker<'a> {
    seed: u64,
    runs_max: u64,
    kind: String,
    best: Shrunk,
    say: &'a mut dyn FnMut(&str),
}

/// Shrinks the run of a seed with at most this many runs; `None` if it does not fail. Prints its progress.
pub fn shrink(seed: u64, plan: &Plan, runs_max: u64, say: &mut dyn FnMut(&str)) -> Option<Shrunk> {
    let report = run_by(seed, plan, Keep::Nothing, false);
    let kind = kind(report.finding()?);
    let best = Shrunk { plan: plan.clone(), report, runs: 1 };
    let mut shrinker = Shrinker { seed, runs_max, kind, best, say };
    shrinker.classes();
    shrinker.time();
    shrinker.faults();
    shrinker.ops();
    // With fewer operations, other classes may have become unnecessary.
    shrinker.classes();
    shrinker.faults();
    Some(shrinker.best)
}

/// The kind of a failure: the broken rule without the numbers of this run.
pub fn kind(text: &str) -> String {
    let mut parts = text.split(": ");
    let first = parts.next().unwrap_or_default();
    // Digits in the names of rules remain: R1, W13.
    let plain = |part: &str| match part.contains(' ') || part.len() > 3 {
        true => part.chars().filter(|c| !c.is_ascii_digit()).collect::<String>().trim().to_owned(),
        false => part.to_owned(),
    };
    // The message of a panic or of a failed open says more than its prefix.
    if first == "panic" || first.contains("does not open") {
        return format!("{}: {}", plain(first), parts.next().map(plain).unwrap_or_default());
    }
    plain(first)
}

impl Shrinker<'_> {
    /// Runs a smaller plan, and keeps it if it fails in the same way.
    fn try_out(&mut self, plan: Plan) -> bool {
        if plan == self.best.plan || self.best.runs >= self.runs_max {
            return false;
        }
        self.best.runs += 1;
        let report = run_by(self.seed, &plan, Keep::Nothing, false);
        let same = report.finding().is_some_and(|text| kind(text) == self.kind);
        if same {
            (self.best.plan, self.best.report) = (plan, report);
        }
        same
    }

    fn tell(&mut self, what: &str) {
        let Shrunk { plan, report, runs } = &self.best;
        let (ops, faults) = (report.stats.operations, report.faults.len());
        (self.say)(&format!("{what}: after {runs} runs {faults} faults, {ops} operations:{plan}"));
    }

    /// Leaves out whole classes of faults.
    fn classes(&mut self) {
        for class in self.best.report.options.troubles() {
            let mut plan = self.best.plan.clone();
            if plan.without.insert(class) {
                self.try_out(plan);
            }
        }
        self.tell("classes");
    }

    /// Lets faults begin as late and end as early as possible.
    fn time(&mut self) {
        let end = self.best.report.broken.as_ref().map_or(0, |(at, _)| at / 1_000 + 1);
        let (mut fails, mut passes) = (self.best.plan.until.unwrap_or(end).min(end), 0);
        while fails > passes + fails / 64 + 1 {
            let middle = passes.midpoint(fails);
            let plan = Plan { until: Some(middle), ..self.best.plan.clone() };
            if self.try_out(plan) { fails = middle } else { passes = middle }
        }
        let (mut fails, mut passes) = (self.best.plan.from.unwrap_or(0), fails);
        while passes > fails + passes / 64 + 1 {
            let middle = fails.midpoint(passes);
            let plan = Plan { from: Some(middle), ..self.best.plan.clone() };
            if self.try_out(plan) { fails = middle } else { passes = middle }
        }
        self.tell("time");
    }

    /// Leaves out faults, many at once and then fewer.
    fn faults(&mut self) {
        let begun: Vec<u64> = self.best.report.faults.iter().map(|fault| fault.number).collect();
        self.thin_out(begun, 1, |plan, faults| plan.faults = Some(faults));
        self.tell("faults");
    }

    /// Leaves out operations of the clients.
    fn ops(&mut self) {
        let all: Vec<u64> = match &self.best.plan.ops {
            Some(ops) => ops.iter().collect(),
            None => (1..=self.best.report.stats.operations).collect(),
        };
        self.thin_out(all, OPS_CHUNK_MIN, |plan, ops| plan.ops = Some(ops));
        self.tell("operations");
    }

    fn thin_out(&mut self, mut left: Vec<u64>, least: usize, set: impl Fn(&mut Plan, Numbers)) {
        let with = |shrinker: &Self, numbers: &[u64]| {
            let mut plan = shrinker.best.plan.clone();
            set(&mut plan, numbers.iter().copied().collect());
            plan
        };
        let nothing = with(&*self, &[]);
        if self.try_out(nothing) {
            return;
        }
        let mut chunk = left.len().div_ceil(2).max(least);
        loop {
            let mut at = 0;
            while at < left.len() {
                let mut rest = left.clone();
                rest.drain(at..left.len().min(at + chunk));
                let plan = with(&*self, &rest);
                if self.try_out(plan) { left = rest } else { at += chunk }
            }
            if chunk <= least || left.is_empty() {
                return;
            }
            chunk = (chunk / 2).max(least);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::kind;

    #[test]
    fn a_failure_has_the_name_of_its_rule() {
        assert_eq!(kind("R8: in term 4 3 votes for 1 and for 2"), "R8");
        assert_eq!(kind("W13: watcher 2 is at 5 of Some(9)"), "W13");
        assert_eq!(kind("panic: to_commit 17 is out of range"), "panic: to_commit  is out of range");
        assert_eq!(kind("2 does not open: D1: open: corrupt WAL"), "does not open: D1");
        assert_eq!(kind("read 7 is answered 8"), kind("read 12 is answered 3"));
    }
}
