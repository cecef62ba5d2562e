//! Parses an X.509 certificate into the fields that we need for verification.
//!
//! x509-parser does the reading. It is more lenient than Go's parser, so this module refuses what Go refuses.

use crate::der::{self, OID, Reader, SEQUENCE, explicit};
use crate::extensions::Extensions;
use crate::{Algorithm, Hash, PublicKey};
use std::fmt;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::{X509Name, X509Version};

// The DER-encoded OIDs of the name attributes and hash functions that we use.
const COMMON_NAME: &[u8] = b"\x55\x04\x03";
const ORGANIZATION: &[u8] = b"\x55\x04\x0a";
const SHA_256: &[u8] = b"\x60\x86\x48\x01\x65\x03\x04\x02\x01";
const SHA_384: &[u8] = b"\x60\x86\x48\x01\x65\x03\x04\x02\x02";
const SHA_512: &[u8] = b"\x60\x86\x48\x01\x65\x03\x04\x02\x03";

/// A parsed certificate.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// The whole certificate.
    pub der: CertificateDer<'static>,
    /// The subject, in human-readable form.
    pub subject: String,
    /// The issuer, in human-readable form.
    pub issuer: String,
    /// The serial number, as the content bytes of its DER integer.
    pub serial: Vec<u8>,
    /// The subject's last common name, which etcd and Kubernetes use as the user name. Empty if there is none.
    pub common_name: String,
    /// The organizations of the subject.
    pub organizations: Vec<String>,
    /// The first second of its validity, as Unix time.
    pub not_before: i64,
    /// The last second of its validity, as Unix time.
    pub not_after: i64,
    /// Its key.
    pub key: PublicKey,
    /// The `SubjectPublicKeyInfo`.
    pub key_der: Vec<u8>,

    pub(crate) subject_der: Vec<u8>,
    pub(crate) issuer_der: Vec<u8>,
    /// The bytes that the signature covers.
    pub(crate) signed: Vec<u8>,
    pub(crate) signature: Vec<u8>,
    /// The algorithm of the signature, or `None` if that is weak or unknown.
    pub(crate) algorithm: Option<Algorithm>,
    /// Whether this is an X.509 v3 certificate. Older certificates have no extensions, and so no CA flag.
    pub(crate) is_version_3: bool,
    pub(crate) extensions: Extensions,
}

/// The side of a TLS connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// The end that listens.
    Server,
    /// The end that connects.
    Client,
}

impl Certificate {
    /// Reads one certificate in DER.
    ///
    /// # Errors
    ///
    /// The error says what is wrong with it.
    pub fn parse(der: &[u8]) -> Result<Self, String> {
        let Ok(([], parsed)) = x509_parser::parse_x509_certificate(der) else { return Err("it is damaged".into()) };
        let has_unknown_version = parsed.version().0 > X509Version::V3.0;
        let has_conflicting_algorithms = parsed.signature_algorithm != parsed.tbs_certificate.signature;
        if has_unknown_version || has_conflicting_algorithms {
            return Err("it is damaged".into());
        }
        if !der::is_unsigned(parsed.raw_serial()) {
            return Err("its serial number is negative".into());
        }

        // Only the subject's attributes are used, but those of the issuer must be valid, too.
        Attributes::read(parsed.issuer())?;
        let subject = Attributes::read(parsed.subject())?;
        let key = PublicKey::from_spki(parsed.public_key().raw)
            .ok_or("its key is damaged, compressed, or has explicit curve parameters")?;

        let is_version_3 = parsed.version() == X509Version::V3;
        let extensions = if is_version_3 { Extensions::read(parsed.extensions())? } else { Extensions::default() };

        Ok(Self {
            der: der.to_vec().into(),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            serial: parsed.raw_serial().to_vec(),
            common_name: subject.common_name,
            organizations: subject.organizations,
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            key,
            key_der: parsed.public_key().raw.to_vec(),
            subject_der: parsed.subject().as_raw().to_vec(),
            issuer_der: parsed.issuer().as_raw().to_vec(),
            signed: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
            algorithm: signature_algorithm(&parsed),
            is_version_3,
            extensions,
        })
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The subject is untrusted. Escape it, so that a line break in it cannot forge a log line.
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

/// The attributes of a name that identify a user.
#[derive(Default)]
struct Attributes {
    /// The last common name.
    common_name: String,
    organizations: Vec<String>,
}

impl Attributes {
    /// Reads the attributes of a name. Fails if any attribute is not a valid string, even an attribute that we ignore.
    fn read(name: &X509Name<'_>) -> Result<Self, &'static str> {
        let mut attributes = Self::default();
        for attribute in name.iter_attributes() {
            let value = decode_string(attribute.attr_value()).ok_or("its subject or issuer has an invalid string")?;
            match attribute.attr_type().as_bytes() {
                COMMON_NAME => attributes.common_name = value,
                ORGANIZATION => attributes.organizations.push(value),
                _ => {}
            }
        }
        Ok(attributes)
    }
}

/// Decodes one of ASN.1's strings. Returns `None` if it has a character that its type does not allow.
fn decode_string(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    match value.header.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString => latin1(bytes, |byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte)),
        Tag::Ia5String => latin1(bytes, u8::is_ascii),
        Tag::NumericString => latin1(bytes, |byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::T61String => latin1(bytes, |_| true),
        Tag::BmpString => ucs2(bytes),
        _ => None,
    }
}

/// Decodes Latin-1, which has one byte per character. Returns `None` if any byte is not allowed.
fn latin1(bytes: &[u8], is_allowed: fn(&u8) -> bool) -> Option<String> {
    if !bytes.iter().all(is_allowed) {
        return None;
    }
    Some(bytes.iter().copied().map(char::from).collect())
}

/// Decodes UCS-2, which has two bytes per character. A terminating NUL is dropped.
fn ucs2(bytes: &[u8]) -> Option<String> {
    let bytes = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes);
    let (units, []) = bytes.as_chunks::<2>() else { return None };

    let mut text = String::new();
    for unit in units {
        let letter = char::from_u32(u16::from_be_bytes(*unit).into())?;
        let is_noncharacter = matches!(letter, '\u{fdd0}'..='\u{fdef}' | '\u{fffe}' | '\u{ffff}');
        if is_noncharacter {
            return None;
        }
        text.push(letter);
    }
    Some(text)
}

/// The algorithm of a certificate's signature, or `None` if that is weak or unknown.
fn signature_algorithm(parsed: &X509Certificate<'_>) -> Option<Algorithm> {
    let parameters = parsed.signature_algorithm.parameters.as_ref();
    Some(match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.10" => Algorithm::RsaPss(pss_hash(Reader::new(parameters?.data))?),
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

/// The hash in `RSASSA-PSS-params`, if the salt is as long as that hash.
fn pss_hash(mut parameters: Reader<'_>) -> Option<Hash> {
    let hash = parameters.enter(explicit(0))?.enter(SEQUENCE)?.take(OID)?;
    // The mask function needs no check: if it uses another hash, the signature does not verify.
    let _mask_function = parameters.take(explicit(1))?;
    let salt_bytes = parameters.enter(explicit(2))?.unsigned()?;

    match (hash, salt_bytes) {
        (SHA_256, [32]) => Some(Hash::Sha256),
        (SHA_384, [48]) => Some(Hash::Sha384),
        (SHA_512, [64]) => Some(Hash::Sha512),
        _ => None,
    }
}
