//! Decides the verdict and the exit code of every mode that injects faults.
//!
//! A mode only reports its [`Results`]: how its runs went, and what it has left undone. It passes only if no run went
//! wrong and nothing is left undone.

use super::pool::Pool;
use super::report::junit::{self, Case, Outcome};
use super::run::Verdict;
use super::text::announce;
use crate::limits::{INJECTION_TRIES_MAX, RELATED_VALUES_MAX};
use anyhow::Result;
use std::fmt;

/// What a search or a replay has found.
#[derive(Default)]
pub(crate) struct Results {
    pub(crate) cases: Vec<Case>,
    pub(crate) gaps: Vec<Gap>,
    /// The exit code of the command, if its failure has ended the search; otherwise 0.
    pub(crate) command_code: u8,
}

/// A reason why runs that have all passed prove less than was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    Stopped,
    /// `--time` or `--runs` has ended `--explore`.
    Untried {
        faults: usize,
        pairs: usize,
        reason: &'static str,
    },
    /// So many faults or pairs of `--explore` were not injected in any try.
    Missed(usize),
    NoFaultFits,
    NoWriteFault,
    TooManySteps,
    NoSeededFault,
    /// No run of a replay has injected all faults of its file.
    ReplayMissed,
    ReplayEmpty,
    NoRequest,
    Unsettled,
    TooManyRandomValues,
}

impl Results {
    /// The results of a mode that has ended during its runs without faults.
    pub(crate) fn without_faults(pool: &Pool<'_>, command_code: u8) -> Self {
        if pool.is_stopped() {
            return Self::default();
        }
        Self::of_run(Verdict::Failed, "the command fails without faults", command_code)
    }

    /// The results of a mode that a single run has decided.
    pub(crate) fn of_run(verdict: Verdict, headline: &str, command_code: u8) -> Self {
        let case = Case::without_faults(Outcome::new(verdict, headline, ""));
        Self { cases: vec![case], gaps: Vec::new(), command_code }
    }

    fn verdict(&self) -> Verdict {
        let best = if self.gaps.is_empty() { Verdict::Passed } else { Verdict::Incomplete };
        self.cases.iter().map(Case::verdict).fold(best, Verdict::max)
    }

    fn exit_code(&self) -> u8 {
        // A script must not take the code of a failed command for a milder verdict.
        let reserved = [Verdict::Passed, Verdict::Incomplete, Verdict::Suspicious].map(Verdict::exit_code);
        match self.verdict() {
            Verdict::Failed if !reserved.contains(&self.command_code) => self.command_code,
            verdict => verdict.exit_code(),
        }
    }
}

/// Prints the verdict, writes the JUnit report, and returns the exit code.
pub(crate) fn conclude(pool: &Pool<'_>, mut results: Results) -> Result<u8> {
    if pool.is_stopped() {
        // The other gaps would only be its consequences.
        results.gaps = vec![Gap::Stopped];
    } else if pool.test.compares() {
        let expected = &pool.learned.borrow().expected;
        if expected.has_unsettled_sample() {
            results.gaps.push(Gap::Unsettled);
        }
        if expected.has_too_many_random_values() {
            results.gaps.push(Gap::TooManyRandomValues);
        }
    }

    let verdict = results.verdict();
    if verdict != Verdict::Failed {
        for gap in &results.gaps {
            let headline = gap.to_string();
            announce(&headline);
            results.cases.push(Case::of_whole_search(Outcome::new(Verdict::Incomplete, &headline, "")));
        }
    }

    if let Some(path) = pool.test.junit_path() {
        junit::write(&path, &results.cases)?;
    }
    announce(&format!("verdict: {verdict}"));
    Ok(results.exit_code())
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped => write!(f, "the search was stopped; run it again, and let it end"),
            Self::Untried { faults: 0, pairs, reason } => write!(
                f,
                "every single fault was tried, but {pairs} pairs were not ({reason}); raise that limit, or pass \
                 --no-pairs"
            ),
            Self::Untried { faults, reason, .. } => write!(
                f,
                "{faults} faults were not tried ({reason}); raise that limit, shorten the test, or name fewer --faults"
            ),
            Self::Missed(count) => write!(
                f,
                "{count} faults or pairs were not injected in up to {INJECTION_TRIES_MAX} tries, since the program's \
                 steps vary; the JUnit report lists them as skipped. Let the test wait for the program after each \
                 change, or name fewer --faults"
            ),
            Self::NoFaultFits => {
                write!(f, "nothing was tested: no fault fits; check --faults, and that the program uses KUBECONFIG")
            }
            Self::NoWriteFault => {
                write!(f, "too little was tested: no write got a fault; if the program only reads, name its --faults")
            }
            Self::TooManySteps => write!(f, "a run has too many steps to give each a fault; shorten the test"),
            Self::NoSeededFault => write!(
                f,
                "nothing was tested: no seed has injected a fault; run more --seeds, and check that the program uses \
                 KUBECONFIG"
            ),
            Self::ReplayMissed => {
                write!(f, "not all faults were injected, so this replay proves no fix; search again with --explore")
            }
            Self::ReplayEmpty => write!(f, "nothing was tested: the file of --replay has no fault; name a finding's"),
            Self::NoRequest => write!(f, "nothing was tested: the program has sent no request; let it use KUBECONFIG"),
            Self::Unsettled => write!(
                f,
                "the objects do not stop changing even without faults, so no final state was compared; name the \
                 fields that keep changing in --ignore"
            ),
            Self::TooManyRandomValues => write!(
                f,
                "the objects have more than {RELATED_VALUES_MAX} values that vary between runs, and the rest were not \
                 compared with each other; create fewer objects, or use --ignore"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_results_without_a_finding_and_without_a_gap_exit_with_0() {
        for (verdict, command_code, has_gap, exit_code) in [
            (Verdict::Passed, 0, false, 0),
            (Verdict::Passed, 0, true, 4),
            (Verdict::Suspicious, 0, true, 3),
            (Verdict::Failed, 0, true, 1),
            (Verdict::Failed, 7, false, 7),
            (Verdict::Failed, 3, false, 1),
            (Verdict::Failed, 4, false, 1),
        ] {
            let gaps = if has_gap { vec![Gap::Missed(1)] } else { Vec::new() };
            let results = Results { gaps, ..Results::of_run(verdict, "", command_code) };
            assert_eq!(results.exit_code(), exit_code, "{verdict}, {command_code}, {has_gap}");
        }
    }
}
