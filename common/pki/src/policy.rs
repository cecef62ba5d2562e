//! Certificate policies (RFC 5280, section 6.1). Any policy will do, so they refuse a chain only if a CA requires one.

use crate::Certificate;
use crate::der::{INTEGER, OID, Reader, SEQUENCE, implicit};
use std::collections::BTreeSet;

const ANY: &[u8] = b"\x55\x1d\x20\x00";

/// What a certificate says about policies. Each number counts the certificates until its restriction begins.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    own: BTreeSet<Vec<u8>>,
    /// A policy of the issuer, and what it is called below.
    mappings: Vec<(Vec<u8>, Vec<u8>)>,
    require_explicit: Option<usize>,
    inhibit_mapping: Option<usize>,
    inhibit_any: Option<usize>,
}

/// Whether a chain, from the leaf to the root, has a policy if it needs one.
pub(crate) fn are_met(chain: &[&Certificate]) -> bool {
    let (mut require_explicit, mut inhibit_mapping, mut inhibit_any) = (chain.len(), chain.len(), chain.len());
    // The policies that the next certificate may have. The RFC's tree is only needed to tell which of the root's they are.
    let mut expected = BTreeSet::from([ANY]);
    for (at, certificate) in chain.iter().enumerate().rev().skip(1) {
        let policies = &certificate.extensions.policies;
        let is_renewal = at > 0 && certificate.subject_der == certificate.issuer_der;
        let own = policies.own.iter().map(Vec::as_slice).filter(|policy| *policy != ANY);
        let mut valid: BTreeSet<_> = own.filter(|policy| expected.contains(policy) || expected.contains(ANY)).collect();
        if policies.own.contains(ANY) && (inhibit_any > 0 || is_renewal) {
            valid.extend(&expected);
        }
        if at == 0 {
            return !valid.is_empty() || (require_explicit > 1 && policies.require_explicit != Some(0));
        }
        expected.clone_from(&valid);
        for (from, _) in &policies.mappings {
            expected.remove(from.as_slice());
        }
        for (from, to) in policies.mappings.iter().filter(|_| inhibit_mapping > 0 && !valid.is_empty()) {
            if from == ANY || to == ANY {
                return false;
            }
            if valid.contains(from.as_slice()) || valid.contains(ANY) {
                expected.insert(to);
            }
        }
        for (left, limit) in [
            (&mut require_explicit, policies.require_explicit),
            (&mut inhibit_mapping, policies.inhibit_mapping),
            (&mut inhibit_any, policies.inhibit_any),
        ] {
            *left = left.saturating_sub(usize::from(!is_renewal)).min(limit.unwrap_or(usize::MAX));
        }
    }
    true
}

impl Policies {
    pub(crate) fn read_policies(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut list = value.enter(SEQUENCE)?;
        while !list.0.is_empty() {
            self.own.insert(list.enter(SEQUENCE)?.take(OID)?.to_vec()).then_some(())?;
        }
        Some(())
    }

    pub(crate) fn read_mappings(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut list = value.enter(SEQUENCE)?;
        while !list.0.is_empty() {
            let mut pair = list.enter(SEQUENCE)?;
            self.mappings.push((pair.take(OID)?.to_vec(), pair.take(OID)?.to_vec()));
        }
        Some(())
    }

    pub(crate) fn read_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.enter(SEQUENCE)?;
        self.require_explicit = fields.take(implicit(0)).map(count);
        self.inhibit_mapping = fields.take(implicit(1)).map(count);
        Some(())
    }

    pub(crate) fn read_inhibit_any(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.inhibit_any = Some(count(value.take(INTEGER)?));
        Some(())
    }
}

fn count(integer: &[u8]) -> usize {
    integer.iter().fold(0, |count: usize, byte| count.saturating_mul(256).saturating_add(usize::from(*byte)))
}
