//! JSON Web Tokens: proofs of identity that are signed, and need neither the log nor a table.
//!
//! The keys are read and used as those of TLS are. A token counts only if its header names the configured method, so that
//! no client can choose a weaker one.

use super::secret::Secret;
use crate::config::JwtOptions;
use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use mechi_pki::{Algorithm, Curve, Hash, PrivateKey, PublicKey, file};
use ring::hmac;
use serde::Deserialize;
use serde_json::json;
use std::fmt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Signs and verifies tokens.
pub struct Jwt {
    name: String,
    ttl: Duration,
    /// `None`: only the public key is known, so this member verifies the tokens of others.
    signer: Option<Signer>,
    verifier: Verifier,
}

/// What a valid token proves.
#[derive(Debug, PartialEq)]
pub struct Proof {
    /// The user.
    pub user: String,
    /// The auth revision at which it was proved.
    pub revision: u64,
    /// How long the token is still valid; `None` without an end.
    pub rest: Option<Duration>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// The claims that etcd writes and reads. Its numbers are floating-point ones.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
}

/// A signature method.
#[derive(Clone, Copy)]
enum Method {
    Hmac(hmac::Algorithm),
    Public(Algorithm),
}

impl Method {
    fn find(name: &str) -> Option<Self> {
        Some(match name {
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            "RS256" => Self::Public(Algorithm::RsaPkcs1(Hash::Sha256)),
            "RS384" => Self::Public(Algorithm::RsaPkcs1(Hash::Sha384)),
            "RS512" => Self::Public(Algorithm::RsaPkcs1(Hash::Sha512)),
            "PS256" => Self::Public(Algorithm::RsaPss(Hash::Sha256)),
            "PS384" => Self::Public(Algorithm::RsaPss(Hash::Sha384)),
            "PS512" => Self::Public(Algorithm::RsaPss(Hash::Sha512)),
            "ES256" => Self::Public(Algorithm::EcdsaFixed(Curve::P256)),
            "ES384" => Self::Public(Algorithm::EcdsaFixed(Curve::P384)),
            "ES512" => Self::Public(Algorithm::EcdsaFixed(Curve::P521)),
            "EdDSA" => Self::Public(Algorithm::Ed25519),
            _ => return None,
        })
    }
}

/// Whether this signature method can be used.
pub fn knows(method: &str) -> bool {
    Method::find(method).is_some()
}

enum Signer {
    Hmac(hmac::Key),
    Private(PrivateKey, Algorithm),
}

enum Verifier {
    Hmac(hmac::Key),
    Public(PublicKey, Algorithm),
}

impl Jwt {
    /// Reads the keys.
    ///
    /// - Errors: a file that cannot be read or holds no such key, no key at all, or keys that do not belong together.
    pub fn load(options: &JwtOptions) -> Result<Self> {
        let JwtOptions { method: name, private_key, public_key, ttl } = options;
        let method = Method::find(name).with_context(|| format!("the signature method {name} is not known"))?;
        let private = private_key.as_deref().map(read).transpose()?;
        let public = public_key.as_deref().map(read).transpose()?;
        let (name, ttl) = (name.clone(), *ttl);
        let algorithm = match method {
            Method::Public(algorithm) => algorithm,
            Method::Hmac(algorithm) => {
                let secret = private.context("priv-key must name the file with the common secret")?;
                ensure!(!secret.expose().is_empty(), "the file with the common secret is empty");
                let key = hmac::Key::new(algorithm, secret.expose());
                return Ok(Self { name, ttl, signer: Some(Signer::Hmac(key.clone())), verifier: Verifier::Hmac(key) });
            }
        };
        let public = public.map(|bytes| file::public_key(bytes.expose())).transpose();
        let public = public.map_err(|why| anyhow!("pub-key holds no public key: {why}"))?;
        let private = private.map(|bytes| file::private_key(bytes.expose())).transpose();
        let private = private.map_err(|why| anyhow!("read the key in priv-key: {why}"))?;
        let own = private.as_ref().map(|key| key.public().clone());
        let key = match (own, public) {
            (Some(own), Some(public)) if own != public => bail!("pub-key and priv-key do not belong together"),
            (Some(key), _) | (None, Some(key)) => key,
            (None, None) => bail!("neither pub-key nor priv-key is given"),
        };
        ensure!(key.fits(algorithm), "the key is for another signature method");
        let signer = private.map(|key| Signer::Private(key, algorithm));
        Ok(Self { name, ttl, signer, verifier: Verifier::Public(key, algorithm) })
    }

    /// Signs a token; `None` without a private key.
    pub fn sign(&self, user: &str, revision: u64, now: SystemTime) -> Option<String> {
        let exp = seconds(now + self.ttl) as u64;
        let header = json!({"alg": self.name, "typ": "JWT"}).to_string();
        let claims = json!({"exp": exp, "revision": revision, "username": user}).to_string();
        let message = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = self.signer.as_ref()?.sign(message.as_bytes())?;
        Some(format!("{message}.{}", BASE64.encode(signature)))
    }

    /// Verifies a token; `None` if it proves nothing.
    pub fn verify(&self, token: &str, now: SystemTime) -> Option<Proof> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        if header.alg != self.name {
            return None;
        }
        let signature = BASE64.decode(signature).ok()?;
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, message.as_bytes(), &signature).ok()?,
            Verifier::Public(key, algorithm) => {
                key.verifies(*algorithm, message.as_bytes(), &signature).then_some(())?
            }
        }
        let Claims { username, revision, exp, nbf } = serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?;
        let now = seconds(now);
        if exp.is_some_and(|end| end <= now) || nbf.is_some_and(|begin| begin > now) {
            return None;
        }
        let rest = exp.map(|end| Duration::try_from_secs_f64(end - now).unwrap_or(Duration::MAX));
        Some(Proof { user: username, revision: revision as u64, rest })
    }
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Self::Private(key, algorithm) => key.sign(*algorithm, message),
        }
    }
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({}, (hidden))", self.name)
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
