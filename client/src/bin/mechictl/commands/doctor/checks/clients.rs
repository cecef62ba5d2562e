//! Clients that keep failing, although the members may be well.

use super::super::limits::NAMED_CLIENTS_MAX;
use super::delays_calls;
use super::recent::{detail, goes_on, ongoing, troubles};
use crate::finding::{Check, Finding, Severity, age, listed};
use crate::survey::Survey;
use crate::survey::visit::Visit;
use mechi_report::{Kind, Trouble};
use mechi_text::quote::shell_word;
use std::collections::{BTreeMap, BTreeSet};

/// When a kind of failure is a finding.
struct Rule {
    kind: Kind,
    /// The seconds with a failure that a client's series must have, at all members together.
    seconds_min: u64,
    severity: Severity,
    check: Check,
    /// What follows "a client".
    fate: &'static str,
}

const fn rule(kind: Kind, seconds_min: u64, severity: Severity, check: Check, fate: &'static str) -> Rule {
    Rule { kind, seconds_min, severity, check, fate }
}

const RULES: [Rule; 9] = [
    rule(Kind::Denied, 3, Severity::Critical, Check::DeniedClient, "is denied"),
    rule(Kind::Token, 10, Severity::Critical, Check::DeniedClient, "keeps sending a token that is not valid"),
    rule(Kind::Refused, 4, Severity::Critical, Check::RefusedClient, "is refused a connection"),
    rule(Kind::TooLarge, 3, Severity::Critical, Check::LargeRequests, "sends requests that are too large"),
    rule(Kind::Overloaded, 3, Severity::Critical, Check::Overload, "gets `too many requests`"),
    rule(Kind::FutureRevision, 3, Severity::Critical, Check::MissingRevision, "asks for a future revision"),
    rule(Kind::Compacted, 5, Severity::Warning, Check::MissingRevision, "keeps asking for compacted revisions"),
    rule(Kind::Slow, 5, Severity::Warning, Check::SlowRequests, "waits for over a second, or times out"),
    rule(Kind::LostLease, 5, Severity::Warning, Check::LostLease, "writes with leases that have ended"),
];

/// `causes` are the findings about the members. Failures that one of them explains are not reported again.
pub(super) fn check(survey: &Survey, causes: &[Finding], ctl: &str) -> Vec<Finding> {
    let is_explained = |kind: Kind| match kind {
        Kind::Slow | Kind::LostLease => causes.iter().any(delays_calls),
        // The doctor's own failures are among these.
        Kind::Denied | Kind::Token => causes.iter().any(|cause| cause.check == Check::Login),
        Kind::Refused => causes.iter().any(|cause| cause.check <= Check::RefusedCertificate && delays_calls(cause)),
        _ => false,
    };

    let mut findings = Vec::new();
    for rule in RULES.iter().filter(|rule| !is_explained(rule.kind)) {
        let mut failing = by_client(ongoing(survey, rule.kind));
        failing.retain(|trouble| trouble.seconds >= rule.seconds_min);
        if !failing.is_empty() {
            let finding = Finding::new(rule.severity, rule.check, describe(rule, &failing));
            findings.push(with_advice(survey, finding, &failing, ctl));
        }
    }

    if let Some((visit, trouble)) = ongoing(survey, Kind::SlowWatchers).first() {
        let text = format!(
            "watchers of {} stay behind{}: their clients read too slowly",
            survey.name_at(visit),
            detail(trouble)
        );
        let finding = Finding::warning(Check::SlowWatchers, text);
        findings.push(finding.suggest("See which clients they are", format!("{ctl} top --once")));
    }
    findings
}

/// Joins the series of each client at all members. The one with the most failures comes first.
fn by_client(series: Vec<(&Visit, &Trouble)>) -> Vec<Trouble> {
    let mut joined = BTreeMap::<(Kind, &str), Trouble>::new();
    for (_, trouble) in series {
        let all = joined.entry((trouble.kind, &trouble.subject));
        let all = all.or_insert_with(|| Trouble { count: 0, seconds: 0, ..trouble.clone() });
        all.count += trouble.count;
        // Without names, the series may be of different clients.
        all.seconds =
            if trouble.subject.is_empty() { all.seconds.max(trouble.seconds) } else { all.seconds + trouble.seconds };
        all.first_seconds = all.first_seconds.max(trouble.first_seconds);
        all.last_seconds = all.last_seconds.min(trouble.last_seconds);
    }

    let mut clients: Vec<Trouble> = joined.into_values().collect();
    clients.sort_by_key(|trouble| std::cmp::Reverse(trouble.count));
    clients
}

fn name(trouble: &Trouble) -> &str {
    if trouble.subject.is_empty() { "a client" } else { &trouble.subject }
}

fn describe(rule: &Rule, failing: &[Trouble]) -> String {
    let sentence = |trouble: &Trouble| {
        let span = age(trouble.first_seconds.max(1) as f64);
        format!("{} {}, {} times within {span}{}", name(trouble), rule.fate, trouble.count, detail(trouble))
    };

    let mut sentences = Vec::from_iter(failing.iter().take(NAMED_CLIENTS_MAX).map(sentence));
    if failing.len() > NAMED_CLIENTS_MAX {
        sentences.push(format!("{} more clients are affected", failing.len() - NAMED_CLIENTS_MAX));
    }
    sentences.join("; ")
}

fn with_advice(survey: &Survey, finding: Finding, failing: &[Trouble], ctl: &str) -> Finding {
    if failing[0].subject.is_empty() {
        return finding.advise("Run the doctor as root at the members' client URLs, to see the client and its error");
    }

    let top = format!("{ctl} top --once --sort=time");
    match failing[0].kind {
        Kind::Denied => with_advice_on_users(survey, finding, failing, ctl),
        Kind::Token => finding.advise("Make it log in again. With JWT, check the members' keys and clocks"),
        Kind::Refused => finding
            .advise("If it is yours, mend what the error names on its side: its certificate, its CA or its endpoints")
            .advise("If it is a load balancer's health check, point that at /health of --listen-metrics-urls"),
        Kind::TooLarge => finding.advise(
            "Make it send less at once, or restart the members one at a time with a higher --max-request-bytes or \
             --max-txn-ops",
        ),
        Kind::FutureRevision => finding.advise(
            "Restart it, so that it forgets its cache. It knows a revision that this cluster lacks, as after a \
             restore",
        ),
        Kind::Compacted => finding
            .advise("It must list again after this error, and watch from the revision of that list")
            .advise("If it does, it is slower than the compaction: keep more history"),
        Kind::LostLease => finding.advise("It must renew its lease in time, and replace one that has ended"),
        _ => finding
            .suggest("See which client takes the members' time", top)
            .advise("Slow that client down, or make it read large lists in pages. Check the members' CPUs too"),
    }
}

fn with_advice_on_users(survey: &Survey, mut finding: Finding, failing: &[Trouble], ctl: &str) -> Finding {
    let reports = survey.answering().into_iter().filter_map(Visit::report);
    let certified = reports.flat_map(|report| &report.clients).filter(|client| !client.name.is_empty());
    let is_denied = |name: &str, host: &str| failing.iter().any(|trouble| trouble.subject == format!("{name}@{host}"));

    let mut without_role = BTreeSet::new();
    for client in certified.filter(|client| is_denied(&client.name, &client.host)) {
        if client.uses_gateway {
            finding = finding.advise(format!("{} uses the JSON gateway, where it needs a password", client.name));
        } else if !client.has_role {
            without_role.insert(&client.name);
        }
    }

    for name in without_role.into_iter().take(NAMED_CLIENTS_MAX) {
        let advice = format!("The certificate {name} names no user with a role. If it is your client's, add the user");
        finding = finding.suggest(advice, format!("{ctl} user add --no-password -- {}", shell_word(name)));
    }
    finding.advise(
        "Check its user and password, and grant that user a role for its keys with `user grant-role`. A \
         kube-apiserver needs the role root, since it compacts",
    )
}

/// A sentence about the failures of the last hour that are no finding.
pub(in super::super) fn summary(survey: &Survey) -> String {
    if survey.answering().iter().any(|visit| visit.report().is_none()) {
        return "unknown: this server does not tell".to_owned();
    }

    let mut clauses = Vec::new();
    for trouble in by_client(troubles(survey)) {
        let Some(rule) = RULES.iter().find(|rule| rule.kind == trouble.kind) else { continue };
        if !goes_on(&trouble) || trouble.seconds < rule.seconds_min {
            let (client, count, ago) = (name(&trouble), trouble.count, age(trouble.last_seconds as f64));
            clauses.push(format!("{count} × {} of {client} (last {ago} ago)", rule.check.name()));
        }
    }

    match clauses.len() {
        0 => "no other failure within the last hour".to_owned(),
        count => {
            clauses.truncate(NAMED_CLIENTS_MAX);
            clauses.extend((count > NAMED_CLIENTS_MAX).then(|| format!("{} more", count - NAMED_CLIENTS_MAX)));
            format!("rare or over: {}", listed(&clauses))
        }
    }
}
