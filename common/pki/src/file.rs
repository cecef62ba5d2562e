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
    // Some editors begin a file with a byte order mark.
    for line in text.trim_start_matches('\u{feff}').split(['\n', '\r']).map(str::trim_ascii_end) {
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
        Certificate::parse(&block.der).map_err(|why| format!("certificate {} of the file is invalid: {why}", at + 1))
    };
    find(bytes, &[CERTIFICATE], "certificate")?.iter().enumerate().map(parse).collect()
}

/// The first private key. Its content tells its format, since tools do not agree on the labels.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKey, String> {
    let block = &find(bytes, &[PRIVATE_KEY], "private key")?[0];
    if block.is_encrypted {
        return Err(
            "the private key is encrypted, and there is no one to ask for its password: store it decrypted".into()
        );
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
