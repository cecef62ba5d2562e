//! The findings of `security status` and `migrate check`, and their output.

use crate::quoting::one_line;
use crate::style::{BOLD, GREEN, RED, paint};
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Pass,
    /// The setup is safe only under a condition that this program cannot check, or will soon become unsafe.
    Warn,
    Fail,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The endpoint, member or file.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) target: String,
    pub(crate) check: &'static str,
    #[serde(rename = "result")]
    pub(crate) verdict: Verdict,
    pub(crate) reason: String,
    /// The flag or command that fixes the problem; empty if there is nothing to do.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) fix: String,
}

impl Finding {
    pub(crate) fn pass(target: &str, check: &'static str, reason: impl Into<String>) -> Self {
        Self { target: target.to_owned(), check, verdict: Verdict::Pass, reason: reason.into(), fix: String::new() }
    }

    pub(crate) fn warn(target: &str, check: &'static str, reason: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { verdict: Verdict::Warn, fix: fix.into(), ..Self::pass(target, check, reason) }
    }

    pub(crate) fn fail(target: &str, check: &'static str, reason: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { verdict: Verdict::Fail, fix: fix.into(), ..Self::pass(target, check, reason) }
    }
}

fn name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Pass => "pass",
        Verdict::Warn => "warn",
        Verdict::Fail => "fail",
    }
}

/// A line for each finding.
pub(crate) fn text(findings: &[Finding], has_colours: bool) -> String {
    let mut rows = Vec::new();
    for Finding { target, check, verdict, reason, fix } in findings {
        let style = match verdict {
            Verdict::Pass => GREEN,
            Verdict::Warn => BOLD,
            Verdict::Fail => RED,
        };
        let verdict = if has_colours { paint(style, name(*verdict)) } else { name(*verdict).to_owned() };
        let fix = if fix.is_empty() { String::new() } else { format!(". Fix: {fix}") };

        // Names and errors come from servers, so they are escaped.
        rows.push([verdict, one_line(target), (*check).to_owned(), one_line(&format!("{reason}{fix}"))]);
    }
    mechi_text::table::text(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_finding_is_a_line_or_an_object() {
        let findings = [
            Finding::pass("https://a:1", "encryption", "TLS 1.3"),
            Finding::fail("b:1", "authentication", "it is off", "mechictl auth enable"),
        ];
        let lines = "pass  https://a:1  encryption      TLS 1.3\n\
                     fail  b:1          authentication  it is off. Fix: mechictl auth enable\n";
        assert_eq!(text(&findings, false), lines);
        let second = r#"{"target":"b:1","check":"authentication","result":"fail","reason":"it is off","fix":"mechictl auth enable"}]"#;
        let json = serde_json::to_string(&findings).expect("findings are JSON");
        assert!(json.ends_with(second), "{json}");
    }
}
