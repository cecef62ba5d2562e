//! Signatures of JSON Web Tokens. The caller checks the claims.
//!
//! A token is valid only if its header names the configured method, so that no client can choose a weaker one.

use crate::{Algorithm, Curve, Hash, PrivateKey, PublicKey, file};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ring::hmac;
use serde_json::{Value, json};
use std::fmt;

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

/// Whether this signature method is supported.
pub fn knows(method: &str) -> bool {
    Method::find(method).is_some()
}

/// A signature method and its keys.
pub struct Keys {
    method: String,
    key: Key,
}

enum Key {
    Hmac(hmac::Key),
    /// Without the private key, tokens can only be verified.
    Pair(Algorithm, PublicKey, Option<PrivateKey>),
}

impl Keys {
    /// Reads the contents of key files. For HMAC, `private` is the shared secret.
    ///
    /// - Errors: the reason, which names the keys as etcd's `--auth-token` does.
    pub fn new(method: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        let key = match Method::find(method).ok_or_else(|| format!("the signature method {method} is not known"))? {
            Method::Hmac(algorithm) => match private.ok_or("priv-key must name the file with the shared secret")? {
                [] => return Err("the file with the shared secret is empty".into()),
                secret => Key::Hmac(hmac::Key::new(algorithm, secret)),
            },
            Method::Public(algorithm) => {
                let public = public
                    .map(file::public_key)
                    .transpose()
                    .map_err(|why| format!("pub-key holds no public key: {why}"))?;
                let private = private
                    .map(file::private_key)
                    .transpose()
                    .map_err(|why| format!("read the key in priv-key: {why}"))?;
                let public = match (private.as_ref().map(|key| key.public().clone()), public) {
                    (Some(own), Some(public)) if own != public => {
                        return Err("pub-key and priv-key do not belong together".into());
                    }
                    (Some(key), _) | (None, Some(key)) => key,
                    (None, None) => return Err("neither pub-key nor priv-key is given".into()),
                };
                if !public.fits(algorithm) {
                    return Err("the key is for another signature method".into());
                }
                Key::Pair(algorithm, public, private)
            }
        };
        Ok(Self { method: method.to_owned(), key })
    }

    /// Signs the claims; `None` without a private key.
    pub fn sign(&self, claims: &Value) -> Option<String> {
        let parts = [&json!({"alg": self.method, "typ": "JWT"}), claims];
        let message = parts.map(|part| BASE64.encode(part.to_string())).join(".");
        let signature = match &self.key {
            Key::Hmac(key) => BASE64.encode(hmac::sign(key, message.as_bytes())),
            Key::Pair(algorithm, _, private) => BASE64.encode(private.as_ref()?.sign(*algorithm, message.as_bytes())?),
        };
        Some(format!("{message}.{signature}"))
    }

    /// Returns the JSON of the claims, if the token has a valid signature.
    pub fn verify(&self, token: &str) -> Option<Vec<u8>> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        let is_signed = match &self.key {
            Key::Hmac(key) => hmac::verify(key, message.as_bytes(), &signature).is_ok(),
            Key::Pair(algorithm, public, _) => public.verifies(*algorithm, message.as_bytes(), &signature),
        };
        let header: Value = serde_json::from_slice(&BASE64.decode(is_signed.then_some(header)?).ok()?).ok()?;
        BASE64.decode(claims).ok().filter(|_| header["alg"] == self.method)
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({}, (hidden))", self.method)
    }
}
