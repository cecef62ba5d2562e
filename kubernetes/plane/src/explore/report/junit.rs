//! The result of a search as JUnit XML.

use super::replay_file::check_writable;
use crate::explore::run::Verdict;
use anyhow::{Context as _, Result, ensure};
use quick_junit::{NonSuccessKind, Report, TestCase, TestCaseStatus, TestSuite};
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

/// One test case.
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) duration: Duration,
    pub(crate) outcome: Outcome,
}

pub(crate) enum Outcome {
    Passed,
    Skipped {
        reason: String,
    },
    /// JUnit has no verdict between success and failure, so a milder one becomes the type of a failure.
    NotPassed {
        verdict: Verdict,
        headline: String,
        text: String,
    },
}

impl Outcome {
    pub(crate) fn new(verdict: Verdict, headline: &str, text: &str) -> Self {
        match verdict {
            Verdict::Passed => Self::Passed,
            _ => Self::NotPassed { verdict, headline: headline.to_owned(), text: text.to_owned() },
        }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        match self {
            Self::Passed | Self::Skipped { .. } => Verdict::Passed,
            Self::NotPassed { verdict, .. } => *verdict,
        }
    }
}

impl Case {
    /// The case for the runs without faults.
    pub(crate) fn without_faults(outcome: Outcome) -> Self {
        Self { name: "without faults".to_owned(), duration: Duration::ZERO, outcome }
    }

    pub(crate) fn of_whole_search(outcome: Outcome) -> Self {
        Self { name: "the whole search".to_owned(), duration: Duration::ZERO, outcome }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.outcome.verdict()
    }

    fn to_junit(&self) -> TestCase {
        let failure = |headline: &str, text: &str| {
            let mut status = TestCaseStatus::non_success(NonSuccessKind::Failure);
            status.set_message(valid(headline)).set_description(valid(text));
            status
        };
        let status = match &self.outcome {
            Outcome::Passed => TestCaseStatus::success(),
            Outcome::Skipped { reason } => TestCaseStatus::skipped().set_message(valid(reason)).clone(),
            Outcome::NotPassed { verdict: Verdict::Failed, headline, text } => failure(headline, text),
            Outcome::NotPassed { verdict, headline, text } => {
                failure(headline, text).set_type(verdict.to_string()).clone()
            }
        };

        let mut case = TestCase::new(valid(&self.name), status);
        case.set_classname("faults").set_time(self.duration);
        case
    }
}

/// Checks before the first run that `path` can be created, or is an existing file that is empty or looks like XML.
pub(crate) fn check_target(path: &Path) -> Result<()> {
    if path.is_file() {
        let mut start = Vec::new();
        std::fs::File::open(path)?.take(1).read_to_end(&mut start)?;
        ensure!(matches!(start[..], [] | [b'<']), "--junit would overwrite {}, which is not XML", path.display());
    }
    check_writable("--junit", path)
}

/// Overwrites any old report, so that it cannot be mistaken for the result if this search is aborted.
pub(crate) fn write_unfinished(path: &Path) -> Result<()> {
    write(path, &[Case::of_whole_search(Outcome::new(Verdict::Incomplete, "the search did not end", ""))])
}

pub(crate) fn write(path: &Path, cases: &[Case]) -> Result<()> {
    let mut suite = TestSuite::new("mechi-control");
    suite.add_test_cases(cases.iter().map(Case::to_junit));
    let xml = Report::unnamed().add_test_suite(suite).to_string()?;

    std::fs::write(path, xml).with_context(|| format!("write {}", path.display()))
}

/// Replaces the two characters that XML forbids and the library does not remove.
fn valid(text: &str) -> String {
    text.replace(['\u{fffe}', '\u{ffff}'], " ")
}
