//! TLS for a machine that joins without a certificate.
//!
//! The machine asks for `PROTOCOL` on a peer URL. A member with the CA's key then needs no client certificate, and
//! appends the CA's certificate to the chain that it presents. The machine recognises the CA by the hash in its join
//! token, and only then sends the token's secret.

use super::Tls;
use super::issue::certificate::{Period, Role};
use super::issue::files::read_key;
use super::issue::host::Host;
use anyhow::{Context, Result};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mechi_pki::{Certificate, Check, Roots, Verifier};
use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair, PublicKeyData};
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::pki_types::ServerName;

/// The ALPN name of a connection that may only ask to join.
pub(super) const PROTOCOL: &[u8] = b"mechi-join";

/// How long the certificates of a new member are valid.
const VALIDITY_DAYS: u32 = 365;

/// Bytes of DER in one line of PEM, which has 64 characters.
const PEM_LINE_BYTES: usize = 48;

/// The SHA-256 hash of a CA's public key. It stays the same when the CA's certificate is renewed.
pub type CaHash = [u8; 32];

fn ca_hash(ca: &Certificate) -> CaHash {
    digest(&SHA256, &ca.key_der).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Trusts a CA in the chain that the member presents if the CA's hash is among `hashes`.
#[derive(Debug)]
struct PinnedCas {
    hashes: Vec<CaHash>,
}

impl Check for PinnedCas {
    fn check(
        &self,
        leaf: &Certificate,
        others: &[Certificate],
        host: Option<&ServerName<'_>>,
        now: i64,
    ) -> Result<(), Error> {
        let known = others.iter().filter(|ca| self.hashes.contains(&ca_hash(ca)));
        Roots(known.cloned().collect()).check(leaf, others, host, now)
    }
}

/// Reads the private key of one of `authorities`.
pub(super) fn read_issuer(path: &Path, authorities: &[Certificate]) -> Result<Issuer<'static, KeyPair>> {
    let key = read_key(path)?;
    let public = key.subject_public_key_info();
    let ca = authorities
        .iter()
        .find(|ca| ca.key_der == public)
        .context("it is not the key of a CA in --peer-trusted-ca-file")?;
    Ok(Issuer::from_ca_cert_der(&ca.der, key)?)
}

impl Tls {
    /// Whether this member has the CA's key.
    pub fn signs(&self) -> bool {
        self.settings.ca_key.is_some()
    }

    /// Whether the common name of a client's certificate is its user.
    pub fn names_users(&self) -> bool {
        self.settings.names_users
    }

    /// The common names and the host names that the other end may have, as their flags list them.
    pub fn allowed_names(&self) -> (String, String) {
        (self.settings.common_names.join(","), self.settings.host_names.join(","))
    }

    /// The hashes of the trusted CAs.
    pub fn ca_hashes(&self) -> Vec<CaHash> {
        self.current.borrow().authorities.iter().map(ca_hash).collect()
    }

    /// The trusted CAs as a PEM file; empty without any.
    pub fn authorities_pem(&self) -> String {
        let mut pem = String::new();
        for ca in &self.current.borrow().authorities {
            pem += "-----BEGIN CERTIFICATE-----\n";
            for line in ca.der.chunks(PEM_LINE_BYTES) {
                pem += &STANDARD.encode(line);
                pem += "\n";
            }
            pem += "-----END CERTIFICATE-----\n";
        }
        pem
    }

    /// Signs the public key of a signing request. Names and usages in the request are ignored.
    pub(crate) fn sign(&self, request: &str, role: Role, name: &str, hosts: &[Host]) -> Result<String> {
        let setup = self.current.borrow().clone();
        let signer = setup.signer.as_ref().context("this member was started without --ca-key-file")?;
        let request = CertificateSigningRequestParams::from_pem(request).context("read the signing request")?;

        let unsigned = role.certificate(name, hosts, Period::days(VALIDITY_DAYS))?;
        Ok(unsigned.signed_by(&request.public_key, &signer.issuer)?.pem())
    }
}

/// Opens a TLS connection without a client certificate. The member at `host` must present a certificate from a CA whose
/// hash is among `hashes`.
pub async fn connect(host: &str, socket: TcpStream, hashes: &[CaHash]) -> Result<TlsStream<TcpStream>> {
    let verifier = Verifier::new(Arc::new(PinnedCas { hashes: hashes.to_vec() }));
    let config = mechi_pki::client_builder();
    let mut config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![PROTOCOL.to_vec()];

    let server_name = mechi_pki::server_name(host)?;
    Ok(TlsConnector::from(Arc::new(config)).connect(server_name, socket).await?)
}
