//! Verifies a certificate by building a chain to a trusted certificate, or explains why no valid chain exists.
//!
//! We follow the rules of Go's `crypto/x509`. A trusted certificate may be a root, an intermediate or the leaf itself.
//! Its validity period and constraints are enforced like any other certificate's.
//!
//! A CA can have several certificates, of which only some lead to a valid chain, so we use a depth-first search. A
//! chain is a list that starts with the leaf. Each signer is checked when it is appended. Constraints that a CA places
//! on all certificates below it are checked once the chain is complete.

use crate::limits::SIGNERS_MAX;
use crate::{Certificate, Usage, file, policy};
use std::fmt;
use x509_parser::time::ASN1Time;

/// The trusted certificates.
#[derive(Clone, Debug, Default)]
pub struct Roots(pub Vec<Certificate>);

impl Roots {
    /// The certificates of a PEM text; `None` if it has none. As in Go, invalid ones are skipped.
    pub fn of_pem(pem: &[u8]) -> Option<Self> {
        let blocks = file::blocks(pem).into_iter().filter(|block| block.label == file::CERTIFICATE);
        let roots: Vec<Certificate> = blocks.filter_map(|block| Certificate::parse(&block.der).ok()).collect();
        if roots.is_empty() { None } else { Some(Self(roots)) }
    }

    /// Verifies a leaf. `others` are the certificates that came with it, in any order. `now` is Unix time in seconds.
    pub fn verify(&self, leaf: &Certificate, others: &[Certificate], usage: Usage, now: i64) -> Result<(), Refusal> {
        leaf.check_alone(now)?;

        let is_pinned = self.0.iter().any(|root| root.der == leaf.der);
        if is_pinned {
            return check_complete_chain(&[leaf], usage);
        }
        Search { roots: &self.0, others, usage, now, tries_left: SIGNERS_MAX }.extend_to_root(&[leaf])
    }
}

/// Why a certificate is not accepted. Each variant contains a complete error message.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No trusted certificate has the issuer's name.
    #[error("{0}")]
    UnknownIssuer(String),
    /// A trusted certificate has the issuer's name, but another key.
    #[error("{0}")]
    BadSignature(String),
    /// Any other rule is broken.
    #[error("{0}")]
    Invalid(String),
}

/// rustls prints a verifier's error with `Debug`, so make it as readable as `Display`.
impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Refusal {
    /// Picks the more helpful of two refusals: the one whose signer got further through the checks.
    fn more_helpful(self, later: Self) -> Self {
        match (&self, &later) {
            (Self::Invalid(_), _) | (Self::BadSignature(_), Self::UnknownIssuer(_)) => self,
            _ => later,
        }
    }
}

struct Search<'a> {
    roots: &'a [Certificate],
    others: &'a [Certificate],
    usage: Usage,
    now: i64,
    tries_left: usize,
}

/// A certificate that may have signed another.
#[derive(Clone, Copy)]
struct Signer<'a> {
    certificate: &'a Certificate,
    is_trusted: bool,
}

impl<'a> Search<'a> {
    /// Finds signers that lead from the end of `chain` to a trusted certificate.
    fn extend_to_root(&mut self, chain: &[&'a Certificate]) -> Result<(), Refusal> {
        let child = chain[chain.len() - 1];
        let mut refusal =
            Refusal::UnknownIssuer(format!("{child} is signed by {:?}, which is not a trusted CA", child.issuer));

        for signer in self.possible_signers(chain) {
            if self.tries_left == 0 {
                return Err(Refusal::Invalid(format!("the chain has more than {SIGNERS_MAX} possible signers")));
            }
            self.tries_left -= 1;

            match self.try_signer(chain, signer) {
                Ok(()) => return Ok(()),
                Err(later) => refusal = refusal.more_helpful(later),
            }
        }
        Err(refusal)
    }

    /// The candidates for the next link: all certificates whose subject is the issuer of the chain's last certificate,
    /// trusted certificates first. A CA that is already in the chain is skipped, to avoid cycles.
    fn possible_signers(&self, chain: &[&'a Certificate]) -> Vec<Signer<'a>> {
        let issuer = &chain[chain.len() - 1].issuer_der;
        let trusted = self.roots.iter().map(|certificate| Signer { certificate, is_trusted: true });
        let untrusted = self.others.iter().map(|certificate| Signer { certificate, is_trusted: false });

        trusted
            .chain(untrusted)
            .filter(|signer| signer.certificate.subject_der == *issuer)
            .filter(|signer| !chain.iter().any(|link| link.has_same_holder(signer.certificate)))
            .collect()
    }

    fn try_signer(&mut self, chain: &[&'a Certificate], signer: Signer<'a>) -> Result<(), Refusal> {
        check_signature(chain[chain.len() - 1], signer.certificate)?;
        check_may_sign(signer, chain.len() - 1, self.now)?;

        let longer = [chain, &[signer.certificate]].concat();
        if signer.is_trusted { check_complete_chain(&longer, self.usage) } else { self.extend_to_root(&longer) }
    }
}

fn check_signature(child: &Certificate, signer: &Certificate) -> Result<(), Refusal> {
    let Some(algorithm) = child.algorithm else {
        return invalid(format!(
            "{child} is signed with a weak or unknown algorithm, such as SHA-1, or RSA-PSS with a salt that is not as \
             long as the hash"
        ));
    };
    signer.check_key()?;

    if !signer.key.verifies(algorithm, &child.signed, &child.signature) {
        let reason = format!("{child} is signed by another CA than the known one with the name {:?}", child.issuer);
        return Err(Refusal::BadSignature(reason));
    }
    Ok(())
}

/// Checks that a signer may act as a CA, given the number of intermediate CAs between it and the leaf.
fn check_may_sign(signer: Signer<'_>, intermediates: usize, now: i64) -> Result<(), Refusal> {
    let Signer { certificate, is_trusted } = signer;
    certificate.check_signer(now)?;

    if !is_trusted && !certificate.is_version_3 {
        return invalid(format!("{certificate} is of version 1, and so cannot be an intermediate CA"));
    }
    if let Some(allowed) = certificate.extensions.path_length
        && intermediates > allowed as usize
    {
        return invalid(format!(
            "{certificate} allows {allowed} intermediate CAs below it (pathlen), and the chain has {intermediates}"
        ));
    }
    Ok(())
}

/// Checks the rules that span a whole chain: extended key usages, name constraints and policies.
fn check_complete_chain(chain: &[&Certificate], usage: Usage) -> Result<(), Refusal> {
    for (position, certificate) in chain.iter().enumerate() {
        if certificate.extensions.excluded_usages.contains(&usage) {
            return invalid(format!("the extended key usage of {certificate} does not allow {usage}"));
        }
        for below in &chain[..position] {
            if let Err(name) = certificate.extensions.constraints.check(&below.extensions.names) {
                return invalid(format!("the name constraints of {certificate} do not allow {name} in {below}"));
            }
        }
    }

    if !policy::are_met(chain) {
        return invalid(format!("{} lacks a certificate policy that its chain requires", chain[0]));
    }
    Ok(())
}

impl Certificate {
    /// Checks that this certificate may sign other certificates at the Unix time `now`. Does not check that it is
    /// trusted.
    pub fn check_signer(&self, now: i64) -> Result<(), Refusal> {
        if self.is_version_3 && !self.extensions.is_ca {
            return invalid(format!("{self} is no CA: it lacks CA:TRUE"));
        }
        if self.extensions.lacks_cert_sign {
            return invalid(format!("the key usage of {self} lacks keyCertSign"));
        }
        self.check_alone(now)
    }

    /// Checks the rules that do not depend on the rest of the chain.
    fn check_alone(&self, now: i64) -> Result<(), Refusal> {
        if let Some(oid) = &self.extensions.unknown_critical {
            return invalid(format!("{self} has the critical extension {oid}, which is not understood"));
        }
        if now < self.not_before {
            return invalid(format!("{self} is not valid before {}", format_time(self.not_before)));
        }
        if now > self.not_after {
            return invalid(format!("{self} has expired on {}", format_time(self.not_after)));
        }
        self.check_key()
    }

    fn check_key(&self) -> Result<(), Refusal> {
        self.key.check_supported().map_err(|reason| Refusal::Invalid(format!("{self}: {reason}")))
    }

    /// Whether two certificates identify the same entity, as the certificates of a cross-signed CA do.
    fn has_same_holder(&self, other: &Self) -> bool {
        self.subject_der == other.subject_der
            && self.key_der == other.key_der
            && self.extensions.names == other.extensions.names
    }
}

fn invalid(reason: String) -> Result<(), Refusal> {
    Err(Refusal::Invalid(reason))
}

fn format_time(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds).map_or_else(|_| format!("{seconds} s"), |time| time.to_string())
}
