//! Turns a survey into findings. Each file judges one subject, and stays silent about the symptoms of another's.

pub(super) mod access;
pub(super) mod backups;
pub(super) mod certificates;
mod machines;
mod members;
pub(super) mod space;

use super::finding::Finding;
use super::survey::Survey;

/// All findings, the most urgent first. `ctl` begins each command of mechictl in their steps.
pub(super) fn all(survey: &Survey, ctl: &str) -> Vec<Finding> {
    // The other checks would mix the two clusters' figures.
    if let Some(finding) = access::two_clusters(survey) {
        return vec![finding];
    }

    let mut findings = certificates::check(survey);
    findings.extend(access::check(survey, ctl));
    findings.extend(members::check(survey, ctl));
    findings.extend(space::check(survey, ctl));
    findings.extend(machines::check(survey));
    findings.extend(backups::check(survey));

    findings.sort_by_key(|finding| (finding.severity, finding.cause));
    findings
}

/// The command that shows the end of a member's log.
fn show_log(survey: &Survey) -> String {
    format!("journalctl -u {} -n 20", survey.unit())
}
