//! Converts the TLS settings to rustls' configuration, and reads certificate files again for new connections.
//!
//! Certificates are renewed while programs run, and a certificate and its key are not replaced at the same moment. So
//! the files are read before each dial, and their contents are used only if they are valid together.

use crate::config::Tls;
use crate::error::Error;
use bytes::Bytes;
use mechi_pki::{Certificate, Check, Roots, Verifier, file};
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, DigitallySignedStruct, SignatureScheme};

/// The TLS configuration for all endpoints.
pub(crate) struct TlsContext {
    settings: Tls,
    server_name: Option<ServerName<'static>>,
    current: Mutex<Current>,
}

/// The certificates in use, and the connector that was made from them.
struct Current {
    pem: Pem,
    connector: TlsConnector,
}

/// The contents of all certificates and keys.
#[derive(PartialEq, Eq)]
struct Pem {
    ca: Option<Bytes>,
    identity: Option<IdentityPem>,
}

/// The client's certificate chain and its key.
#[derive(PartialEq, Eq)]
struct IdentityPem {
    chain: Bytes,
    key: Bytes,
}

impl TlsContext {
    /// Reads and parses the certificates.
    ///
    /// # Errors
    ///
    /// [`Error::Config`], which names the invalid part.
    pub(crate) fn new(settings: &Tls) -> Result<Self, Error> {
        let pem = Pem::read(settings).map_err(Error::Config)?;
        let connector = build_connector(&pem, settings.insecure_skip_verify).map_err(Error::Config)?;

        let server_name = settings.server_name.clone().map(ServerName::try_from).transpose();
        let server_name = server_name.map_err(|error| Error::Config(format!("server name: {error}")))?;

        Ok(Self { settings: settings.clone(), server_name, current: Mutex::new(Current { pem, connector }) })
    }

    /// Returns the connector for a new connection, with the certificates that the files hold now.
    pub(crate) async fn connector(self: &Arc<Self>) -> TlsConnector {
        let has_files = self.settings.ca_file.is_some() || self.settings.identity_files.is_some();
        if has_files {
            let context = self.clone();
            // Ignore the result: the task is canceled only when the runtime shuts down, and then the connection ends
            // anyway.
            let _ = tokio::task::spawn_blocking(move || context.reload()).await;
        }

        self.current.lock().connector.clone()
    }

    /// Uses the certificates in the files if they have changed and are valid.
    fn reload(&self) {
        if let Err(why) = self.try_reload() {
            tracing::warn!(why, "the previous certificates stay in use, since the new ones are invalid");
        }
    }

    fn try_reload(&self) -> Result<(), String> {
        let pem = Pem::read(&self.settings)?;
        if pem == self.current.lock().pem {
            return Ok(());
        }

        let connector = build_connector(&pem, self.settings.insecure_skip_verify)?;
        *self.current.lock() = Current { pem, connector };
        Ok(())
    }

    /// Returns the name that the certificate of `host` must have.
    pub(crate) fn server_name(&self, host: &str) -> Result<ServerName<'static>, Error> {
        match &self.server_name {
            Some(name) => Ok(name.clone()),
            None => mechi_pki::server_name(host).map_err(|error| Error::Config(format!("host {host:?}: {error}"))),
        }
    }
}

impl Pem {
    /// Collects the certificates and keys. A file takes precedence over bytes in the settings.
    fn read(settings: &Tls) -> Result<Self, String> {
        let ca = match &settings.ca_file {
            Some(path) => Some(read_file(path)?),
            None => settings.ca.clone(),
        };

        let identity = match (&settings.identity_files, &settings.identity) {
            (Some(files), _) => {
                Some(IdentityPem { chain: read_file(&files.certificates)?, key: read_file(&files.key)? })
            }
            (None, Some(given)) => Some(IdentityPem { chain: given.certificates.clone(), key: given.key.clone() }),
            (None, None) => None,
        };
        Ok(Self { ca, identity })
    }
}

fn read_file(path: &Path) -> Result<Bytes, String> {
    std::fs::read(path).map(Bytes::from).map_err(|error| format!("read {}: {error}", path.display()))
}

fn build_connector(pem: &Pem, accepts_any_server: bool) -> Result<TlsConnector, String> {
    let check: Arc<dyn Check> = if accepts_any_server {
        Arc::new(Unchecked)
    } else {
        Arc::new(trusted_roots(pem.ca.as_deref()).map_err(|error| format!("trusted certificates: {error}"))?)
    };
    let builder =
        mechi_pki::client_builder().dangerous().with_custom_certificate_verifier(Arc::new(Verifier::new(check)));

    let mut config = match &pem.identity {
        None => builder.with_no_client_auth(),
        Some(IdentityPem { chain, key }) => {
            let chain = file::certificates(chain).map_err(|error| format!("client certificate: {error}"))?;
            let key = file::private_key(key).map_err(|error| format!("client key: {error}"))?;
            let identity = mechi_pki::certified_key(&chain, key)
                .ok_or("client certificate: the key does not belong to the first certificate")?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
    };

    // gRPC needs HTTP/2.
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of a certificate that has expired since.
    config.resumption = Resumption::disabled();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Parses the certificates in `ca`, or else loads the system's.
fn trusted_roots(ca: Option<&[u8]>) -> Result<Roots, String> {
    if let Some(bytes) = ca {
        return file::certificates(bytes).map(Roots);
    }

    // Some systems have unparsable certificates, which are skipped.
    let system = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = system.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
    if roots.is_empty() {
        return Err("there is none".into());
    }
    Ok(Roots(roots))
}

/// Accepts every chain.
#[derive(Debug)]
struct Unchecked;

impl Check for Unchecked {
    fn check(
        &self,
        _: &Certificate,
        _: &[Certificate],
        _: Option<&ServerName<'_>>,
        _: i64,
    ) -> Result<(), rustls::Error> {
        Ok(())
    }
}

/// A verifier that accepts every server certificate, but still checks that the server holds the matching private key.
#[derive(Debug)]
pub struct AnyServer {
    signatures: Verifier,
    certificate: OnceLock<Vec<u8>>,
}

impl AnyServer {
    /// Makes a verifier that checks signatures with the same algorithms as a client. It ignores the provider.
    pub fn new(_provider: Arc<CryptoProvider>) -> Self {
        Self { signatures: Verifier::new(Arc::new(Unchecked)), certificate: OnceLock::new() }
    }

    /// The certificate that the first server presented, as DER, even if that server then refused the connection.
    pub fn certificate(&self) -> Option<&[u8]> {
        self.certificate.get().map(Vec::as_slice)
    }
}

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.certificate.get_or_init(|| certificate.to_vec());
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

/// The advice shown when the server refuses a connection because the client's certificate is untrusted or missing.
pub(crate) const CERTIFICATE_NEEDED: &str = "the server requires a client certificate of a CA that it trusts";

/// Returns advice for the user on a TLS error, or `None` if the error's own message is enough.
pub(crate) fn advice(error: &io::Error) -> Option<&'static str> {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};

    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        InvalidMessage(_) => Some("the server does not speak TLS there: use http:// instead of https://"),
        InvalidCertificate(CertificateError::UnknownIssuer) => {
            Some("trust the CA that issued the server's certificate")
        }
        // etcd before 3.6 reports a missing certificate as a bad one.
        AlertReceived(
            AlertDescription::CertificateRequired | AlertDescription::BadCertificate | AlertDescription::UnknownCA,
        ) => Some(CERTIFICATE_NEEDED),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_certificate_is_reported() {
        let error = TlsContext::new(&Tls::ca("not PEM")).err().unwrap().to_string();
        assert_eq!(error, "trusted certificates: the file has no certificate");
    }

    #[test]
    fn a_missing_file_is_reported_with_its_path() {
        let error = TlsContext::new(&Tls::default().ca_file("/no/such/ca.crt")).err().unwrap().to_string();
        assert!(error.starts_with("read /no/such/ca.crt: No such file"), "{error}");
    }
}
