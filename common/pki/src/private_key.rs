//! Private keys in PKCS #1, PKCS #8 and SEC 1, and their signatures. ring does what it can, and RustCrypto the rest.

use crate::der::{self, INTEGER, OCTET_STRING, OID, Reader, SEQUENCE, explicit};
use crate::public_key::{ECDSA, ED25519, RSA, UNSUPPORTED};
use crate::{Algorithm, Curve, Hash, PublicKey};
use p521::ecdsa::signature::Signer as _;
use ring::rand::SystemRandom;
use ring::signature::{self as sig, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use rsa::BoxedUint;
use rsa::sha2::{Sha256, Sha384, Sha512};
use std::fmt;

const DAMAGED: &str = "the private key is damaged";

/// A private key.
pub struct PrivateKey {
    public: PublicKey,
    signer: Box<Signer>,
}

#[allow(clippy::large_enum_variant, reason = "it is boxed as a whole")]
enum Signer {
    Rsa(RsaKeyPair),
    /// A key whose size, exponent or number of primes ring refuses.
    UnusualRsa(rsa::PrivateKey),
    /// ring ties the form of the signature to the key.
    Ecdsa {
        der: EcdsaKeyPair,
        fixed: EcdsaKeyPair,
    },
    P521(p521::ecdsa::SigningKey),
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

    /// Signs a message; `None` if it cannot use this algorithm, or the system has no random numbers.
    pub fn sign(&self, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
        if !self.signs(algorithm) {
            return None;
        }
        let (random, is_fixed) = (SystemRandom::new(), matches!(algorithm, Algorithm::EcdsaFixed(_)));
        match &*self.signer {
            Signer::Rsa(pair) => {
                let padding: &'static dyn sig::RsaEncoding = match algorithm {
                    Algorithm::RsaPkcs1(Hash::Sha256) => &sig::RSA_PKCS1_SHA256,
                    Algorithm::RsaPkcs1(Hash::Sha384) => &sig::RSA_PKCS1_SHA384,
                    Algorithm::RsaPkcs1(Hash::Sha512) => &sig::RSA_PKCS1_SHA512,
                    Algorithm::RsaPss(Hash::Sha256) => &sig::RSA_PSS_SHA256,
                    Algorithm::RsaPss(Hash::Sha384) => &sig::RSA_PSS_SHA384,
                    Algorithm::RsaPss(Hash::Sha512) => &sig::RSA_PSS_SHA512,
                    _ => return None,
                };
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(padding, &random, message, &mut signature).ok().map(|()| signature)
            }
            Signer::UnusualRsa(key) => match algorithm {
                Algorithm::RsaPkcs1(Hash::Sha256) => key.pkcs1v15_sign::<Sha256>(message).ok(),
                Algorithm::RsaPkcs1(Hash::Sha384) => key.pkcs1v15_sign::<Sha384>(message).ok(),
                Algorithm::RsaPkcs1(Hash::Sha512) => key.pkcs1v15_sign::<Sha512>(message).ok(),
                Algorithm::RsaPss(Hash::Sha256) => key.pss_sign::<Sha256>(message).ok(),
                Algorithm::RsaPss(Hash::Sha384) => key.pss_sign::<Sha384>(message).ok(),
                Algorithm::RsaPss(Hash::Sha512) => key.pss_sign::<Sha512>(message).ok(),
                _ => None,
            },
            Signer::Ecdsa { der, fixed } => {
                Some(if is_fixed { fixed } else { der }.sign(&random, message).ok()?.as_ref().to_vec())
            }
            Signer::P521(key) => {
                let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
                Some(if is_fixed { signature.to_bytes().to_vec() } else { signature.to_der().as_bytes().to_vec() })
            }
            Signer::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }

    /// Reads a key. The element after the version tells the three formats apart.
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        let mut key = Reader(der).enter(SEQUENCE).ok_or(DAMAGED)?;
        key.take(INTEGER).ok_or("the file is no private key, or an encrypted one")?;
        let Some(mut algorithm) = key.enter(SEQUENCE) else {
            return if key.0.first() == Some(&INTEGER) { Self::rsa(der) } else { Self::ecdsa(der, None) };
        };
        let inner = key.take(OCTET_STRING).ok_or(DAMAGED)?;
        match algorithm.take(OID) {
            Some(RSA) => Self::rsa(inner),
            Some(ECDSA) => Self::ecdsa(inner, algorithm.take(OID)),
            Some(ED25519) => {
                let seed = Reader(inner).take(OCTET_STRING).ok_or(DAMAGED)?;
                let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| DAMAGED)?;
                Ok(Self::new(PublicKey::Ed25519(pair.public_key().as_ref().to_vec()), Signer::Ed25519(pair)))
            }
            _ => Err(UNSUPPORTED.into()),
        }
    }

    fn new(public: PublicKey, signer: Signer) -> Self {
        Self { public, signer: Box::new(signer) }
    }

    /// Reads an `RSAPrivateKey` (RFC 8017).
    fn rsa(der: &[u8]) -> Result<Self, String> {
        let mut fields = Reader(der).enter(SEQUENCE).ok_or(DAMAGED)?;
        let numbers = [(); 9].map(|()| fields.unsigned());
        let [Some(_), Some(modulus), Some(exponent), Some(secret), Some(p), Some(q), ..] = numbers else {
            return Err(DAMAGED.into());
        };
        let public = PublicKey::Rsa { modulus: modulus.to_vec(), exponent: exponent.to_vec() };
        public.check_supported()?;
        if let Ok(pair) = RsaKeyPair::from_der(der) {
            return Ok(Self::new(public, Signer::Rsa(pair)));
        }
        let mut primes = vec![p, q];
        let mut others = fields.enter(SEQUENCE).unwrap_or(Reader(&[]));
        while let Some(mut other) = others.enter(SEQUENCE) {
            primes.push(other.unsigned().ok_or(DAMAGED)?);
        }
        // The modulus is the product of the primes, so its size bounds their number and the work on them.
        let is_plausible = [exponent, secret].iter().chain(&primes).all(|one| (1..=modulus.len()).contains(&one.len()))
            && primes.iter().map(|prime| prime.len().max(2) - 1).sum::<usize>() < modulus.len();
        if !is_plausible {
            return Err(DAMAGED.into());
        }
        let number = BoxedUint::from_be_slice_vartime;
        let primes = primes.into_iter().map(number).collect();
        let key = rsa::PrivateKey::from_components(number(modulus), number(exponent), number(secret), primes);
        Ok(Self::new(public, Signer::UnusualRsa(key.map_err(|why| format!("{DAMAGED}: {why}"))?)))
    }

    /// Reads an `ECPrivateKey` (RFC 5915); PKCS #8 names the curve outside of it.
    fn ecdsa(der: &[u8], curve: Option<&[u8]>) -> Result<Self, String> {
        let mut fields = Reader(der).enter(SEQUENCE).ok_or(DAMAGED)?;
        let secret = fields.take(INTEGER).and_then(|_| fields.take(OCTET_STRING)).ok_or(DAMAGED)?;
        let own_curve = fields.enter(explicit(0)).and_then(|mut parameters| parameters.take(OID));
        let curve = curve.or(own_curve).and_then(Curve::from_oid).ok_or(UNSUPPORTED)?;
        // Tools differ in whether they keep leading zeros.
        let secret = der::without_zeros(secret);
        let secret = [&vec![0; curve.bytes().checked_sub(secret.len()).ok_or(DAMAGED)?][..], secret].concat();
        macro_rules! point {
            ($key:expr) => {
                $key.verifying_key().to_sec1_point(false).as_bytes().to_vec()
            };
        }
        // The public part is optional, and may be compressed.
        let (point, in_der, fixed) = match curve {
            Curve::P256 => (
                point!(p256::ecdsa::SigningKey::from_slice(&secret).map_err(|_| DAMAGED)?),
                &sig::ECDSA_P256_SHA256_ASN1_SIGNING,
                &sig::ECDSA_P256_SHA256_FIXED_SIGNING,
            ),
            Curve::P384 => (
                point!(p384::ecdsa::SigningKey::from_slice(&secret).map_err(|_| DAMAGED)?),
                &sig::ECDSA_P384_SHA384_ASN1_SIGNING,
                &sig::ECDSA_P384_SHA384_FIXED_SIGNING,
            ),
            Curve::P521 => {
                let key = p521::ecdsa::SigningKey::from_slice(&secret).map_err(|_| DAMAGED)?;
                return Ok(Self::new(PublicKey::Ecdsa(curve, point!(key)), Signer::P521(key)));
            }
        };
        let pair = |algorithm| {
            EcdsaKeyPair::from_private_key_and_public_key(algorithm, &secret, &point, &SystemRandom::new())
                .map_err(|_| DAMAGED)
        };
        let signer = Signer::Ecdsa { der: pair(in_der)?, fixed: pair(fixed)? };
        Ok(Self::new(PublicKey::Ecdsa(curve, point), signer))
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey((hidden))")
    }
}
