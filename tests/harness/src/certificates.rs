//! Certificates for tests, as kubeadm makes them: one CA, and certificates that are valid for both servers and clients.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// A CA.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, in PEM.
#[derive(Clone, Debug)]
pub struct Made {
    /// The certificate.
    pub certificate: String,
    /// The key.
    pub key: String,
    /// The certificate in DER.
    pub der: Vec<u8>,
    serial: u64,
}

/// The parameters of a certificate.
pub struct Wanted<'a> {
    /// Its common name; empty for none.
    pub name: &'a str,
    /// Its alternative names.
    pub hosts: &'a [&'a str],
    /// The validity: from January 1 of the first year to January 1 of the second.
    pub years: (i32, i32),
}

impl Default for Wanted<'_> {
    fn default() -> Self {
        Self { name: "m1", hosts: &["127.0.0.1", "localhost"], years: (2000, 3000) }
    }
}

fn params(wanted: Wanted<'_>) -> CertificateParams {
    let Wanted { name, hosts, years: (first_year, last_year) } = wanted;
    let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(hosts).expect("names of hosts");

    params.distinguished_name = DistinguishedName::new();
    if !name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, name);
    }

    params.not_before = date_time_ymd(first_year, 1, 1);
    params.not_after = date_time_ymd(last_year, 1, 1);
    params
}

impl Authority {
    /// Makes a CA with this common name.
    pub fn new(name: &str) -> Self {
        Self::until(name, 3000)
    }

    /// Makes a CA that expires on January 1 of `year`.
    pub fn until(name: &str, year: i32) -> Self {
        let mut params = params(Wanted { name, hosts: &[], years: (1980, year) });
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
                .expect("it signs itself"),
        )
    }

    /// Its certificate in PEM.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Its certificate in DER.
    pub fn der(&self) -> Vec<u8> {
        self.0.der().to_vec()
    }

    /// Issues a certificate with this common name for these hosts.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> Made {
        self.issue_with(Wanted { name, hosts, ..Wanted::default() })
    }

    /// Issues a certificate with these parameters.
    pub fn issue_with(&self, wanted: Wanted<'_>) -> Made {
        static SERIAL: AtomicU64 = AtomicU64::new(1);
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);

        let mut params = params(wanted);
        params.serial_number = Some(SerialNumber::from(serial));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.signed_by(&key, &self.0).expect("it signs");
        Made { certificate: certificate.pem(), key: key.serialize_pem(), der: certificate.der().to_vec(), serial }
    }

    /// A list that revokes these certificates, in PEM.
    pub fn revoke(&self, revoked: &[&Made]) -> String {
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
        params.signed_by(&self.0).and_then(|list| list.pem()).expect("it signs")
    }
}

impl Made {
    /// Writes `NAME.crt` and `NAME.key` into a folder, each atomically, as tools that renew certificates do.
    pub fn write(&self, folder: &Path, name: &str) {
        replace(&folder.join(format!("{name}.crt")), &self.certificate);
        replace(&folder.join(format!("{name}.key")), &self.key);
    }
}

/// Writes a file atomically, by renaming a new one into its place.
pub fn replace(path: &Path, text: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, path)).expect("the folder is writable");
}
