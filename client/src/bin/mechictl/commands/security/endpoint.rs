//! Checks an endpoint: what its port accepts, and what the server says about users and members.

use super::lockout::Clients;
use crate::finding::{Check, Finding};
use crate::limits::CERTIFICATE_TIME_LEFT_MIN;
use crate::log;
use crate::session::etcdctl_message;
use crate::survey::probe::{self, Secure};
use crate::survey::urls::{address_and_host, is_remote_without_tls};
use crate::survey::visit::Visit;
use mechi_client::pb::Member;
use mechi_client::{Client, Config, Error, Kind, without_password};
use mechi_pki::Certificate;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A part of the client's error for a certificate that it does not trust.
const UNTRUSTED: &str = "invalid peer certificate";

/// A service name that gRPC's health service reports only if the member runs with `--insecure-peers`.
const INSECURE_PEERS: &str = "mechi.v1.InsecurePeers";

/// Text in a finding's reason that marks a check that could not be made. [`is_unknown`] looks for it.
const UNKNOWN: &str = "not known:";

const ENCRYPTION: Check = Check::Encryption;
const CLIENT_CERTIFICATES: Check = Check::RequiredCertificates;
const AUTHENTICATION: Check = Check::Authentication;
const URLS: Check = Check::AdvertisedUrls;

const USE_TLS: &str = "start the member with --cert-file, --key-file and https:// URLs; `mechi certs` makes the files";

/// What was found out about an endpoint.
pub(super) struct Observation {
    /// Whether it is on this machine's loopback or a unix socket.
    is_local: bool,
    /// Whether the port serves HTTP/2 without TLS.
    is_plain: bool,
    /// How the port serves TLS, or why it does not.
    secure: Result<Secure, String>,
    accepts_old_tls: bool,
    server: Server,
}

/// What the server says.
struct Server {
    /// Why its certificate is not trusted.
    certificate_error: Option<String>,
    /// Whether authentication is enabled, or why that is not known.
    is_auth_enabled: Result<bool, String>,
    /// The members, or why they are not known.
    members: Result<Vec<Member>, String>,
    /// Whether the server reports that it runs with `--insecure-peers`.
    insecure_peers: bool,
    visit: Option<Visit>,
}

impl Server {
    /// The result for a server that could not be queried.
    fn unknown(why: String) -> Self {
        Self {
            certificate_error: None,
            is_auth_enabled: Err(why),
            members: Ok(Vec::new()),
            insecure_peers: false,
            visit: None,
        }
    }
}

/// Probes an endpoint's port, and asks its server. Fails with a finding if no server answers there. The time is bounded
/// by the timeouts of `config`.
pub(super) async fn observe(config: &Config, endpoint: &str) -> Result<Observation, Finding> {
    let target = &without_password(endpoint);
    if endpoint.starts_with("unix") {
        let secure = Err("a unix socket".to_owned());
        let server = ask(config.clone(), endpoint.to_owned()).await;
        return Ok(Observation { is_local: true, is_plain: true, secure, accepts_old_tls: false, server });
    }

    let (address, host) = address_and_host(endpoint);
    let dial_timeout = config.dial_timeout;
    let (plain, secure, accepts_old_tls) = tokio::join!(
        probe::plain(&address, dial_timeout),
        probe::secure(&address, &host, dial_timeout),
        probe::accepts_old_tls(&address, dial_timeout),
    );
    let probe::Plain { speaks_http2: is_plain, is_loopback: is_local } = match plain {
        Ok(plain) => plain,
        Err(why) => {
            let reason = format!("the endpoint is not reached: {why}");
            return Err(Finding::fail(target, ENCRYPTION, reason, "start the member, or correct --endpoints"));
        }
    };

    let has_certificate = config.tls.as_ref().is_some_and(|tls| tls.identity_files.is_some());
    let server = match &secure {
        Ok(secure) if !secure.serves_anyone && !has_certificate => {
            Server::unknown("the server requires a client certificate".to_owned())
        }
        Ok(_) => ask(config.clone(), format!("https://{address}")).await,
        Err(_) if is_plain => {
            let mut config = config.clone();
            if endpoint.starts_with("https://") {
                // The user asked for TLS and the port has none, so do not send the password or the token.
                remove_secrets(&mut config);
            }
            ask(config, format!("http://{address}")).await
        }
        Err(why) => {
            let reason = format!("the port speaks neither TLS nor HTTP/2: {why}");
            let fix = "correct --endpoints, or see in the member's log whether it is waiting for its cluster";
            return Err(Finding::fail(target, ENCRYPTION, reason, fix));
        }
    };

    let secure = secure.map_err(|why| why.to_string());
    Ok(Observation { is_local, is_plain, secure, accepts_old_tls: accepts_old_tls.unwrap_or(false), server })
}

fn remove_secrets(config: &mut Config) {
    config.credentials = None;
    config.token = None;
}

/// Whether a finding says that its check could not be made.
pub(super) fn is_unknown(finding: &Finding) -> bool {
    [AUTHENTICATION, URLS].contains(&finding.check) && finding.text.contains(UNKNOWN)
}

/// Asks the server about users and members. If its certificate is not trusted, we connect anyway, but send no password
/// or token.
async fn ask(mut config: Config, url: String) -> Server {
    config.endpoints = vec![url];

    let mut certificate_error = None;
    if let Err(Error::Unavailable { last }) = Client::connect(config.clone()).await
        && last.contains(UNTRUSTED)
    {
        certificate_error = Some(last.split("TLS: ").last().unwrap_or_default().to_owned());
        remove_secrets(&mut config);
        config.tls = Some(config.tls.unwrap_or_default().insecure_skip_verify());
    }
    let client = match Client::lazy(config) {
        Ok(client) => client,
        Err(error) => return Server { certificate_error, ..Server::unknown(etcdctl_message(&error)) },
    };

    let is_auth_enabled = match client.auth_status().await {
        Ok(status) => Ok(status.enabled),
        Err(error) if proves_authentication(&error) => Ok(true),
        Err(error) => Err(etcdctl_message(&error)),
    };
    let visit = Visit::make(client.clone(), client.config().request_timeout.expect("the command has set one")).await;
    let why_unknown = || visit.error().map_or_else(|| visit.why_not_serving(), etcdctl_message);
    let members = Some(visit.members()).filter(|members| !members.is_empty()).ok_or_else(why_unknown);

    let responds = members.is_ok() || is_auth_enabled.is_ok();
    let insecure_peers = responds && client.health_check(INSECURE_PEERS.to_owned()).await.is_ok();
    Server { certificate_error, is_auth_enabled, members, insecure_peers, visit: Some(visit) }
}

/// Whether an error is a refusal by the server's authentication.
fn proves_authentication(error: &Error) -> bool {
    matches!(
        error.kind(),
        Kind::UserEmpty | Kind::PermissionDenied | Kind::AuthFailed | Kind::InvalidAuthToken | Kind::OldAuthRevision
    )
}

impl Observation {
    pub(super) fn visit(&self) -> Option<&Visit> {
        self.server.visit.as_ref()
    }

    fn requires_client_certificate(&self) -> bool {
        self.secure.as_ref().is_ok_and(|secure| secure.asks_for_certificate && !secure.serves_anyone)
    }
}

/// All findings about one endpoint.
pub(super) fn judge(target: &str, seen: &Observation, clients: &Clients) -> Vec<Finding> {
    let mut findings = vec![encryption(target, seen, clients)];
    if let Ok(secure) = &seen.secure {
        findings.push(tls_versions(target, seen));
        findings.push(certificate(target, &secure.certificate, seen.server.certificate_error.as_deref()));
        findings.push(client_certificates(target, seen, clients));
    }
    findings.push(authentication(target, seen, clients));

    if seen.server.insecure_peers {
        let reason = "the member runs with --insecure-peers: every machine that reaches a peer URL without \
                      certificates can read and change all keys";
        let fix = "--peer-cert-file, --peer-key-file and --peer-trusted-ca-file instead; `mechi certs` makes the files";
        findings.push(Finding::fail(target, Check::PeerCertificates, reason, fix));
    }

    match &seen.server.members {
        Ok(members) => findings.extend(members.iter().flat_map(urls)),
        Err(why) => {
            let reason = format!("they are {UNKNOWN} {why}");
            findings.push(Finding::warn(target, URLS, reason, "name a user with --user"));
        }
    }
    findings
}

fn tls_versions(target: &str, seen: &Observation) -> Finding {
    const CHECK: Check = Check::TlsVersions;
    if seen.accepts_old_tls {
        Finding::fail(
            target,
            CHECK,
            "TLS 1.1 or older is accepted",
            "this locks out clients that know only those versions: --tls-min-version=TLS1.2",
        )
    } else {
        Finding::pass(target, CHECK, "only TLS 1.2 and newer are accepted")
    }
}

fn client_certificates(target: &str, seen: &Observation, clients: &Clients) -> Finding {
    if seen.requires_client_certificate() {
        Finding::pass(target, CLIENT_CERTIFICATES, "they are required")
    } else if seen.server.is_auth_enabled == Ok(true) {
        Finding::warn(
            target,
            CLIENT_CERTIFICATES,
            "they are not required: a password is enough",
            clients.require_certificates(),
        )
    } else {
        Finding::fail(target, CLIENT_CERTIFICATES, "they are not required", clients.require_certificates())
    }
}

/// Checks whether authentication is enabled. If it is off, this only warns as long as client certificates or a local
/// address keep strangers out.
fn authentication(target: &str, seen: &Observation, clients: &Clients) -> Finding {
    let open_to = |clients: &str| format!("it is off: {clients} can read and change all keys");

    match &seen.server.is_auth_enabled {
        Ok(true) => Finding::pass(target, AUTHENTICATION, "it is enabled"),
        Ok(false) if seen.requires_client_certificate() => {
            Finding::warn(target, AUTHENTICATION, open_to("every client with a certificate"), clients.enable_users())
        }
        Ok(false) if seen.is_local => {
            Finding::warn(target, AUTHENTICATION, open_to("every program on this machine"), clients.enable_users())
        }
        Ok(false) => Finding::fail(
            target,
            AUTHENTICATION,
            open_to("every machine that reaches the port"),
            clients.enable_users(),
        ),
        Err(why) => {
            let fix = "name a client certificate with --cert and --key";
            Finding::warn(target, AUTHENTICATION, format!("it is {UNKNOWN} {why}"), fix)
        }
    }
}

fn encryption(target: &str, seen: &Observation, clients: &Clients) -> Finding {
    match &seen.secure {
        Ok(_) if seen.is_plain => {
            let fix = clients.require_tls("remove the http:// URL of this port from --listen-client-urls");
            Finding::fail(target, ENCRYPTION, "the port also serves connections without TLS", fix)
        }
        Ok(secure) => Finding::pass(target, ENCRYPTION, secure.version),
        Err(_) if seen.is_local => {
            let reason = "there is no TLS, which is safe only if other machines cannot reach the member";
            Finding::warn(target, ENCRYPTION, reason, clients.require_tls(USE_TLS))
        }
        Err(_) => {
            let reason = "there is no TLS: any machine on the way can read and change requests, and take passwords";
            Finding::fail(target, ENCRYPTION, reason, clients.require_tls(USE_TLS))
        }
    }
}

/// Checks the server's certificate; `certificate_error` is why the client does not trust it.
fn certificate(target: &str, der: &[u8], certificate_error: Option<&str>) -> Finding {
    const CHECK: Check = Check::Certificate;
    match certificate_error {
        Some(why) => {
            Finding::fail(target, CHECK, why, "name the CA that issued it with --cacert; `mechi certs` has one")
        }
        None => expiry(target, CHECK, der),
    }
}

/// Checks until when a certificate is valid.
pub(super) fn expiry(target: &str, check: Check, der: &[u8]) -> Finding {
    const FIX: &str = "`mechi certs renew`, and replace the member's files";
    let Ok(parsed) = Certificate::parse(der) else {
        return Finding::fail(target, check, "the certificate is malformed", FIX);
    };

    let until = Duration::from_secs(parsed.not_after.try_into().unwrap_or(0));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = log::timestamp(until);
    let date = time.split('T').next().unwrap_or_default();

    if until < now {
        Finding::fail(target, check, format!("it has expired on {date}"), FIX)
    } else if until < now + CERTIFICATE_TIME_LEFT_MIN {
        Finding::warn(target, check, format!("it is valid only until {date}"), FIX)
    } else {
        Finding::pass(target, check, format!("it is valid until {date}"))
    }
}

/// Checks that the URLs that a member advertises use TLS or loopback.
fn urls(member: &Member) -> Vec<Finding> {
    let target = format!("member {}", member.name);
    let mut findings = Vec::new();
    for url in member.client_ur_ls.iter().filter(|url| is_remote_without_tls(url)) {
        let reason = format!("clients are sent to {}, without TLS", without_password(url));
        findings.push(Finding::fail(&target, URLS, reason, "--advertise-client-urls with https://"));
    }
    for url in member.peer_ur_ls.iter().filter(|url| is_remote_without_tls(url)) {
        let reason = format!("other members connect to {}, without TLS", without_password(url));
        let fix = "https:// in all peer URLs, --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and \
                   --peer-client-cert-auth";
        findings.push(Finding::fail(&target, URLS, reason, fix));
    }
    if findings.is_empty() {
        findings.push(Finding::pass(&target, URLS, "all use TLS or loopback"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict of each check.
    fn verdicts(seen: &Observation) -> String {
        let findings = judge("e", seen, &Clients::default());
        let verdicts: Vec<String> =
            findings.iter().map(|finding| format!("{} {:?}", finding.check.name(), finding.severity)).collect();
        verdicts.join(", ")
    }

    fn server(is_auth_enabled: bool) -> Server {
        Server {
            certificate_error: None,
            is_auth_enabled: Ok(is_auth_enabled),
            members: Ok(Vec::new()),
            insecure_peers: false,
            visit: None,
        }
    }

    fn secure(serves_anyone: bool) -> Result<Secure, String> {
        Ok(Secure { version: "TLS 1.3", certificate: Vec::new(), asks_for_certificate: !serves_anyone, serves_anyone })
    }

    #[test]
    fn a_port_that_gives_everyone_all_keys_fails() {
        let plain = |is_local, is_auth_enabled| Observation {
            is_local,
            is_plain: true,
            secure: Err(String::new()),
            accepts_old_tls: false,
            server: server(is_auth_enabled),
        };
        assert_eq!(verdicts(&plain(false, false)), "encryption Critical, authentication Critical");
        assert_eq!(verdicts(&plain(false, true)), "encryption Critical, authentication Pass");
        assert_eq!(verdicts(&plain(true, false)), "encryption Warning, authentication Warning");
    }

    #[test]
    fn with_tls_either_certificates_or_users_are_needed() {
        let tls = |serves_anyone, is_auth_enabled, accepts_old_tls| Observation {
            is_local: true,
            is_plain: false,
            secure: secure(serves_anyone),
            accepts_old_tls,
            server: server(is_auth_enabled),
        };
        let rows = [
            (tls(false, true, false), "Pass", "Pass", "Pass"),
            (tls(false, false, false), "Pass", "Pass", "Warning"),
            (tls(true, true, false), "Pass", "Warning", "Pass"),
            (tls(true, false, true), "Critical", "Critical", "Warning"),
        ];
        for (seen, versions, certificates, users) in rows {
            let wanted = format!(
                "encryption Pass, TLS versions {versions}, certificate Critical, client certificates {certificates}, \
                 authentication {users}"
            );
            assert_eq!(verdicts(&seen), wanted);
        }
        let both = Observation { is_plain: true, ..tls(false, true, false) };
        assert!(verdicts(&both).starts_with("encryption Critical"));
    }

    #[test]
    fn urls_without_tls_fail_unless_they_are_on_loopback() {
        let member = |client: &str, peer: &str| Member {
            name: "m1".to_owned(),
            client_ur_ls: vec![client.to_owned()],
            peer_ur_ls: vec![peer.to_owned()],
            ..Member::default()
        };
        let fails = |client, peer| {
            let findings = urls(&member(client, peer));
            findings.iter().filter(|finding| finding.severity == crate::finding::Severity::Critical).count()
        };
        assert_eq!(fails("http://127.0.0.1:2379", "http://[::1]:2380"), 0);
        assert_eq!(fails("https://10.0.0.1:2379", "unix:///run/m1"), 0);
        assert_eq!(fails("http://10.0.0.1:2379", "http://m1.example.com:2380"), 2);
    }
}
