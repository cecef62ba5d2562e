//! Turns a survey, the evidence collected from all members, into findings. Each submodule checks one subject, and does
//! not report symptoms whose cause another submodule reports.

pub(super) mod access;
pub(super) mod backups;
pub(super) mod certificates;
mod machines;
mod members;
pub(super) mod space;

use super::finding::Finding;
use super::survey::Survey;

/// All findings, the most urgent first. `ctl` is the program's name with its connection flags, for the commands that
/// the findings suggest.
pub(super) fn all(survey: &Survey, ctl: &str) -> Vec<Finding> {
    // If the endpoints belong to different clusters, stop here: the other checks would mix up their figures.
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
    format!("journalctl -u {} -n 20", survey.systemd_unit())
}
