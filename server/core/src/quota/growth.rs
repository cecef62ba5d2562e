//! Checks the net effect of a write against the limits on keys and bytes.
//!
//! A write is a put, or the puts and deletes that a txn runs. It is checked before it runs, against the totals of the
//! index. Its puts are added up for each *scope* (the prefix or folder that a rule limits), and the keys and bytes that
//! its deletes free in the scope are subtracted. A write that does not grow a scope always passes, so a scope above its
//! limit can be emptied.
//!
//! Kubernetes must still be able to update and delete the objects of a full scope. So *small rewrites* of existing keys
//! may *overdraw* the limit on bytes. The check emits an [`Event`] for each overdraft, and for each put to a scope with
//! a write rate. The member's *meter* ([`super::write_rate`]) uses these events to bound overdrafts and write rates.

use super::deletion::may_be_terminating;
use super::{Match, Rules};
use crate::lease::Leases;
use crate::limits::QUOTA_REWRITE_BYTES_MAX;
use crate::mvcc::{Mvcc, Totals};
use crate::outcome::quota_excess::{Excess, Limit};
use crate::types::record::Fields;
use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::QuotaRule;
use std::sync::Arc;

/// The approximate overhead of a record in the store's quota, in addition to its key and value.
const RECORD_BYTES: u64 = 32;

/// One operation of a write.
#[derive(Clone, Debug)]
pub enum Change<'a> {
    /// A put.
    Put(&'a pb::PutRequest),
    /// The deletion of a range.
    Delete(KeyRange),
}

/// Reports a write's effect on a quota to the meter.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A put to a scope with a write rate.
    Written(Written),
    /// The write grows a scope above its limit on bytes, and is allowed to.
    Overdrawn(Overdrawn),
    /// A rule has refused the write, or a report-only rule would have refused it.
    Exceeded(Arc<QuotaRule>, Excess),
}

/// A put to a scope with a write rate.
#[derive(Clone, Debug, PartialEq)]
pub struct Written {
    pub(super) rule: Arc<QuotaRule>,
    pub(super) key: Bytes,
    /// The scope is `key[..scope_end]`.
    pub(super) scope_end: usize,
    /// The bytes that the put adds to the history.
    pub(super) bytes: u64,
    pub(super) value: Bytes,
    /// Whether the key exists, and grows by at most [`QUOTA_REWRITE_BYTES_MAX`].
    pub(super) is_small_rewrite: bool,
    pub(super) shrinks: bool,
}

/// The growth of a scope above an enforced limit on bytes.
#[derive(Clone, Debug, PartialEq)]
pub struct Overdrawn {
    pub(super) rule: Arc<QuotaRule>,
    pub(super) scope: Bytes,
    /// The totals of the scope before the write.
    pub(super) used: Totals,
    pub(super) added_bytes: u64,
    /// For each small rewrite that grows its key: the checksum of the key, and the added bytes.
    pub(super) rewrites: Vec<(u32, u64)>,
}

impl Overdrawn {
    /// The rule and the excess with which to refuse this growth.
    pub(super) fn refusal(self) -> (Arc<QuotaRule>, Excess) {
        let excess = self.excess();
        (self.rule, excess)
    }

    fn excess(&self) -> Excess {
        Excess::new(&self.scope, Limit::Bytes, self.rule.bytes, (self.used.framed_bytes, self.added_bytes))
    }
}

impl Rules {
    /// Checks the `changes` of one write against the state before it, and appends to `events` what the meter must know.
    ///
    /// # Errors
    ///
    /// The excess, if a rule refuses the write. The write's only event is then that refusal.
    pub fn check(
        &self,
        (mvcc, leases): (&Mvcc, &Leases),
        changes: &[Change<'_>],
        events: &mut Vec<Event>,
    ) -> Result<(), Excess> {
        let first_event = events.len();
        let mut puts = self.measure_puts(mvcc, leases, changes, events);

        puts.sort_by(|a, b| a.scope_id().cmp(&b.scope_id()));
        for puts_of_scope in puts.chunk_by(|a, b| a.scope_id() == b.scope_id()) {
            let rule = puts_of_scope[0].rule;
            match check_scope(mvcc, puts_of_scope, changes) {
                Verdict::Fits => {}
                Verdict::Overdraws(_) if rule.only_reports => {}
                Verdict::Overdraws(overdrawn) => events.push(Event::Overdrawn(overdrawn)),
                Verdict::Exceeds(excess) if rule.only_reports => events.push(Event::Exceeded(rule.clone(), excess)),
                Verdict::Exceeds(excess) => {
                    events.truncate(first_event);
                    events.push(Event::Exceeded(rule.clone(), excess.clone()));
                    return Err(excess);
                }
            }
        }
        Ok(())
    }

    /// Returns the puts of a write that change the size of a scope, once for each rule that applies. Reports every put
    /// under a write rate to `events`.
    fn measure_puts<'a>(
        &'a self,
        mvcc: &Mvcc,
        leases: &Leases,
        changes: &[Change<'a>],
        events: &mut Vec<Event>,
    ) -> Vec<ScopedPut<'a>> {
        let has_deletes = changes.iter().any(|change| matches!(change, Change::Delete(_)));

        let mut puts = Vec::new();
        for (position, change) in changes.iter().enumerate() {
            let Change::Put(request) = *change else { continue };
            let mut matches = self.matching(&request.key).peekable();
            if matches.peek().is_none() {
                continue;
            }

            // If the txn deletes the key before the put, the put creates the key anew. If the txn deletes it
            // afterwards, the put adds nothing to the scope.
            let is_deleted_before = has_deletes && deletes_key(&changes[..position], &request.key);
            let is_deleted_after = has_deletes && deletes_key(&changes[position..], &request.key);
            let size =
                if is_deleted_before { PutSize::of_new_key(mvcc, request) } else { PutSize::of(mvcc, leases, request) };

            for Match { rule, scope_end } in matches {
                let put = ScopedPut { request, size, rule, scope_end };
                if rule.write_rate > 0 {
                    events.push(Event::Written(put.to_written()));
                }
                if size.growth_bytes != 0 && !is_deleted_after {
                    puts.push(put);
                }
            }
        }
        puts
    }

    /// Appends the events that a put could cause, so that the meter can check it before it is proposed.
    ///
    /// The put is considered on its own. Deletes and shrinking puts of the same txn are ignored, since they may free
    /// nothing by the time that the txn is applied.
    pub fn predict_put(&self, (mvcc, leases): (&Mvcc, &Leases), request: &pb::PutRequest, events: &mut Vec<Event>) {
        let mut enforced = self.matching(&request.key).filter(|matched| !matched.rule.only_reports).peekable();
        if enforced.peek().is_none() {
            return;
        }

        let size = PutSize::of(mvcc, leases, request);
        for Match { rule, scope_end } in enforced {
            let put = ScopedPut { request, size, rule, scope_end };
            if rule.write_rate > 0 {
                events.push(Event::Written(put.to_written()));
            }
            if let Some(overdrawn) = put.growth_of_overdrawn_scope(mvcc) {
                events.push(Event::Overdrawn(overdrawn));
            }
        }
    }
}

/// Whether one of the `changes` deletes `key`.
fn deletes_key(changes: &[Change<'_>], key: &[u8]) -> bool {
    changes.iter().any(|change| matches!(change, Change::Delete(range) if range.contains(key)))
}

/// What a put does to the size of the store.
#[derive(Clone, Copy)]
struct PutSize {
    creates_key: bool,
    /// The bytes by which the key's live version grows; negative if it shrinks.
    growth_bytes: i64,
    /// The bytes that the put adds to the history.
    written_bytes: u64,
}

impl PutSize {
    /// Measures a put against the newest version of its key.
    fn of(mvcc: &Mvcc, leases: &Leases, put: &pb::PutRequest) -> Self {
        let Some(old) = mvcc.get(&put.key, mvcc.revision()) else { return Self::of_new_key(mvcc, put) };
        if put.ignore_value {
            return Self { creates_key: false, growth_bytes: 0, written_bytes: u64::from(old.wire_len) + RECORD_BYTES };
        }

        // Only the value counts, so the other fields are taken from the old version. A value of the same length then
        // always passes, even if its revision needs another byte.
        let rewritten = Fields {
            key: &put.key,
            create_revision: old.create_revision,
            mod_revision: old.mod_revision.main,
            version: old.version,
            value: &put.value,
            lease: leases.of_key(&put.key).unwrap_or_default().0,
        };
        let growth_bytes = framed_bytes(rewritten.wire_len()) - framed_bytes(old.wire_len as usize);
        Self { creates_key: false, growth_bytes, written_bytes: written_bytes(put) }
    }

    /// Measures a put that creates its key.
    fn of_new_key(mvcc: &Mvcc, put: &pb::PutRequest) -> Self {
        let revision = mvcc.revision() + 1;
        let created = Fields {
            key: &put.key,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: &put.value,
            lease: put.lease,
        };
        Self { creates_key: true, growth_bytes: framed_bytes(created.wire_len()), written_bytes: written_bytes(put) }
    }

    fn grows(&self) -> bool {
        self.growth_bytes > 0
    }

    fn is_small_rewrite(&self) -> bool {
        !self.creates_key && self.growth_bytes <= QUOTA_REWRITE_BYTES_MAX as i64
    }
}

/// The bytes of a record with its protobuf tag and length, which is how the index's totals count it.
fn framed_bytes(wire_len: usize) -> i64 {
    (1 + prost::length_delimiter_len(wire_len) + wire_len) as i64
}

fn written_bytes(put: &pb::PutRequest) -> u64 {
    (put.key.len() + put.value.len()) as u64 + RECORD_BYTES
}

/// A put, and one of the rules that apply to it.
struct ScopedPut<'a> {
    request: &'a pb::PutRequest,
    size: PutSize,
    rule: &'a Arc<QuotaRule>,
    /// The key's scope under this rule is `key[..scope_end]`.
    scope_end: usize,
}

impl ScopedPut<'_> {
    /// Identifies the scope and the rule. Two rules for one scope differ in the lengths of their prefixes.
    fn scope_id(&self) -> (&[u8], usize) {
        (&self.request.key[..self.scope_end], self.rule.prefix.len())
    }

    fn scope(&self) -> KeyRange {
        KeyRange::prefix(self.request.key.slice(..self.scope_end))
    }

    /// The put's entry in [`Overdrawn::rewrites`], if it is a small rewrite that grows its key.
    fn to_rewrite(&self) -> Option<(u32, u64)> {
        if !self.size.is_small_rewrite() || !self.size.grows() {
            return None;
        }
        Some((crc32c::crc32c(&self.request.key), self.size.growth_bytes as u64))
    }

    fn to_written(&self) -> Written {
        Written {
            rule: self.rule.clone(),
            key: self.request.key.clone(),
            scope_end: self.scope_end,
            bytes: self.size.written_bytes,
            value: self.request.value.clone(),
            is_small_rewrite: self.size.is_small_rewrite(),
            shrinks: self.size.growth_bytes < 0,
        }
    }

    /// Returns the overdraft that this put alone would add, if its scope is already above the limit on bytes.
    fn growth_of_overdrawn_scope(&self, mvcc: &Mvcc) -> Option<Overdrawn> {
        // If even the whole store is within the limit, the scope's totals need not be looked up.
        let may_be_overdrawn = self.rule.bytes > 0 && mvcc.live_bytes() > self.rule.bytes;
        if !may_be_overdrawn || !self.size.grows() {
            return None;
        }

        let scope = self.scope();
        let used = mvcc.totals(&scope);
        if used.framed_bytes <= self.rule.bytes {
            return None;
        }

        Some(Overdrawn {
            rule: self.rule.clone(),
            scope: scope.from,
            used,
            added_bytes: self.size.growth_bytes as u64,
            rewrites: self.to_rewrite().into_iter().collect(),
        })
    }
}

/// The result of checking a write against one rule in one scope.
enum Verdict {
    Fits,
    /// The write grows the scope above its limit on bytes, but is permitted because it only makes small rewrites.
    Overdraws(Overdrawn),
    Exceeds(Excess),
}

/// Checks one scope against one rule. `puts` are the write's puts to that scope. Their growth is offset by the keys and
/// bytes that the deletes in `changes` free in the scope.
fn check_scope(mvcc: &Mvcc, puts: &[ScopedPut<'_>], changes: &[Change<'_>]) -> Verdict {
    let rule = puts[0].rule;
    let new_keys = puts.iter().filter(|put| put.size.creates_key).count() as u64;
    let new_bytes = puts.iter().map(|put| put.size.growth_bytes).sum::<i64>().max(0) as u64;

    // Under most rules even the whole store fits, so the scope's totals need not be looked up.
    if fits(mvcc.live_keys(), new_keys, rule.keys) && fits(mvcc.live_bytes(), new_bytes, rule.bytes) {
        return Verdict::Fits;
    }

    let scope = puts[0].scope();
    let used = mvcc.totals(&scope);
    let freed = freed_by_deletes(mvcc, &scope, changes);

    let added_keys = new_keys.saturating_sub(freed.keys);
    if !fits(used.keys, added_keys, rule.keys) {
        return Verdict::Exceeds(Excess::new(&scope.from, Limit::Keys, rule.keys, (used.keys, added_keys)));
    }

    let added_bytes = new_bytes.saturating_sub(freed.framed_bytes);
    if fits(used.framed_bytes, added_bytes, rule.bytes) {
        return Verdict::Fits;
    }

    let rewrites = puts.iter().filter_map(ScopedPut::to_rewrite).collect();
    let overdrawn = Overdrawn { rule: rule.clone(), scope: scope.from, used, added_bytes, rewrites };
    if may_overdraw(puts, &overdrawn) { Verdict::Overdraws(overdrawn) } else { Verdict::Exceeds(overdrawn.excess()) }
}

/// Whether `used` plus `added` keys or bytes are within `limit`, where 0 means unlimited. Adding nothing always fits.
fn fits(used: u64, added: u64, limit: u64) -> bool {
    added == 0 || limit == 0 || used + added <= limit
}

/// Whether `puts` may grow their scope above its limit on bytes.
///
/// Only small rewrites may do so, up to an allowance that is proportional to the number of keys in the scope. Beyond
/// the allowance, they must also be rewrites of objects that are being deleted.
fn may_overdraw(puts: &[ScopedPut<'_>], overdrawn: &Overdrawn) -> bool {
    let growing = || puts.iter().filter(|put| put.size.grows());
    if !growing().all(|put| put.size.is_small_rewrite()) {
        return false;
    }

    let bytes_above_limit = overdrawn.used.framed_bytes + overdrawn.added_bytes - overdrawn.rule.bytes;
    let allowance_bytes = overdrawn.used.keys * QUOTA_REWRITE_BYTES_MAX;
    bytes_above_limit <= allowance_bytes || growing().all(|put| may_be_terminating(&put.request.value))
}

/// The totals of the keys in `scope` that the deletes among `changes` remove.
fn freed_by_deletes(mvcc: &Mvcc, scope: &KeyRange, changes: &[Change<'_>]) -> Totals {
    let mut deletes = Vec::new();
    for change in changes {
        if let Change::Delete(range) = change {
            deletes.push(range);
        }
    }
    deletes.sort_by(|a, b| a.from.cmp(&b.from));

    // Deletes may overlap, so each one counts only from where the earlier ones have ended.
    let mut freed = Totals::default();
    let mut counted_to = scope.from.clone();
    for delete in deletes {
        let from = std::cmp::max(&counted_to, &delete.from).clone();
        let end_within_scope = exclusive_end(delete).filter(|end| scope.cmp_end(end).is_lt());
        let Some(end) = end_within_scope else {
            // This delete covers the rest of the scope.
            return freed + mvcc.totals(&KeyRange { from, to: scope.to.clone() });
        };

        freed = freed + mvcc.totals(&KeyRange { from, to: Bound::Before(end.clone()) });
        counted_to = counted_to.max(end);
    }
    freed
}

/// The first key after a range; `None` if the range is open.
fn exclusive_end(range: &KeyRange) -> Option<Bytes> {
    match &range.to {
        Bound::Single => Some(Bytes::from([&range.from[..], b"\0"].concat())),
        Bound::Before(end) => Some(end.clone()),
        Bound::Open => None,
    }
}
