//! JSON Web Tokens: signed credentials, which need no replicated state.

use super::secret::Secret;
use crate::config::JwtOptions;
use anyhow::{Context, Error, Result};
use mechi_pki::jwt::Keys;
use serde::Deserialize;
use serde_json::json;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Signs and verifies tokens with etcd's claims.
#[derive(Debug)]
pub struct Jwt {
    keys: Keys,
    ttl: Duration,
}

/// What a valid token proves.
#[derive(Debug, PartialEq)]
pub struct VerifiedToken {
    /// The user.
    pub user: String,
    /// The auth revision at which the user logged in.
    pub revision: u64,
    /// How much longer the token is valid; `None` if it never expires.
    pub valid_for: Option<Duration>,
}

/// The claims that etcd writes and reads. etcd reads their numbers as floats.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    /// The time at which the token expires.
    exp: Option<f64>,
    /// The time before which it is not valid.
    nbf: Option<f64>,
}

impl Jwt {
    /// Reads the keys.
    ///
    /// # Errors
    ///
    /// A file cannot be read or holds no such key, there is no key at all, or the keys do not belong together.
    pub fn load(options: &JwtOptions) -> Result<Self> {
        let private = options.private_key.as_deref().map(read).transpose()?;
        let public = options.public_key.as_deref().map(read).transpose()?;

        let private = private.as_ref().map(|key| key.expose().as_slice());
        let public = public.as_ref().map(|key| key.expose().as_slice());
        let keys = Keys::new(&options.method, private, public).map_err(Error::msg)?;
        Ok(Self { keys, ttl: options.ttl })
    }

    /// Signs a token; `None` without a private key.
    pub fn sign(&self, user: &str, revision: u64, now: SystemTime) -> Option<String> {
        self.keys.sign(&json!({"exp": seconds(now + self.ttl) as u64, "revision": revision, "username": user}))
    }

    /// Verifies a token; `None` if it is invalid or has expired.
    pub fn verify(&self, token: &str, now: SystemTime) -> Option<VerifiedToken> {
        let payload = self.keys.verify(token)?;
        let Claims { username, revision, exp, nbf } = serde_json::from_slice(&payload).ok()?;

        let now = seconds(now);
        let has_expired = exp.is_some_and(|end| end <= now);
        let is_too_early = nbf.is_some_and(|begin| begin > now);
        if has_expired || is_too_early {
            return None;
        }

        let valid_for = exp.map(|end| Duration::try_from_secs_f64(end - now).unwrap_or(Duration::MAX));
        Some(VerifiedToken { user: username, revision: revision as u64, valid_for })
    }
}

fn read(path: &Path) -> Result<Secret<Vec<u8>>> {
    std::fs::read(path).map(Secret::new).with_context(|| format!("read {}", path.display()))
}

/// Seconds since 1970.
fn seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

#[cfg(test)]
mod tests;
