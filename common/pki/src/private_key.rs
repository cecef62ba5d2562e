//! Reads private keys in PKCS #1, PKCS #8 and SEC 1, and signs with them.

use crate::der::{INTEGER, OCTET_STRING, OID, Reader, SEQUENCE};
use crate::public_key::{RSA, SUPPORTED};
use crate::{Algorithm, Curve, Hash, PublicKey, multi_prime};
use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self as sig, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaKeyPair};
use std::fmt;

const DAMAGED: &str = "the private key is damaged";

/// A private key.
pub struct PrivateKey {
    public: PublicKey,
    pair: Pair,
}

enum Pair {
    Rsa(RsaKeyPair),
    MultiPrimeRsa(Box<rsa::PrivateKey>),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl PrivateKey {
    /// The public part.
    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    /// Whether it can sign with this algorithm. An ECDSA key signs only with the hash of its curve.
    pub fn signs(&self, algorithm: Algorithm) -> bool {
        match (&self.public, algorithm) {
            (PublicKey::Ecdsa(curve, _), Algorithm::Ecdsa(hash)) => curve.hash() == hash,
            (public, _) => public.fits(algorithm),
        }
    }

    /// Signs a message; `None` if it cannot use this algorithm.
    pub fn sign(&self, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
        if !self.signs(algorithm) {
            return None;
        }

        let random = SystemRandom::new();
        let signature = match (&self.pair, algorithm) {
            (Pair::Rsa(pair), _) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(rsa_padding(algorithm)?, &random, message, &mut signature).ok()?;
                return Some(signature);
            }
            (Pair::MultiPrimeRsa(key), _) => return multi_prime::sign(key, algorithm, message),
            (Pair::Ecdsa(pair), Algorithm::EcdsaFixed(curve)) => {
                pair.with_algorithm(with_fixed_length(curve)).ok()?.sign(&random, message)
            }
            (Pair::Ecdsa(pair), _) => pair.sign(&random, message),
            (Pair::Ed25519(pair), _) => pair.try_sign(message),
        };
        Some(signature.ok()?.as_ref().to_vec())
    }

    /// The key as the DER of PKCS #8; `None` for an RSA key with more than two primes.
    pub fn to_pkcs8(&self) -> Option<Vec<u8>> {
        Some(match &self.pair {
            Pair::Rsa(pair) => pair.as_der().ok()?.as_ref().to_vec(),
            Pair::MultiPrimeRsa(_) => return None,
            Pair::Ecdsa(pair) => pair.to_pkcs8v1().ok()?.as_ref().to_vec(),
            Pair::Ed25519(pair) => pair.to_pkcs8v1().ok()?.as_ref().to_vec(),
        })
    }

    /// Reads a key in any of the three formats.
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        for (curve, algorithm) in [
            (Curve::P256, &sig::ECDSA_P256_SHA256_ASN1_SIGNING),
            (Curve::P384, &sig::ECDSA_P384_SHA384_ASN1_SIGNING),
            (Curve::P521, &sig::ECDSA_P521_SHA512_ASN1_SIGNING),
        ] {
            if let Ok(pair) = EcdsaKeyPair::from_private_key_der(algorithm, der) {
                let public = PublicKey::Ecdsa(curve, pair.public_key().as_ref().to_vec());
                return Ok(Self { public, pair: Pair::Ecdsa(pair) });
            }
        }
        if let Ok(pair) = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der) {
            let public = PublicKey::Ed25519(pair.public_key().as_ref().to_vec());
            return Ok(Self { public, pair: Pair::Ed25519(pair) });
        }

        let pkcs1 = rsa_in_pkcs8(der).unwrap_or(der);
        let public = rsa_public_part(pkcs1).ok_or_else(|| format!("{DAMAGED}, encrypted, or none of {SUPPORTED}"))?;
        public.check_supported()?;

        let pair = match multi_prime::parse(pkcs1) {
            Some(key) => Pair::MultiPrimeRsa(key.into()),
            None => Pair::Rsa(RsaKeyPair::from_der(pkcs1).map_err(|_| DAMAGED)?),
        };
        Ok(Self { public, pair })
    }
}

/// The `RSAPrivateKey` that PKCS #8 wraps.
fn rsa_in_pkcs8(der: &[u8]) -> Option<&[u8]> {
    let mut fields = Reader::new(der).enter(SEQUENCE)?;
    let _version = fields.take(INTEGER)?;
    let is_rsa = fields.enter(SEQUENCE)?.take(OID)? == RSA;
    fields.take(OCTET_STRING).filter(|_| is_rsa)
}

/// The public part of an `RSAPrivateKey`.
fn rsa_public_part(pkcs1: &[u8]) -> Option<PublicKey> {
    let mut fields = Reader::new(pkcs1).enter(SEQUENCE)?;
    let _version = fields.take(INTEGER)?;
    Some(PublicKey::Rsa { modulus: fields.unsigned()?.to_vec(), exponent: fields.unsigned()?.to_vec() })
}

fn rsa_padding(algorithm: Algorithm) -> Option<&'static dyn sig::RsaEncoding> {
    Some(match algorithm {
        Algorithm::RsaPkcs1(Hash::Sha256) => &sig::RSA_PKCS1_SHA256,
        Algorithm::RsaPkcs1(Hash::Sha384) => &sig::RSA_PKCS1_SHA384,
        Algorithm::RsaPkcs1(Hash::Sha512) => &sig::RSA_PKCS1_SHA512,
        Algorithm::RsaPss(Hash::Sha256) => &sig::RSA_PSS_SHA256,
        Algorithm::RsaPss(Hash::Sha384) => &sig::RSA_PSS_SHA384,
        Algorithm::RsaPss(Hash::Sha512) => &sig::RSA_PSS_SHA512,
        _ => return None,
    })
}

fn with_fixed_length(curve: Curve) -> &'static EcdsaSigningAlgorithm {
    match curve {
        Curve::P256 => &sig::ECDSA_P256_SHA256_FIXED_SIGNING,
        Curve::P384 => &sig::ECDSA_P384_SHA384_FIXED_SIGNING,
        Curve::P521 => &sig::ECDSA_P521_SHA512_FIXED_SIGNING,
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey((hidden))")
    }
}
