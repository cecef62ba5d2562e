//! Explains on standard error why a request has failed or is slow, for commands other than `doctor`.
//!
//! A refused login is explained from its error alone. After a timeout or an alarm, we run the doctor's checks and print
//! the findings that could have caused the failure. Other server errors need no explanation.

use super::checks::{self, access, delays_calls};
use super::limits::{EXPLAINED_FINDINGS_MAX, EXPLANATION_TIME_MAX};
use crate::failures::{self, Failure};
use crate::finding::{Check, Finding, Severity};
use crate::output::complain;
use crate::quoting::one_line;
use crate::style;
use crate::survey::Surveyor;
use crate::survey::visit::is_about_login;
use futures_util::future::join_all;
use mechi_client::{Code, Error, Kind, LeaseEnd};

/// Explains the last failure of this process, if there was one. `ctl` is the program's name with its connection flags,
/// for the commands that we suggest.
pub(crate) async fn last_failure(ctl: &str) {
    let Some(failure) = failures::last() else { return };

    let findings = match &failure {
        Failure::Call(error) if is_about_login(error) && error.kind() != Kind::UserNotFound => {
            // Explain the error only if the command uses one cluster. With two, we cannot tell which login failed.
            if let [config] = &failures::clusters()[..] {
                let finding = access::refused_login(config, error);
                print_line("Cause:", &format!("{}. {}.", finding.text, finding.steps[0].text));
            }
            return;
        }
        Failure::Call(error) if is_unanswered(error) => diagnose(ctl, delays_calls).await,
        Failure::Call(error) if matches!(error.kind(), Kind::NoSpace | Kind::Corrupt) => {
            diagnose(ctl, explains_alarm).await
        }
        Failure::Alarm => diagnose(ctl, |finding| explains_alarm(finding) || delays_calls(finding)).await,
        Failure::Call(_) => return,
    };

    if findings.is_empty() {
        print_line("Cause:", "unknown. The members show no such trouble now, so it may be over, or the call was slow.");
    }
    print(&findings, "Cause:", ctl);
}

/// Waits until a call is slow, and then says why, if the members show a reason.
pub(crate) async fn slow_call(ctl: String) {
    failures::slow_call().await;

    let findings = diagnose(&ctl, |finding| finding.severity == Severity::Critical && delays_calls(finding)).await;
    if !findings.is_empty() {
        print(&findings, "Still waiting:", &ctl);
    }
}

async fn diagnose(ctl: &str, is_relevant: impl Fn(&Finding) -> bool) -> Vec<Finding> {
    let surveyor = |config| Surveyor::new(config, &[], EXPLANATION_TIME_MAX).ok();
    let surveyors = Vec::from_iter(failures::clusters().into_iter().filter_map(surveyor));

    let mut findings = Vec::new();
    for survey in join_all(surveyors.iter().map(Surveyor::survey)).await {
        findings.extend(checks::all(&survey, ctl).into_iter().filter(&is_relevant));
    }
    findings
}

/// Whether a call failed because no member could serve it, rather than because a member rejected the request.
fn is_unanswered(error: &Error) -> bool {
    match error {
        Error::OutcomeUnknown { cause } => is_unanswered(cause),
        Error::Unavailable { .. } | Error::Deadline { .. } | Error::Broken { .. } => true,
        Error::LeaseLost(end) => matches!(end, LeaseEnd::Unconfirmed { .. }),
        Error::Server(refusal) => refusal.code == Code::Unavailable || refusal.kind == Kind::Timeout,
        _ => false,
    }
}

/// Whether a finding helps to explain an alarm. A lost quorum is included, since no alarm can be disarmed without a
/// quorum.
fn explains_alarm(finding: &Finding) -> bool {
    matches!(finding.check, Check::NoSpace | Check::DiskFull | Check::Corrupt | Check::NoQuorum)
}

fn print(findings: &[Finding], label: &str, ctl: &str) {
    for finding in findings.iter().take(EXPLAINED_FINDINGS_MAX) {
        print_line(label, &format!("{}.", finding.text));
    }
    print_line("Next:", &format!("{ctl} doctor"));
}

fn print_line(label: &str, text: &str) {
    complain(&format!("{} {}", style::label(style::BOLD, label), one_line(text)));
}
