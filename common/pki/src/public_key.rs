//! Reads public keys, and verifies signatures with them.

use crate::der::{NULL, OID, Reader, SEQUENCE};
use crate::limits::RSA_BITS;
use aws_lc_rs::signature::{self as sig, EcdsaVerificationAlgorithm, UnparsedPublicKey};

// The OIDs of the kinds of keys, in DER.
pub(crate) const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const ECDSA: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";

/// The kinds of keys, for error messages.
pub(crate) const SUPPORTED: &str = "RSA, ECDSA with P-256, P-384 or P-521, and Ed25519";

/// A public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublicKey {
    /// RSA.
    Rsa {
        /// The modulus, big-endian and without leading zeros.
        modulus: Vec<u8>,
        /// The exponent, in the same form.
        exponent: Vec<u8>,
    },
    /// ECDSA, with the uncompressed point.
    Ecdsa(Curve, Vec<u8>),
    /// Ed25519.
    Ed25519(Vec<u8>),
    /// An unsupported type of key. Every verification with it fails.
    Unsupported,
}

/// A curve of ECDSA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Curve {
    /// NIST P-256.
    P256,
    /// NIST P-384.
    P384,
    /// NIST P-521.
    P521,
}

/// The hash of a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    /// SHA-256.
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// RSA with the padding of PKCS #1 v1.5.
    RsaPkcs1(Hash),
    /// RSA-PSS with a salt as long as the hash.
    RsaPss(Hash),
    /// ECDSA with the signature in DER, as in certificates and TLS.
    Ecdsa(Hash),
    /// ECDSA with the curve's own hash and a fixed-length signature, as in JSON Web Tokens.
    EcdsaFixed(Curve),
    /// Ed25519.
    Ed25519,
}

impl Curve {
    fn from_oid(oid: &[u8]) -> Option<Self> {
        [Self::P256, Self::P384, Self::P521].into_iter().find(|curve| curve.oid() == oid)
    }

    fn oid(self) -> &'static [u8] {
        match self {
            Self::P256 => b"\x2a\x86\x48\xce\x3d\x03\x01\x07",
            Self::P384 => b"\x2b\x81\x04\x00\x22",
            Self::P521 => b"\x2b\x81\x04\x00\x23",
        }
    }

    /// Bytes of a coordinate.
    fn bytes(self) -> usize {
        match self {
            Self::P256 => 32,
            Self::P384 => 48,
            Self::P521 => 66,
        }
    }

    /// The hash that TLS 1.3 and JSON Web Tokens use with this curve.
    pub(crate) fn hash(self) -> Hash {
        match self {
            Self::P256 => Hash::Sha256,
            Self::P384 => Hash::Sha384,
            Self::P521 => Hash::Sha512,
        }
    }

    /// Whether a point is in uncompressed form: the byte 4, followed by both coordinates.
    fn is_uncompressed(self, point: &[u8]) -> bool {
        point.len() == 1 + 2 * self.bytes() && point[0] == 4
    }
}

impl PublicKey {
    /// Whether `signature` is a valid signature of `message` by this key.
    pub fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        match (self, algorithm) {
            (Self::Rsa { modulus, exponent }, _) => {
                let key = sig::RsaPublicKeyComponents { n: modulus, e: exponent };
                rsa_parameters(algorithm).is_some_and(|parameters| key.verify(parameters, message, signature).is_ok())
            }
            (Self::Ecdsa(curve, point), _) => ecdsa_parameters(*curve, algorithm)
                .is_some_and(|parameters| UnparsedPublicKey::new(parameters, point).verify(message, signature).is_ok()),
            (Self::Ed25519(key), Algorithm::Ed25519) => {
                UnparsedPublicKey::new(&sig::ED25519, key).verify(message, signature).is_ok()
            }
            _ => false,
        }
    }

    /// Whether it is the kind of key that `algorithm` needs.
    pub fn fits(&self, algorithm: Algorithm) -> bool {
        match (self, algorithm) {
            (Self::Ecdsa(curve, _), Algorithm::EcdsaFixed(wanted)) => *curve == wanted,
            (Self::Rsa { .. }, Algorithm::RsaPkcs1(_) | Algorithm::RsaPss(_))
            | (Self::Ecdsa(..), Algorithm::Ecdsa(_))
            | (Self::Ed25519(_), Algorithm::Ed25519) => true,
            _ => false,
        }
    }

    /// Refuses a key of an unknown kind, and an RSA key that is too short or too long.
    pub(crate) fn check_supported(&self) -> Result<(), String> {
        match self {
            Self::Unsupported => Err(format!("the key is none of {SUPPORTED}")),
            Self::Rsa { modulus, .. } => check_rsa_size(modulus),
            Self::Ecdsa(..) | Self::Ed25519(_) => Ok(()),
        }
    }

    /// Reads a `SubjectPublicKeyInfo`. Returns `None` if it is damaged, and `Unsupported` if it is of another kind.
    pub(crate) fn from_spki(der: &[u8]) -> Option<Self> {
        let mut info = Reader::new(der).enter(SEQUENCE)?;
        let mut algorithm = info.enter(SEQUENCE)?;
        let key = info.bits()?;

        let kind = algorithm.take(OID)?;
        let mut parameters = algorithm;
        match kind {
            RSA if parameters.rest() == [NULL, 0] => Self::from_pkcs1(key),
            ED25519 if parameters.is_empty() && key.len() == 32 => Some(Self::Ed25519(key.to_vec())),
            RSA | ED25519 => None,
            ECDSA => match Curve::from_oid(parameters.take(OID)?) {
                Some(curve) if curve.is_uncompressed(key) => Some(Self::Ecdsa(curve, key.to_vec())),
                Some(_) => None,
                None => Some(Self::Unsupported),
            },
            _ => Some(Self::Unsupported),
        }
    }

    /// Reads an `RSAPublicKey`.
    pub(crate) fn from_pkcs1(der: &[u8]) -> Option<Self> {
        let mut key = Reader::new(der).enter(SEQUENCE)?;
        Some(Self::Rsa { modulus: key.unsigned()?.to_vec(), exponent: key.unsigned()?.to_vec() })
    }
}

fn check_rsa_size(modulus: &[u8]) -> Result<(), String> {
    let leading_zeros = modulus.first().map_or(0, |first| first.leading_zeros() as usize);
    let bits = modulus.len() * 8 - leading_zeros;

    if !RSA_BITS.contains(&bits) {
        return Err(format!("the RSA key has {bits} bits, and needs {} to {}", RSA_BITS.start(), RSA_BITS.end()));
    }
    Ok(())
}

fn rsa_parameters(algorithm: Algorithm) -> Option<&'static sig::RsaParameters> {
    match algorithm {
        Algorithm::RsaPkcs1(Hash::Sha256) => Some(&sig::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RsaPkcs1(Hash::Sha384) => Some(&sig::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RsaPkcs1(Hash::Sha512) => Some(&sig::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::RsaPss(Hash::Sha256) => Some(&sig::RSA_PSS_2048_8192_SHA256),
        Algorithm::RsaPss(Hash::Sha384) => Some(&sig::RSA_PSS_2048_8192_SHA384),
        Algorithm::RsaPss(Hash::Sha512) => Some(&sig::RSA_PSS_2048_8192_SHA512),
        _ => None,
    }
}

fn ecdsa_parameters(curve: Curve, algorithm: Algorithm) -> Option<&'static EcdsaVerificationAlgorithm> {
    Some(match (curve, algorithm) {
        (Curve::P256, Algorithm::Ecdsa(Hash::Sha256)) => &sig::ECDSA_P256_SHA256_ASN1,
        (Curve::P256, Algorithm::Ecdsa(Hash::Sha384)) => &sig::ECDSA_P256_SHA384_ASN1,
        (Curve::P256, Algorithm::Ecdsa(Hash::Sha512)) => &sig::ECDSA_P256_SHA512_ASN1,
        (Curve::P384, Algorithm::Ecdsa(Hash::Sha256)) => &sig::ECDSA_P384_SHA256_ASN1,
        (Curve::P384, Algorithm::Ecdsa(Hash::Sha384)) => &sig::ECDSA_P384_SHA384_ASN1,
        (Curve::P384, Algorithm::Ecdsa(Hash::Sha512)) => &sig::ECDSA_P384_SHA512_ASN1,
        (Curve::P521, Algorithm::Ecdsa(Hash::Sha256)) => &sig::ECDSA_P521_SHA256_ASN1,
        (Curve::P521, Algorithm::Ecdsa(Hash::Sha384)) => &sig::ECDSA_P521_SHA384_ASN1,
        (Curve::P521, Algorithm::Ecdsa(Hash::Sha512)) => &sig::ECDSA_P521_SHA512_ASN1,
        (Curve::P256, Algorithm::EcdsaFixed(Curve::P256)) => &sig::ECDSA_P256_SHA256_FIXED,
        (Curve::P384, Algorithm::EcdsaFixed(Curve::P384)) => &sig::ECDSA_P384_SHA384_FIXED,
        (Curve::P521, Algorithm::EcdsaFixed(Curve::P521)) => &sig::ECDSA_P521_SHA512_FIXED,
        _ => return None,
    })
}
