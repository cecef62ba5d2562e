//! The result of a search as JUnit XML.

use super::replay_file::check_writable;
use crate::explore::run::Verdict;
use anyhow::{Context as _, Result, ensure};
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

const DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8"?>"#;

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
    /// JUnit has no third verdict, so it becomes a failure of the type `suspicious`.
    Suspicious {
        headline: String,
        text: String,
    },
    Failed {
        headline: String,
        text: String,
    },
}

impl Outcome {
    pub(crate) fn new(verdict: Verdict, headline: &str, text: &str) -> Self {
        let headline = headline.to_owned();
        let text = text.to_owned();
        match verdict {
            Verdict::Passed => Self::Passed,
            Verdict::Suspicious => Self::Suspicious { headline, text },
            Verdict::Failed => Self::Failed { headline, text },
        }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        match self {
            Self::Passed | Self::Skipped { .. } => Verdict::Passed,
            Self::Suspicious { .. } => Verdict::Suspicious,
            Self::Failed { .. } => Verdict::Failed,
        }
    }
}

impl Case {
    /// The case for the runs without faults, and for the search as a whole.
    pub(crate) fn without_faults(outcome: Outcome) -> Self {
        Self { name: "without faults".to_owned(), duration: Duration::ZERO, outcome }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.outcome.verdict()
    }

    fn to_xml(&self) -> String {
        let content = match &self.outcome {
            Outcome::Passed => String::new(),
            Outcome::Skipped { reason } => format!(r#"<skipped message="{}"/>"#, escaped(reason)),
            Outcome::Suspicious { headline, text } => {
                format!(r#"<failure type="suspicious" message="{}">{}</failure>"#, escaped(headline), escaped(text))
            }
            Outcome::Failed { headline, text } => {
                format!(r#"<failure message="{}">{}</failure>"#, escaped(headline), escaped(text))
            }
        };

        let name = escaped(&self.name);
        let seconds = self.duration.as_secs_f64();
        format!(r#"<testcase classname="faults" name="{name}" time="{seconds:.3}">{content}</testcase>"#)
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

pub(crate) fn write(path: &Path, cases: &[Case]) -> Result<()> {
    let failures = cases.iter().filter(|case| case.verdict() != Verdict::Passed).count();
    let skipped = cases.iter().filter(|case| matches!(case.outcome, Outcome::Skipped { .. })).count();
    let counts = format!(r#"tests="{}" failures="{failures}" errors="0" skipped="{skipped}""#, cases.len());

    let mut xml = format!("{DECLARATION}\n<testsuites {counts}>\n<testsuite name=\"mechi-control\" {counts}>\n");
    for case in cases {
        xml += &case.to_xml();
        xml.push('\n');
    }
    xml += "</testsuite>\n</testsuites>\n";

    std::fs::write(path, xml).with_context(|| format!("write {}", path.display()))
}

fn escaped(text: &str) -> String {
    // XML has no way to write most control characters.
    let is_invalid =
        |letter: char| (letter.is_control() && letter != '\n') || matches!(letter, '\u{fffe}' | '\u{ffff}');
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;").replace(is_invalid, " ")
}
