//! The TLS configurations for handshakes, built from one reading of the files.

use super::files::{self, fault};
use super::join;
use super::rules::Rules;
use super::{now, shown};
use crate::config::tls::{Fault, File, Pair, Protocol, Tls as Settings};
use mechi_pki::{Certificate, Roots, Verifier};
use rcgen::{Issuer, KeyPair};
use std::fmt;
use std::sync::Arc;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::{Ticketer, default_provider};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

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
    pub(super) authorities: Vec<Certificate>,
    /// The member's own certificates, each followed by its intermediates: for its listeners, and for its calls.
    pub(super) chains: (Vec<Certificate>, Option<Vec<Certificate>>),
    /// All certificates in use.
    pub(super) certificates: Vec<InUse>,
}

/// What a member needs to give certificates to machines that join.
pub(super) struct Signer {
    /// Asks for no certificate.
    pub(super) accepting: Arc<ServerConfig>,
    pub(super) issuer: Issuer<'static, KeyPair>,
}

/// A certificate in use.
#[derive(Debug)]
pub(super) struct InUse {
    pub(super) file: File,
    pub(super) owner: String,
    /// The expiry, as Unix time.
    pub(super) end: i64,
}

impl InUse {
    fn new(file: &File, certificate: &Certificate) -> Self {
        Self { file: file.clone(), owner: certificate.subject.clone(), end: certificate.not_after }
    }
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
    rules: Arc<Rules>,
}

impl Setup {
    /// Reads all files of the settings. Certificates of `former` CAs are accepted as well.
    ///
    /// - Errors: the first file that cannot be used.
    pub(super) fn read(settings: &Settings, former: &[Certificate]) -> Result<Self, Fault> {
        let provider = Arc::new(provider(&settings.protocol));
        let mut certificates = Vec::new();
        let (chain, presented) = key_pair(&settings.pair, &mut certificates)?;
        let (dialling_chain, dialling) = match &settings.dialling {
            Some(pair) if *pair != settings.pair => Some(key_pair(pair, &mut certificates)?),
            same => same.as_ref().map(|_| (chain.clone(), presented.clone())),
        }
        .unzip();
        let (mut authorities, mut roots) = (Vec::new(), None);
        if let Some(file) = &settings.authorities {
            authorities = files::load(file, mechi_pki::file::certificates)?;
            certificates.extend(authorities.iter().map(|authority| InUse::new(file, authority)));
            let replaced = former.iter().filter(|one| authorities.iter().all(|current| current.der != one.der));
            roots = Some(Roots(authorities.iter().chain(replaced).cloned().collect()));
        }
        let rules = Arc::new(rules(settings, roots)?);
        let checks = Checks { provider, versions: versions(&settings.protocol), rules };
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
        Ok(Self {
            accepting,
            signer,
            rules: checks.rules,
            dialling,
            authorities,
            chains: (chain, dialling_chain),
            certificates,
        })
    }
}

impl Checks {
    fn server(&self, presented: CertifiedKey) -> Result<Arc<ServerConfig>, String> {
        let config = ServerConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let config = match &self.rules.roots {
            None => config.with_no_client_auth(),
            Some(roots) => config.with_client_cert_verifier(Arc::new(Verifier::new(self.rules.clone()).naming(roots))),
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
        authorities: &[Certificate],
    ) -> Result<Arc<ServerConfig>, String> {
        presented.cert.extend(authorities.iter().map(|authority| authority.der.clone()));
        let config = ServerConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let mut config = config.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
        config.alpn_protocols = vec![join::PROTOCOL.to_vec()];
        Ok(Arc::new(config))
    }

    fn client(&self, presented: CertifiedKey) -> Result<Arc<ClientConfig>, String> {
        let verifier = Verifier::new(self.rules.clone());
        let config = ClientConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
        // A resumed session would skip the check of a certificate that has expired since.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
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

/// Reads a chain with its key, and notes its first certificate.
pub(super) fn key_pair(pair: &Pair, certificates: &mut Vec<InUse>) -> Result<(Vec<Certificate>, CertifiedKey), Fault> {
    let Pair { certificate, key } = pair;
    let chain = files::load(certificate, mechi_pki::file::certificates)?;
    let private = files::load(key, mechi_pki::file::private_key)?;
    let is_misplaced = chain.iter().any(|one| one.key == *private.public());
    let made = mechi_pki::certified_key(&chain, private).ok_or_else(|| match is_misplaced {
        true => fault(certificate, "the certificate of the key must be the first in the file, before those of CAs"),
        false => fault(key, format!("the key does not belong to the certificate of --{}", certificate.flag)),
    })?;
    let Certificate { subject, not_after, .. } = &chain[0];
    if *not_after < now() {
        return Err(fault(certificate, format!("the certificate of {subject} has expired on {}", shown(*not_after))));
    }
    certificates.push(InUse::new(certificate, &chain[0]));
    Ok((chain, made))
}

fn rules(settings: &Settings, roots: Option<Roots>) -> Result<Rules, Fault> {
    let revoked = settings.revoked.as_ref().map(|file| files::load(file, files::revoked)).transpose()?;
    let (common_names, host_names) = (settings.common_names.clone(), settings.host_names.clone());
    Ok(Rules { roots, revoked: revoked.unwrap_or_default(), common_names, host_names })
}
