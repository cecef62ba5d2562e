//! The API's certificate, and the kubeconfig with which a client reaches it.

use crate::apiserver::listener;
use anyhow::{Context as _, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use serde_json::json;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use tokio_rustls::TlsAcceptor;

/// The API's side of TLS.
#[derive(Clone)]
pub struct Credentials {
    pub(super) tls: TlsAcceptor,
    /// The certificates that a client trusts, in PEM.
    authority: Vec<u8>,
}

impl Credentials {
    /// Makes a CA and a certificate for an address. Their keys never leave this process.
    pub fn generate(address: SocketAddr) -> Result<Self> {
        let (mut authority, authority_key) = (CertificateParams::default(), KeyPair::generate()?);
        authority.distinguished_name.push(DnType::CommonName, "mechi-control CA");
        (authority.is_ca, authority.key_usages) =
            (IsCa::Ca(BasicConstraints::Constrained(0)), vec![KeyUsagePurpose::KeyCertSign]);
        let (mut server, key) =
            (CertificateParams::new([address.ip().to_string(), "localhost".to_owned()])?, KeyPair::generate()?);
        server.distinguished_name.push(DnType::CommonName, "mechi-control");
        (server.extended_key_usages, server.use_authority_key_identifier_extension) =
            (vec![ExtendedKeyUsagePurpose::ServerAuth], true);
        let certificate = server.signed_by(&key, &Issuer::from_params(&authority, &authority_key))?;
        let tls = listener::tls(certificate.pem().as_bytes(), key.serialize_pem().as_bytes(), None)?;
        Ok(Self { tls, authority: authority.self_signed(&authority_key)?.pem().into_bytes() })
    }

    /// Reads PEM files. Clients trust the certificates in `chain`, so it should end with the CA's.
    pub fn read(chain: &Path, key: &Path, client_ca: Option<&Path>) -> Result<Self> {
        let read = |path: &Path| std::fs::read(path).with_context(|| format!("read {}", path.display()));
        let (authority, client_ca) = (read(chain)?, client_ca.map(read).transpose()?);
        let tls = listener::tls(&authority, &read(key)?, client_ca.as_deref());
        Ok(Self { tls: tls.with_context(|| format!("{} with {}", chain.display(), key.display()))?, authority })
    }

    /// A kubeconfig as JSON, which is YAML, too.
    pub fn kubeconfig(&self, mut address: SocketAddr, user: &str, token: &str) -> String {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let cluster = json!({"server": format!("https://{address}"), "certificate-authority-data": BASE64_STANDARD.encode(&self.authority)});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "mechi",
            "clusters": [{"name": "mechi", "cluster": cluster}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": "mechi", "context": {"cluster": "mechi", "user": user}}],
        });
        format!("{config:#}\n")
    }
}
