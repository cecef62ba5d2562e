//! Checks whether this client can reach the members: its endpoints, TLS settings and login. In all checks, `ctl` is the
//! program's name with its connection flags, with which suggested commands begin.

use super::members::START;
use crate::finding::{Check, Finding, listed};
use crate::survey::obstacle::Obstacle;
use crate::survey::urls::address_and_host;
use crate::survey::visit::{Read, Visit, is_about_login};
use crate::survey::{Survey, now_seconds};
use mechi_client::{Config, Error, Kind};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(survey: &Survey, ctl: &str) -> Vec<Finding> {
    let mut findings = Vec::new();

    // A wrong flag causes the same obstacle at every endpoint, so group the endpoints and report each obstacle once.
    let mut urls_by_obstacle: Vec<(&Obstacle, Vec<String>)> = Vec::new();
    for visit in survey.visits.iter().filter(|visit| !is_peer_url(survey, visit)) {
        let Some(obstacle) = visit.obstacle().filter(|obstacle| !obstacle.is_absence()) else { continue };
        match urls_by_obstacle.iter_mut().find(|(known, _)| *known == obstacle) {
            Some((_, urls)) => urls.push(visit.url().to_owned()),
            None => urls_by_obstacle.push((obstacle, vec![visit.url().to_owned()])),
        }
    }
    for (obstacle, urls) in urls_by_obstacle {
        findings.extend(refused_handshake(survey, obstacle, &listed(&urls)));
    }

    findings.extend(peer_urls(survey, ctl));
    findings.extend(absent_endpoints(survey, ctl));
    findings.extend(login(survey));
    findings.extend(missing_metrics(survey, ctl));
    findings.extend(hidden_members(survey));
    findings
}

pub(super) fn two_clusters(survey: &Survey) -> Option<Finding> {
    let clusters = clusters_by_id(survey).or_else(|| clusters_by_members(survey))?;
    let text = format!("the endpoints belong to different clusters: {}", clusters.join("; "));
    let finding = Finding::critical(Check::TwoClusters, text)
        .advise("If they are meant to be separate, name only one cluster's members in --endpoints")
        .advise(
            "Otherwise clients write to both. Stop the members of the one that was started by mistake, and keep their \
             data directories",
        );
    Some(finding)
}

/// Describes each cluster that the responses name; `None` unless there are several.
fn clusters_by_id(survey: &Survey) -> Option<Vec<String>> {
    let mut urls_by_cluster = BTreeMap::<u64, Vec<String>>::new();
    for visit in &survey.visits {
        if let Some(header) = visit.answers.status.as_ref().and_then(|status| status.header) {
            urls_by_cluster.entry(header.cluster_id).or_default().push(visit.url().to_owned());
        }
    }

    let clusters = Vec::from_iter(urls_by_cluster.iter().map(|(id, urls)| format!("{id:x} at {}", listed(urls))));
    Some(clusters).filter(|clusters| clusters.len() > 1)
}

/// Like [`clusters_by_id`], but uses only metrics, so it works when the login fails. The metrics contain no cluster id,
/// so endpoints count as different clusters if they know no member in common.
fn clusters_by_members(survey: &Survey) -> Option<Vec<String>> {
    let mut groups: Vec<(BTreeSet<u64>, Vec<String>)> = Vec::new();
    for visit in &survey.visits {
        let known = visit.known_ids();
        if known.is_empty() || !visit.has_leader() {
            continue;
        }

        let url = visit.url().to_owned();
        match groups.iter_mut().find(|(ids, _)| !ids.is_disjoint(&known)) {
            Some((_, urls)) => urls.push(url),
            None => groups.push((known, vec![url])),
        }
    }

    let clusters = Vec::from_iter(groups.iter().map(|(_, urls)| format!("one at {}", listed(urls))));
    Some(clusters).filter(|clusters| clusters.len() > 1)
}

/// Whether a visit failed because its endpoint is a peer URL instead of a client URL.
fn is_peer_url(survey: &Survey, visit: &Visit) -> bool {
    let (address, _) = address_and_host(visit.url());
    let mut peer_urls = survey.members.iter().flat_map(|member| &member.peer_ur_ls);
    visit.obstacle().is_some() && peer_urls.any(|url| address_and_host(url).0 == address)
}

fn peer_urls(survey: &Survey, ctl: &str) -> Option<Finding> {
    let mistaken = survey.visits.iter().filter(|visit| is_peer_url(survey, visit));
    let urls = Vec::from_iter(mistaken.map(|visit| visit.url().to_owned()));
    if urls.is_empty() {
        return None;
    }

    let text = format!("--endpoints has {}, where members serve only each other", listed(&urls));
    let advice = "Use the members' client URLs, not their peer URLs";
    Some(Finding::warning(Check::Endpoint, text).suggest(advice, format!("{ctl} member list -w table")))
}

/// The finding for a failed handshake. Returns `None` for an expired certificate, which the module `certificates`
/// reports.
fn refused_handshake(survey: &Survey, obstacle: &Obstacle, urls: &str) -> Option<Finding> {
    Some(match obstacle {
        Obstacle::NeedsTls => {
            Finding::critical(Check::Scheme, format!("TLS is required at {urls}, and this client connects without it"))
                .advise("Write the endpoints with https://, and pass --cacert, --cert and --key")
        }
        Obstacle::HasNoTls => {
            Finding::critical(Check::Scheme, format!("there is no TLS at {urls}, and this client asks for it"))
                .advise("Check the port. If the cluster is meant to run without TLS, write the endpoints with http://")
        }
        Obstacle::UnknownIssuer => {
            let text = format!("the certificate at {urls} is from a CA that this client does not trust");
            Finding::critical(Check::UntrustedServer, text).advise(
                "Pass the members' CA as --cacert. With `mechi certs`, it is members-ca.crt in the client's folder",
            )
        }
        Obstacle::WrongHost(hosts) => {
            let text = format!("the certificate at {urls} is not for that host, only for {}", listed(hosts));
            Finding::critical(Check::UntrustedServer, text)
                .advise("Use one of those hosts in --endpoints, or give the member a certificate that names this one")
        }
        Obstacle::ServerCertificate(why) => {
            Finding::critical(Check::UntrustedServer, format!("the certificate at {urls} is refused: {why}"))
                .advise("If that names a date, check this machine's clock. Otherwise replace that certificate")
        }
        Obstacle::ClientCertificate(alert) => return refused_certificate(survey, alert, urls),
        _ => return None,
    })
}

fn refused_certificate(survey: &Survey, alert: &str, urls: &str) -> Option<Finding> {
    let Some(own) = &survey.own_certificate else {
        let text = format!("a client certificate is required at {urls}, and this client has none");
        let advice = "Pass --cert and --key. `mechi certs add-client NAME` makes them";
        return Some(Finding::critical(Check::RefusedCertificate, text).advise(advice));
    };
    if own.not_after < now_seconds() as i64 {
        return None;
    }

    let (why, advice) = match alert {
        "CertificateExpired" => (
            "it counts as expired there, and is valid by this machine's clock",
            "Compare the clocks of this machine and of the member",
        ),
        "CertificateRevoked" => ("it is revoked", "Use a new certificate, with a new key"),
        "UnknownCA" | "DecryptError" | "CertificateRequired" => (
            "it is from a CA that the member does not trust",
            "Check that this is a client URL, and not a peer URL (port 2380 by default). If it is, pass as --cert and \
             --key a certificate from the CA in the member's --trusted-ca-file",
        ),
        _ => {
            ("the member does not say why", "Look for `rejected connection` in the member's log, which has the reason")
        }
    };
    let text = format!("this client's certificate, {}, is refused at {urls} with {alert}: {why}", own.subject);
    Some(Finding::critical(Check::RefusedCertificate, text).advise(advice))
}

/// Reports the endpoints at which nothing answers. If a known member is missing, the module `members` reports that
/// instead.
fn absent_endpoints(survey: &Survey, ctl: &str) -> Option<Finding> {
    let is_absent = |visit: &&Visit| visit.obstacle().is_some_and(Obstacle::is_absence) && !is_peer_url(survey, visit);
    let absent: Vec<&Visit> = survey.visits.iter().filter(is_absent).collect();
    let is_member_missing = survey.members.iter().any(|member| survey.visit_of(member.id).is_none());
    if absent.is_empty() || is_member_missing {
        return None;
    }

    // If no answering member has a leader, the finding about the lost quorum already names these endpoints.
    let answering = survey.answering();
    let is_leaderless = !answering.is_empty() && answering.iter().all(|visit| !visit.has_leader());
    if is_leaderless && !survey.has_member_list() {
        return None;
    }

    let urls: Vec<String> = absent.iter().map(|visit| visit.url().to_owned()).collect();
    let clauses = if absent.iter().all(|visit| visit.obstacle() == Some(&Obstacle::Refused)) {
        format!("nothing listens at {}", listed(&urls))
    } else {
        let clause = |visit: &&Visit| Some(format!("{} {}", visit.url(), visit.obstacle()?));
        Vec::from_iter(absent.iter().filter_map(clause)).join("; ")
    };

    // Every listed member has answered elsewhere, so these endpoints are wrong.
    if survey.has_member_list() {
        let finding = Finding::warning(Check::Endpoint, format!("an endpoint leads to no member: {clauses}"));
        return Some(
            finding.suggest("Put only the members' client URLs into --endpoints", format!("{ctl} member list")),
        );
    }

    let finding = if absent.len() == survey.visits.len() {
        Finding::critical(Check::NoMember, format!("no member answers: {clauses}")).advise(
            "Check that --endpoints or ETCDCTL_ENDPOINTS has the members' client URLs, and not their peer URLs (port \
             2380 by default). Name all of them, since the others may run",
        )
    } else {
        Finding::warning(Check::MemberDown, format!("a member does not answer: {clauses}"))
    };
    let finding = finding.advise_on(&urls, START);
    Some(finding.advise_on(&urls, "If it does not start or does not answer, its log says why"))
}

fn login(survey: &Survey) -> Option<Finding> {
    // Without a quorum every login fails, so do not blame the credentials.
    if !survey.has_quorum() && survey.visits.iter().any(|visit| visit.metrics().is_some()) {
        return None;
    }

    survey.visits.iter().find_map(|visit| match &visit.answers.read {
        Read::Refused(error) if is_about_login(error) => Some(refused_login(&survey.config, error)),
        _ => None,
    })
}

/// The finding for a refused login, that is, an error for which [`is_about_login`] holds.
pub(in super::super) fn refused_login(config: &Config, error: &Error) -> Finding {
    let user = config.credentials.as_ref().map(|credentials| format!("{:?}", credentials.user));
    let name_user = "Pass --user=NAME, or a client certificate whose common name is a user";

    let (text, advice) = match (error.kind(), user) {
        (Kind::AuthFailed, user) => (
            format!("the password of {} is wrong, or there is no such user", user.unwrap_or_default()),
            "Correct --user and --password, or ETCDCTL_USER and ETCDCTL_PASSWORD",
        ),
        (Kind::PermissionDenied, user) => (
            format!("no role of {} permits this", user.unwrap_or_else(|| "the certificate's or token's user".into())),
            "As root, `mechictl user get NAME --detail` shows what a user may do",
        ),
        (Kind::InvalidAuthToken | Kind::OldAuthRevision, _) => {
            ("the token has expired, or users have changed since the login".to_owned(), "Log in again, with --user")
        }
        _ => ("authentication is enabled, and this client names no known user".to_owned(), name_user),
    };
    Finding::critical(Check::Login, text).advise(advice)
}

/// The finding for members behind etcd's gRPC proxy that have not answered, and whose URLs the proxy does not tell.
fn hidden_members(survey: &Survey) -> Option<Finding> {
    let proxy = survey.visits.iter().find(|visit| visit.answers.is_proxy && !survey.has_member_list())?;
    let hidden = survey.ids().into_iter().filter(|id| survey.visit_of(*id).is_none());
    let hidden = Vec::from_iter(hidden.map(|id| format!("{id:x}")));
    if hidden.is_empty() {
        return None;
    }

    let text = format!("the members {} are not checked: {} is a gRPC proxy", listed(&hidden), proxy.url());
    Some(Finding::warning(Check::Unchecked, text).advise("Name the members' own client URLs in --endpoints"))
}

fn missing_metrics(survey: &Survey, ctl: &str) -> Option<Finding> {
    let unread: Vec<&Visit> = survey.answering().into_iter().filter(|visit| visit.scrape.is_err()).collect();
    let why = match unread.first()?.scrape.as_ref().err()? {
        Obstacle::Other(why) => why.clone(),
        _ => "no response in time".to_owned(),
    };

    let names = listed(&Vec::from_iter(unread.iter().map(|visit| survey.name_at(visit))));
    let text = format!("disks, certificates and backups of {names} are not checked: /metrics cannot be read ({why})");
    let advice = "If the members serve HTTP at other URLs than gRPC, name those";
    Some(Finding::warning(Check::Unchecked, text).suggest(advice, format!("{ctl} doctor --metrics-urls=URL,URL,URL")))
}
