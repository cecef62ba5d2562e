//! Signatures of JSON Web Tokens. The caller checks the claims.
//!
//! A token is valid only if its header names the configured method, so that no client can choose a weaker one.

use crate::{Algorithm, Curve, Hash, PrivateKey, PublicKey, file};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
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
    Pair {
        algorithm: Algorithm,
        public: PublicKey,
        private: Option<PrivateKey>,
    },
}

impl Key {
    fn read_secret(algorithm: hmac::Algorithm, secret: Option<&[u8]>) -> Result<Self, String> {
        match secret {
            None => Err("priv-key must name the file with the shared secret".into()),
            Some([]) => Err("the file with the shared secret is empty".into()),
            Some(secret) => Ok(Self::Hmac(hmac::Key::new(algorithm, secret))),
        }
    }

    fn read_pair(algorithm: Algorithm, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        let public = public.map(file::public_key).transpose();
        let public = public.map_err(|reason| format!("pub-key holds no public key: {reason}"))?;
        let private = private.map(file::private_key).transpose();
        let private = private.map_err(|reason| format!("read the key in priv-key: {reason}"))?;

        let public = match (&private, public) {
            (Some(private), Some(public)) if *private.public() != public => {
                return Err("pub-key and priv-key do not belong together".into());
            }
            (_, Some(public)) => public,
            (Some(private), None) => private.public().clone(),
            (None, None) => return Err("neither pub-key nor priv-key is given".into()),
        };
        if !public.fits(algorithm) {
            return Err("the key is for another signature method".into());
        }
        Ok(Self::Pair { algorithm, public, private })
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Self::Pair { algorithm, private, .. } => private.as_ref()?.sign(*algorithm, message),
        }
    }

    fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Self::Pair { algorithm, public, .. } => public.verifies(*algorithm, message, signature),
        }
    }
}

impl Keys {
    /// Reads the contents of key files. For HMAC, `private` is the shared secret.
    ///
    /// # Errors
    ///
    /// Error messages call the keys `pub-key` and `priv-key`, after the options of etcd's `--auth-token`.
    pub fn new(method: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        let key = match Method::find(method) {
            Some(Method::Hmac(algorithm)) => Key::read_secret(algorithm, private)?,
            Some(Method::Public(algorithm)) => Key::read_pair(algorithm, private, public)?,
            None => return Err(format!("the signature method {method} is not known")),
        };
        Ok(Self { method: method.to_owned(), key })
    }

    /// Makes a token with these claims. Returns `None` without a private key.
    pub fn sign(&self, claims: &Value) -> Option<String> {
        let header = json!({"alg": self.method, "typ": "JWT"});
        let message = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
        let signature = self.key.sign(message.as_bytes())?;
        Some(format!("{message}.{}", BASE64.encode(signature)))
    }

    /// Returns the JSON of the claims, if the token has a valid signature.
    pub fn verify(&self, token: &str) -> Option<Vec<u8>> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;

        // Check the signature first, so that we never parse JSON from an unauthenticated sender.
        let signature = BASE64.decode(signature).ok()?;
        if !self.key.verifies(message.as_bytes(), &signature) {
            return None;
        }

        let header: Value = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        if header["alg"] != self.method {
            return None;
        }
        BASE64.decode(claims).ok()
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({}, (hidden))", self.method)
    }
}
