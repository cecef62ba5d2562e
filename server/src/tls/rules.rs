//! What the other end's certificate must have: a trusted chain, no revocation, and an allowed name.
//!
//! The rules act inside the handshake, so that the refused end receives an alert.

use super::files::{CertificateId, Revoked};
use mechi_pki::{Certificate, Check, Refusal, Roots};
use parking_lot::RwLock;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{CertificateError, Error};

/// The rules for the certificates of either clients or peers.
#[derive(Debug)]
pub(super) struct Rules {
    /// The trusted CAs. Without them no client is asked for a certificate, and any certificate is accepted from a
    /// member that we dial. Connections are then encrypted, but not authenticated.
    pub(super) roots: Option<RwLock<Roots>>,
    pub(super) revoked: RwLock<Revoked>,
    /// The allowed common names; all are allowed if it is empty.
    pub(super) common_names: Vec<String>,
    /// The allowed host names; all are allowed if it is empty.
    pub(super) host_names: Vec<String>,
}

impl Check for Rules {
    fn check(
        &self,
        leaf: &Certificate,
        others: &[Certificate],
        host: Option<&ServerName<'_>>,
        now: i64,
    ) -> Result<(), Error> {
        if let Some(roots) = &self.roots {
            roots.read().check(leaf, others, host, now)?;
        }
        if std::iter::once(leaf).chain(others).any(|certificate| self.is_revoked(certificate)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(self.check_name(leaf)?)
    }
}

impl Rules {
    /// Fails unless the certificate has an allowed common name and an allowed host name.
    pub(super) fn check_name(&self, leaf: &Certificate) -> Result<(), Refusal> {
        let name = &leaf.common_name;
        if !self.common_names.is_empty() && !self.common_names.contains(name) {
            return Err(Refusal::Invalid(format!("the common name {name:?} is not among the allowed ones")));
        }
        if !self.host_names.is_empty() && !self.host_names.iter().any(|host| leaf.is_for(host)) {
            return Err(Refusal::Invalid("the certificate has none of the allowed host names".into()));
        }
        Ok(())
    }

    /// Stops trusting a CA.
    pub(super) fn distrust(&self, authority: &Certificate) {
        if let Some(roots) = &self.roots {
            roots.write().0.retain(|root| root.der != authority.der);
        }
    }

    pub(super) fn is_revoked(&self, certificate: &Certificate) -> bool {
        let id = CertificateId { issuer: certificate.issuer.clone(), serial: certificate.serial.clone() };
        self.revoked.read().contains(&id)
    }
}
