//! Checks the member's own certificates as clients and peers will check them. Warns if they are likely to be refused,
//! or if clients and peers share a CA.
//!
//! These are only warnings, because the other end may trust other CAs, or call the member by other names.

use super::setup::Setup;
use super::{Tls, now};
use crate::config::Config;
use crate::config::tls::{self as settings, File};
use mechi_pki::{Certificate, Refusal, Roots, Usage};

/// A flaw in a file that does not prevent the start.
#[derive(PartialEq)]
pub(super) struct Warning<'a> {
    pub file: &'a File,
    pub consequence: String,
    pub reason: String,
}

impl Warning<'_> {
    pub(super) fn log(&self) {
        let Self { file, consequence, reason } = self;
        tracing::warn!(flag = file.flag, file = %file.path.display(), reason, "{consequence}");
    }

    pub(super) fn text(&self) -> String {
        format!("--{}={}: {}: {}", self.file.flag, self.file.path.display(), self.consequence, self.reason)
    }
}

/// Warns if the client port and the peer port trust the same CA, and the peer port does not restrict names.
pub(super) fn shared_authority(config: &Config) -> Option<Warning<'_>> {
    let peers = config.peer_tls.as_ref()?;
    if !peers.common_names.is_empty() || !peers.host_names.is_empty() {
        return None;
    }
    let file = peers.authorities.as_ref()?;

    let client_cas = Setup::read(config.client_tls.as_ref()?, &[]).ok()?.authorities;
    let peer_cas = Setup::read(peers, &[]).ok()?.authorities;
    let shared = peer_cas.into_iter().find(|ca| client_cas.iter().any(|other| other.der == ca.der))?;

    let reason = format!(
        "{shared} is also in --trusted-ca-file; use separate CAs, or list the common names of all members in \
         --peer-cert-allowed-cn"
    );
    Some(Warning { file, consequence: "a client's certificate also opens the peer port".into(), reason })
}

/// The member's TLS settings for either clients or peers.
pub(super) struct Side<'a> {
    pub settings: &'a settings::Tls,
    /// The advertised hosts, at which the other end reaches this member.
    pub hosts: &'a [String],
}

impl Tls {
    /// Logs the warnings about the files that are in use.
    pub(super) fn warn_of_refusals(&self) {
        let setup = self.current.borrow().clone();
        let side = Side { settings: &self.settings, hosts: &self.hosts };
        for warning in side.warnings(&setup) {
            warning.log();
        }
    }
}

impl<'a> Side<'a> {
    /// The reasons for which handshakes with these files will fail, each once.
    pub(super) fn warnings(&self, setup: &Setup) -> Vec<Warning<'a>> {
        // A generated certificate is self-signed, so the other end does not verify it.
        if self.settings.generated.is_some() {
            return Vec::new();
        }

        let other_end = if self.is_between_members() { "other members" } else { "clients" };
        let mut warnings = Vec::new();
        let mut warn = |file: &'a File, consequence: &str, reason: String| {
            let warning = Warning { file, consequence: format!("{other_end} {consequence}"), reason };
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        };

        let will_refuse = "will refuse this member's certificate";
        for reason in self.refusals(setup, &setup.listening_chain, Usage::Server) {
            warn(&self.settings.pair.certificate, will_refuse, reason);
        }
        if let (Some(pair), Some(chain)) = (&self.settings.dialling, &setup.dialling_chain) {
            for reason in self.refusals(setup, chain, Usage::Client) {
                warn(&pair.certificate, will_refuse, reason);
            }
        }

        if let (Some(file), Some(reason)) = (&self.settings.authorities, unusable_authorities(setup)) {
            warn(file, "will be refused unless the CA file has their own certificates", reason.to_string());
        }
        warnings
    }

    fn is_between_members(&self) -> bool {
        self.settings.dialling.is_some()
    }

    /// The reasons for which the other end will refuse one of this member's chains.
    fn refusals(&self, setup: &Setup, chain: &[Certificate], usage: Usage) -> Vec<String> {
        let (leaf, others) = chain.split_first().expect("a file of certificates is not empty");
        let mut reasons = Vec::new();

        let verify = |roots: &[Certificate]| Roots(roots.to_vec()).verify(leaf, others, usage, now());
        let verdict = match verify(&setup.authorities) {
            // The CA file is for verifying clients, and need not contain the CA of the server's certificate. Use the
            // certificate as its own root, to check everything except its issuer.
            Err(Refusal::UnknownIssuer(_) | Refusal::BadSignature(_)) if !self.is_between_members() => {
                verify(&chain[..1])
            }
            verdict => verdict,
        };
        if let Err(refusal) = verdict {
            reasons.push(refusal.to_string());
        }

        // Other members are assumed to have this member's rules.
        if self.is_between_members() {
            if let Err(refusal) = setup.rules.check_name(leaf) {
                reasons.push(refusal.to_string());
            }
            for revoked in chain.iter().filter(|certificate| setup.rules.is_revoked(certificate)) {
                reasons.push(format!("{revoked} is revoked"));
            }
        }

        if usage == Usage::Server {
            for host in self.hosts.iter().filter(|host| !leaf.is_for(host)) {
                reasons.push(describe_missing_host(leaf, host));
            }
        }
        reasons
    }
}

fn describe_missing_host(leaf: &Certificate, host: &str) -> String {
    let hosts = leaf.hosts().join(", ");
    if hosts.is_empty() {
        format!("{leaf} needs the advertised host {host} in subjectAltName: a common name does not count")
    } else {
        format!("{leaf} is not for the advertised host {host}, only for {hosts}")
    }
}

/// If no certificate in the CA file can act as a CA, returns why the first one cannot. A file that contains the
/// member's own certificate passes, because it is meant as a list of individually trusted certificates.
fn unusable_authorities(setup: &Setup) -> Option<Refusal> {
    let is_usable = |ca: &Certificate| ca.check_signer(now()).is_ok() || ca.der == setup.listening_chain[0].der;
    if setup.authorities.iter().any(is_usable) {
        return None;
    }
    setup.authorities.first()?.check_signer(now()).err()
}
