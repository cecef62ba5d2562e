//! Bounds how far a scope (the prefix or folder that a quota rule limits) can grow above its limit on bytes.
//!
//! Apply permits small rewrites of existing keys above the limit, so that Kubernetes can still update and delete
//! objects. But a client controls what its puts look like, and could use this exemption to grow a scope without bound.
//! Each member therefore sets a *ceiling* when it sees a scope cross its limit. Once the scope reaches the ceiling, the
//! member refuses growth before proposing it.
//!
//! The upper half of the room between limit and ceiling is a *reserve*, of which each key may use only a fixed share. A
//! flood of updates to one object thus cannot block the deletion of other objects.
//!
//! A ceiling never rises while its rule stays and its scope is above the limit. Like the write rates, ceilings are not
//! replicated: after a restart, the member sets them anew from the present use.

use super::Rules;
use super::growth::Overdrawn;
use super::limits::{OVERDRAFT_KEY_BYTES_MAX, OVERDRAFTS_MAX};
use crate::limits::{QUOTA_RESERVE_KEYS_MAX, QUOTA_REWRITE_BYTES_MAX};
use crate::mvcc::Mvcc;
use crate::types::KeyRange;
use bytes::Bytes;
use mechi_proto::mechi::v1::QuotaRule;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The ceilings of all scopes.
#[derive(Debug, Default)]
pub(super) struct Overdrafts {
    /// The ceilings, keyed by (length of the rule's prefix, scope). The length distinguishes rules with equal scopes.
    ceilings: BTreeMap<(usize, Bytes), Ceiling>,
    /// How many bytes of a reserve each key has used, keyed by (id of the ceiling, checksum of the key).
    reserve_use: BTreeMap<(u64, u32), u64>,
    last_id: u64,
    /// Some scope has grown into its reserve, so writes must be checked before they are proposed.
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

    /// Records an applied write that has grown its scope above the limit.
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
        // Bound the map's size. Clearing it gives every key a fresh share, but the ceilings still bound the total
        // growth.
        if self.reserve_use.len() >= QUOTA_RESERVE_KEYS_MAX {
            self.reserve_use.clear();
        }
        for (key_crc, bytes) in &write.rewrites {
            *self.reserve_use.entry((ceiling.id, *key_crc)).or_default() += bytes;
        }
    }

    /// Whether `write` has no room below the ceiling of its scope.
    pub(super) fn refuses(&self, write: &Overdrawn) -> bool {
        // If no further ceiling can be stored, nothing would bound the growth of this scope.
        let Some(ceiling) = self.ceiling(write) else { return self.is_full() };
        let exceeds_share = |(key_crc, bytes): &(u32, u64)| {
            self.reserve_use.get(&(ceiling.id, *key_crc)).unwrap_or(&0) + bytes > QUOTA_REWRITE_BYTES_MAX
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
            self.reserve_use.clear();
        }
    }

    /// Derives a new ceiling from the scope's present use, and stores it unless there are too many.
    fn set_ceiling(&mut self, write: &Overdrawn) -> Ceiling {
        self.last_id += 1;
        let base = write.used.framed_bytes.max(write.rule.bytes);
        let room = write.used.keys * OVERDRAFT_KEY_BYTES_MAX;
        let ceiling =
            Ceiling { id: self.last_id, rule: write.rule.clone(), reserve_from: base + room / 2, bytes: base + room };

        // Copy the scope: it is a slice of a raft entry, and would keep the whole entry in memory.
        let name = (write.rule.prefix.len(), Bytes::copy_from_slice(&write.scope));
        if !self.is_full() || self.ceilings.contains_key(&name) {
            self.ceilings.insert(name, ceiling.clone());
        }
        ceiling
    }

    /// The ceiling of the write's scope. Setting the rule again invalidates the ceiling, so an operator can renew the
    /// budget.
    fn ceiling(&self, write: &Overdrawn) -> Option<&Ceiling> {
        let ceiling = self.ceilings.get(&(write.rule.prefix.len(), write.scope.clone()))?;
        Arc::ptr_eq(&ceiling.rule, &write.rule).then_some(ceiling)
    }

    fn is_full(&self) -> bool {
        self.ceilings.len() >= OVERDRAFTS_MAX
    }
}
