//! The keys that all API servers of a store share, the API's certificate, and the kubeconfig with which a client
//! reaches it.

use super::backend::Backend;
use super::https;
use super::limits::WRITE_TRIES_MAX;
use anyhow::{Context as _, Error, Result, anyhow, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_model::kv::{Guard, Outcome, Range, Txn};
use mechi_pki::{Roots, file};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::sign::SingleCertAndKey;

/// Where the [`SharedKeys`] are stored. It is outside the prefix that caches and the auditor read.
const STORE_KEY: &str = "/mechi-control-credentials";

/// The user as which the API calls kubelets. The default roles bind it to `system:kubelet-api-admin`.
const KUBELET_CLIENT: &str = "kube-apiserver-kubelet-client";

/// The names under which clients on this machine and in pods call the API.
const SERVER_NAMES: [&str; 5] =
    ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"];

/// The secrets that the first API server of a store generates, and all later ones read.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SharedKeys {
    /// Signs tokens.
    pub(super) token_key: String,
    /// The CA's private key, in PEM.
    ca_key: String,
    /// The CA's certificate, in PEM.
    pub(super) ca_certificate: String,
}

impl SharedKeys {
    /// Loads the secrets from the store, or generates and stores them. If several servers start together, the first
    /// write wins.
    pub(super) async fn load_or_create(kv: &dyn Backend) -> Result<Self> {
        for _ in 0..WRITE_TRIES_MAX {
            if let Some(item) = kv.read(range_of_key()).await?.items.first() {
                // Drop the parser's message, which could quote a private key.
                return serde_json::from_slice(&item.value)
                    .map_err(|_| anyhow!("the key {STORE_KEY} holds no credentials"));
            }

            let keys = Self::generate()?;
            let txn =
                Txn::new().guard(Guard::Absent { key: STORE_KEY.into() }).put(STORE_KEY, serde_json::to_vec(&keys)?);
            if let Outcome::Committed(_) = kv.write(&txn).await? {
                return Ok(keys);
            }
        }
        bail!("another program keeps deleting the key {STORE_KEY}")
    }

    /// Whether the stored secrets have been replaced or deleted. Returns false if the store does not answer.
    pub(super) async fn are_replaced(&self, kv: &dyn Backend) -> bool {
        let Ok(page) = kv.read(range_of_key()).await else { return false };

        let stored = page.items.first().and_then(|item| serde_json::from_slice::<Self>(&item.value).ok());
        stored.is_none_or(|stored| stored.token_key != self.token_key)
    }

    pub(super) fn generate() -> Result<Self> {
        let token_key = aws_lc_rs::rand::generate::<[u8; 32]>(&aws_lc_rs::rand::SystemRandom::new())
            .map_err(|_| anyhow!("the system gives no random numbers"))?
            .expose();

        // Certificates that this key signs name their algorithm as ECDSA with SHA-256, so it must be of P-256.
        let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let ca_certificate = ca_parameters().self_signed(&ca_key)?.pem();
        Ok(Self { token_key: BASE64_STANDARD.encode(token_key), ca_key: ca_key.serialize_pem(), ca_certificate })
    }

    pub(super) fn ca_key(&self) -> Result<KeyPair> {
        Ok(KeyPair::from_pem(&self.ca_key)?)
    }

    /// Issues the API's serving certificate. It is valid for the listener's `address`, and for `service`, the IP
    /// address of the Service `kubernetes`.
    pub(super) fn issue(&self, address: SocketAddr, service: Ipv4Addr) -> Result<Credentials> {
        let addresses = BTreeSet::from([reachable(address).ip(), Ipv4Addr::LOCALHOST.into(), service.into()]);
        let names = addresses.iter().map(ToString::to_string).chain(SERVER_NAMES.map(str::to_owned));
        let presented = self.own_certificate("mechi-control", names.collect(), ExtendedKeyUsagePurpose::ServerAuth)?;

        let authority = self.ca_certificate.clone();
        Ok(Credentials { presented, clients: Roots::default(), address: Some(address), authority })
    }

    /// Issues the client certificate that the API presents to kubelets.
    pub(super) fn kubelet_client(&self) -> Result<Arc<SingleCertAndKey>> {
        self.own_certificate(KUBELET_CLIENT, Vec::new(), ExtendedKeyUsagePurpose::ClientAuth)
    }

    /// Issues a certificate whose key never leaves this process.
    fn own_certificate(
        &self,
        common_name: &str,
        names: Vec<String>,
        usage: ExtendedKeyUsagePurpose,
    ) -> Result<Arc<SingleCertAndKey>> {
        let mut parameters = CertificateParams::new(names)?;
        parameters.distinguished_name.push(DnType::CommonName, common_name);
        parameters.extended_key_usages = vec![usage];
        parameters.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = parameters.signed_by(&key, &Issuer::new(ca_parameters(), self.ca_key()?))?;
        parse_chain_and_key(certificate.pem().as_bytes(), key.serialize_pem().as_bytes())
    }
}

fn range_of_key() -> Range {
    Range { key: STORE_KEY.into(), end: format!("{STORE_KEY}\0").into(), limit: 1, revision: 0 }
}

/// Reads a chain and its key from PEM texts.
fn parse_chain_and_key(chain: &[u8], key: &[u8]) -> Result<Arc<SingleCertAndKey>> {
    let chain = file::certificates(chain).map_err(Error::msg).context("read the certificate")?;
    let key = file::private_key(key).map_err(Error::msg).context("read the certificate's key")?;

    let presented = mechi_pki::certified_key(&chain, key).context("the key does not belong to the certificate")?;
    Ok(Arc::new(presented.into()))
}

/// Describes the shared CA. Its name must never change, or the issuer in new certificates would no longer match the
/// stored CA.
fn ca_parameters() -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, "mechi-control CA");
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    parameters
}

/// The address at which a client on this machine reaches a listener.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    address
}

/// The API server's TLS certificates, read from files or issued by
/// [`ApiServer::credentials`](super::ApiServer::credentials).
#[derive(Clone)]
pub struct Credentials {
    pub(super) presented: Arc<SingleCertAndKey>,
    /// The CAs trusted for client certificates, in addition to the shared CA.
    pub(super) clients: Roots,
    /// The address for which the certificate was issued.
    pub(super) address: Option<SocketAddr>,
    /// The certificates that a client trusts, in PEM.
    pub(super) authority: String,
}

impl Credentials {
    /// Reads PEM files. Clients trust the certificates in `chain`, so it should end with the CA's.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, or if the key is not the certificate's.
    pub fn read(chain: &Path, key: &Path, client_ca: Option<&Path>) -> Result<Self> {
        let read = |path: &Path| std::fs::read(path).with_context(|| format!("read {}", path.display()));

        let chain_pem = read(chain)?;
        let clients = match client_ca {
            Some(path) => https::roots(&read(path)?).context("read the clients' CA")?,
            None => Roots::default(),
        };
        let presented = parse_chain_and_key(&chain_pem, &read(key)?)
            .with_context(|| format!("{} with {}", chain.display(), key.display()))?;

        // The file may also hold the key, which no client must get.
        let certificates = file::blocks(&chain_pem).into_iter().filter(|block| block.label == file::CERTIFICATE);
        let authority = certificates.map(|block| certificate_pem(&block.der)).collect();
        Ok(Self { presented, clients, address: None, authority })
    }

    /// A kubeconfig as JSON, which is YAML, too.
    pub fn kubeconfig(&self, address: SocketAddr, user: &str, token: &str) -> String {
        let server = format!("https://{}", reachable(address));
        let authority = BASE64_STANDARD.encode(&self.authority);

        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "mechi",
            "clusters": [{"name": "mechi", "cluster": {"server": server, "certificate-authority-data": authority}}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": "mechi", "context": {"cluster": "mechi", "user": user}}],
        });
        format!("{config:#}\n")
    }
}

pub(super) fn certificate_pem(der: &[u8]) -> String {
    // 48 bytes become PEM's line of 64 characters.
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}
