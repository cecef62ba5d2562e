//! Finds a chain from a certificate to a trusted one, and says why there is none.
//!
//! The rules are those of Go's `crypto/x509`. A trusted certificate may be a root, an intermediate or the leaf itself, and
//! its dates and constraints count like those of any other.

use crate::limits::SIGNERS_MAX;
use crate::{Certificate, Usage, policy};
use std::fmt;
use x509_parser::time::ASN1Time;

/// The trusted certificates.
#[derive(Clone, Debug, Default)]
pub struct Roots(pub Vec<Certificate>);

impl Roots {
    /// The certificates of a PEM text; `None` if it has none. As in Go, invalid ones are skipped.
    pub fn of_pem(pem: &[u8]) -> Option<Self> {
        let blocks = crate::file::blocks(pem).into_iter().filter(|block| block.label == crate::file::CERTIFICATE);
        let roots: Vec<_> = blocks.filter_map(|block| Certificate::parse(&block.der).ok()).collect();
        (!roots.is_empty()).then_some(Self(roots))
    }
}

/// Why a certificate is not accepted. Each variant has a whole sentence.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No trusted certificate has the issuer's name.
    #[error("{0}")]
    UnknownIssuer(String),
    /// One has the name, and another key.
    #[error("{0}")]
    BadSignature(String),
    /// Any other rule.
    #[error("{0}")]
    Invalid(String),
}

/// rustls shows an error of a verifier in this form.
impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Roots {
    /// Verifies a leaf. `others` are the certificates that came with it, in any order; `now` is Unix time in seconds.
    pub fn verify(&self, leaf: &Certificate, others: &[Certificate], usage: Usage, now: i64) -> Result<(), Refusal> {
        leaf.check_alone(now)?;
        if self.0.iter().any(|root| root.der == leaf.der) {
            return check_whole(&[leaf], usage);
        }
        Search { roots: &self.0, others, usage, now, tries_left: SIGNERS_MAX }.extend(&[leaf])
    }
}

/// A depth-first search. A signer may have several certificates, of which only some are valid.
struct Search<'a> {
    roots: &'a [Certificate],
    others: &'a [Certificate],
    usage: Usage,
    now: i64,
    tries_left: usize,
}

impl<'a> Search<'a> {
    /// Completes a chain that begins with the leaf.
    fn extend(&mut self, chain: &[&'a Certificate]) -> Result<(), Refusal> {
        let child = chain[chain.len() - 1];
        let mut refusal =
            Refusal::UnknownIssuer(format!("{child} is signed by {:?}, which is not a trusted CA", child.issuer));
        let candidates = self.roots.iter().map(|root| (root, true)).chain(self.others.iter().map(|one| (one, false)));
        for (signer, is_root) in candidates.filter(|(signer, _)| signer.subject_der == child.issuer_der) {
            if chain.iter().any(|one| one.is_same_entity(signer)) {
                continue;
            }
            let too_many = || Refusal::Invalid(format!("the chain has more than {SIGNERS_MAX} possible signers"));
            self.tries_left = self.tries_left.checked_sub(1).ok_or_else(too_many)?;
            let longer = [chain, &[signer]].concat();
            let outcome = check_link(chain, signer, is_root, self.now)
                .and_then(|()| if is_root { check_whole(&longer, self.usage) } else { self.extend(&longer) });
            // The reason of the candidate that came furthest helps most.
            match (outcome, &refusal) {
                (Ok(()), _) => return Ok(()),
                (Err(_), Refusal::Invalid(_)) | (Err(Refusal::UnknownIssuer(_)), Refusal::BadSignature(_)) => {}
                (Err(other), _) => refusal = other,
            }
        }
        Err(refusal)
    }
}

/// Checks that `signer` has signed the last certificate of `chain`, and was allowed to.
fn check_link(chain: &[&Certificate], signer: &Certificate, is_root: bool, now: i64) -> Result<(), Refusal> {
    let child = chain[chain.len() - 1];
    let algorithm = child.algorithm.ok_or_else(|| {
        Refusal::Invalid(format!(
            "{child} is signed with a weak or unknown algorithm, such as SHA-1, or RSA-PSS with a salt that is not as \
             long as the hash"
        ))
    })?;
    signer.check_key()?;
    if !signer.key.verifies(algorithm, &child.signed, &child.signature) {
        let reason = format!("{child} is signed by another CA than the known one with the name {:?}", child.issuer);
        return Err(Refusal::BadSignature(reason));
    }
    signer.check_signer(now)?;
    require(is_root || signer.is_version_3, || {
        format!("{signer} is of version 1, and so cannot be an intermediate CA")
    })?;
    let (intermediates, allowed) = (chain.len() - 1, signer.extensions.path_length.unwrap_or(u32::MAX));
    require(intermediates <= allowed as usize, || {
        format!("{signer} allows {allowed} intermediate CAs below it (pathlen), and the chain has {intermediates}")
    })
}

/// Checks what the CAs of a complete chain impose on all certificates below them.
fn check_whole(chain: &[&Certificate], usage: Usage) -> Result<(), Refusal> {
    for (at, certificate) in chain.iter().enumerate() {
        require(!certificate.extensions.excluded_usages.contains(&usage), || {
            format!("the extended key usage of {certificate} does not allow {usage}")
        })?;
        for below in &chain[..at] {
            certificate.extensions.constraints.check(&below.extensions.names).map_err(|name| {
                Refusal::Invalid(format!("the name constraints of {certificate} do not allow {name} in {below}"))
            })?;
        }
    }
    require(policy::are_met(chain), || format!("{} lacks a certificate policy that its chain requires", chain[0]))
}

impl Certificate {
    /// Checks that it may sign certificates at the Unix time `now`, if it is trusted.
    pub fn check_signer(&self, now: i64) -> Result<(), Refusal> {
        require(self.extensions.is_ca || !self.is_version_3, || format!("{self} is no CA: it lacks CA:TRUE"))?;
        require(!self.extensions.lacks_cert_sign, || format!("the key usage of {self} lacks keyCertSign"))?;
        self.check_alone(now)
    }

    fn check_alone(&self, now: i64) -> Result<(), Refusal> {
        if let Some(oid) = &self.extensions.unknown_critical {
            return Err(Refusal::Invalid(format!("{self} has the critical extension {oid}, which is not understood")));
        }
        require(now >= self.not_before, || format!("{self} is not valid before {}", shown(self.not_before)))?;
        require(now <= self.not_after, || format!("{self} has expired on {}", shown(self.not_after)))?;
        self.check_key()
    }

    fn check_key(&self) -> Result<(), Refusal> {
        self.key.check_supported().map_err(|why| Refusal::Invalid(format!("{self}: {why}")))
    }

    /// Whether both are for the same holder, as the certificates of a cross-signed CA are. A chain has each holder once.
    fn is_same_entity(&self, other: &Self) -> bool {
        self.subject_der == other.subject_der
            && self.key_der == other.key_der
            && self.extensions.names == other.extensions.names
    }
}

fn require(holds: bool, reason: impl FnOnce() -> String) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(Refusal::Invalid(reason())) }
}

fn shown(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds).map_or_else(|_| format!("{seconds} s"), |time| time.to_string())
}
