//! Finds the URLs and certificates of a member that etcd accepts and Mechi does not. It makes handshakes, and sends no
//! request.

use super::name;
use crate::finding::{Check, Finding};
use crate::survey::probe::{self, Secure};
use crate::survey::urls::{address_and_host, is_remote_without_tls};
use mechi_client::pb::Member;
use mechi_client::{Config, without_password};
use mechi_pki::{Certificate, Refusal, Roots, Usage, file};
use std::io::{self, ErrorKind};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const NEW_CERTIFICATE: &str = "give etcd another certificate first; `mechi certs` makes them";

/// One of a member's two kinds of URL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Peer,
}

impl Side {
    fn check(self) -> Check {
        match self {
            Self::Client => Check::ClientUrl,
            Self::Peer => Check::PeerUrl,
        }
    }

    /// The flag with which Mechi accepts such a URL without protection.
    fn insecure_flag(self) -> &'static str {
        match self {
            Self::Client => "--insecure-listen",
            Self::Peer => "--insecure-peers",
        }
    }
}

/// The settings for checking the members' ports.
pub(super) struct Ports {
    /// The certificates of `--cacert`.
    roots: Roots,
    dial_timeout: Duration,
}

impl Ports {
    pub(super) fn new(config: &Config) -> Self {
        // Ignore errors: the client has already read this file, and would have reported them.
        let pem = config.tls.as_ref().and_then(|tls| std::fs::read(tls.ca_file.as_ref()?).ok());
        let roots = Roots(pem.and_then(|pem| file::certificates(&pem).ok()).unwrap_or_default());
        Self { roots, dial_timeout: config.dial_timeout }
    }

    /// Checks the URLs that a member announces.
    pub(super) async fn check(&self, member: &Member) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (side, urls) in [(Side::Client, &member.client_ur_ls), (Side::Peer, &member.peer_ur_ls)] {
            for url in urls {
                let mut finding = self.url(&name(member), side, url).await;
                finding.text = format!("{}: {}", without_password(url), finding.text);
                findings.push(finding);
            }
        }
        findings
    }

    async fn url(&self, target: &str, side: Side, url: &str) -> Finding {
        // etcd also serves if a member can only dial out. Mechi needs connections in both directions.
        if side == Side::Peer
            && !url.starts_with("unix")
            && let Err(error) = probe::connect(&address_and_host(url).0, self.dial_timeout).await
        {
            let fix = "run this on a member's machine, and let every member connect to this URL";
            return Finding::fail(target, side.check(), format!("it is not reached from here: {error}"), fix);
        }

        let Some(authority) = url.strip_prefix("https://") else {
            if is_remote_without_tls(url) {
                return unprotected(target, side, "it has no TLS");
            }
            return Finding::pass(target, side.check(), "it is local");
        };

        let (address, host) = address_and_host(url);
        let is_remote = is_remote_without_tls(&format!("http://{authority}"));
        match probe::secure(&address, &host, self.dial_timeout).await {
            Ok(secure) => self.judge_handshake(target, side, &secure, &host, is_remote),
            Err(error) => no_handshake(target, side, &error),
        }
    }

    /// Judges the certificate that a port has presented, and whether the port asks for a client certificate.
    fn judge_handshake(&self, target: &str, side: Side, secure: &Secure, host: &str, is_remote: bool) -> Finding {
        let check = side.check();
        let leaf = match Certificate::parse(&secure.certificate) {
            Ok(leaf) => leaf,
            Err(why) => return Finding::fail(target, check, format!("its certificate: {why}"), NEW_CERTIFICATE),
        };
        if let Err(why) = self.verify(&leaf, Usage::Server) {
            return Finding::fail(target, check, format!("Mechi refuses it: {why}"), NEW_CERTIFICATE);
        }

        // If the peer port asks for client certificates, the member may also present its server certificate when it
        // connects to its peers. So check it for that use too.
        if side == Side::Peer && secure.asks_for_certificate {
            if !leaf.is_for(host) {
                return Finding::fail(target, check, format!("{leaf} is not for {host}"), NEW_CERTIFICATE);
            }
            if let Err(why) = self.verify(&leaf, Usage::Client) {
                return Finding::warn(target, check, why.to_string(), "none if it has a --peer-client-cert-file");
            }
        }

        if secure.asks_for_certificate || !is_remote {
            return Finding::pass(target, check, format!("Mechi accepts {leaf}"));
        }
        match side {
            Side::Client => {
                let flag = side.insecure_flag();
                let fix = format!("none if authentication is enabled; else --client-cert-auth, or {flag} for Mechi");
                Finding::warn(target, check, "it asks for no certificate", fix)
            }
            Side::Peer => unprotected(target, side, "it asks for no certificate"),
        }
    }

    /// Verifies a certificate against `--cacert`. If another CA has signed it, treats the certificate as its own root,
    /// so that its other properties are still checked.
    fn verify(&self, leaf: &Certificate, usage: Usage) -> Result<(), Refusal> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let verify = |roots: &Roots| roots.verify(leaf, &[], usage, now.try_into().unwrap_or(i64::MAX));
        match verify(&self.roots) {
            Err(Refusal::UnknownIssuer(_) | Refusal::BadSignature(_)) => verify(&Roots(vec![leaf.clone()])),
            verdict => verdict,
        }
    }
}

/// The warning for a URL that Mechi serves only with `--insecure-listen` or `--insecure-peers`.
fn unprotected(target: &str, side: Side, flaw: &str) -> Finding {
    let flag = side.insecure_flag();
    let fix = format!("set up TLS with certificates at both ends first, or add {flag} to Mechi's flags");
    Finding::warn(target, side.check(), format!("{flaw}, and Mechi does not start so off loopback"), fix)
}

fn no_handshake(target: &str, side: Side, error: &io::Error) -> Finding {
    if error.kind() == ErrorKind::InvalidData {
        let fix = "use RSA of 2,048 bits or more, ECDSA or Ed25519, and cipher suites with AES-GCM or ChaCha20";
        return Finding::fail(target, side.check(), format!("Mechi cannot make a handshake with it: {error}"), fix);
    }

    let reason = format!("its certificate is not checked, since it is not reached from here: {error}");
    Finding::warn(target, side.check(), reason, "run this on a member's machine")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Severity;

    #[tokio::test]
    async fn a_peer_url_that_takes_no_connection_fails() {
        let ports = Ports { roots: Roots::default(), dial_timeout: Duration::from_secs(60) };
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let url = format!("http://{}", socket.local_addr().unwrap());
        assert_eq!(ports.url("m1", Side::Peer, &url).await.severity, Severity::Critical);

        let _listener = socket.listen(1).unwrap();
        assert_eq!(ports.url("m1", Side::Peer, &url).await.severity, Severity::Pass);
    }
}
