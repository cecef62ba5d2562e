//! Reads private keys in PKCS #1, PKCS #8 and SEC 1, and signs with them.
//!
//! We sign with the crate `ring` where possible. Go also accepts P-521 and some unusual RSA keys that `ring` does not
//! support, so we use RustCrypto's crates for them.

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
    /// An RSA key that `ring` rejects because of its size, exponent or number of primes.
    UnusualRsa(rsa::PrivateKey),
    /// A `ring` key pair produces only one signature encoding, so we keep one for DER and one for the fixed-length
    /// form.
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

        let has_fixed_form = matches!(algorithm, Algorithm::EcdsaFixed(_));
        match &*self.signer {
            Signer::Rsa(pair) => sign_rsa(pair, algorithm, message),
            Signer::UnusualRsa(key) => sign_unusual_rsa(key, algorithm, message),
            Signer::Ecdsa { der, fixed } => {
                let pair = if has_fixed_form { fixed } else { der };
                let signature = pair.sign(&SystemRandom::new(), message).ok()?;
                Some(signature.as_ref().to_vec())
            }
            Signer::P521(key) => {
                let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
                Some(if has_fixed_form {
                    signature.to_bytes().to_vec()
                } else {
                    signature.to_der().as_bytes().to_vec()
                })
            }
            Signer::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }

    /// Reads a key in any of the three formats.
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        let mut fields = Reader::new(der).enter(SEQUENCE).ok_or(DAMAGED)?;
        let _version = fields.take(INTEGER).ok_or("the file is no private key, or an encrypted one")?;

        // The element after the version tells the formats apart.
        if let Some(algorithm) = fields.enter(SEQUENCE) {
            let key = fields.take(OCTET_STRING).ok_or(DAMAGED)?;
            Self::from_pkcs8(algorithm, key)
        } else if fields.peek_tag() == Some(INTEGER) {
            Self::from_pkcs1(der)
        } else {
            Self::from_sec1(der, None)
        }
    }

    /// Wraps `der`, from which this key was parsed, in PKCS #8, unless it has that format.
    pub(crate) fn in_pkcs8(&self, der: &[u8]) -> Vec<u8> {
        let mut fields = Reader::new(der).enter(SEQUENCE).expect("the key was parsed from it");
        let _version = fields.take(INTEGER);

        let algorithm = match &self.public {
            _ if fields.peek_tag() == Some(SEQUENCE) => return der.to_vec(),
            PublicKey::Ecdsa(curve, _) => [der::encode(OID, ECDSA), der::encode(OID, curve.oid())],
            _ => [der::encode(OID, RSA), der::encode(der::NULL, &[])],
        };
        let fields =
            [der::encode(INTEGER, &[0]), der::encode(SEQUENCE, &algorithm.concat()), der::encode(OCTET_STRING, der)];
        der::encode(SEQUENCE, &fields.concat())
    }

    fn new(public: PublicKey, signer: Signer) -> Self {
        Self { public, signer: Box::new(signer) }
    }

    /// Reads the `key` that PKCS #8 wraps, in the format that its `algorithm` names.
    fn from_pkcs8(mut algorithm: Reader<'_>, key: &[u8]) -> Result<Self, String> {
        match algorithm.take(OID) {
            Some(RSA) => Self::from_pkcs1(key),
            Some(ECDSA) => Self::from_sec1(key, algorithm.take(OID)),
            Some(ED25519) => {
                let seed = Reader::new(key).take(OCTET_STRING).ok_or(DAMAGED)?;
                let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| DAMAGED)?;
                let public = PublicKey::Ed25519(pair.public_key().as_ref().to_vec());
                Ok(Self::new(public, Signer::Ed25519(pair)))
            }
            _ => Err(UNSUPPORTED.into()),
        }
    }

    /// Reads an `RSAPrivateKey` (RFC 8017).
    fn from_pkcs1(der: &[u8]) -> Result<Self, String> {
        let mut fields = Reader::new(der).enter(SEQUENCE).ok_or(DAMAGED)?;
        let mut numbers = RsaNumbers::read(&mut fields).ok_or(DAMAGED)?;
        let public = PublicKey::Rsa { modulus: numbers.modulus.to_vec(), exponent: numbers.public_exponent.to_vec() };
        public.check_supported()?;

        if let Ok(pair) = RsaKeyPair::from_der(der) {
            return Ok(Self::new(public, Signer::Rsa(pair)));
        }

        numbers.read_other_primes(fields).ok_or(DAMAGED)?;
        Ok(Self::new(public, Signer::UnusualRsa(numbers.into_key()?)))
    }

    /// Reads an `ECPrivateKey` (RFC 5915). If the key is wrapped in PKCS #8, `outer_curve` is the wrapper's curve OID.
    fn from_sec1(der: &[u8], outer_curve: Option<&[u8]>) -> Result<Self, String> {
        let mut fields = Reader::new(der).enter(SEQUENCE).ok_or(DAMAGED)?;
        let _version = fields.take(INTEGER).ok_or(DAMAGED)?;
        let secret = fields.take(OCTET_STRING).ok_or(DAMAGED)?;
        let inner_curve = fields.enter(explicit(0)).and_then(|mut parameters| parameters.take(OID));
        let curve = outer_curve.or(inner_curve).and_then(Curve::from_oid).ok_or(UNSUPPORTED)?;

        // Some tools strip or add leading zeros, so normalize the secret to the curve's length.
        let significant = der::without_leading_zeros(secret);
        let padding_bytes = curve.bytes().checked_sub(significant.len()).ok_or(DAMAGED)?;
        let mut secret = vec![0; padding_bytes];
        secret.extend_from_slice(significant);

        Self::from_ecdsa_secret(curve, &secret).ok_or_else(|| DAMAGED.into())
    }

    /// Computes the public point from the secret, since a file may omit the point or compress it.
    fn from_ecdsa_secret(curve: Curve, secret: &[u8]) -> Option<Self> {
        const COMPRESS: bool = false;

        let (point, signer) = match curve {
            Curve::P256 => {
                let key = p256::ecdsa::SigningKey::from_slice(secret).ok()?;
                let point = key.verifying_key().to_sec1_point(COMPRESS).as_bytes().to_vec();
                let der = ring_key(&sig::ECDSA_P256_SHA256_ASN1_SIGNING, secret, &point)?;
                let fixed = ring_key(&sig::ECDSA_P256_SHA256_FIXED_SIGNING, secret, &point)?;
                (point, Signer::Ecdsa { der, fixed })
            }
            Curve::P384 => {
                let key = p384::ecdsa::SigningKey::from_slice(secret).ok()?;
                let point = key.verifying_key().to_sec1_point(COMPRESS).as_bytes().to_vec();
                let der = ring_key(&sig::ECDSA_P384_SHA384_ASN1_SIGNING, secret, &point)?;
                let fixed = ring_key(&sig::ECDSA_P384_SHA384_FIXED_SIGNING, secret, &point)?;
                (point, Signer::Ecdsa { der, fixed })
            }
            Curve::P521 => {
                let key = p521::ecdsa::SigningKey::from_slice(secret).ok()?;
                let point = key.verifying_key().to_sec1_point(COMPRESS).as_bytes().to_vec();
                (point, Signer::P521(key))
            }
        };
        Some(Self::new(PublicKey::Ecdsa(curve, point), signer))
    }
}

fn ring_key(algorithm: &'static sig::EcdsaSigningAlgorithm, secret: &[u8], point: &[u8]) -> Option<EcdsaKeyPair> {
    EcdsaKeyPair::from_private_key_and_public_key(algorithm, secret, point, &SystemRandom::new()).ok()
}

fn sign_rsa(pair: &RsaKeyPair, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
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
    pair.sign(padding, &SystemRandom::new(), message, &mut signature).ok()?;
    Some(signature)
}

fn sign_unusual_rsa(key: &rsa::PrivateKey, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
    match algorithm {
        Algorithm::RsaPkcs1(Hash::Sha256) => key.pkcs1v15_sign::<Sha256>(message).ok(),
        Algorithm::RsaPkcs1(Hash::Sha384) => key.pkcs1v15_sign::<Sha384>(message).ok(),
        Algorithm::RsaPkcs1(Hash::Sha512) => key.pkcs1v15_sign::<Sha512>(message).ok(),
        Algorithm::RsaPss(Hash::Sha256) => key.pss_sign::<Sha256>(message).ok(),
        Algorithm::RsaPss(Hash::Sha384) => key.pss_sign::<Sha384>(message).ok(),
        Algorithm::RsaPss(Hash::Sha512) => key.pss_sign::<Sha512>(message).ok(),
        _ => None,
    }
}

/// The numbers that define an RSA key, big-endian and without leading zeros.
struct RsaNumbers<'a> {
    modulus: &'a [u8],
    public_exponent: &'a [u8],
    private_exponent: &'a [u8],
    primes: Vec<&'a [u8]>,
}

impl<'a> RsaNumbers<'a> {
    /// Reads the fields that every key has, with its first two primes.
    fn read(fields: &mut Reader<'a>) -> Option<Self> {
        let _version = fields.unsigned()?;
        let numbers = Self {
            modulus: fields.unsigned()?,
            public_exponent: fields.unsigned()?,
            private_exponent: fields.unsigned()?,
            primes: vec![fields.unsigned()?, fields.unsigned()?],
        };

        // Skip the three precomputed values for the Chinese remainder theorem. They can be derived from the numbers
        // above.
        for _ in 0..3 {
            fields.take(INTEGER);
        }
        Some(numbers)
    }

    /// Reads the optional last field, which lists the additional primes of a multi-prime key.
    fn read_other_primes(&mut self, mut fields: Reader<'a>) -> Option<()> {
        let mut others = fields.enter(SEQUENCE).unwrap_or_default();
        while let Some(mut other) = others.enter(SEQUENCE) {
            self.primes.push(other.unsigned()?);
        }
        Some(())
    }

    fn into_key(self) -> Result<rsa::PrivateKey, String> {
        if !self.have_plausible_sizes() {
            return Err(DAMAGED.into());
        }

        let number = BoxedUint::from_be_slice_vartime;
        rsa::PrivateKey::from_components(
            number(self.modulus),
            number(self.public_exponent),
            number(self.private_exponent),
            self.primes.into_iter().map(number).collect(),
        )
        .map_err(|reason| format!("{DAMAGED}: {reason}"))
    }

    /// Whether the sizes of all numbers are consistent with the modulus, which is the product of the primes. Checking
    /// this first limits the computation that a damaged key can cause.
    fn have_plausible_sizes(&self) -> bool {
        let modulus_bytes = self.modulus.len();
        let fits = |number: &[u8]| (1..=modulus_bytes).contains(&number.len());
        let all_fit =
            fits(self.public_exponent) && fits(self.private_exponent) && self.primes.iter().all(|prime| fits(prime));

        // A prime of n bytes lengthens the product by at least n - 1 bytes. We count at least one byte per prime, so
        // that the number of primes is bounded too.
        let product_bytes: usize = self.primes.iter().map(|prime| prime.len().max(2) - 1).sum();
        all_fit && product_bytes < modulus_bytes
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey((hidden))")
    }
}
