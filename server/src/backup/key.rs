//! The key that encrypts backups, from a file in any usual form.

use super::limits::KEY_FILE_BYTES_MAX;
use anyhow::{Context, Result, anyhow};
use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey};
use aws_lc_rs::{hkdf, hmac};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use std::fs::File;
use std::io::Read;
use std::path::Path;

const KEY_BYTES: usize = 32;

/// A secret of 256 bits.
#[derive(Clone)]
pub(super) struct Key([u8; KEY_BYTES]);

impl Key {
    /// Reads a key file. No error shows its content.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes))
            .with_context(|| describe_read(path))?;

        Self::parse(&bytes).ok_or_else(|| {
            anyhow!(
                "the key file {} must hold {KEY_BYTES} bytes: raw, in hex or in base64. For new backups, \
                 `openssl rand -hex {KEY_BYTES}` prints such a key",
                path.display()
            )
        })
    }

    /// Parses the content of a key file, as text if possible, and else as raw bytes.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let text = mechi_text::encoding::decode(bytes).ok();
        text.and_then(|text| Self::from_text(&text)).or_else(|| Self::from_binary(bytes))
    }

    /// Parses hex, base64 in either alphabet, or a text of the key's length.
    fn from_text(text: &str) -> Option<Self> {
        // `xxd -p` breaks its lines.
        let joined: String = text.split_whitespace().collect();
        let base64 = joined.trim_end_matches('=').replace('-', "+").replace('_', "/");

        let from_hex = data_encoding::HEXLOWER_PERMISSIVE.decode(joined.as_bytes()).ok();
        let candidates = [from_hex, STANDARD_NO_PAD.decode(base64).ok(), Some(text.trim().into())];
        candidates.iter().flatten().find_map(|bytes| Self::from_exact(bytes))
    }

    /// Parses a key of raw bytes, optionally followed by a line ending.
    fn from_binary(bytes: &[u8]) -> Option<Self> {
        let (key, rest) = bytes.split_at_checked(KEY_BYTES)?;

        // Reject text here. Otherwise a text key that is too short could reach the right length through its line
        // ending.
        let is_text = key.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
        if is_text || !matches!(rest, b"" | b"\n" | b"\r\n") {
            return None;
        }
        Self::from_exact(key)
    }

    fn from_exact(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// An id that tells keys apart, and reveals nothing about their bits.
    pub(super) fn id(&self) -> u32 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"mechi backup key id");
        u32::from_be_bytes(*tag.as_ref().first_chunk().expect("a tag is longer"))
    }

    /// The key of one object. With a random `salt` no two objects share one, so a counter is a safe nonce.
    pub(super) fn derive(&self, salt: &[u8]) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let info = [b"mechi backup object".as_slice()];
        LessSafeKey::new(secret.expand(&info, &AES_256_GCM).expect("HKDF gives 32 bytes").into())
    }
}

/// The context of a failed read. It hides a path that looks like a key, since the operator may have given the key
/// itself in place of its file.
fn describe_read(path: &Path) -> String {
    let name = path.as_os_str().as_encoded_bytes();
    // Any name of 32 bytes, plus a line ending of up to two, parses as a raw key. Hide only hex and base64.
    if name.len() > KEY_BYTES + 2 && Key::parse(name).is_some() {
        "read the key file, whose name looks like a key: name a file that holds it".to_owned()
    } else {
        format!("read the key file {}", path.display())
    }
}
