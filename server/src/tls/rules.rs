//! Certificate checks beyond the CA's signature: revocation and allowed names.
//!
//! The rules act inside the handshake, so that the refused end receives an alert.

use super::certificate;
use super::files::Revoked;
use super::join::{CaHash, ca_hash};
use std::fmt;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};

/// The rules of one side.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub(super) revoked: Revoked,
    /// Any if empty.
    pub(super) common_names: Vec<String>,
    /// Any if empty.
    pub(super) host_names: Vec<String>,
}

impl Rules {
    fn check(&self, owner: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        if !self.revoked.is_empty() && std::iter::once(owner).chain(chain).any(|one| self.is_revoked(one)) {
            return Err(CertificateError::Revoked.into());
        }
        if !self.common_names.is_empty() {
            let name = certificate::common_name(owner).unwrap_or_default();
            if !self.common_names.contains(&name) {
                return Err(refused(format!("the common name {name:?} is not among the allowed ones")));
            }
        }
        if !self.host_names.is_empty() {
            let parsed = ParsedCertificate::try_from(owner)?;
            let has = |name: &String| {
                ServerName::try_from(name.as_str()).is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
            };
            if !self.host_names.iter().any(has) {
                return Err(refused("the certificate has none of the allowed host names".into()));
            }
        }
        Ok(())
    }

    pub(super) fn is_revoked(&self, certificate: &CertificateDer<'_>) -> bool {
        certificate::parse(certificate)
            .is_none_or(|parsed| self.revoked.contains(&(parsed.issuer().to_string(), parsed.raw_serial().to_vec())))
    }
}

/// A rule's refusal, for the log of this end; the other end learns that its certificate is not accepted.
#[derive(Debug)]
struct Refused(String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

fn refused(reason: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(Refused(reason)))).into()
}

/// Verifies client certificates: first the CA, then the rules.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) authorities: Arc<dyn ClientCertVerifier>,
    pub(super) rules: Arc<Rules>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        owner: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.authorities.verify_client_cert(owner, chain, now)?;
        self.rules.check(owner, chain).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}

/// Verifies certificates of members that this one connects to.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) trusted: Trusted,
    pub(super) rules: Arc<Rules>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// The CAs that a called member's certificate may come from.
#[derive(Debug)]
pub(super) enum Trusted {
    /// Any: with generated certificates a connection is encrypted, and its other end unknown.
    Any,
    /// Those of a file.
    Authorities(Arc<WebPkiServerVerifier>),
    /// Those in the member's own chain that have one of these hashes.
    Hashes(Vec<CaHash>),
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        owner: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = match &self.trusted {
            Trusted::Any => ServerCertVerified::assertion(),
            Trusted::Authorities(authorities) => authorities.verify_server_cert(owner, chain, name, ocsp, now)?,
            Trusted::Hashes(hashes) => {
                let known = chain.iter().filter(|ca| ca_hash(ca).is_some_and(|hash| hashes.contains(&hash)));
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(known.cloned());
                let parsed = ParsedCertificate::try_from(owner)?;
                verify_server_cert_signed_by_trust_anchor(&parsed, &roots, chain, now, self.algorithms.all)?;
                verify_server_name(&parsed, name)?;
                ServerCertVerified::assertion()
            }
        };
        self.rules.check(owner, chain).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
