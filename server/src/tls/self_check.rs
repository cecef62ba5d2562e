//! Judges the member's own files as the other end will, and warns of refusals and of a shared CA.
//!
//! These are warnings and no errors: the other end may trust other CAs, or call the member by other names.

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

/// Warns if both sides trust one CA, and the peer port accepts any name.
pub(super) fn shared_authority(config: &Config) -> Option<Warning<'_>> {
    let peers = config.peer_tls.as_ref().filter(|tls| tls.common_names.is_empty() && tls.host_names.is_empty())?;
    let file = peers.authorities.as_ref()?;
    let trusted = |side| Setup::read(side, &[]).ok().map(|setup| setup.authorities);
    let of_clients = trusted(config.client_tls.as_ref()?)?;
    let shared = trusted(peers)?.into_iter().find(|ca| of_clients.iter().any(|other| other.der == ca.der))?;
    let reason = format!(
        "{shared} is also in --trusted-ca-file; use separate CAs, or list the common names of all members in \
         --peer-cert-allowed-cn"
    );
    Some(Warning { file, consequence: "a client's certificate also opens the peer port".into(), reason })
}

/// One side of the member, as the other end sees it.
pub(super) struct Side<'a> {
    pub settings: &'a settings::Tls,
    /// The hosts that the other end calls this member by.
    pub hosts: &'a [String],
}

impl Tls {
    pub(super) fn warn_of_refusals(&self) {
        let setup = self.current.borrow().clone();
        let side = Side { settings: &self.settings, hosts: &self.hosts };
        side.warnings(&setup).iter().for_each(Warning::log);
    }
}

impl<'a> Side<'a> {
    pub(super) fn warnings(&self, setup: &Setup) -> Vec<Warning<'a>> {
        let mut warnings = Vec::new();
        // No CA knows a generated certificate, so the other end does not check it.
        if self.settings.generated.is_some() {
            return warnings;
        }
        let others = if self.is_between_members() { "other members" } else { "clients" };
        let mut warn = |file: &'a File, consequence: &str, reason: String| {
            let warning = Warning { file, consequence: format!("{others} {consequence}"), reason };
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        };
        let (listening, dialling) = &setup.chains;
        let mut judge = |file, chain, usage| {
            for reason in self.refusals(setup, chain, usage) {
                warn(file, "will refuse this member's certificate", reason);
            }
        };
        judge(&self.settings.pair.certificate, listening, Usage::Server);
        if let (Some(pair), Some(chain)) = (&self.settings.dialling, dialling) {
            judge(&pair.certificate, chain, Usage::Client);
        }
        if let (Some(file), Some(reason)) = (&self.settings.authorities, unusable_authorities(setup)) {
            warn(file, "will be refused unless the CA file has their own certificates", reason.to_string());
        }
        warnings
    }

    fn is_between_members(&self) -> bool {
        self.settings.dialling.is_some()
    }

    fn refusals(&self, setup: &Setup, chain: &[Certificate], usage: Usage) -> Vec<String> {
        let (leaf, others) = chain.split_first().expect("a file of certificates is not empty");
        let verify = |roots: &[Certificate]| Roots(roots.to_vec()).verify(leaf, others, usage, now());
        let verdict = match verify(&setup.authorities) {
            // The CAs of clients need not have signed the server's certificate. Without its CA, the rest can be checked.
            Err(Refusal::UnknownIssuer(_) | Refusal::BadSignature(_)) if !self.is_between_members() => {
                verify(&chain[..1])
            }
            verdict => verdict,
        };
        let mut reasons = Vec::from_iter(verdict.err().map(|refusal| refusal.to_string()));
        if self.is_between_members() {
            reasons.extend(setup.rules.check_name(leaf).err().map(|refusal| refusal.to_string()));
            let revoked = chain.iter().filter(|one| setup.rules.is_revoked(one));
            reasons.extend(revoked.map(|one| format!("{one} is revoked")));
        }
        for host in self.hosts.iter().filter(|host| usage == Usage::Server && !leaf.is_for(host)) {
            reasons.push(match leaf.hosts().join(", ").as_str() {
                "" => {
                    format!("{leaf} needs the advertised host {host} in subjectAltName: a common name does not count")
                }
                hosts => format!("{leaf} is not for the advertised host {host}, only for {hosts}"),
            });
        }
        reasons
    }
}

/// Why the first certificate of the CA file cannot sign, if none can. A file that has the member's own certificate is
/// meant as a list of certificates.
fn unusable_authorities(setup: &Setup) -> Option<Refusal> {
    let is_usable = |one: &Certificate| one.check_signer(now()).is_ok() || one.der == setup.chains.0[0].der;
    if setup.authorities.iter().any(is_usable) {
        return None;
    }
    setup.authorities.first()?.check_signer(now()).err()
}
