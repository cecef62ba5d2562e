//! Extracts certificates and keys from a PEM or DER file. The errors explain what is wrong with the file.

use crate::der::{Reader, SEQUENCE};
use crate::{Certificate, PrivateKey, PublicKey};

const BEGIN: &str = "-----BEGIN ";

/// The suffix of all PEM labels for certificates.
pub const CERTIFICATE: &str = "CERTIFICATE";
/// The suffix of all PEM labels for private keys, such as `RSA PRIVATE KEY`.
pub const PRIVATE_KEY: &str = "PRIVATE KEY";
const PUBLIC_KEY: &str = "PUBLIC KEY";
const REVOCATION_LIST: &str = "CRL";

/// A block of PEM.
pub struct Block {
    /// The words after `BEGIN`.
    pub label: String,
    /// The content.
    pub der: Vec<u8>,
}

/// Returns the complete blocks of a PEM file. Like Go, it skips other text, and truncated or damaged blocks.
pub fn blocks(bytes: &[u8]) -> Vec<Block> {
    // In a bundle of concatenated files, a byte order mark can start any line.
    let text = String::from_utf8_lossy(bytes);
    let is_header = |line: &str| line.contains(':');
    let lines: Vec<&str> =
        text.split(['\n', '\r', '\u{feff}']).filter(|line| !line.is_empty() && !is_header(line)).collect();

    // Each block is parsed alone, so that a damaged one does not hide the next.
    let sections = lines.chunk_by(|_, next| !next.starts_with(BEGIN)).filter(|lines| lines[0].starts_with(BEGIN));
    let blocks = sections.filter_map(|lines| pem::parse(lines.join("\n")).ok());
    blocks.map(|block| Block { label: block.tag().to_owned(), der: block.into_contents() }).collect()
}

/// A chain or a bundle of certificates. It is never empty.
pub fn certificates(bytes: &[u8]) -> Result<Vec<Certificate>, String> {
    let mut certificates = Vec::new();
    for (block, number) in find(bytes, &[CERTIFICATE], "certificate")?.iter().zip(1..) {
        let certificate = parse_certificate(block)
            .map_err(|reason| format!("certificate {number} of the file is invalid: {reason}"))?;
        certificates.push(certificate);
    }
    Ok(certificates)
}

fn parse_certificate(block: &Block) -> Result<Certificate, String> {
    match Certificate::parse(&block.der) {
        Err(_) if block.label.starts_with("TRUSTED") => {
            Err("it has OpenSSL's trust settings: remove them with `openssl x509 -in FILE`".into())
        }
        result => result,
    }
}

/// Reads the first private key. The format is detected from the content, since tools use the labels inconsistently.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKey, String> {
    const ENCRYPTED: &str = "the private key is encrypted, and no password can be entered here: store it decrypted";

    let block = &find(bytes, &[PRIVATE_KEY], "private key")?[0];
    let has_old_encryption = || String::from_utf8_lossy(bytes).contains("Proc-Type: 4,ENCRYPTED");
    match block.label.as_str() {
        "OPENSSH PRIVATE KEY" => Err("the private key has OpenSSH's format, and not PKCS #1, PKCS #8 or SEC 1".into()),
        "ENCRYPTED PRIVATE KEY" => Err(ENCRYPTED.into()),
        _ => PrivateKey::parse(&block.der).map_err(|why| if has_old_encryption() { ENCRYPTED.into() } else { why }),
    }
}

/// Reads the first public key, either from a key block or from a certificate.
pub fn public_key(bytes: &[u8]) -> Result<PublicKey, String> {
    let der = &find(bytes, &[PUBLIC_KEY, CERTIFICATE], "public key")?[0].der;
    let key = PublicKey::from_spki(der)
        .or_else(|| PublicKey::from_pkcs1(der))
        .or_else(|| Certificate::parse(der).ok().map(|certificate| certificate.key))
        .ok_or("the public key is damaged")?;

    key.check_supported()?;
    Ok(key)
}

/// The revocation lists as DER. There is at least one.
pub fn revocation_lists(bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    Ok(find(bytes, &[REVOCATION_LIST], "revocation list")?.into_iter().map(|block| block.der).collect())
}

/// Returns the PEM blocks whose label ends with one of `label_ends`. A DER file is returned as a single block.
///
/// Fails if there is no such block. `wanted` describes the expected content in the error message.
fn find(bytes: &[u8], label_ends: &[&str], wanted: &str) -> Result<Vec<Block>, String> {
    let is_wanted = |block: &Block| label_ends.iter().any(|end| block.label.ends_with(end));
    let (found, others): (Vec<Block>, Vec<Block>) = blocks(bytes).into_iter().partition(is_wanted);
    if !found.is_empty() {
        return Ok(found);
    }

    if let Some(format) = foreign_format(bytes, &others) {
        return Err(format!("the file has no {wanted} in PEM or DER: it is {format}"));
    }
    if !others.is_empty() {
        return Err(match others.iter().find_map(describe_kind) {
            Some(kind) => format!("the file has {kind} and no {wanted}"),
            None => format!("the file has no {wanted}"),
        });
    }

    if let Some(der) = leading_sequence(bytes) {
        return Ok(vec![Block { label: String::new(), der: der.to_vec() }]);
    }
    if String::from_utf8_lossy(bytes).contains(BEGIN) {
        return Err("the file is no valid PEM: its blocks are cut, indented or damaged".into());
    }
    Err(format!("the file has no {wanted}"))
}

/// Returns the DER sequence at the start of a file, including its tag and its length.
fn leading_sequence(bytes: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::new(bytes);
    reader.take(SEQUENCE)?;
    Some(&bytes[..bytes.len() - reader.rest().len()])
}

fn describe_kind(block: &Block) -> Option<&'static str> {
    let kinds = [
        (CERTIFICATE, "a certificate"),
        (PRIVATE_KEY, "a private key"),
        (PUBLIC_KEY, "a public key"),
        (REVOCATION_LIST, "a revocation list"),
        ("REQUEST", "a request for a certificate"),
    ];
    kinds.into_iter().find(|(label_end, _)| block.label.ends_with(label_end)).map(|(_, kind)| kind)
}

/// Recognizes a format that other tools write. Returns its name, and how to convert it.
fn foreign_format(bytes: &[u8], pem_blocks: &[Block]) -> Option<&'static str> {
    /// The content of PKCS #12 begins with its version, 3.
    const PKCS12_START: &[u8] = &[2, 1, 3];
    /// The content of PKCS #7 begins with the OID of its type, which has the prefix 1.2.840.113549.1.7.
    const PKCS7_START: &[u8] = &[6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7];
    /// This is `-----BEGIN` in base64.
    const BASE64_PEM_START: &[u8] = b"LS0tLS1CRUdJT";

    let content = Reader::new(bytes).take(SEQUENCE).unwrap_or_default();
    if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        Some("UTF-16, and must be saved as UTF-8")
    } else if content.starts_with(PKCS12_START) {
        Some("PKCS #12, which `openssl pkcs12` converts")
    } else if content.starts_with(PKCS7_START) || pem_blocks.iter().any(|block| block.label == "PKCS7") {
        Some("PKCS #7, which `openssl pkcs7 -print_certs` converts")
    } else if bytes.starts_with(BASE64_PEM_START) {
        Some("PEM in base64, which `base64 -d` converts")
    } else {
        None
    }
}
