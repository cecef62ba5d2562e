//! The TLS configurations for handshakes, built from one reading of the files.

use super::files::{self, fault};
use super::join;
use super::rules::Rules;
use super::{format_time, now};
use crate::config::tls::{Fault, File, Pair, Protocol, Tls as Settings};
use mechi_pki::{Certificate, Roots, Verifier};
use parking_lot::RwLock;
use rcgen::{Issuer, KeyPair};
use std::fmt;
use std::sync::Arc;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::aws_lc_rs::Ticketer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

/// The listeners' ALPN protocols, in order of preference. Only HTTP/2 carries both gRPC and HTTP's routes.
const PROTOCOLS: [&[u8]; 3] = [b"h2", b"http/1.1", b"http/1.0"];

/// The TLS configurations from one reading of the files.
pub(super) struct Setup {
    /// For the listeners.
    pub(super) accepting: Arc<ServerConfig>,
    /// For machines that join, if this member has the CA's key.
    pub(super) signer: Option<Signer>,
    pub(super) rules: Arc<Rules>,
    /// For outgoing connections to other members; `None` in the setup for clients.
    pub(super) dialling: Option<Arc<ClientConfig>>,
    /// The CAs of the other end, from their file.
    pub(super) authorities: Vec<Certificate>,
    /// The member's certificate for its listeners, followed by its intermediates.
    pub(super) listening_chain: Vec<Certificate>,
    /// The chain that the member presents on outgoing connections, if it makes any.
    pub(super) dialling_chain: Option<Vec<Certificate>>,
    /// All certificates in use.
    pub(super) certificates: Vec<InUse>,
}

/// What a member needs to give certificates to machines that join.
pub(super) struct Signer {
    /// The listener's configuration for these machines. It does not ask for a client certificate.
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

/// One of this member's certificate chains, with the private key of its leaf certificate.
#[derive(Clone)]
pub(super) struct Identity {
    /// Never empty.
    chain: Vec<Certificate>,
    presented: CertifiedKey,
}

impl Identity {
    /// Reads a chain and its key.
    ///
    /// # Errors
    ///
    /// A file cannot be used, the two do not belong together, or the certificate has expired.
    pub(super) fn read(Pair { certificate, key }: &Pair) -> Result<Self, Fault> {
        let chain = files::load(certificate, mechi_pki::file::certificates)?;
        let private = files::load(key, mechi_pki::file::private_key)?;

        let is_key_in_chain = chain.iter().any(|link| link.key == *private.public());
        let Some(presented) = mechi_pki::certified_key(&chain, private) else {
            return Err(if is_key_in_chain {
                fault(certificate, "the certificate of the key must be the first in the file, before those of CAs")
            } else {
                fault(key, format!("the key does not belong to the certificate of --{}", certificate.flag))
            });
        };

        let Certificate { subject, not_after, .. } = &chain[0];
        if *not_after < now() {
            let expiry = format_time(*not_after);
            return Err(fault(certificate, format!("the certificate of {subject} has expired on {expiry}")));
        }
        Ok(Self { chain, presented })
    }

    /// The member's own certificate.
    pub(super) fn leaf(&self) -> &Certificate {
        &self.chain[0]
    }
}

/// Makes the configurations of rustls, so that all of them have the same versions, suites and rules.
struct Builder {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    rules: Arc<Rules>,
}

impl Setup {
    /// Reads all files of the settings. Certificates of `former` CAs are accepted as well.
    ///
    /// # Errors
    ///
    /// Names the first file that cannot be used.
    pub(super) fn read(settings: &Settings, former: &[Certificate]) -> Result<Self, Fault> {
        // The member's own certificates.
        let listening = Identity::read(&settings.pair)?;
        let mut certificates = vec![InUse::new(&settings.pair.certificate, listening.leaf())];
        let dialling = match &settings.dialling {
            None => None,
            Some(pair) if *pair == settings.pair => Some(listening.clone()),
            Some(pair) => {
                let identity = Identity::read(pair)?;
                certificates.push(InUse::new(&pair.certificate, identity.leaf()));
                Some(identity)
            }
        };

        // The rules for the other end's certificate.
        let mut authorities = Vec::new();
        let mut roots = None;
        if let Some(file) = &settings.authorities {
            authorities = files::load(file, mechi_pki::file::certificates)?;
            certificates.extend(authorities.iter().map(|authority| InUse::new(file, authority)));

            let replaced = former.iter().filter(|old| authorities.iter().all(|current| current.der != old.der));
            roots = Some(Roots(authorities.iter().chain(replaced).cloned().collect()));
        }
        let rules = Arc::new(rules(settings, roots)?);

        // The configurations.
        let provider = Arc::new(provider(&settings.protocol));
        let builder = Builder { provider, versions: versions(&settings.protocol), rules };
        let unusable = |error: String| fault(&settings.pair.certificate, error);
        let client_config = match &dialling {
            Some(identity) => Some(builder.client(identity.presented.clone()).map_err(unusable)?),
            None => None,
        };
        let mut signer = None;
        if let Some(file) = &settings.ca_key {
            let issuer = join::read_issuer(&file.path, &authorities).map_err(|why| fault(file, format!("{why:#}")))?;
            let accepting = builder.join_server(listening.presented.clone(), &authorities).map_err(unusable)?;
            signer = Some(Signer { accepting, issuer });
        }
        let accepting = builder.server(listening.presented).map_err(unusable)?;

        Ok(Self {
            accepting,
            signer,
            rules: builder.rules,
            dialling: client_config,
            authorities,
            listening_chain: listening.chain,
            dialling_chain: dialling.map(|identity| identity.chain),
            certificates,
        })
    }
}

impl Builder {
    /// The configuration of the listeners.
    fn server(&self, presented: CertifiedKey) -> Result<Arc<ServerConfig>, String> {
        let config = ServerConfig::builder_with_provider(self.provider.clone());
        let config = config.with_protocol_versions(&self.versions).map_err(|error| error.to_string())?;
        let config = match &self.rules.roots {
            None => config.with_no_client_auth(),
            Some(roots) => {
                config.with_client_cert_verifier(Arc::new(Verifier::new(self.rules.clone()).naming(&roots.read())))
            }
        };
        let mut config = config.with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));

        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        // Each setup has its own session ticket keys: a session cannot be resumed after the files are reloaded.
        config.ticketer = Ticketer::new().map_err(|error| error.to_string())?;
        Ok(Arc::new(config))
    }

    /// The configuration for a machine that joins. It asks for no certificate, and appends the CAs' certificates to the
    /// member's chain.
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

    /// The configuration for connections to other members.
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

/// The crypto provider, limited to the cipher suites that the settings allow. The suites of TLS 1.3 are always allowed.
fn provider(protocol: &Protocol) -> CryptoProvider {
    let mut provider = mechi_pki::provider();
    if !protocol.suites.is_empty() {
        let wanted = |name: &str| name.starts_with("TLS13_") || protocol.suites.contains(&name);
        provider.cipher_suites.retain(|suite| wanted(&format!("{:?}", suite.suite())));
    }
    provider
}

fn versions(protocol: &Protocol) -> Vec<&'static SupportedProtocolVersion> {
    let mut versions = Vec::new();
    if protocol.tls13 {
        versions.push(&TLS13);
    }
    if protocol.tls12 {
        versions.push(&TLS12);
    }
    versions
}

/// Reads the revocation lists, and builds the rules for the other end's certificate.
fn rules(settings: &Settings, roots: Option<Roots>) -> Result<Rules, Fault> {
    let revoked = match &settings.revoked {
        Some(file) => files::load(file, files::revoked)?,
        None => files::Revoked::new(),
    };
    let (roots, revoked) = (roots.map(RwLock::new), RwLock::new(revoked));
    Ok(Rules { roots, revoked, common_names: settings.common_names.clone(), host_names: settings.host_names.clone() })
}
