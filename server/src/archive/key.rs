//! The key that encrypts backups, from a file in any usual form.

use super::limits::KEY_FILE_BYTES_MAX;
use anyhow::{Context, Result, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ring::aead::{AES_256_GCM, LessSafeKey};
use ring::{hkdf, hmac};
use std::fs::File;
use std::io::Read;
use std::path::Path;

const KEY_BYTES: usize = 32;

/// A secret of 256 bits.
#[derive(Clone)]
pub(super) struct Key([u8; KEY_BYTES]);

impl Key {
    /// Reads a key file; no error shows its content.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes));
        // The operator may have given the key itself in place of its file.
        let is_key = |name: &[u8]| name.len() > KEY_BYTES + 2 && Self::parse(name).is_some();
        read.with_context(|| match is_key(path.as_os_str().as_encoded_bytes()) {
            true => "read the key file, whose name looks like a key: name a file that holds it".to_owned(),
            false => format!("read the key file {}", path.display()),
        })?;
        Self::parse(&bytes).ok_or_else(|| {
            anyhow!(
                "the key file {} must hold {KEY_BYTES} bytes: raw, in hex or in base64. For new backups, \
                 `openssl rand -hex {KEY_BYTES}` prints such a key",
                path.display()
            )
        })
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let exact = |bytes: &[u8]| bytes.try_into().ok().map(Self);
        let from_text = |text: String| {
            // `xxd -p` breaks its lines.
            let joined: String = text.split_whitespace().collect();
            let base64 = joined.trim_end_matches('=').replace('-', "+").replace('_', "/");
            let decoded = [hex(&joined), STANDARD_NO_PAD.decode(base64).ok(), Some(text.trim().into())];
            decoded.iter().flatten().find_map(|bytes| exact(bytes))
        };
        let raw = || {
            let (key, rest) = bytes.split_at_checked(KEY_BYTES)?;
            // The line end of a shorter text must not become part of a key.
            let is_text = key.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
            exact(key).filter(|_| !is_text && matches!(rest, b"" | b"\n" | b"\r\n"))
        };
        mechi_text::encoding::decode(bytes).ok().and_then(from_text).or_else(raw)
    }

    /// Names the key, and says nothing about its bits.
    pub(super) fn id(&self) -> u32 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"mechi backup key id");
        u32::from_be_bytes(*tag.as_ref().first_chunk().expect("a tag is longer"))
    }

    /// The key of one object. With a random `salt` no two objects share one, so nonces can count.
    pub(super) fn derive(&self, salt: &[u8]) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let info = [b"mechi backup object".as_slice()];
        LessSafeKey::new(secret.expand(&info, &AES_256_GCM).expect("HKDF gives 32 bytes").into())
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    text.as_bytes().chunks(2).map(|pair| Some(digit(&pair[0])? << 4 | digit(pair.get(1)?)?)).collect()
}
