//! Certificates for tests, and handshakes between two sides.

use super::Tls;
use crate::config::tls::{File, Pair, Protocol, Tls as Settings};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

/// A CA.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The parameters of a test certificate.
pub(crate) struct Wanted<'a> {
    pub(crate) name: &'a str,
    pub(crate) hosts: &'a [&'a str],
    /// The first and the last year.
    pub(crate) years: (i32, i32),
}

impl Default for Wanted<'_> {
    fn default() -> Self {
        Self { name: "m1", hosts: &["127.0.0.1", "localhost"], years: (2000, 3000) }
    }
}

/// A certificate and its key, in PEM.
pub(crate) struct Made {
    pub(crate) certificate: String,
    pub(crate) key: String,
    serial: u64,
}

impl Made {
    pub(crate) fn der(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(self.certificate.as_bytes()).unwrap()
    }
}

fn params(name: &str, hosts: &[&str], (from, to): (i32, i32)) -> CertificateParams {
    let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name = DistinguishedName::new();
    if !name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, name);
    }
    (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
    params
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        Self::until(name, 3000)
    }

    pub(crate) fn until(name: &str, year: i32) -> Self {
        let mut params = params(name, &[], (1980, year));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    pub(crate) fn der(&self) -> Vec<u8> {
        self.0.der().to_vec()
    }

    pub(crate) fn issue(&self, Wanted { name, hosts, years }: Wanted<'_>) -> Made {
        static SERIAL: AtomicU64 = AtomicU64::new(1);
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let key = KeyPair::generate().unwrap();
        let mut params = params(name, hosts, years);
        params.serial_number = Some(SerialNumber::from(serial));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.0).unwrap();
        Made { certificate: certificate.pem(), key: key.serialize_pem(), serial }
    }

    fn list(&self, revoked: &[&Made]) -> rcgen::CertificateRevocationList {
        let entry = |made: &&Made| RevokedCertParams {
            serial_number: SerialNumber::from(made.serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).unwrap()
    }

    pub(crate) fn revoke(&self, revoked: &[&Made]) -> String {
        self.list(revoked).pem().unwrap()
    }

    pub(crate) fn revoke_der(&self, revoked: &[&Made]) -> Vec<u8> {
        self.list(revoked).der().to_vec()
    }
}

/// The files and the settings of one side.
pub(crate) struct Ends {
    dir: TempDir,
    pub(crate) made: Made,
    pub(crate) settings: Settings,
}

impl Ends {
    /// A member whose certificate and whose CA are of `authority`.
    pub(crate) fn peer(authority: &Authority) -> Self {
        let (dir, made) = (tempfile::tempdir().unwrap(), authority.issue(Wanted::default()));
        let file = |flag, name: &str| File { flag, path: dir.path().join(name) };
        let pair = Pair { certificate: file("peer-cert-file", "cert.pem"), key: file("peer-key-file", "key.pem") };
        let settings = Settings {
            dialling: Some(pair.clone()),
            pair,
            generated: None,
            ca_key: None,
            authorities: Some(file("peer-trusted-ca-file", "ca.pem")),
            revoked: None,
            common_names: Vec::new(),
            host_names: Vec::new(),
            names_users: false,
            checks_address: true,
            protocol: Protocol { tls12: true, tls13: true, suites: Vec::new() },
        };
        let ends = Self { dir, made, settings };
        ends.write("cert.pem", &ends.made.certificate);
        ends.write("key.pem", &ends.made.key);
        ends.write("ca.pem", &authority.pem());
        ends.write("crl.pem", &authority.revoke(&[]));
        ends
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    pub(crate) fn load(&self) -> Arc<Tls> {
        Tls::load(&self.settings, Vec::new(), Vec::new()).unwrap()
    }

    pub(crate) fn load_with_revocations(&self) -> Arc<Tls> {
        let revoked = Some(File { flag: "peer-crl-file", path: self.path("crl.pem") });
        Tls::load(&Settings { revoked, ..self.settings.clone() }, Vec::new(), Vec::new()).unwrap()
    }
}

/// A handshake, and a word in each direction; errors: both ends' reasons, the server's first.
pub(crate) async fn shake(server: &Tls, client: &Tls) -> Result<(), String> {
    let (near, far) = tokio::io::duplex(16 << 10);
    let answering = async {
        let mut stream = server.accept(far).await?;
        stream.write_all(b"a").await?;
        stream.read_u8().await
    };
    let asking = async {
        let mut stream = client.connect("127.0.0.1", near, b"h2").await?;
        stream.write_all(b"b").await?;
        stream.read_u8().await
    };
    match tokio::join!(answering, asking) {
        (Ok(b'b'), Ok(b'a')) => Ok(()),
        (server, client) => Err(format!("server: {server:?}; client: {client:?}")),
    }
}
