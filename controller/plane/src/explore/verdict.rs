//! Decides whether faults are to blame for a failed run, by reruns with and without them, and words the verdict.

use super::run::Run;
use super::runs::{Runs, Tally};
use super::state::Difference;
use super::{duration, name_of, say, sentences, tame};
use crate::limits::{CHANCE_MAX, CONFIRM_ROUNDS_MAX, CONFIRM_RUNS, FAULTS_TOLD_MAX, LINES_TOLD_MAX, STEPS_TOLD};
use anyhow::Result;
use mechi_apiserver::faults::{Injected, Plan, Source, Step};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It fails with these faults so much more often than without that chance cannot explain it.
    Bug,
    /// It also fails without faults, and not clearly less often.
    Flaky,
    /// It has failed only with these faults, but too rarely.
    Unconfirmed,
    /// The command fails as for a bug, but the operator goes on after this pause.
    Impatient(Duration),
}

pub(super) struct Finding {
    pub(super) verdict: Verdict,
    pub(super) faults: Vec<Injected>,
    /// A run that has failed with them.
    pub(super) run: Run,
    pub(super) differences: Vec<Difference>,
    /// The reruns with them. The first failure does not count, since it was picked for being one.
    pub(super) with: Tally,
    pub(super) without: Tally,
    /// For how long the differences were seen to stay.
    waited: Option<Duration>,
}

impl Runs<'_> {
    /// Reruns the command with and without the faults, in rounds, until the verdict is clear or the search is stopped.
    pub(super) async fn confirm(&mut self, faults: Vec<Injected>, mut run: Run) -> Result<Finding> {
        let plan = Plan::Listed(faults.iter().map(|one| one.fault.clone()).collect());
        let (mut reruns, mut with) = (Vec::new(), Tally::default());
        let (patience, mut waited, mut retry) = (duration(self.test.patience), None, None);
        if run.code == 0 || self.test.operator.is_some() {
            say(&format!("waiting up to {} s whether the operator recovers (--patience)", patience.as_secs()));
            let patient = self.start_patiently(plan.clone(), patience).await?;
            let is_long = |pause: &Duration| !patient.faults.is_empty() && *pause * 2 > self.settle;
            if self.exit_code(&patient) != 0 {
                retry = patient.retry.filter(is_long);
                waited = patient.state.map(|_| self.settle + patience);
            } else if is_long(&patient.pause) {
                self.settle += patient.pause;
                let (pause, settle) = (patient.pause.as_secs(), self.settle.as_secs());
                say(&format!("the operator recovers after a pause of {pause} s, so runs now settle for {settle} s"));
            }
        }
        for round in 1..=CONFIRM_ROUNDS_MAX {
            let lacking = (round * CONFIRM_RUNS + 2).saturating_sub(self.clean.runs);
            let plans = (0..CONFIRM_RUNS).map(|_| plan.clone()).chain((0..lacking).map(|_| Plan::Listed(Vec::new())));
            let done = self.batch(plans).await?;
            if self.is_stopped() {
                break;
            }
            let (clean, hit): (Vec<Run>, Vec<Run>) = done.into_iter().partition(|run| run.faults.is_empty());
            clean.iter().for_each(|run| self.count_clean(run));
            reruns.extend(hit);
            // What counts as a difference may have changed with the new runs without faults.
            with = Tally::default();
            reruns.iter().for_each(|run| with.add(self.exit_code(run) != 0));
            let is_no_worse = with.failed * self.clean.runs <= self.clean.failed * with.runs;
            if chance(with, self.clean) <= CHANCE_MAX || (is_no_worse && (round > 1 || self.clean.failed > 0)) {
                break;
            }
        }
        if let Some(failed) = reruns.into_iter().find(|run| self.exit_code(run) != 0) {
            run = failed;
        }
        let differences = self.differences(&run);
        let verdict = match (judge(with, self.clean), retry) {
            (Verdict::Bug, Some(pause)) => Verdict::Impatient(pause),
            (verdict, _) => verdict,
        };
        Ok(Finding { verdict, faults, run, differences, with, without: self.clean, waited })
    }
}

fn judge(with: Tally, without: Tally) -> Verdict {
    match chance(with, without) <= CHANCE_MAX {
        true => Verdict::Bug,
        false if without.failed > 0 => Verdict::Flaky,
        false => Verdict::Unconfirmed,
    }
}

/// Fisher's exact test, one-sided: if faults made no difference, how likely would so many failures be among `with`?
fn chance(with: Tally, without: Tally) -> f64 {
    let choose = |n: u32, k: u32| (0..k).map(|i| f64::from(n.saturating_sub(i)) / f64::from(i + 1)).product::<f64>();
    let (failed, passed) = (with.failed + without.failed, with.runs + without.runs - with.failed - without.failed);
    let ways = (with.failed..=with.runs).map(|k| choose(failed, k) * choose(passed, with.runs - k));
    ways.sum::<f64>() / choose(failed + passed, with.runs)
}

impl Finding {
    pub(super) fn headline(&self) -> &'static str {
        match self.verdict {
            Verdict::Bug => "a bug",
            Verdict::Flaky => "a failure of a flaky test",
            Verdict::Unconfirmed => "a failure that reruns do not confirm",
            Verdict::Impatient(_) => "a test that gives up before the operator retries",
        }
    }

    pub(super) fn rates(&self) -> String {
        let these = if self.faults.len() == 1 { "this fault" } else { "these faults" };
        let stay = match self.verdict {
            Verdict::Impatient(pause) => {
                Some(format!(" The operator writes again after a pause of {} s.", pause.as_secs()))
            }
            _ => self.waited.map(|time| format!(" The operator does not repair it within {} s.", time.as_secs())),
        };
        format!(
            "It fails again in {} with {these}, and in {} without.{}",
            self.with,
            self.without,
            stay.unwrap_or_default()
        )
    }

    /// All that the author needs, but the command that replays it.
    pub(super) fn text(&self) -> String {
        format!("{}  {}\n{}", sentences(&self.faults), self.rates(), evidence(&self.run, &self.differences))
    }
}

/// How a run has failed, and the steps around its faults.
pub(super) fn evidence(run: &Run, differences: &[Difference]) -> String {
    let mut text = String::new();
    let mut section = |heading: &str, lines: Vec<String>| {
        text += &format!("  {heading}\n");
        lines.iter().for_each(|line| _ = writeln!(text, "    {line}"));
    };
    if run.code != 0 {
        let how = run.problem.clone().unwrap_or_else(|| format!("the command exits with {}", run.code));
        let lines: Vec<&str> = run.output.lines().filter(|line| !line.trim().is_empty()).collect();
        // Ginkgo and `go test` end with a summary that does not say what has failed.
        let failure = lines.iter().rposition(|line| line.trim_start().starts_with("[FAILED]"));
        let failure = failure.or(lines.iter().position(|line| line.starts_with("--- FAIL")));
        let first = failure.unwrap_or(lines.len().saturating_sub(LINES_TOLD_MAX));
        let last = lines[first..].iter().take(LINES_TOLD_MAX).map(|line| format!("| {}", tame(line)));
        section(&format!("The failure: {how}."), last.collect());
    }
    if !differences.is_empty() {
        let more = differences.len().saturating_sub(LINES_TOLD_MAX);
        let lines = differences.iter().take(LINES_TOLD_MAX).map(ToString::to_string);
        let lines = lines.chain((more > 0).then(|| format!("and {more} more")));
        section("The final objects differ from those without faults:", lines.collect());
    }
    let faults = run.trace.iter().enumerate().filter(|(_, step)| step.fault.is_some()).take(FAULTS_TOLD_MAX);
    let near: BTreeSet<usize> =
        faults.flat_map(|(at, _)| at.saturating_sub(STEPS_TOLD.0)..=at + STEPS_TOLD.1).collect();
    let mut lines = Vec::new();
    for (at, step) in near.iter().filter_map(|at| Some((*at, run.trace.get(*at)?))) {
        lines.extend((!lines.is_empty() && !near.contains(&(at - 1))).then(|| "  …".to_owned()));
        lines.push(line_of(step));
    }
    if !lines.is_empty() {
        section("The steps around it:", lines);
    }
    text
}

pub(super) fn line_of(step: &Step) -> String {
    let source = match step.source {
        Source::Program => "program",
        Source::Event => "event",
        Source::Test => "test",
        Source::Note => "",
    };
    let code = step.code.map(|code| format!(": {code}")).unwrap_or_default();
    let (mark, fault) = step.fault.map_or((' ', String::new()), |kind| ('>', format!("  <- {}", name_of(kind))));
    let what = tame(format!("{} {}", step.what, step.object).trim_end());
    format!("{mark} {:7.3} s  {source:7}  {what}{code}{fault}", step.ms as f64 / 1_000.0)
}

/// What has failed, in one line.
pub(super) fn last_words(run: &Run) -> String {
    let last = run.output.lines().rfind(|line| !line.trim().is_empty());
    tame(run.problem.as_deref().or(last).unwrap_or(&format!("exit code {}", run.code)))
}

/// Equal for failures that look alike. Numbers are mostly times.
pub(super) fn symptom(run: &Run, differences: &[Difference]) -> String {
    if run.code == 0 {
        return differences.iter().map(Difference::place).collect::<Vec<_>>().join("\n");
    }
    // The last line of `go test` is the same for all failures.
    let verdicts = run.output.lines().filter(|line| line.contains("FAIL")).take(LINES_TOLD_MAX).map(str::to_owned);
    let words = verdicts.chain([last_words(run)]).collect::<String>().replace(|letter: char| letter.is_numeric(), "");
    format!("{} {words}", run.code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_blamed_only_if_chance_cannot_explain_its_failures() {
        for (with, without, verdict) in [
            ((3, 3), (0, 5), Verdict::Bug),
            ((6, 12), (0, 14), Verdict::Bug),
            ((12, 12), (4, 14), Verdict::Bug),
            ((3, 3), (1, 5), Verdict::Flaky),
            ((5, 12), (4, 14), Verdict::Flaky),
            ((2, 3), (0, 5), Verdict::Unconfirmed),
            ((0, 6), (0, 8), Verdict::Unconfirmed),
            ((0, 0), (0, 0), Verdict::Unconfirmed),
        ] {
            let [with, without] = [with, without].map(|(failed, runs)| Tally { failed, runs });
            assert_eq!(judge(with, without), verdict, "{with} and {without}");
        }
        let exact = chance(Tally { failed: 3, runs: 4 }, Tally { failed: 1, runs: 4 });
        assert!((exact - 17.0 / 70.0).abs() < 1e-12, "{exact}");
    }
}
