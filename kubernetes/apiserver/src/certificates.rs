//! Validates the X.509 data in API objects, and signs approved CertificateSigningRequests for Kubernetes' three
//! built-in signers.
//!
//! This module encodes certificates itself instead of using rcgen. A user's groups are repeated organization attributes
//! in the subject, and rcgen keeps only one value per attribute.

use super::credentials::{SharedKeys, certificate_pem};
use super::limits::{CERTIFICATE_BACKDATE_SECONDS, CERTIFICATE_SECONDS_MAX, CERTIFICATE_SECONDS_MIN};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mechi_model::json::Json;
use mechi_model::rules::FieldError;
use mechi_model::rules::fixed::CA_BUNDLE;
use mechi_model::types::time::Time;
use mechi_pki::file;
use rcgen::SigningKey as _;
use serde_json::Value;
use std::collections::HashSet;
use x509_parser::certificate::X509Certificate;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::AttributeTypeAndValue;

pub(super) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";

pub(super) const SIGNERS: [&str; 3] = [CLIENT, KUBELET_CLIENT, KUBELET_SERVING];

// The tags of DER.
const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const BITS: u8 = 0x03;
const OCTETS: u8 = 0x04;
const OID: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;

// The tags of X.509's optional fields.
const KEY_IDENTIFIER: u8 = 0x80;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

// The tags of alternative names.
const EMAIL: u8 = 0x81;
const HOST: u8 = 0x82;
const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;

// The extensions of X.509, by the last number of their identifier.
const KEY_USAGE: u8 = 15;
const SUBJECT_ALT_NAME: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const AUTHORITY_KEY_IDENTIFIER: u8 = 35;
const EXTENDED_KEY_USAGE: u8 = 37;

// The identifiers of the two extended key usages, in DER.
const SERVER_AUTH: [u8; 8] = [0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: [u8; 8] = [0x2b, 6, 1, 5, 5, 7, 3, 2];

/// The algorithm of the CA's key: ECDSA with SHA-256.
const ALGORITHM: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";

/// The parts of a verified signing request that are copied into the certificate. All requested extensions except the
/// alternative names are ignored.
pub(super) struct Request {
    /// The common name.
    pub(super) user: String,
    /// The organizations.
    pub(super) groups: Vec<String>,
    /// The whole subject, in DER.
    subject: Vec<u8>,
    /// The public key, in DER.
    key: Vec<u8>,
    alternative_names: Vec<AlternativeName>,
}

struct AlternativeName {
    tag: u8,
    value: Vec<u8>,
}

impl Request {
    /// Reads `spec.request`, and verifies its signature.
    pub(super) fn of(object: &Value) -> Result<Self> {
        let blocks = file::blocks(&BASE64_STANDARD.decode(object.text("spec.request"))?);
        let block = blocks
            .first()
            .filter(|block| block.label == "CERTIFICATE REQUEST")
            .context("PEM block type must be CERTIFICATE REQUEST")?;

        let (_, request) =
            X509CertificationRequest::from_der(&block.der).map_err(|_| anyhow!("the request is damaged"))?;
        request.verify_signature().context("verify the request's signature")?;

        let info = &request.certification_request_info;
        Ok(Self {
            user: info.subject.iter_common_name().last().map(attribute_text).transpose()?.unwrap_or_default(),
            groups: info.subject.iter_organization().map(attribute_text).collect::<Result<_>>()?,
            subject: info.subject.as_raw().to_vec(),
            key: info.subject_pki.raw.to_vec(),
            alternative_names: alternative_names(&request),
        })
    }

    /// Checks that the request and its key usages satisfy the rules of `signer`.
    fn check(&self, signer: &str, usages: &[&str]) -> Result<()> {
        let purpose = if signer == KUBELET_SERVING { "server auth" } else { "client auth" };
        let allowed = [purpose, "digital signature", "key encipherment"];
        ensure!(usages.contains(&purpose), "missing required usage: {purpose}");
        ensure!(usages.iter().all(|usage| allowed.contains(usage)), "the usages may only be {allowed:?}");

        if signer == CLIENT {
            ensure!(!self.groups.iter().any(|group| group == "system:masters"), "no group may be system:masters");
            return Ok(());
        }

        ensure!(self.groups == ["system:nodes"], "subject organization is not system:nodes");
        ensure!(self.user.starts_with("system:node:"), "subject common name does not begin with system:node:");
        match (signer, &self.alternative_names[..]) {
            (KUBELET_CLIENT, [_, ..]) => bail!("subjectAltNames are not allowed"),
            (KUBELET_SERVING, []) => bail!("DNS or IP subjectAltName is required"),
            (_, names) if names.iter().all(|name| matches!(name.tag, HOST | ADDRESS)) => Ok(()),
            _ => bail!("only DNS and IP subjectAltNames are allowed"),
        }
    }
}

/// Reads an attribute of a subject. An attribute that we cannot decode is an error: the subject is copied into the
/// certificate verbatim, and another parser might find a group in it that we have not checked.
fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> Result<String> {
    attribute.as_str().map(str::to_owned).context("read the subject")
}

fn alternative_names(request: &X509CertificationRequest<'_>) -> Vec<AlternativeName> {
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(requested) = extension else { continue };

        for name in &requested.general_names {
            let (tag, value) = match name {
                GeneralName::RFC822Name(text) => (EMAIL, text.as_bytes()),
                GeneralName::DNSName(text) => (HOST, text.as_bytes()),
                GeneralName::URI(text) => (URI, text.as_bytes()),
                GeneralName::IPAddress(bytes) => (ADDRESS, *bytes),
                _ => continue,
            };
            names.push(AlternativeName { tag, value: value.to_vec() });
        }
    }
    names
}

/// Validates the X.509 fields that a write changes in a CertificateSigningRequest or a ClusterTrustBundle.
pub(super) fn validate(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    type Check = fn(&Value) -> Result<()>;
    let checks: [(&str, Check); 3] =
        [("spec.request", check_request), ("status.certificate", check_issued), ("spec.trustBundle", check_bundle)];

    for (path, check) in checks {
        let is_changed = new.has(path) && new.at(path) != old.at(path);
        if is_changed && let Err(why) = check(new) {
            errors.push(FieldError::invalid(path, "\"<value omitted>\"", &format!("{why:#}")));
        }
    }
}

/// Checks `spec.request`. A signature with an unknown algorithm is accepted, because an external signer may support it.
fn check_request(object: &Value) -> Result<()> {
    match Request::of(object) {
        Err(why) if why.downcast_ref() != Some(&X509Error::SignatureUnsupportedAlgorithm) => Err(why),
        _ => Ok(()),
    }
}

fn check_issued(object: &Value) -> Result<()> {
    let are_anchors = false;
    check_certificates(&BASE64_STANDARD.decode(object.text("status.certificate"))?, are_anchors)
}

fn check_bundle(object: &Value) -> Result<()> {
    // The bundle that the server publishes also contains its `--tls-cert`, which need not be a CA.
    let are_anchors = object.name() != CA_BUNDLE;
    check_certificates(object.text("spec.trustBundle").as_bytes(), are_anchors)
}

/// Checks that a PEM text contains only certificates. If they are trust anchors, they must also be distinct CAs.
fn check_certificates(pem: &[u8], are_anchors: bool) -> Result<()> {
    let blocks = file::blocks(pem);
    ensure!(!blocks.is_empty(), "must contain at least one CERTIFICATE PEM block");

    let mut seen = HashSet::new();
    for (index, block) in blocks.iter().enumerate() {
        let certificate = match x509_parser::parse_x509_certificate(&block.der) {
            Ok((_, certificate)) if block.label == "CERTIFICATE" => certificate,
            _ => bail!("entry {index} is no X.509 certificate"),
        };

        if are_anchors {
            ensure!(certificate.is_ca(), "entry {index} does not have the CA bit set");
            ensure!(seen.insert(&block.der), "entry {index} is a duplicate trust anchor");
        }
    }
    Ok(())
}

/// Issues the certificate for a request to one of [`SIGNERS`], in PEM.
///
/// # Errors
///
/// Fails if the request is invalid, or breaks a rule of its signer.
pub(super) fn issue(keys: &SharedKeys, object: &Value, now: Time) -> Result<String> {
    let request = Request::of(object)?;
    let signer = object.text("spec.signerName");
    let usages = object.texts("spec.usages");
    request.check(signer, &usages)?;

    let authority = file::blocks(keys.ca_certificate.as_bytes()).pop().context("there is no CA")?;
    let (_, authority) = x509_parser::parse_x509_certificate(&authority.der).context("read the CA")?;
    let extensions = extensions(&request, signer, &usages, &authority);

    // These are the fields of RFC 5280's TBSCertificate. The number 2 stands for version 3.
    let fields = [
        der(VERSION, &[[INTEGER, 1, 2]]),
        serial_number()?,
        ALGORITHM.to_vec(),
        authority.subject().as_raw().to_vec(),
        validity(object, now),
        request.subject,
        request.key,
        der(EXTENSIONS, &[der(SEQUENCE, &extensions)]),
    ];
    let to_be_signed = der(SEQUENCE, &fields);

    // A bit string starts with its count of unused bits, which is 0 here.
    let signature = der(BITS, &[vec![0], keys.ca_key()?.sign(&to_be_signed)?]);
    Ok(certificate_pem(&der(SEQUENCE, &[&to_be_signed[..], ALGORITHM, &signature])))
}

/// Generates a random serial number. DER integers are signed, so a leading byte of 1 keeps it positive.
fn serial_number() -> Result<Vec<u8>> {
    let random = aws_lc_rs::rand::generate::<[u8; 16]>(&aws_lc_rs::rand::SystemRandom::new())
        .map_err(|_| anyhow!("the system gives no random numbers"))?
        .expose();
    Ok(der(INTEGER, &[&[1][..], &random]))
}

/// Encodes the period for which the certificate of a request is valid.
fn validity(object: &Value, now: Time) -> Vec<u8> {
    let requested_seconds = object.at("spec.expirationSeconds").as_i64().unwrap_or(CERTIFICATE_SECONDS_MAX);
    let seconds = requested_seconds.clamp(CERTIFICATE_SECONDS_MIN, CERTIFICATE_SECONDS_MAX);

    let not_before = Time(now.0 - CERTIFICATE_BACKDATE_SECONDS);
    let not_after = Time(now.0 + seconds);
    der(SEQUENCE, &[time(not_before), time(not_after)])
}

fn extensions(request: &Request, signer: &str, usages: &[&str], authority: &X509Certificate<'_>) -> Vec<Vec<u8>> {
    // A DER bit string: the count of unused bits, then the flags digitalSignature (0x80) and keyEncipherment (0x20).
    let key_usage = if usages.contains(&"key encipherment") { [5, 0xa0] } else { [7, 0x80] };
    let purpose = if signer == KUBELET_SERVING { SERVER_AUTH } else { CLIENT_AUTH };
    let mut extensions = vec![
        extension(KEY_USAGE, Critical::Yes, &der(BITS, &[key_usage])),
        extension(EXTENDED_KEY_USAGE, Critical::No, &der(SEQUENCE, &[der(OID, &[purpose])])),
        // Empty constraints mean that the certificate is not a CA.
        extension(BASIC_CONSTRAINTS, Critical::Yes, &[SEQUENCE, 0]),
    ];

    for ca_extension in authority.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = ca_extension.parsed_extension() {
            let identifier = der(SEQUENCE, &[der(KEY_IDENTIFIER, &[id.0])]);
            extensions.push(extension(AUTHORITY_KEY_IDENTIFIER, Critical::No, &identifier));
        }
    }

    if !request.alternative_names.is_empty() {
        let names: Vec<_> = request.alternative_names.iter().map(|name| der(name.tag, &[&name.value])).collect();
        extensions.push(extension(SUBJECT_ALT_NAME, Critical::No, &der(SEQUENCE, &names)));
    }
    extensions
}

/// Whether a verifier that does not understand an extension must reject the certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Critical {
    Yes,
    No,
}

/// Encodes the extension with the object identifier `2.5.29.<number>`.
fn extension(number: u8, critical: Critical, value: &[u8]) -> Vec<u8> {
    let critical = if critical == Critical::Yes { vec![BOOLEAN, 1, 0xff] } else { Vec::new() };
    der(SEQUENCE, &[der(OID, &[[0x55, 0x1d, number]]), critical, der(OCTETS, &[value])])
}

/// Encodes a time. X.509 requires UTCTime, with a two-digit year, before 2050, and GeneralizedTime from then on.
fn time(time: Time) -> Vec<u8> {
    let text = time.to_string().replace(['-', 'T', ':'], "");
    if text.as_str() < "2050" { der(UTC_TIME, &[&text[2..]]) } else { der(GENERALIZED_TIME, &[text]) }
}

/// Encodes a DER value whose content is the concatenation of `parts`.
fn der(tag: u8, parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let content: Vec<u8> = parts.iter().flat_map(|part| part.as_ref()).copied().collect();

    // A length below 128 takes one byte. A larger length is preceded by a byte that gives its size in bytes.
    if content.len() < 0x80 {
        return [vec![tag, content.len() as u8], content].concat();
    }
    let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    [vec![tag, 0x80 | length.len() as u8], length, content].concat()
}
