//! The keys that all API servers of a store share, the API's certificate, and the kubeconfig with which a client
//! reaches it.

use super::backend::Backend;
use super::limits::WRITE_TRIES_MAX;
use super::listener;
use crate::kv::{Guard, Outcome, Range, Txn};
use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_pki::file;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use tokio_rustls::TlsAcceptor;

/// Outside the prefix that caches and the auditor read.
const KEY: &str = "/mechi-control-credentials";

/// What the first API server of a store draws, and all later ones read.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SharedKeys {
    /// Signs tokens.
    pub(super) token_key: String,
    /// In PEM, like the certificate.
    ca_key: String,
    ca_certificate: String,
}

impl SharedKeys {
    pub(super) async fn load_or_create(kv: &dyn Backend) -> Result<Self> {
        for _ in 0..WRITE_TRIES_MAX {
            let range = Range { key: KEY.into(), end: format!("{KEY}\0").into(), limit: 1, revision: 0 };
            if let Some(item) = kv.read(range).await?.items.first() {
                // The parser's message could quote a key.
                return serde_json::from_slice(&item.value).map_err(|_| anyhow!("the key {KEY} holds no credentials"));
            }
            let keys = Self::draw()?;
            let txn = Txn::new().guard(Guard::Absent { key: KEY.into() }).put(KEY, serde_json::to_vec(&keys)?);
            if let Outcome::Committed(_) = kv.write(&txn).await? {
                return Ok(keys);
            }
        }
        bail!("another program keeps deleting the key {KEY}")
    }

    /// Whether the store is known to hold other keys, or none.
    pub(super) async fn are_replaced(&self, kv: &dyn Backend) -> bool {
        let Ok(page) = kv.read(Range { key: KEY.into(), end: format!("{KEY}\0").into(), limit: 1, revision: 0 }).await
        else {
            return false;
        };
        let stored = page.items.first().and_then(|item| serde_json::from_slice::<Self>(&item.value).ok());
        stored.is_none_or(|stored| stored.token_key != self.token_key)
    }

    fn draw() -> Result<Self> {
        let secret = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
        let secret = secret.map_err(|_| anyhow!("the system gives no random numbers"))?.expose();
        let key = KeyPair::generate()?;
        let ca_certificate = authority().self_signed(&key)?.pem();
        Ok(Self { token_key: BASE64_STANDARD.encode(secret), ca_key: key.serialize_pem(), ca_certificate })
    }

    /// Issues a certificate for an address. Its key never leaves this process.
    pub(super) fn issue(&self, address: SocketAddr) -> Result<Credentials> {
        let names = [reachable(address).ip().to_string(), "localhost".to_owned()];
        let (mut server, key) = (CertificateParams::new(names)?, KeyPair::generate()?);
        server.distinguished_name.push(DnType::CommonName, "mechi-control");
        (server.extended_key_usages, server.use_authority_key_identifier_extension) =
            (vec![ExtendedKeyUsagePurpose::ServerAuth], true);
        let certificate = server.signed_by(&key, &Issuer::new(authority(), KeyPair::from_pem(&self.ca_key)?))?;
        let tls = listener::tls(certificate.pem().as_bytes(), key.serialize_pem().as_bytes(), None)?;
        Ok(Credentials { tls, authority: self.ca_certificate.clone() })
    }
}

/// The name is part of the stored data: later certificates name their issuer by it.
fn authority() -> CertificateParams {
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "mechi-control CA");
    (authority.is_ca, authority.key_usages) =
        (IsCa::Ca(BasicConstraints::Constrained(0)), vec![KeyUsagePurpose::KeyCertSign]);
    authority
}

/// The address at which a client on this machine reaches a listener.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    address
}

/// The API's side of TLS: from files, or from [`ApiServer::credentials`](super::ApiServer::credentials).
#[derive(Clone)]
pub struct Credentials {
    pub(super) tls: TlsAcceptor,
    /// The certificates that a client trusts, in PEM.
    authority: String,
}

impl Credentials {
    /// Reads PEM files. Clients trust the certificates in `chain`, so it should end with the CA's.
    ///
    /// - Errors: a file cannot be read, or the key is not the certificate's.
    pub fn read(chain: &Path, key: &Path, client_ca: Option<&Path>) -> Result<Self> {
        let read = |path: &Path| std::fs::read(path).with_context(|| format!("read {}", path.display()));
        let (pem, client_ca) = (read(chain)?, client_ca.map(read).transpose()?);
        let tls = listener::tls(&pem, &read(key)?, client_ca.as_deref());
        let tls = tls.with_context(|| format!("{} with {}", chain.display(), key.display()))?;
        // The file may also hold the key, which no client must get.
        let certificates = file::blocks(&pem).into_iter().filter(|block| block.label == file::CERTIFICATE);
        Ok(Self { tls, authority: certificates.map(|block| certificate_pem(&block.der)).collect() })
    }

    /// A kubeconfig as JSON, which is YAML, too.
    pub fn kubeconfig(&self, address: SocketAddr, user: &str, token: &str) -> String {
        let (server, authority) = (format!("https://{}", reachable(address)), BASE64_STANDARD.encode(&self.authority));
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "mechi",
            "clusters": [{"name": "mechi", "cluster": {"server": server, "certificate-authority-data": authority}}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": "mechi", "context": {"cluster": "mechi", "user": user}}],
        });
        format!("{config:#}\n")
    }
}

fn certificate_pem(der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}
