//! A ceiling for each scope that is above its limit on bytes.
//!
//! Apply lets small rewrites pass above the limit, so that Kubernetes can still update and delete. The writer's own
//! bytes and keys decide whether a put is such a rewrite, so apply alone bounds nothing. Each member therefore sets a
//! ceiling when it sees a scope cross its limit, and refuses growth at that ceiling before the log. The upper half of
//! the room is a reserve with a share for each key, so that one flooded object does not block the deletion of others.
//!
//! A ceiling never rises while its rule stays and its scope is above the limit. Like the write rates, ceilings are not
//! replicated: after a restart, the member sets them anew from the present use.

use super::Rules;
use super::growth::Overdrawn;
use super::limits::{OVERDRAFT_KEY_BYTES_MAX, OVERDRAFTS_MAX};
use crate::limits::{QUOTA_REWRITE_BYTES_MAX, QUOTA_TERMINATING_KEYS_MAX};
use crate::mvcc::Mvcc;
use crate::types::KeyRange;
use bytes::Bytes;
use mechi_proto::mechi::v1::QuotaRule;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The ceilings of all scopes.
#[derive(Debug, Default)]
pub(super) struct Overdrafts {
    /// By the length of the rule's prefix, and by scope.
    ceilings: BTreeMap<(usize, Bytes), Ceiling>,
    /// The bytes that keys have taken of a reserve, by the id of its ceiling and the checksum of the key.
    taken: BTreeMap<(u64, u32), u64>,
    last_id: u64,
    /// Some scope has grown into its reserve, so writes must be checked before the log.
    is_any_reserve_used: bool,
}

/// How far one scope may grow above its limit.
#[derive(Clone, Debug)]
struct Ceiling {
    id: u64,
    rule: Arc<QuotaRule>,
    /// The bytes of the scope at which its reserve begins.
    reserve_from: u64,
    /// The bytes of the scope at which all growth is refused.
    bytes: u64,
}

impl Ceiling {
    fn is_reserve_used_by(&self, write: &Overdrawn) -> bool {
        write.used.framed_bytes + write.added_bytes > self.reserve_from
    }
}

impl Overdrafts {
    /// Whether any growth may be refused now.
    pub(super) fn may_refuse(&self) -> bool {
        self.is_any_reserve_used || self.is_full()
    }

    /// Takes a write that apply has let pass above a limit.
    pub(super) fn applied(&mut self, write: &Overdrawn) {
        let crosses_limit = write.used.framed_bytes <= write.rule.bytes;
        let ceiling = match self.ceiling(write) {
            Some(ceiling) if !crosses_limit => ceiling.clone(),
            _ => self.set_ceiling(write),
        };
        if !ceiling.is_reserve_used_by(write) {
            return;
        }

        self.is_any_reserve_used = true;
        // Forgetting these bytes renews the keys' shares, but the ceilings still bound all growth.
        if self.taken.len() >= QUOTA_TERMINATING_KEYS_MAX {
            self.taken.clear();
        }
        for (key_crc, bytes) in &write.rewrites {
            *self.taken.entry((ceiling.id, *key_crc)).or_default() += bytes;
        }
    }

    /// Whether `write` has no room below the ceiling of its scope.
    pub(super) fn refuses(&self, write: &Overdrawn) -> bool {
        let Some(ceiling) = self.ceiling(write) else { return self.is_full() };
        let exceeds_share = |(key_crc, bytes): &(u32, u64)| {
            self.taken.get(&(ceiling.id, *key_crc)).unwrap_or(&0) + bytes > QUOTA_REWRITE_BYTES_MAX
        };
        write.used.framed_bytes >= ceiling.bytes
            || (ceiling.is_reserve_used_by(write) && write.rewrites.iter().any(exceeds_share))
    }

    /// Forgets the ceilings of rules that are gone, and of scopes that are within their limit again.
    pub(super) fn review(&mut self, rules: &Rules, mvcc: &Mvcc) {
        self.is_any_reserve_used = false;
        self.ceilings.retain(|(_, scope), ceiling| {
            let used = mvcc.totals(&KeyRange::prefix(scope.clone())).framed_bytes;
            let is_needed = rules.contains(&ceiling.rule) && used > ceiling.rule.bytes;
            self.is_any_reserve_used |= is_needed && used > ceiling.reserve_from;
            is_needed
        });
        if self.ceilings.is_empty() {
            self.taken.clear();
        }
    }

    /// Derives a new ceiling from the scope's present use, and stores it unless there are too many.
    fn set_ceiling(&mut self, write: &Overdrawn) -> Ceiling {
        self.last_id += 1;
        let base = write.used.framed_bytes.max(write.rule.bytes);
        let room = write.used.keys * OVERDRAFT_KEY_BYTES_MAX;
        let ceiling =
            Ceiling { id: self.last_id, rule: write.rule.clone(), reserve_from: base + room / 2, bytes: base + room };

        // The scope is copied, since it is a slice of an entry and would keep all of that alive.
        let name = (write.rule.prefix.len(), Bytes::copy_from_slice(&write.scope));
        if !self.is_full() || self.ceilings.contains_key(&name) {
            self.ceilings.insert(name, ceiling.clone());
        }
        ceiling
    }

    /// The ceiling of the write's scope. Setting the rule again voids it, so an operator can renew the budget.
    fn ceiling(&self, write: &Overdrawn) -> Option<&Ceiling> {
        let ceiling = self.ceilings.get(&(write.rule.prefix.len(), write.scope.clone()))?;
        Arc::ptr_eq(&ceiling.rule, &write.rule).then_some(ceiling)
    }

    fn is_full(&self) -> bool {
        self.ceilings.len() >= OVERDRAFTS_MAX
    }
}
