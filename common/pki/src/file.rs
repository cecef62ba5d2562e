//! Finds certificates and keys in the bytes of a file, which is PEM or DER. Each error names the file's mistake.

use crate::der::{Reader, SEQUENCE};
use crate::{Certificate, PrivateKey, PublicKey};
use base64::Engine;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

const BEGIN: &str = "-----BEGIN ";

/// The end of the labels of certificates.
pub const CERTIFICATE: &str = "CERTIFICATE";
/// The end of the labels of private keys.
pub const PRIVATE_KEY: &str = "PRIVATE KEY";
const PUBLIC_KEY: &str = "PUBLIC KEY";
const REVOCATION_LIST: &str = "CRL";

/// A block of PEM.
pub struct Block {
    /// The words after `BEGIN`.
    pub label: String,
    /// The content.
    pub der: Vec<u8>,
    is_encrypted: bool,
}

/// The complete blocks of a PEM file. As in Go, everything else is skipped: other text, and blocks that are cut or damaged.
pub fn blocks(bytes: &[u8]) -> Vec<Block> {
    let text = String::from_utf8_lossy(bytes);
    let (mut blocks, mut open) = (Vec::new(), None);
    // Some editors begin a file with a byte order mark, and a bundle is several such files.
    for line in text.split(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}').trim_ascii_end()) {
        if let Some(rest) = line.strip_prefix(BEGIN) {
            open = rest.strip_suffix("-----").map(|label| (label, String::new(), label.contains("ENCRYPTED")));
        } else if let Some(rest) = line.strip_prefix("-----END ") {
            if let Some((label, body, is_encrypted)) = open.take()
                && rest.strip_suffix("-----") == Some(label)
                && let Ok(der) = BASE64.decode(body)
            {
                blocks.push(Block { label: label.to_owned(), der, is_encrypted });
            }
        } else if let Some((_, body, is_encrypted)) = &mut open {
            match body.is_empty() && line.contains(':') {
                true => *is_encrypted |= line.contains("ENCRYPTED"),
                false => body.extend(line.split([' ', '\t'])),
            }
        }
    }
    blocks
}

/// A chain or a bundle of certificates; never empty.
pub fn certificates(bytes: &[u8]) -> Result<Vec<Certificate>, String> {
    let parse = |(at, block): (usize, &Block)| {
        let advice = "it has OpenSSL's trust settings: remove them with `openssl x509 -in FILE`";
        let parsed = Certificate::parse(&block.der);
        let parsed = parsed.map_err(|why| if block.label.starts_with("TRUSTED") { advice.into() } else { why });
        parsed.map_err(|why| format!("certificate {} of the file is invalid: {why}", at + 1))
    };
    find(bytes, &[CERTIFICATE], "certificate")?.iter().enumerate().map(parse).collect()
}

/// The first private key. Its content tells its format, since tools do not agree on the labels.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKey, String> {
    let block = &find(bytes, &[PRIVATE_KEY], "private key")?[0];
    if block.label.starts_with("OPENSSH") {
        return Err("the private key has OpenSSH's format, and not PKCS #1, PKCS #8 or SEC 1".into());
    }
    if block.is_encrypted {
        return Err("the private key is encrypted, and no password can be entered here: store it decrypted".into());
    }
    PrivateKey::parse(&block.der)
}

/// The first public key, which may be that of a certificate.
pub fn public_key(bytes: &[u8]) -> Result<PublicKey, String> {
    let der = &find(bytes, &[PUBLIC_KEY, CERTIFICATE], "public key")?[0].der;
    let of_certificate = || Some(Certificate::parse(der).ok()?.key);
    let key = PublicKey::from_spki(der).or_else(|| PublicKey::from_pkcs1(der)).or_else(of_certificate);
    let key = key.ok_or("the public key is damaged")?;
    key.check_supported().map(|()| key)
}

/// The revocation lists as DER; never empty.
pub fn revocation_lists(bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    Ok(find(bytes, &[REVOCATION_LIST], "revocation list")?.into_iter().map(|block| block.der).collect())
}

/// The blocks whose label has one of these ends, or the whole file if it is DER; never empty.
fn find(bytes: &[u8], labels: &[&str], wanted: &str) -> Result<Vec<Block>, String> {
    let (found, others): (Vec<_>, Vec<_>) =
        blocks(bytes).into_iter().partition(|block| labels.iter().any(|label| block.label.ends_with(label)));
    if !found.is_empty() {
        return Ok(found);
    }
    if let Some(format) = foreign_format(bytes) {
        return Err(format!("the file has no {wanted} in PEM or DER: it is {format}"));
    }
    let mut rest = Reader(bytes);
    if others.is_empty() && rest.take(SEQUENCE).is_some() {
        let der = bytes[..bytes.len() - rest.0.len()].to_vec();
        return Ok(vec![Block { label: String::new(), der, is_encrypted: false }]);
    }
    let kinds = [
        (CERTIFICATE, "a certificate"),
        (PRIVATE_KEY, "a private key"),
        (PUBLIC_KEY, "a public key"),
        (REVOCATION_LIST, "a revocation list"),
        ("REQUEST", "a request for a certificate"),
    ];
    let instead = others.iter().find_map(|block| kinds.iter().find(|(label, _)| block.label.ends_with(label)));
    Err(match instead {
        Some((_, kind)) => format!("the file has {kind} and no {wanted}"),
        None if others.is_empty() && String::from_utf8_lossy(bytes).contains(BEGIN) => {
            "the file is no valid PEM: its blocks are cut, indented or damaged".into()
        }
        None => format!("the file has no {wanted}"),
    })
}

/// Names a format that other tools write, and how to convert it.
fn foreign_format(bytes: &[u8]) -> Option<&'static str> {
    const PKCS7: &str = "PKCS #7, which `openssl pkcs7 -print_certs` converts";
    match (bytes, Reader(bytes).take(SEQUENCE)) {
        ([0xff, 0xfe, ..] | [0xfe, 0xff, ..], _) => Some("UTF-16, and must be saved as UTF-8"),
        // It begins with its version, 3.
        (_, Some([2, 1, 3, ..])) => Some("PKCS #12, which `openssl pkcs12` converts"),
        // It begins with the OID of its content type.
        (_, Some([6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, ..])) => Some(PKCS7),
        _ if blocks(bytes).iter().any(|block| block.label == "PKCS7") => Some(PKCS7),
        _ if bytes.starts_with(b"LS0tLS1CRUdJT") => Some("PEM in base64, which `base64 -d` converts"),
        _ => None,
    }
}
