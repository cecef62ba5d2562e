//! The doctor's output: the findings first, then the summary. Names and errors come from servers, so all text is
//! escaped.

use super::facts::{self, Row};
use crate::finding::{Finding, Severity, age};
use crate::printers::humanize::bytes;
use crate::quoting::one_line;
use crate::style::{BOLD, DIM, GREEN, RED, paint};
use crate::survey::Survey;
use crate::survey::visit::Visit;
use serde_json::{Value, json};

pub(super) fn text(findings: &[Finding], survey: &Survey, has_colours: bool) -> String {
    let styled = |style: &str, text: &str| if has_colours { paint(style, text) } else { text.to_owned() };
    let mut lines = Vec::new();

    if findings.is_empty() {
        lines.push(styled(GREEN, "No trouble found."));
        lines.extend(facts::checked(survey));
        lines.push(String::new());
    }
    for finding in findings {
        let style = if finding.severity == Severity::Critical { RED } else { BOLD };
        let (cause, page) = (finding.check.name(), finding.check.page());
        let label = format!("{} ({cause}):", finding.severity.name().to_uppercase());
        lines.push(format!("{} {}.", styled(style, &label), one_line(&finding.text)));

        for (step, number) in finding.steps.iter().zip(1..) {
            lines.push(format!("  {number}. {}", one_line(&step.sentence())));
            if let Some(command) = &step.command {
                lines.push(format!("       {}", styled(BOLD, &one_line(command))));
            }
        }
        lines.push(format!("  See {page}"));
        lines.push(String::new());
    }

    let members = facts::members(survey);
    if !members.is_empty() {
        let mut table = member_table(survey, &members).into_iter();
        lines.extend(table.next().map(|titles| styled(DIM, &titles)));
        lines.extend(table);
        lines.push(String::new());
    }
    for (subject, fact) in facts::subjects(survey) {
        lines.push(format!("{}{}", styled(DIM, &format!("{subject:14}")), one_line(&fact)));
    }

    lines.join("\n").trim_end().to_owned() + "\n"
}

/// Formats the member table as aligned lines. The first line contains the column titles.
fn member_table(survey: &Survey, members: &[Row<'_>]) -> Vec<String> {
    let mut rows = vec![["MEMBER", "ROLE", "VERSION", "UP", "BEHIND", "USED", "QUOTA"].map(str::to_owned)];
    let is_open = |visit: &Visit| visit.role() != "starting";
    for member in members {
        let cell = |text: &dyn Fn(&Visit) -> Option<String>| member.visit.and_then(text).unwrap_or_else(|| "-".into());
        rows.push([
            one_line(&member.name),
            member.role.to_owned(),
            cell(&|visit| visit.version()),
            cell(&|visit| visit.uptime_seconds().map(age)),
            cell(&|visit| is_open(visit).then(|| survey.lag_of(visit).to_string())),
            cell(&|visit| is_open(visit).then(|| bytes(visit.used_bytes()))),
            cell(&|visit| visit.quota_bytes().map(bytes)),
        ]);
    }
    mechi_text::table::lines(rows)
}

pub(super) fn json(findings: &[Finding], survey: &Survey) -> Value {
    let member = |Row { id, name, role, visit }: Row<'_>| {
        json!({
            "id": format!("{id:x}"),
            "name": name,
            "role": role,
            "state": visit.and_then(Visit::state),
            "version": visit.and_then(Visit::version),
            "uptime_seconds": visit.and_then(Visit::uptime_seconds).map(|seconds| seconds as u64),
            "lag": visit.map(|visit| survey.lag_of(visit)),
            "used_bytes": visit.map(Visit::used_bytes),
            "quota_bytes": visit.and_then(Visit::quota_bytes),
            "clock_offset_seconds": visit.and_then(Visit::clock_offset_seconds),
        })
    };

    json!({
        "healthy": findings.is_empty(),
        "checked": facts::checked(survey).join(" "),
        "findings": findings.iter().map(Finding::json).collect::<Value>(),
        "members": facts::members(survey).into_iter().map(member).collect::<Value>(),
        "summary": facts::subjects(survey).into_iter().collect::<Value>(),
    })
}
