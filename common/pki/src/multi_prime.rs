//! Signs with RSA keys of more than two primes, which etcd accepts and AWS-LC refuses (the case `rsa-three-primes`).

use crate::der::{INTEGER, Reader, SEQUENCE};
use crate::{Algorithm, Hash};
use rsa::BoxedUint;
use rsa::sha2::{Sha256, Sha384, Sha512};

/// Reads an `RSAPrivateKey` (RFC 8017); `None` if it is damaged, or has only two primes.
pub(crate) fn parse(pkcs1: &[u8]) -> Option<rsa::PrivateKey> {
    let mut fields = Reader::new(pkcs1).enter(SEQUENCE)?;
    let _version = fields.take(INTEGER)?;
    let (modulus, public_exponent, private_exponent) = (fields.unsigned()?, fields.unsigned()?, fields.unsigned()?);
    let mut primes = vec![fields.unsigned()?, fields.unsigned()?];

    // The three values for the Chinese remainder theorem follow from the numbers above.
    for _ in 0..3 {
        fields.take(INTEGER)?;
    }
    let mut others = fields.enter(SEQUENCE)?;
    while let Some(mut other) = others.enter(SEQUENCE) {
        primes.push(other.unsigned()?);
    }

    // These checks limit the computation that a damaged key can cause. A prime of n bytes lengthens the product by at
    // least n - 1 bytes. Each counts at least one byte, so that the number of primes is bounded too.
    let fits = |number: &&[u8]| (1..=modulus.len()).contains(&number.len());
    let product_bytes: usize = primes.iter().map(|prime| prime.len().max(2) - 1).sum();
    if product_bytes >= modulus.len() || ![public_exponent, private_exponent].iter().chain(&primes).all(fits) {
        return None;
    }

    let number = BoxedUint::from_be_slice_vartime;
    let primes = primes.into_iter().map(number).collect();
    rsa::PrivateKey::from_components(number(modulus), number(public_exponent), number(private_exponent), primes).ok()
}

/// Signs a message; `None` if the algorithm is not for RSA.
pub(crate) fn sign(key: &rsa::PrivateKey, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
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
