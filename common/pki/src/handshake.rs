//! Adapts our certificate verification and private keys to the traits that rustls uses in a handshake.

use crate::{Algorithm, Certificate, Hash, PrivateKey, PublicKey, Refusal, Roots, Usage};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::InvalidDnsNameError;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, Signer, SigningKey};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerMisbehaved, SignatureAlgorithm,
    SignatureScheme,
};

/// The signature schemes that we support in handshakes, in order of preference.
const SCHEMES: [(SignatureScheme, Algorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
    (SignatureScheme::ED25519, Algorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::RsaPkcs1(Hash::Sha512)),
];

/// Decides whether the certificates of the other end are accepted.
pub trait Check: fmt::Debug + Send + Sync {
    /// Checks a leaf and the certificates that came with it. When verifying a server, `host` is the name that we
    /// connected to. When verifying a client, it is `None`. `now` is Unix time in seconds.
    fn check(
        &self,
        leaf: &Certificate,
        others: &[Certificate],
        host: Option<&ServerName<'_>>,
        now: i64,
    ) -> Result<(), Error>;
}

impl Check for Roots {
    fn check(
        &self,
        leaf: &Certificate,
        others: &[Certificate],
        host: Option<&ServerName<'_>>,
        now: i64,
    ) -> Result<(), Error> {
        // Expiry is the most common failure. Report it separately, so that the peer gets the specific TLS alert for it.
        if now > leaf.not_after {
            return Err(CertificateError::ExpiredContext {
                time: unix_time(now),
                not_after: unix_time(leaf.not_after),
            }
            .into());
        }

        let usage = if host.is_some() { Usage::Server } else { Usage::Client };
        self.verify(leaf, others, usage, now)?;

        if let Some(host) = host
            && !leaf.is_for(&host.to_str())
        {
            let error = CertificateError::NotValidForNameContext { expected: host.to_owned(), presented: leaf.hosts() };
            return Err(error.into());
        }
        Ok(())
    }
}

fn unix_time(seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)))
}

/// The error variant determines which TLS alert rustls sends to the peer.
impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::InvalidCertificate(match refusal {
            Refusal::UnknownIssuer(_) => CertificateError::UnknownIssuer,
            Refusal::BadSignature(_) => CertificateError::BadSignature,
            Refusal::Invalid(_) => CertificateError::Other(OtherError(Arc::new(refusal))),
        })
    }
}

/// A rustls verifier for servers and clients. The peer must pass a [`Check`], and prove that it owns the private key.
#[derive(Debug)]
pub struct Verifier {
    check: Arc<dyn Check>,
    /// The names of the CAs that a server advertises to its clients.
    hints: Vec<DistinguishedName>,
    requires_certificate: bool,
}

impl Verifier {
    /// Verifies with `check`.
    pub fn new(check: Arc<dyn Check>) -> Self {
        Self { check, hints: Vec::new(), requires_certificate: true }
    }

    /// Advertises these CAs to clients, so that a client with several certificates can choose the right one.
    pub fn naming(mut self, roots: &Roots) -> Self {
        self.hints = roots.0.iter().map(hint_for).collect();
        self
    }

    /// Also accepts clients without a certificate.
    pub fn optional(mut self) -> Self {
        self.requires_certificate = false;
        self
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        host: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let others = others.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let leaf = parse(leaf)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        self.check.check(&leaf, &others, host, now)
    }
}

/// The CA name to advertise to clients for a trusted certificate.
fn hint_for(trusted: &Certificate) -> DistinguishedName {
    // A client picks a certificate whose issuer was advertised. If we trust a leaf directly, we must therefore
    // advertise the leaf's issuer instead of its subject.
    let is_pinned_leaf = trusted.is_version_3 && !trusted.extensions.is_ca;
    let name = if is_pinned_leaf { &trusted.issuer_der } else { &trusted.subject_der };
    name.clone().into()
}

/// Implements the methods that `ServerCertVerifier` and `ClientCertVerifier` have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, leaf, signed, Version::Tls12)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, leaf, signed, Version::Tls13)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            SCHEMES.map(|(scheme, _)| scheme).to_vec()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, others, Some(host), now).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.requires_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, others, None, now).map(|()| ClientCertVerified::assertion())
    }

    signature_methods!();
}

fn parse(der: &CertificateDer<'_>) -> Result<Certificate, Refusal> {
    Certificate::parse(der)
        .map_err(|reason| Refusal::Invalid(format!("a certificate of the chain is invalid: {reason}")))
}

#[derive(Clone, Copy)]
enum Version {
    Tls12,
    Tls13,
}

impl Version {
    /// TLS 1.3 has no PKCS #1 signatures, and ties each curve to one hash.
    fn allows(self, algorithm: Algorithm, key: &PublicKey) -> bool {
        match (self, algorithm, key) {
            (Self::Tls13, Algorithm::RsaPkcs1(_), _) => false,
            (Self::Tls13, Algorithm::Ecdsa(hash), PublicKey::Ecdsa(curve, _)) => curve.hash() == hash,
            _ => true,
        }
    }
}

/// Verifies the signature with which the other end proves that it has the key of its certificate.
fn verify_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    version: Version,
) -> Result<HandshakeSignatureValid, Error> {
    let key = parse(leaf)?.key;
    let algorithm = match SCHEMES.into_iter().find(|(scheme, _)| *scheme == signed.scheme) {
        Some((_, algorithm)) if version.allows(algorithm, &key) => algorithm,
        _ => return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into()),
    };

    if !key.verifies(algorithm, message, signed.signature()) {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

/// Combines a chain and its private key for rustls. Returns `None` if the key does not match the first certificate.
pub fn certified_key(chain: &[Certificate], key: PrivateKey) -> Option<CertifiedKey> {
    if chain.first()?.key != *key.public() {
        return None;
    }

    let chain = chain.iter().map(|certificate| certificate.der.clone()).collect();
    Some(CertifiedKey::new(chain, Arc::new(HandshakeKey { key: Arc::new(key) })))
}

/// A private key in the form that rustls needs.
#[derive(Debug)]
struct HandshakeKey {
    key: Arc<PrivateKey>,
}

impl SigningKey for HandshakeKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let (scheme, algorithm) =
            SCHEMES.into_iter().find(|(scheme, algorithm)| offered.contains(scheme) && self.key.signs(*algorithm))?;
        Some(Box::new(HandshakeSigner { key: self.key.clone(), scheme, algorithm }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.key.public() {
            PublicKey::Rsa { .. } => SignatureAlgorithm::RSA,
            PublicKey::Ecdsa(..) => SignatureAlgorithm::ECDSA,
            PublicKey::Ed25519(_) => SignatureAlgorithm::ED25519,
            PublicKey::Unsupported => SignatureAlgorithm::Anonymous,
        }
    }
}

/// A key with the scheme of one handshake.
#[derive(Debug)]
struct HandshakeSigner {
    key: Arc<PrivateKey>,
    scheme: SignatureScheme,
    algorithm: Algorithm,
}

impl Signer for HandshakeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.key.sign(self.algorithm, message).ok_or_else(|| Error::General("the key cannot sign".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// The name that the certificate of `host` must have; the zone of an IPv6 address is not part of it.
pub fn server_name(host: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    ServerName::try_from(host.split('%').next().unwrap_or_default().to_owned())
}
