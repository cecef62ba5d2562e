//! The TLS configurations for handshakes, built from one reading of the files.

use super::certificate;
use super::files::{self, fault};
use super::join;
use super::rules::{ClientVerifier, Rules, ServerVerifier, Trusted};
use crate::config::tls::{Fault, File, Pair, Protocol, Tls as Settings};
use rcgen::{Issuer, KeyPair};
use std::fmt;
use std::sync::Arc;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::{Ticketer, default_provider};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    ClientConfig, Error, InconsistentKeys, RootCertStore, ServerConfig, SupportedProtocolVersion,
};

/// The listeners' ALPN protocols, in order of preference. Only HTTP/2 carries both gRPC and HTTP's routes.
const PROTOCOLS: [&[u8]; 3] = [b"h2", b"http/1.1", b"http/1.0"];

/// The TLS configurations from one reading of the files.
pub(super) struct Setup {
    pub(super) accepting: Arc<ServerConfig>,
    /// For machines that join, if this member has the CA's key.
    pub(super) signer: Option<Signer>,
    pub(super) rules: Arc<Rules>,
    /// For connections to others, if there are any.
    pub(super) dialling: Option<Arc<ClientConfig>>,
    /// The CAs of the other end, from their file.
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// All certificates in use.
    pub(super) certificates: Vec<Certificate>,
}

/// What a member needs to give certificates to machines that join.
pub(super) struct Signer {
    /// Asks for no certificate.
    pub(super) accepting: Arc<ServerConfig>,
    pub(super) issuer: Issuer<'static, KeyPair>,
}

/// A certificate in use.
#[derive(Debug)]
pub(super) struct Certificate {
    pub(super) file: File,
    pub(super) owner: String,
    /// The expiry, as Unix time.
    pub(super) end: i64,
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup").field("certificates", &self.certificates).finish_non_exhaustive()
    }
}

/// What both ends of a handshake are checked with.
struct Checks {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    /// `None` if no certificate is asked for.
    roots: Option<Arc<RootCertStore>>,
    rules: Arc<Rules>,
}

impl Setup {
    /// Reads all files of the settings. Certificates of `former` CAs are accepted as well.
    ///
    /// - Errors: the first file that cannot be used.
    pub(super) fn read(settings: &Settings, former: &[CertificateDer<'static>]) -> Result<Self, Fault> {
        let provider = Arc::new(provider(&settings.protocol));
        let mut certificates = Vec::new();
        let presented = key_pair(&settings.pair, &provider, &mut certificates)?;
        let dialling = match &settings.dialling {
            Some(pair) if *pair != settings.pair => Some(key_pair(pair, &provider, &mut certificates)?),
            same => same.as_ref().map(|_| presented.clone()),
        };
        let (mut authorities, mut roots) = (Vec::new(), None);
        if let Some(file) = &settings.authorities {
            authorities = read_authorities(file, &mut certificates)?;
            let mut store = RootCertStore::empty();
            for certificate in authorities.iter().chain(former) {
                store.add(certificate.clone()).map_err(|error| fault(file, error))?;
            }
            roots = Some(Arc::new(store));
        }
        let rules = Arc::new(rules(settings)?);
        let checks = Checks { provider, versions: versions(&settings.protocol), roots, rules };
        let unusable = |error: String| fault(&settings.pair.certificate, error);
        let dialling = dialling.map(|presented| checks.client(presented)).transpose().map_err(unusable)?;
        let signer = match &settings.ca_key {
            None => None,
            Some(file) => Some(Signer {
                issuer: join::read_issuer(&file.path, &authorities)
                    .map_err(|error| fault(file, format!("{error:#}")))?,
                accepting: checks.join_server(presented.clone(), &authorities).map_err(unusable)?,
            }),
        };
        let accepting = checks.server(presented).map_err(unusable)?;
        Ok(Self { accepting, signer, rules: checks.rules, dialling, authorities, certificates })
    }
}

impl Checks {
    fn server(&self, presented: CertifiedKey) -> Result<Arc<ServerConfig>, String> {
        let config = ServerConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let config = match &self.roots {
            None => config.with_no_client_auth(),
            Some(roots) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), self.provider.clone());
                let authorities = verifier.build().map_err(|error| error.to_string())?;
                config.with_client_cert_verifier(Arc::new(ClientVerifier { authorities, rules: self.rules.clone() }))
            }
        };
        let mut config = config.with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        // Each setup has its own session ticket keys: no session outlives the files that allowed it.
        config.ticketer = Ticketer::new().map_err(|error| error.to_string())?;
        Ok(Arc::new(config))
    }

    fn join_server(
        &self,
        mut presented: CertifiedKey,
        authorities: &[CertificateDer<'static>],
    ) -> Result<Arc<ServerConfig>, String> {
        presented.cert.extend_from_slice(authorities);
        let config = ServerConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let mut config = config.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
        config.alpn_protocols = vec![join::PROTOCOL.to_vec()];
        Ok(Arc::new(config))
    }

    fn client(&self, presented: CertifiedKey) -> Result<Arc<ClientConfig>, String> {
        let trusted = match &self.roots {
            None => Trusted::Any,
            Some(roots) => {
                let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), self.provider.clone());
                Trusted::Authorities(verifier.build().map_err(|error| error.to_string())?)
            }
        };
        let algorithms = self.provider.signature_verification_algorithms;
        let verifier = ServerVerifier { trusted, rules: self.rules.clone(), algorithms };
        let config = ClientConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        Ok(Arc::new(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(presented)))))
    }
}

fn provider(protocol: &Protocol) -> CryptoProvider {
    let mut provider = default_provider();
    if !protocol.suites.is_empty() {
        let wanted = |name: &str| name.starts_with("TLS13_") || protocol.suites.contains(&name);
        provider.cipher_suites.retain(|suite| wanted(&format!("{:?}", suite.suite())));
    }
    provider
}

fn versions(protocol: &Protocol) -> Vec<&'static SupportedProtocolVersion> {
    let versions = [(protocol.tls13, &TLS13), (protocol.tls12, &TLS12)];
    versions.into_iter().filter_map(|(is_spoken, version)| is_spoken.then_some(version)).collect()
}

/// Reads a certificate with its key, and notes the certificate.
pub(super) fn key_pair(
    pair: &Pair,
    provider: &CryptoProvider,
    certificates: &mut Vec<Certificate>,
) -> Result<CertifiedKey, Fault> {
    let Pair { certificate, key } = pair;
    let chain = files::read(&certificate.path).and_then(|bytes| files::certificates(&bytes));
    let chain = chain.map_err(|reason| fault(certificate, reason))?;
    let private = files::read(&key.path).and_then(|bytes| files::key(&bytes)).map_err(|reason| fault(key, reason))?;
    let (owner, end) = certificate::validity(&chain[0]).expect("the file's certificates were parsed");
    if end < certificate::now() {
        return Err(fault(
            certificate,
            format!("the certificate of {owner} has expired on {}", certificate::shown(end)),
        ));
    }
    let made = CertifiedKey::from_der(chain, private, provider).map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            fault(key, format!("the key does not belong to the certificate of --{}", certificate.flag))
        }
        error => fault(
            key,
            format!("the key cannot be used ({error}): RSA from 2048 bits, ECDSA P-256 and P-384, Ed25519 can"),
        ),
    })?;
    certificates.push(Certificate { file: certificate.clone(), owner, end });
    Ok(made)
}

/// Reads the CAs, and notes each.
fn read_authorities(file: &File, certificates: &mut Vec<Certificate>) -> Result<Vec<CertificateDer<'static>>, Fault> {
    let read = files::read(&file.path).and_then(|bytes| files::certificates(&bytes));
    let authorities = read.map_err(|reason| fault(file, reason))?;
    certificates.extend(authorities.iter().filter_map(|authority| {
        let (owner, end) = certificate::validity(authority)?;
        Some(Certificate { file: file.clone(), owner, end })
    }));
    Ok(authorities)
}

fn rules(settings: &Settings) -> Result<Rules, Fault> {
    let revoked = match &settings.revoked {
        Some(file) => {
            let read = files::read(&file.path).and_then(|bytes| files::revoked(&bytes));
            read.map_err(|reason| fault(file, reason))?
        }
        None => files::Revoked::new(),
    };
    let (common_names, host_names) = (settings.common_names.clone(), settings.host_names.clone());
    Ok(Rules { revoked, common_names, host_names })
}
