//! The *meter* enforces the write rates of quota rules on one member. It keeps a leaky bucket for each *scope* (the
//! prefix or folder that a rule limits). Applied writes fill the bucket, and it drains at the rule's rate.
//!
//! A write is admitted while its bucket holds less than the *burst*, a fixed number of seconds at the rule's rate.
//! Above the burst, only the puts that Kubernetes makes to delete an object are admitted. Any client can imitate such
//! puts, so they are limited too: they *borrow* from a fixed reserve. These puts also fill the bucket, which must drain
//! below the burst before ordinary writes are admitted again. Each key may borrow only a part of the reserve, so that a
//! flood of updates to one object cannot block the deletion of other objects.
//!
//! Whatever clients write, a bucket holds at most the burst, the reserve, and the writes that were in flight when the
//! burst or the reserve ran out. The meter is not replicated, and a restart empties it. Times are milliseconds on any
//! monotonic clock.

use super::Rules;
use super::deletion::may_be_terminating;
use super::growth::{Event, Written};
use super::limits::{RESERVE_BYTES_MIN, RESERVE_KEY_SHARE, RESERVE_SECONDS};
use super::overdraft::Overdrafts;
use crate::limits::{
    QUOTA_BUCKETS_MAX, QUOTA_BURST_SECONDS, QUOTA_DELETION_PUTS_MAX, QUOTA_PRECHECK_MS, QUOTA_PREFIX_BYTES_MAX,
    QUOTA_RESERVE_KEYS_MAX,
};
use crate::mvcc::Mvcc;
use crate::outcome::quota_excess::{Excess, Limit};
use mechi_proto::mechi::v1::QuotaRule;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A rule that refuses a write, and why.
pub type Refusal = (Arc<QuotaRule>, Excess);

/// The write rates of all scopes, and their ceilings on bytes.
#[derive(Debug, Default)]
pub struct Meter {
    /// The buckets, keyed by the length of the rule's prefix and then by scope. The length distinguishes rules with
    /// equal scopes.
    buckets: BTreeMap<usize, BTreeMap<Vec<u8>, Bucket>>,
    loans: BTreeMap<Borrower, Loan>,
    /// Counts the writes that found their bucket below the burst. Each such write begins a new *round* of its bucket,
    /// in which every key may borrow its share again.
    rounds: u64,
    overdrafts: Overdrafts,
    /// Until this time a rule may refuse writes, so they are checked before they are proposed.
    precheck_until: Option<i64>,
}

/// The recent writes of one scope.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// The bucket's content, in thousandths of a byte, so that the leak per millisecond is an integer.
    level: u128,
    /// The part of `level` that deletions have borrowed; it leaks first.
    borrowed: u128,
    /// The time up to which the bucket has leaked.
    at: i64,
    /// The bytes that leak in a second.
    rate: u64,
    /// [`Meter::rounds`] at the last write within the burst. The loans of earlier rounds no longer count.
    round: u64,
}

/// A key under one rule. Keys with equal checksums share their loan.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Borrower {
    key_crc: u32,
    rule_prefix_bytes: usize,
    rule_depth: u32,
}

/// What one key has borrowed in one round of its bucket.
#[derive(Clone, Copy, Debug, Default)]
struct Loan {
    round: u64,
    /// Puts that have not shrunk the value: the deletion timestamp, and updates of the status.
    puts: u64,
    /// Bytes of the puts that have shrunk the value, such as the removal of a finalizer.
    shrinking_bytes: u64,
}

impl Bucket {
    /// The bucket at `now`, under a rule with this `rate`.
    ///
    /// If the rule's rate has changed, we do not know when, so the bucket leaks at the higher of the old and the new
    /// rate.
    fn leaked(self, now: i64, rate: u64) -> Self {
        let leak = now.saturating_sub(self.at).max(0) as u128 * u128::from(self.rate.max(rate));
        Self {
            level: self.level.saturating_sub(leak),
            borrowed: self.borrowed.saturating_sub(leak),
            at: now.max(self.at),
            rate,
            round: self.round,
        }
    }

    fn bytes(&self) -> u64 {
        u64::try_from(self.level / 1_000).unwrap_or(u64::MAX)
    }

    /// Whether the burst is used up. Until then a write of any size passes, even one that is larger than the burst.
    fn is_full(&self) -> bool {
        self.bytes() >= self.rate.saturating_mul(QUOTA_BURST_SECONDS)
    }

    fn ms_until_empty(&self) -> u128 {
        self.level / u128::from(self.rate)
    }
}

/// Bytes that the deletions in one scope may write beyond the burst of this `rate`.
fn reserve_bytes(rate: u64) -> u64 {
    rate.saturating_mul(RESERVE_SECONDS).max(RESERVE_BYTES_MIN)
}

/// Bounds the memory of a bucket's name. Very long scopes with the same beginning share a bucket.
fn bucket_name(scope: &[u8]) -> &[u8] {
    &scope[..scope.len().min(2 * QUOTA_PREFIX_BYTES_MAX)]
}

impl Written {
    fn scope(&self) -> &[u8] {
        &self.key[..self.scope_end]
    }

    fn borrower(&self) -> Borrower {
        Borrower {
            key_crc: crc32c::crc32c(&self.key),
            rule_prefix_bytes: self.rule.prefix.len(),
            rule_depth: self.rule.depth,
        }
    }

    fn refusal(self, bucket: &Bucket) -> Refusal {
        let excess = Excess::new(self.scope(), Limit::WriteRate, bucket.rate, (bucket.bytes(), self.bytes));
        (self.rule, excess)
    }
}

impl Meter {
    /// Whether a rule may refuse writes now, so that they must be checked before they are proposed.
    pub fn needs_precheck(&self, now: i64) -> bool {
        self.precheck_until.is_some_and(|until| now <= until) || self.overdrafts.may_refuse()
    }

    /// The used bytes of a scope's burst.
    pub fn used(&self, rule: &QuotaRule, scope: &[u8], now: i64) -> u64 {
        self.bucket(rule, scope, now).bytes()
    }

    /// Records an event of an applied write. `at` is the time at which the write was proposed.
    ///
    /// Returns the rule that has refused the write, or a report-only rule that would have refused it.
    pub fn applied(&mut self, event: Event, at: i64) -> Option<Refusal> {
        match event {
            Event::Written(written) => self.count_write(written, at),
            Event::Overdrawn(write) => {
                self.overdrafts.applied(&write);
                None
            }
            Event::Exceeded(rule, excess) => {
                self.expect_refusals(&rule, at);
                Some((rule, excess))
            }
        }
    }

    /// Checks the predicted `events` of a write, and returns the first refusal, if any.
    pub fn refusal(&mut self, events: Vec<Event>, now: i64) -> Option<Refusal> {
        let (rule, excess) = events.into_iter().find_map(|event| self.refusal_of(event, now))?;
        self.expect_refusals(&rule, now);
        Some((rule, excess))
    }

    /// Forgets the ceilings that no longer apply. Call it every few seconds: deletes emit no event, so the meter does
    /// not otherwise notice that a scope has shrunk.
    pub fn review(&mut self, rules: &Rules, mvcc: &Mvcc) {
        self.overdrafts.review(rules, mvcc);
    }

    fn refusal_of(&self, event: Event, now: i64) -> Option<Refusal> {
        match event {
            Event::Exceeded(rule, excess) => (!rule.only_reports).then_some((rule, excess)),
            Event::Overdrawn(write) => self.overdrafts.refuses(&write).then(|| write.refusal()),
            Event::Written(written) => {
                let bucket = self.bucket(&written.rule, written.scope(), now);
                let passes = written.rule.only_reports || !bucket.is_full() || self.may_borrow(&written, &bucket);
                (!passes).then(|| written.refusal(&bucket))
            }
        }
    }

    /// Adds an applied write to its bucket, unless a report-only rule would have refused it.
    fn count_write(&mut self, written: Written, at: i64) -> Option<Refusal> {
        let mut bucket = self.bucket(&written.rule, written.scope(), at);
        if written.rule.only_reports && bucket.is_full() && !self.may_borrow(&written, &bucket) {
            return Some(written.refusal(&bucket));
        }

        let amount = u128::from(written.bytes) * 1_000;
        if !bucket.is_full() {
            self.rounds += 1;
            bucket.round = self.rounds;
        } else if may_be_terminating(&written.value) {
            // The put borrows even if it is not a small rewrite now, since it may have been one when it was checked.
            bucket.borrowed += amount;
            self.lend(&written, &bucket);
        }
        bucket.level += amount;
        debug_assert!(bucket.borrowed <= bucket.level, "borrowed bytes are a part of the level");

        if let Some(full_for_ms) = bucket.ms_until_empty().checked_sub(u128::from(QUOTA_BURST_SECONDS) * 1_000) {
            let full_until = bucket.at.saturating_add(i64::try_from(full_for_ms).unwrap_or(i64::MAX));
            self.expect_refusals(&written.rule, full_until);
        }
        self.store(&written, bucket);
        None
    }

    /// Whether the write looks like a step of a deletion, and both the reserve and the key's share have room.
    fn may_borrow(&self, written: &Written, bucket: &Bucket) -> bool {
        let reserve = reserve_bytes(bucket.rate);
        let loan = self.loan(written, bucket);

        let has_share = if written.shrinks {
            loan.shrinking_bytes < reserve / RESERVE_KEY_SHARE
        } else {
            loan.puts < QUOTA_DELETION_PUTS_MAX
        };
        let has_reserve = bucket.borrowed / 1_000 < u128::from(reserve);
        has_share && has_reserve && written.is_small_rewrite && may_be_terminating(&written.value)
    }

    fn loan(&self, written: &Written, bucket: &Bucket) -> Loan {
        let current = self.loans.get(&written.borrower()).filter(|loan| loan.round == bucket.round);
        current.copied().unwrap_or(Loan { round: bucket.round, ..Loan::default() })
    }

    fn lend(&mut self, written: &Written, bucket: &Bucket) {
        let mut loan = self.loan(written, bucket);
        if written.shrinks {
            loan.shrinking_bytes += written.bytes;
        } else {
            loan.puts += 1;
        }

        // Bound the map's size. Clearing it gives every key a fresh share, but the reserves still bound the total
        // borrowing.
        if self.loans.len() >= QUOTA_RESERVE_KEYS_MAX {
            self.loans.clear();
        }
        self.loans.insert(written.borrower(), loan);
    }

    fn bucket(&self, rule: &QuotaRule, scope: &[u8], now: i64) -> Bucket {
        match self.buckets.get(&rule.prefix.len()).and_then(|scopes| scopes.get(bucket_name(scope))) {
            Some(bucket) => bucket.leaked(now, rule.write_rate),
            None => Bucket { level: 0, borrowed: 0, at: now, rate: rule.write_rate, round: 0 },
        }
    }

    fn store(&mut self, written: &Written, bucket: Bucket) {
        let name = bucket_name(written.scope());
        let prefix_bytes = written.rule.prefix.len();

        match self.buckets.get_mut(&prefix_bytes).and_then(|scopes| scopes.get_mut(name)) {
            Some(stored) => *stored = bucket,
            None => {
                self.make_room(bucket.at);
                self.buckets.entry(prefix_bytes).or_default().insert(name.to_vec(), bucket);
            }
        }
    }

    /// At the bound, forgets the half of the buckets that will be empty soonest.
    fn make_room(&mut self, now: i64) {
        let bucket_count: usize = self.buckets.values().map(BTreeMap::len).sum();
        if bucket_count < QUOTA_BUCKETS_MAX {
            return;
        }

        let left_ms = |bucket: &Bucket| bucket.leaked(now, bucket.rate).ms_until_empty();
        let mut times: Vec<u128> = self.buckets.values().flat_map(BTreeMap::values).map(left_ms).collect();
        let (_, &mut median, _) = times.select_nth_unstable(QUOTA_BUCKETS_MAX / 2);

        for scopes in self.buckets.values_mut() {
            scopes.retain(|_, bucket| left_ms(bucket) > median);
        }
    }

    /// Keeps [`Meter::needs_precheck`] true for a while after `until`, unless the rule is report-only.
    fn expect_refusals(&mut self, rule: &QuotaRule, until: i64) {
        if !rule.only_reports {
            self.precheck_until = self.precheck_until.max(Some(until.saturating_add(QUOTA_PRECHECK_MS)));
        }
    }
}
