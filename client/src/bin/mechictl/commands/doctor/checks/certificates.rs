//! When certificates expire: this client's, the members', and those of other clients.

use super::super::limits::CERTIFICATE_NOTICE_SECONDS;
use crate::finding::{Check, Finding, Severity, age, date, listed};
use crate::survey::obstacle::Obstacle;
use crate::survey::visit::Visit;
use crate::survey::{Survey, now_seconds};
use mechi_text::quote::shell_word;
use std::collections::BTreeMap;

/// A certificate that the survey has learnt of.
pub(in super::super) struct KnownCertificate {
    holder: Holder,
    /// The Unix time at which the certificate expires.
    pub(in super::super) end: i64,
    /// How long before its expiry the doctor reports the certificate.
    notice_seconds: i64,
}

enum Holder {
    /// This client. Holds the flag that names the certificate's file.
    Own(&'static str),
    /// A member. Holds its name, and the flag that names the certificate's file.
    Member(String, String),
    /// Another client. Holds the name of the member that it uses.
    Client(String),
}

impl KnownCertificate {
    pub(in super::super) fn describe(&self) -> String {
        match &self.holder {
            Holder::Own(flag) => format!("this client's --{flag}"),
            Holder::Member(name, flag) => format!("--{flag} of {name}"),
            Holder::Client(name) => format!("that of a client of {name}"),
        }
    }
}

/// How long before its expiry to report a certificate. A short-lived one is reported only in the last fifth of its
/// lifetime, since automatic tools normally renew it before then.
fn notice_seconds(lifetime_seconds: i64) -> i64 {
    CERTIFICATE_NOTICE_SECONDS.min(lifetime_seconds / 5)
}

pub(in super::super) fn known(survey: &Survey) -> Vec<KnownCertificate> {
    let mut all = Vec::new();

    for (flag, certificate) in [("cert", &survey.own_certificate), ("cacert", &survey.trusted_ca)] {
        if let Some(certificate) = certificate {
            let notice_seconds = notice_seconds(certificate.not_after.saturating_sub(certificate.not_before));
            all.push(KnownCertificate { holder: Holder::Own(flag), end: certificate.not_after, notice_seconds });
        }
    }

    let refused = survey.visits.iter().filter(|visit| visit.obstacle().is_some());
    for visit in survey.answering().into_iter().chain(refused) {
        for (flag, end) in expiry_by_flag(visit) {
            let holder = Holder::Member(survey.name_at(visit), flag.to_owned());
            all.push(KnownCertificate { holder, end, notice_seconds: CERTIFICATE_NOTICE_SECONDS });
        }
    }

    all.extend(other_clients(survey));
    all
}

/// For each of a member's certificate files, returns the flag that names the file and the earliest expiry in it.
fn expiry_by_flag(visit: &Visit) -> Vec<(&str, i64)> {
    let end_from_handshake = match visit.obstacle() {
        Some(Obstacle::ServerExpired(end)) => Some(*end),
        _ => visit.certificate_end,
    };
    if let Some(end) = end_from_handshake {
        return vec![("cert-file", end)];
    }

    let samples = visit.samples("mechi_certificate_expiration_timestamp_seconds");
    samples.map(|sample| (sample.label("flag"), sample.value as i64)).collect()
}

fn other_clients(survey: &Survey) -> Vec<KnownCertificate> {
    let own_end = survey.own_certificate.as_ref().map(|own| own.not_after);

    let mut by_end = BTreeMap::new();
    for visit in &survey.visits {
        let Some(end) = visit.metric("mechi_client_certificate_expiration_timestamp_seconds") else { continue };
        let Some(lifetime) = visit.metric("mechi_client_certificate_lifetime_seconds") else { continue };

        let (end, notice_seconds) = (end as i64, notice_seconds(lifetime as i64));
        let holder = Holder::Client(survey.name_at(visit));
        by_end.entry(end).or_insert(KnownCertificate { holder, end, notice_seconds });
    }
    by_end.into_values().filter(|known| Some(known.end) != own_end).collect()
}

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let now = now_seconds() as i64;
    let mut due = known(survey);
    due.retain(|certificate| certificate.end.saturating_sub(now) < certificate.notice_seconds);
    due.sort_by_key(|certificate| certificate.end);

    let mut findings = Vec::new();
    let mut flags_by_member = BTreeMap::<&str, Vec<String>>::new();
    let mut earliest_member_expiry = None;
    for certificate in &due {
        let (severity, when) = urgency(certificate.end, now);
        match &certificate.holder {
            Holder::Own(flag) => {
                let text = format!("this client's certificate in --{flag} {when}");
                let finding = with_renewal_advice(survey, Finding::new(severity, Check::OwnCertificate, text));
                findings.push(finding.advise("If this client has a copy of that file, replace it with the new one"));
            }
            Holder::Client(name) => {
                let text = format!(
                    "the certificate of a client {when}. Its next connection after that fails. The log of {name} has \
                     its name, in the line `a client's certificate expires soon`"
                );
                let finding = with_renewal_advice(survey, Finding::new(severity, Check::ClientCertificate, text));
                findings.push(finding.advise("Copy the new file to that client, and restart it so that it reconnects"));
            }
            Holder::Member(name, flag) => {
                flags_by_member.entry(name).or_default().push(format!("--{flag}"));
                earliest_member_expiry.get_or_insert(certificate.end);
            }
        }
    }

    // The members' certificates are usually made together, and one renewal covers them all.
    if let Some(end) = earliest_member_expiry {
        let (severity, when) = urgency(end, now);
        let files = Vec::from_iter(flags_by_member.iter().map(|(name, flags)| format!("{} of {name}", listed(flags))));
        let text = format!("a member's certificate {when}. Due for renewal: {}", files.join("; "));
        findings.push(with_renewal_advice(survey, Finding::new(severity, Check::MemberCertificate, text)).advise(
            "If the members have copies, replace every .crt file that was renewed, also those for peers: a member that \
             cannot be reached does not tell when these expire. Members load new files within seconds. Do not restart \
             one before that: it does not start with an expired certificate",
        ));
    }
    findings
}

fn urgency(end: i64, now: i64) -> (Severity, String) {
    if end < now {
        (Severity::Critical, format!("has expired on {}, {} ago", date(end), age(now.saturating_sub(end) as f64)))
    } else {
        (Severity::Warning, format!("expires on {}, in {}", date(end), age((end - now) as f64)))
    }
}

fn with_renewal_advice(survey: &Survey, finding: Finding) -> Finding {
    if survey.visits.iter().any(Visit::is_etcd) {
        return finding.advise("Renew it with the tool that made it");
    }

    match certs_dir(survey) {
        Some(dir) => finding.suggest("Renew all that are due", format!("mechi certs renew --dir={}", shell_word(&dir))),
        None => {
            finding.suggest("Renew it with your own CA, or where `mechi certs` has its folder", "mechi certs renew")
        }
    }
}

/// The folder of `mechi certs`, if this client's certificate is `clients/NAME/client.crt` within it.
fn certs_dir(survey: &Survey) -> Option<String> {
    let own = &survey.config.tls.as_ref()?.identity_files.as_ref()?.certificates;
    let own = std::path::absolute(own).ok()?;

    let dir = own.ancestors().nth(3).filter(|dir| dir.join("ca/clients-ca.key").exists())?;
    dir.to_str().map(str::to_owned)
}
