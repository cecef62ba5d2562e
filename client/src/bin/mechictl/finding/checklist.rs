//! The output of `security status` and `migrate check`: a line for each finding.

use super::{Finding, Severity};
use crate::quoting::one_line;
use crate::style::{BOLD, GREEN, RED, paint};
use serde::Serialize;

#[derive(Serialize)]
pub(crate) struct Line<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    target: &'a str,
    check: &'static str,
    result: &'static str,
    reason: &'a str,
    /// The flag or command that fixes the problem; empty if there is nothing to do.
    #[serde(skip_serializing_if = "str::is_empty")]
    fix: &'a str,
    #[serde(skip)]
    style: &'static str,
}

/// The lines, which also serve as JSON.
pub(crate) fn lines(findings: &[Finding]) -> Vec<Line<'_>> {
    findings.iter().map(line).collect()
}

fn line(finding: &Finding) -> Line<'_> {
    let (result, style) = match finding.severity {
        Severity::Critical => ("fail", RED),
        Severity::Warning | Severity::Notice => ("warn", BOLD),
        Severity::Pass => ("pass", GREEN),
    };
    let fix = finding.steps.first().map_or("", |step| &step.text);
    Line { target: &finding.target, check: finding.check.name(), result, reason: &finding.text, fix, style }
}

pub(crate) fn text(findings: &[Finding], has_colours: bool) -> String {
    let mut rows = Vec::new();
    for Line { target, check, result, reason, fix, style } in lines(findings) {
        let result = if has_colours { paint(style, result) } else { result.to_owned() };
        let fix = if fix.is_empty() { String::new() } else { format!(". Fix: {fix}") };

        // Names and errors come from servers, so they are escaped.
        rows.push([result, one_line(target), check.to_owned(), one_line(&format!("{reason}{fix}"))]);
    }
    mechi_text::table::text(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Check;

    #[test]
    fn each_finding_is_a_line_or_an_object() {
        let findings = [
            Finding::pass("https://a:1", Check::Encryption, "TLS 1.3"),
            Finding::fail("b:1", Check::Authentication, "it is off", "mechictl auth enable"),
        ];
        let lines = "pass  https://a:1  encryption      TLS 1.3\n\
                     fail  b:1          authentication  it is off. Fix: mechictl auth enable\n";
        assert_eq!(text(&findings, false), lines);
        let second = r#"{"target":"b:1","check":"authentication","result":"fail","reason":"it is off","fix":"mechictl auth enable"}]"#;
        let json = serde_json::to_string(&super::lines(&findings)).expect("findings are JSON");
        assert!(json.ends_with(second), "{json}");
    }
}
