//! Turns a survey, the evidence collected from all members, into findings. Each submodule checks one subject, and does
//! not report symptoms whose cause another submodule reports.

pub(super) mod access;
pub(super) mod backups;
pub(super) mod certificates;
pub(super) mod clients;
mod machines;
pub(super) mod members;
pub(super) mod recent;
pub(super) mod space;

use crate::finding::{Check, Finding, Severity};
use crate::survey::Survey;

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
    findings.extend(recent::check(survey));
    findings.extend(clients::check(survey, &findings, ctl));

    findings.sort_by_key(|finding| (finding.severity, finding.check));
    findings
}

/// Whether the problem in a finding can keep a call from being answered. For certificates this holds only once they
/// have expired, which makes the finding critical.
pub(super) fn delays_calls(finding: &Finding) -> bool {
    use Check::*;
    match finding.check {
        OwnCertificate | MemberCertificate => finding.severity == Severity::Critical,
        Scheme | UntrustedServer | RefusedCertificate | Endpoint | NoMember | TwoClusters => true,
        NoQuorum | DiskFull | SlowDisk | Stalled | MemberDown | MemberCutOff | MemberStarting | Takeover | Restarts => {
            true
        }
        _ => false,
    }
}
