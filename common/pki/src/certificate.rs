//! What the rules need to know of a certificate. x509-parser reads it; what Go's parser refuses is refused here, too.

use crate::der::{OID, Reader, SEQUENCE, explicit};
use crate::names::{Constraints, Names};
use crate::policy::Policies;
use crate::{Algorithm, Hash, PublicKey};
use std::collections::BTreeSet;
use std::fmt;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::x509::{X509Name, X509Version};

const COMMON_NAME: &[u8] = b"\x55\x04\x03";
const ORGANIZATION: &[u8] = b"\x55\x04\x0a";

/// A parsed certificate.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// The whole certificate.
    pub der: CertificateDer<'static>,
    /// The subject, for people.
    pub subject: String,
    /// The issuer, for people.
    pub issuer: String,
    /// The content of the serial number's DER.
    pub serial: Vec<u8>,
    /// The last common name of the subject, which etcd and Kubernetes take for the user; empty without one.
    pub common_name: String,
    /// The organizations of the subject.
    pub organizations: Vec<String>,
    /// The first second of its validity, as Unix time.
    pub not_before: i64,
    /// The last one.
    pub not_after: i64,
    /// Its key.
    pub key: PublicKey,
    /// The `SubjectPublicKeyInfo`.
    pub key_der: Vec<u8>,
    pub(crate) subject_der: Vec<u8>,
    pub(crate) issuer_der: Vec<u8>,
    pub(crate) signed: Vec<u8>,
    pub(crate) signature: Vec<u8>,
    /// `None` for a weak or unknown one.
    pub(crate) algorithm: Option<Algorithm>,
    /// Versions before 3 have no extensions, and so cannot say whether they are CAs.
    pub(crate) is_version_3: bool,
    pub(crate) extensions: Extensions,
}

/// The end of a connection that a certificate is shown by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// The end that listens.
    Server,
    /// The end that connects.
    Client,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Extensions {
    pub(crate) is_ca: bool,
    /// The number of intermediates that may follow.
    pub(crate) path_length: Option<u32>,
    /// It has key usages, and `keyCertSign` is not among them.
    pub(crate) lacks_cert_sign: bool,
    /// What its extended key usages exclude.
    pub(crate) excluded_usages: Vec<Usage>,
    pub(crate) names: Names,
    pub(crate) constraints: Constraints,
    pub(crate) policies: Policies,
    /// A critical extension that is not understood.
    pub(crate) unknown_critical: Option<String>,
}

impl Certificate {
    /// Reads one certificate in DER.
    ///
    /// - Errors: what is wrong with it.
    pub fn parse(der: &[u8]) -> Result<Self, String> {
        let Ok(([], parsed)) = x509_parser::parse_x509_certificate(der) else { return Err("it is damaged".into()) };
        if parsed.version().0 > X509Version::V3.0 || parsed.signature_algorithm != parsed.tbs_certificate.signature {
            return Err("it is damaged".into());
        }
        if parsed.raw_serial().first().is_none_or(|first| *first >= 0x80) {
            return Err("its serial number is negative".into());
        }
        attributes(parsed.issuer())?;
        let subject = attributes(parsed.subject())?;
        let values = |oid: &'static [u8]| subject.iter().filter(move |one| one.0 == oid).map(|one| one.1.clone());
        let is_version_3 = parsed.version() == X509Version::V3;
        Ok(Self {
            der: der.to_vec().into(),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            serial: parsed.raw_serial().to_vec(),
            common_name: values(COMMON_NAME).next_back().unwrap_or_default(),
            organizations: values(ORGANIZATION).collect(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            key: PublicKey::from_spki(parsed.public_key().raw)
                .ok_or("its key is damaged, compressed, or has explicit curve parameters")?,
            key_der: parsed.public_key().raw.to_vec(),
            subject_der: parsed.subject().as_raw().to_vec(),
            issuer_der: parsed.issuer().as_raw().to_vec(),
            signed: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
            algorithm: algorithm(&parsed),
            is_version_3,
            extensions: Extensions::read(if is_version_3 { parsed.extensions() } else { &[] })?,
        })
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The subject comes from the network, and must not begin a line of a log.
        write!(f, "the certificate {:?}", self.subject)
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Server => "server authentication (serverAuth)",
            Self::Client => "client authentication (clientAuth)",
        })
    }
}

impl Extensions {
    fn read(all: &[X509Extension<'_>]) -> Result<Self, String> {
        let (mut read, mut seen) = (Self::default(), BTreeSet::new());
        for extension in all {
            let oid = &extension.oid;
            if !seen.insert(oid.as_bytes()) {
                return Err(format!("it has the extension {oid} twice"));
            }
            let is_understood = read.add(extension).ok_or_else(|| format!("its extension {oid} is invalid"))?;
            if extension.critical && !is_understood {
                read.unknown_critical = Some(oid.to_string());
            }
        }
        Ok(read)
    }

    /// Returns whether the extension is understood; `None` if it is invalid.
    fn add(&mut self, extension: &X509Extension<'_>) -> Option<bool> {
        let value = Reader(extension.value);
        match (extension.oid.as_bytes(), extension.parsed_extension()) {
            (_, ParsedExtension::BasicConstraints(basic)) => {
                (self.is_ca, self.path_length) = (basic.ca, basic.path_len_constraint);
            }
            (_, ParsedExtension::KeyUsage(usage)) => self.lacks_cert_sign = usage.flags != 0 && !usage.key_cert_sign(),
            (_, ParsedExtension::ExtendedKeyUsage(usages)) => {
                let is_empty = extension.value == [SEQUENCE, 0];
                let all = [(Usage::Server, usages.server_auth), (Usage::Client, usages.client_auth)];
                let excluded = all.into_iter().filter(|(_, is_listed)| !(*is_listed || usages.any || is_empty));
                self.excluded_usages = excluded.map(|(usage, _)| usage).collect();
            }
            // One of the three above that x509-parser could not read.
            ([0x55, 0x1d, 15 | 19 | 37], _) => return None,
            ([0x55, 0x1d, 17], _) => {
                self.names = Names::read(value)?;
                return Some(!self.names.is_empty());
            }
            ([0x55, 0x1d, 30], _) => return self.constraints.read(value),
            ([0x55, 0x1d, 32], _) => self.policies.read_policies(value)?,
            ([0x55, 0x1d, 33], _) => self.policies.read_mappings(value)?,
            ([0x55, 0x1d, 36], _) => self.policies.read_constraints(value)?,
            ([0x55, 0x1d, 54], _) => self.policies.read_inhibit_any(value)?,
            // Where revocation lists are published.
            ([0x55, 0x1d, 31], _) => {}
            // Key identifiers and the authority's addresses must not be critical.
            ([0x55, 0x1d, 14 | 35] | b"\x2b\x06\x01\x05\x05\x07\x01\x01", _) if extension.critical => return None,
            _ => return Some(false),
        }
        Some(true)
    }
}

/// The types and values in a name.
fn attributes(name: &X509Name<'_>) -> Result<Vec<(Vec<u8>, String)>, &'static str> {
    let all = name.iter_attributes().map(|one| Some((one.attr_type().as_bytes().to_vec(), text(one.attr_value())?)));
    all.collect::<Option<_>>().ok_or("its subject or issuer has an invalid string")
}

fn text(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    let latin1 = |is_allowed: fn(&u8) -> bool| {
        bytes.iter().all(is_allowed).then(|| bytes.iter().copied().map(char::from).collect::<String>())
    };
    match value.header.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString => latin1(|byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte)),
        Tag::Ia5String => latin1(u8::is_ascii),
        Tag::NumericString => latin1(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::T61String => latin1(|_| true),
        Tag::BmpString => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks::<2>() else { return None };
            let is_character = |one: &char| !matches!(one, '\u{fdd0}'..='\u{fdef}' | '\u{fffe}' | '\u{ffff}');
            units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into()).filter(is_character)).collect()
        }
        _ => None,
    }
}

fn algorithm(parsed: &X509Certificate<'_>) -> Option<Algorithm> {
    let parameters = parsed.signature_algorithm.parameters.as_ref();
    Some(match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.10" => Algorithm::RsaPss(pss_hash(Reader(parameters?.data))?),
        "1.2.840.113549.1.1.11" => Algorithm::RsaPkcs1(Hash::Sha256),
        "1.2.840.113549.1.1.12" => Algorithm::RsaPkcs1(Hash::Sha384),
        "1.2.840.113549.1.1.13" => Algorithm::RsaPkcs1(Hash::Sha512),
        "1.2.840.10045.4.3.2" => Algorithm::Ecdsa(Hash::Sha256),
        "1.2.840.10045.4.3.3" => Algorithm::Ecdsa(Hash::Sha384),
        "1.2.840.10045.4.3.4" => Algorithm::Ecdsa(Hash::Sha512),
        "1.3.101.112" if parameters.is_none() => Algorithm::Ed25519,
        _ => return None,
    })
}

/// The hash in `RSASSA-PSS-params`, if the salt is as long. With another mask than that hash's, the signature fails.
fn pss_hash(mut parameters: Reader<'_>) -> Option<Hash> {
    let hash = parameters.enter(explicit(0))?.enter(SEQUENCE)?.take(OID)?;
    parameters.take(explicit(1))?;
    let salt_bytes = parameters.enter(explicit(2))?.unsigned()?;
    match (hash.strip_prefix(b"\x60\x86\x48\x01\x65\x03\x04\x02")?, salt_bytes) {
        ([1], [32]) => Some(Hash::Sha256),
        ([2], [48]) => Some(Hash::Sha384),
        ([3], [64]) => Some(Hash::Sha512),
        _ => None,
    }
}
