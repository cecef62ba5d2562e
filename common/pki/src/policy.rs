//! Certificate policies (RFC 5280, section 6.1).
//!
//! Mechi does not require any particular policy. A chain therefore fails this check only if one of its certificates
//! requires an explicit policy, and no policy is valid all the way down to the leaf.
//!
//! The check walks from the root to the leaf, and tracks the set of policies that the next certificate may claim. The
//! RFC builds a tree instead, in order to trace each policy of the leaf back to the root. We do not need that.

use crate::Certificate;
use crate::der::{INTEGER, OID, Reader, SEQUENCE, implicit, saturating_number};
use std::collections::BTreeSet;

/// The OID of `anyPolicy`, which stands for all policies.
const ANY: &[u8] = b"\x55\x1d\x20\x00";

/// What one certificate says about policies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    /// The OIDs of the policies that it claims.
    claimed: BTreeSet<Vec<u8>>,
    mappings: Vec<Mapping>,

    // For each restriction, the number of further certificates after which it takes effect.
    require_explicit: Option<usize>,
    inhibit_mapping: Option<usize>,
    inhibit_any: Option<usize>,
}

/// Maps a policy of the issuer to the OID that the certificates below use for it.
#[derive(Clone, Debug)]
struct Mapping {
    issuer_policy: Vec<u8>,
    subject_policy: Vec<u8>,
}

/// Whether a chain, ordered from the leaf to the root, meets its policy requirements.
pub(crate) fn are_met(chain: &[&Certificate]) -> bool {
    // The policy extensions of the trusted certificate are ignored.
    let [leaf, intermediates @ .., _trusted] = chain else { return true };

    let mut walk = Walk::new(chain.len());
    for intermediate in intermediates.iter().rev() {
        if !walk.advance(intermediate) {
            return false;
        }
    }

    // Compare with 1 instead of 0, because the leaf itself also counts towards `until_explicit_required`.
    let policies = &leaf.extensions.policies;
    let needs_policy = walk.until_explicit_required <= 1 || policies.require_explicit == Some(0);
    let is_self_issued_ca = false;
    !needs_policy || !walk.valid_policies(policies, is_self_issued_ca).is_empty()
}

/// The state between two certificates, on the way down from the root.
struct Walk<'a> {
    /// The policies that the next certificate may claim.
    expected: BTreeSet<&'a [u8]>,

    // Countdowns: the number of further certificates after which each restriction takes effect.
    until_explicit_required: usize,
    until_mapping_inhibited: usize,
    until_any_inhibited: usize,
}

impl<'a> Walk<'a> {
    /// Starts with countdowns that are too long to end within the chain.
    fn new(chain_length: usize) -> Self {
        Self {
            expected: BTreeSet::from([ANY]),
            until_explicit_required: chain_length,
            until_mapping_inhibited: chain_length,
            until_any_inhibited: chain_length,
        }
    }

    /// Advances the walk over an intermediate CA. Returns false if its mappings are invalid.
    fn advance(&mut self, intermediate: &'a Certificate) -> bool {
        let policies = &intermediate.extensions.policies;
        // A CA issues a certificate to itself when it changes its key. Such a certificate does not advance the
        // countdowns.
        let is_self_issued = intermediate.subject_der == intermediate.issuer_der;

        let valid = self.valid_policies(policies, is_self_issued);
        let Some(expected) = self.apply_mappings(&valid, &policies.mappings) else { return false };
        self.expected = expected;

        let count_down = |left: usize, limit: Option<usize>| {
            let left = if is_self_issued { left } else { left.saturating_sub(1) };
            limit.map_or(left, |limit| left.min(limit))
        };
        self.until_explicit_required = count_down(self.until_explicit_required, policies.require_explicit);
        self.until_mapping_inhibited = count_down(self.until_mapping_inhibited, policies.inhibit_mapping);
        self.until_any_inhibited = count_down(self.until_any_inhibited, policies.inhibit_any);
        true
    }

    /// Returns the subset of a certificate's claimed policies that the chain above it allows.
    fn valid_policies(&self, policies: &'a Policies, is_self_issued: bool) -> BTreeSet<&'a [u8]> {
        let expects_any = self.expected.contains(ANY);
        let named = policies.claimed.iter().map(Vec::as_slice).filter(|policy| *policy != ANY);
        let mut valid: BTreeSet<&[u8]> = named.filter(|policy| expects_any || self.expected.contains(policy)).collect();

        let may_claim_any = self.until_any_inhibited > 0 || is_self_issued;
        if may_claim_any && policies.claimed.contains(ANY) {
            valid.extend(&self.expected);
        }
        valid
    }

    /// Renames the valid policies for the next certificate. Returns `None` if a mapping names `anyPolicy`.
    fn apply_mappings(&self, valid: &BTreeSet<&'a [u8]>, mappings: &'a [Mapping]) -> Option<BTreeSet<&'a [u8]>> {
        // A mapped policy loses its old OID even if mappings are inhibited.
        let mut expected = valid.clone();
        for mapping in mappings {
            expected.remove(mapping.issuer_policy.as_slice());
        }
        if self.until_mapping_inhibited == 0 || valid.is_empty() {
            return Some(expected);
        }

        for Mapping { issuer_policy, subject_policy } in mappings {
            if issuer_policy == ANY || subject_policy == ANY {
                return None;
            }
            if valid.contains(issuer_policy.as_slice()) || valid.contains(ANY) {
                expected.insert(subject_policy);
            }
        }
        Some(expected)
    }
}

/// Each of these methods reads one extension, and returns `None` if that is invalid.
impl Policies {
    pub(crate) fn read_policies(&mut self, mut extension: Reader<'_>) -> Option<()> {
        let mut list = extension.enter(SEQUENCE)?;
        while !list.is_empty() {
            let policy = list.enter(SEQUENCE)?.take(OID)?;
            let is_new = self.claimed.insert(policy.to_vec());
            if !is_new {
                return None;
            }
        }
        Some(())
    }

    pub(crate) fn read_mappings(&mut self, mut extension: Reader<'_>) -> Option<()> {
        let mut list = extension.enter(SEQUENCE)?;
        while !list.is_empty() {
            let mut pair = list.enter(SEQUENCE)?;
            let issuer_policy = pair.take(OID)?.to_vec();
            let subject_policy = pair.take(OID)?.to_vec();
            self.mappings.push(Mapping { issuer_policy, subject_policy });
        }
        Some(())
    }

    pub(crate) fn read_constraints(&mut self, mut extension: Reader<'_>) -> Option<()> {
        let mut fields = extension.enter(SEQUENCE)?;
        self.require_explicit = fields.take(implicit(0)).map(saturating_number);
        self.inhibit_mapping = fields.take(implicit(1)).map(saturating_number);
        Some(())
    }

    pub(crate) fn read_inhibit_any(&mut self, mut extension: Reader<'_>) -> Option<()> {
        self.inhibit_any = Some(saturating_number(extension.take(INTEGER)?));
        Some(())
    }
}
