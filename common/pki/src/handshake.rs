//! Connects certificates and keys to rustls' handshakes.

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

/// The signatures of handshakes, in order of preference.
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
    /// Checks a leaf and the certificates that came with it. `host` is the name that a server was called by, and `None`
    /// for a client; `now` is Unix time in seconds.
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
        // The commonest refusal has an alert of its own, which tells the other end what to do.
        if now > leaf.not_after {
            let at = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)));
            return Err(CertificateError::ExpiredContext { time: at(now), not_after: at(leaf.not_after) }.into());
        }
        self.verify(leaf, others, if host.is_some() { Usage::Server } else { Usage::Client }, now)?;
        match host.filter(|host| !leaf.is_for(&host.to_str())) {
            Some(host) => {
                let (expected, presented) = (host.to_owned(), leaf.hosts());
                Err(CertificateError::NotValidForNameContext { expected, presented }.into())
            }
            None => Ok(()),
        }
    }
}

/// rustls chooses the alert for the other end by the variant.
impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::InvalidCertificate(match refusal {
            Refusal::UnknownIssuer(_) => CertificateError::UnknownIssuer,
            Refusal::BadSignature(_) => CertificateError::BadSignature,
            Refusal::Invalid(_) => CertificateError::Other(OtherError(Arc::new(refusal))),
        })
    }
}

/// rustls' verifier of servers and of clients: the other end must pass a [`Check`], and prove that it has its key.
#[derive(Debug)]
pub struct Verifier {
    check: Arc<dyn Check>,
    hints: Vec<DistinguishedName>,
    requires_certificate: bool,
}

impl Verifier {
    /// Verifies with `check`.
    pub fn new(check: Arc<dyn Check>) -> Self {
        Self { check, hints: Vec::new(), requires_certificate: true }
    }

    /// Names these CAs to clients, so that one with several certificates can choose.
    pub fn naming(mut self, roots: &Roots) -> Self {
        // A pinned certificate is chosen by its issuer.
        let names = roots.0.iter().map(|root| match root.is_version_3 && !root.extensions.is_ca {
            true => &root.issuer_der,
            false => &root.subject_der,
        });
        self.hints = names.map(|name| name.clone().into()).collect();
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
        self.check.check(&parse(leaf)?, &others, host, i64::try_from(now.as_secs()).unwrap_or(i64::MAX))
    }
}

/// The methods that both of rustls' traits have.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, leaf, signed, false)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, leaf, signed, true)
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
    Certificate::parse(der).map_err(|why| Refusal::Invalid(format!("a certificate of the chain is invalid: {why}")))
}

fn verify_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let key = parse(leaf)?.key;
    // TLS 1.3 has no PKCS #1 signatures, and ties each curve to one hash.
    let is_allowed = |algorithm: &Algorithm| match (algorithm, &key) {
        (Algorithm::RsaPkcs1(_), _) => !is_tls13,
        (Algorithm::Ecdsa(hash), PublicKey::Ecdsa(curve, _)) => !is_tls13 || curve.hash() == *hash,
        _ => true,
    };
    let algorithm = SCHEMES.iter().find(|(scheme, _)| *scheme == signed.scheme).map(|(_, algorithm)| *algorithm);
    let algorithm = algorithm.filter(is_allowed).ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    match key.verifies(algorithm, message, signed.signature()) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// What rustls shows to the other end; `None` if the key is not that of the first certificate.
pub fn certified_key(chain: &[Certificate], key: PrivateKey) -> Option<CertifiedKey> {
    let ders = chain.iter().map(|one| one.der.clone()).collect();
    (chain.first()?.key == *key.public()).then(|| CertifiedKey::new(ders, Arc::new(Key(Arc::new(key)))))
}

#[derive(Debug)]
struct Key(Arc<PrivateKey>);

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let (scheme, algorithm) = SCHEMES.into_iter().find(|one| offered.contains(&one.0) && self.0.signs(one.1))?;
        Some(Box::new(Chosen { key: self.0.clone(), scheme, algorithm }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.0.public() {
            PublicKey::Rsa { .. } => SignatureAlgorithm::RSA,
            PublicKey::Ecdsa(..) => SignatureAlgorithm::ECDSA,
            PublicKey::Ed25519(_) => SignatureAlgorithm::ED25519,
            PublicKey::Unsupported => SignatureAlgorithm::Anonymous,
        }
    }
}

/// A key with the scheme of one handshake.
#[derive(Debug)]
struct Chosen {
    key: Arc<PrivateKey>,
    scheme: SignatureScheme,
    algorithm: Algorithm,
}

impl Signer for Chosen {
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
