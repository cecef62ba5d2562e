//! Finds the URLs and certificates of a member that etcd accepts and Mechi does not. It makes handshakes, and sends no
//! request.

use super::super::security::endpoint::{is_open, place};
use super::super::security::probe;
use super::{Finding, name};
use mechi_client::pb::Member;
use mechi_client::{Config, without_password};
use mechi_pki::{Certificate, Refusal, Roots, Usage, file};
use std::io::ErrorKind;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const NEW_CERTIFICATE: &str = "give etcd another certificate first; `mechi certs` makes them";

/// One of a member's two kinds of URL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Peer,
}

/// What the checks of all ports need.
pub(super) struct Ports {
    /// Those of `--cacert`.
    roots: Roots,
    patience: Duration,
}

impl Ports {
    pub(super) fn new(config: &Config) -> Self {
        // The client has read the file already, and has reported its errors.
        let pem = config.tls.as_ref().and_then(|tls| std::fs::read(tls.ca_file.as_ref()?).ok());
        let roots = Roots(pem.and_then(|pem| file::certificates(&pem).ok()).unwrap_or_default());
        Self { roots, patience: config.dial_timeout }
    }

    /// Checks the URLs that a member announces.
    pub(super) async fn check(&self, member: &Member) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (side, urls) in [(Side::Client, &member.client_ur_ls), (Side::Peer, &member.peer_ur_ls)] {
            for url in urls {
                let mut finding = self.url(&name(member), side, url).await;
                finding.reason = format!("{}: {}", without_password(url), finding.reason);
                findings.push(finding);
            }
        }
        findings
    }

    async fn url(&self, target: &str, side: Side, url: &str) -> Finding {
        let (check, flag) = match side {
            Side::Client => ("client URL", "--insecure-listen"),
            Side::Peer => ("peer URL", "--insecure-peers"),
        };
        let unprotected = |what: &str| {
            let fix = format!("set up TLS with certificates at both ends first, or add {flag} to Mechi's flags");
            Finding::warn(target, check, format!("{what}, and Mechi does not start so off loopback"), fix)
        };
        let Some(rest) = url.strip_prefix("https://") else {
            return if is_open(url) {
                unprotected("it has no TLS")
            } else {
                Finding::pass(target, check, "it is local")
            };
        };
        let (address, host) = place(url);
        let secure = match probe::secure(&address, &host, self.patience).await {
            Ok(secure) => secure,
            Err(why) if why.kind() == ErrorKind::InvalidData => {
                let fix = "use RSA of 2,048 bits or more, ECDSA or Ed25519, and cipher suites with AES-GCM or ChaCha20";
                return Finding::fail(target, check, format!("Mechi cannot make a handshake with it: {why}"), fix);
            }
            Err(why) => {
                let reason = format!("its certificate is not checked, since it is not reached from here: {why}");
                return Finding::warn(target, check, reason, "run this on a member's machine");
            }
        };
        let leaf = match Certificate::parse(&secure.certificate) {
            Ok(leaf) => leaf,
            Err(why) => return Finding::fail(target, check, format!("its certificate: {why}"), NEW_CERTIFICATE),
        };
        if let Err(why) = self.verify(&leaf, Usage::Server) {
            return Finding::fail(target, check, format!("Mechi refuses it: {why}"), NEW_CERTIFICATE);
        }
        if side == Side::Peer && secure.asks {
            if !leaf.is_for(&host) {
                return Finding::fail(target, check, format!("{leaf} is not for {host}"), NEW_CERTIFICATE);
            }
            if let Err(why) = self.verify(&leaf, Usage::Client) {
                return Finding::warn(target, check, why.to_string(), "none if it has a --peer-client-cert-file");
            }
        }
        if !secure.asks && is_open(&format!("http://{rest}")) {
            return match side {
                Side::Client => {
                    let fix =
                        format!("none if authentication is enabled; else --client-cert-auth, or {flag} for Mechi");
                    Finding::warn(target, check, "it asks for no certificate", fix)
                }
                Side::Peer => unprotected("it asks for no certificate"),
            };
        }
        Finding::pass(target, check, format!("Mechi accepts {leaf}"))
    }

    /// Verifies a certificate with `--cacert`, or by itself if another CA has signed it.
    fn verify(&self, leaf: &Certificate, usage: Usage) -> Result<(), Refusal> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let verify = |roots: &Roots| roots.verify(leaf, &[], usage, now.try_into().unwrap_or(i64::MAX));
        match verify(&self.roots) {
            Err(Refusal::UnknownIssuer(_) | Refusal::BadSignature(_)) => verify(&Roots(vec![leaf.clone()])),
            verdict => verdict,
        }
    }
}
