//! Files of certificates and keys, and chains from the network.

use mechi_pki::{Algorithm, Certificate, Hash, Roots, Usage, file};

/// Arbitrary bytes as a file of certificates, or as certificates in DER one after the other. The last one is trusted.
///
/// - Panics: a reader or a rule does, or a chain is accepted without a trusted certificate or after its end.
pub fn certificate(input: &[u8]) {
    let chain = file::certificates(input).ok().filter(|chain| chain.len() > 1).unwrap_or_else(|| concatenated(input));
    let (Some((leaf, others)), Some(root)) = (chain.split_first(), chain.last()) else { return };
    for host in leaf.hosts().iter().map(String::as_str).chain(["", ".", "*", "[", "a.b"]) {
        let is_for = leaf.is_for(host);
        assert!(!(is_for && host.is_empty()), "it is for the empty name");
    }
    assert!(leaf.addresses().all(|address| leaf.is_for(&address.to_string())), "it is not for its own address");
    let roots = Roots(vec![root.clone()]);
    for usage in [Usage::Client, Usage::Server] {
        let verdict = roots.verify(leaf, others, usage, leaf.not_before);
        assert!(verdict.is_err() || leaf.not_before <= leaf.not_after, "it is accepted without being valid");
        assert!(roots.verify(leaf, others, usage, leaf.not_after + 1).is_err(), "it is accepted after its end");
        assert!(Roots::default().verify(leaf, others, usage, leaf.not_before).is_err(), "it is accepted without a CA");
    }
}

/// Changes to DER reach the parser more often than changes to base64, and those to a root keep the signatures valid.
fn concatenated(mut input: &[u8]) -> Vec<Certificate> {
    let mut chain = Vec::new();
    while let [0x30, 0x82, high, low, ..] = input
        && let Some((der, rest)) = input.split_at_checked(4 + usize::from(u16::from_be_bytes([*high, *low])))
    {
        chain.extend(Certificate::parse(der));
        input = rest;
    }
    chain
}

/// Arbitrary bytes as the file of a private or a public key.
///
/// - Panics: a reader does, or a key's signature is not one of its public part.
pub fn key(input: &[u8]) {
    let [ecdsa_256, ecdsa_384, ecdsa_512] = [Hash::Sha256, Hash::Sha384, Hash::Sha512].map(Algorithm::Ecdsa);
    let algorithms = [Algorithm::RsaPss(Hash::Sha256), Algorithm::Ed25519, ecdsa_256, ecdsa_384, ecdsa_512];
    if let Ok(key) = file::public_key(input) {
        assert!(
            !algorithms.iter().any(|algorithm| key.verifies(*algorithm, b"message", input)),
            "a key is a signature"
        );
    }
    let Ok(key) = file::private_key(input) else { return };
    for algorithm in algorithms {
        if let Some(signature) = key.sign(algorithm, b"message") {
            assert!(key.public().verifies(algorithm, b"message", &signature), "its signature is refused");
            assert!(!key.public().verifies(algorithm, b"another", &signature), "its signature fits another message");
        }
    }
}
