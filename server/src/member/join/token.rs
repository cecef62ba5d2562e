//! The text of a join token: `mechi1.SECRET.CA_HASH`, with one hash for each CA of the members.

use crate::auth::tokens::hash;
use crate::tls::join::CaHash;
use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

const PREFIX: &str = "mechi1";

/// A join token. It has no `Debug`, so that no log line can show it.
pub struct Token {
    /// Proves to the cluster that an administrator allows the machine to join.
    pub secret: String,
    /// The hashes of the members' CAs, by which the machine verifies that it talks to the right cluster. Empty if the
    /// members have no CA.
    pub authorities: Vec<CaHash>,
}

impl Token {
    /// Parses a token. The error does not quote the text, because it contains the secret.
    pub fn parse(text: &str) -> Result<Self> {
        Self::decode(text).context("the token is malformed or incomplete: copy it from `mechictl member token`")
    }

    fn decode(text: &str) -> Option<Self> {
        let mut parts = text.trim().strip_prefix(PREFIX)?.strip_prefix('.')?.split('.');
        let secret = parts.next()?.to_owned();

        let mut authorities: Vec<CaHash> = Vec::new();
        for part in parts {
            let bytes = URL_SAFE_NO_PAD.decode(part).ok()?;
            authorities.push(bytes.try_into().ok()?);
        }
        Some(Self { secret, authorities })
    }

    /// The text that the administrator gets.
    pub fn text(&self) -> String {
        let mut parts = vec![PREFIX.to_owned(), self.secret.clone()];
        parts.extend(self.authorities.iter().map(|hash| URL_SAFE_NO_PAD.encode(hash)));
        parts.join(".")
    }
}

/// The form in which the cluster stores a secret.
pub(super) fn secret_hash(secret: &str) -> Bytes {
    hash(secret.as_bytes()).to_vec().into()
}
