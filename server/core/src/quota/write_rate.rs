//! One member's view of the write rates: a leaky bucket for each scope, filled by the writes that the member applies.
//!
//! A write passes while its bucket holds less than the burst. Above that, only the puts by which Kubernetes deletes
//! pass. A value can claim to be such a put, so they borrow from a reserve: they fill the bucket like any write, and
//! the rate pays for them before other writes pass again. Each key may borrow only a part of the reserve, so that one
//! flooded object does not block the deletion of the others.
//!
//! Whatever the values, a bucket holds at most the burst, the reserve, and the writes that were in flight when each ran
//! out. The meter is not replicated, and a restart empties it. Times are milliseconds on any monotonic clock.

use super::Rules;
use super::deletion::may_be_terminating;
use super::growth::{Event, Written};
use super::limits::{RESERVE_BYTES_MIN, RESERVE_KEY_SHARE, RESERVE_SECONDS};
use super::overdraft::Overdrafts;
use crate::limits::{
    QUOTA_BUCKETS_MAX, QUOTA_BURST_SECONDS, QUOTA_DELETION_PUTS_MAX, QUOTA_PRECHECK_MS, QUOTA_PREFIX_BYTES_MAX,
    QUOTA_TERMINATING_KEYS_MAX,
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
    /// By the length of the rule's prefix, and by scope.
    buckets: BTreeMap<usize, BTreeMap<Vec<u8>, Bucket>>,
    /// By the checksum of the key, and by rule.
    loans: BTreeMap<(u32, usize, u32), Loan>,
    /// Writes that have passed within their burst, in all scopes.
    rounds: u64,
    overdrafts: Overdrafts,
    precheck_until: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// In thousandths of a byte, so that a millisecond leaks a whole number.
    level: u128,
    /// The part of `level` that deletions have borrowed; it leaks first.
    borrowed: u128,
    at: i64,
    rate: u64,
    /// [`Meter::rounds`] at the last write within the burst. The loans of earlier rounds are paid.
    round: u64,
}

/// What one key has borrowed in one round of its bucket.
#[derive(Clone, Copy, Debug, Default)]
struct Loan {
    round: u64,
    /// Puts that have not shrunk the value: the mark, and updates of the status.
    puts: u64,
    /// Bytes of the puts that have, as the removal of a finalizer does.
    shrinking_bytes: u64,
}

impl Bucket {
    /// The bucket at `now`, under a rule with this `rate`.
    ///
    /// If the rule has changed, the bucket has leaked at the higher of both rates, since the moment is not known.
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

    /// A write of any size passes while the burst is not used up, so none is too large for ever.
    fn is_full(&self) -> bool {
        self.bytes() >= self.rate.saturating_mul(QUOTA_BURST_SECONDS)
    }

    fn empty_in_ms(&self) -> u128 {
        self.level / u128::from(self.rate)
    }
}

/// Bytes that the deletions in one scope may write beyond the burst of this `rate`.
fn reserve_bytes(rate: u64) -> u64 {
    rate.saturating_mul(RESERVE_SECONDS).max(RESERVE_BYTES_MIN)
}

/// Folders whose names begin alike for longer than any prefix share a bucket.
fn bucket_name(scope: &[u8]) -> &[u8] {
    &scope[..scope.len().min(2 * QUOTA_PREFIX_BYTES_MAX)]
}

impl Written {
    fn scope(&self) -> &[u8] {
        &self.key[..self.scope_end]
    }

    fn key_sum(&self) -> (u32, usize, u32) {
        (crc32c::crc32c(&self.key), self.rule.prefix.len(), self.rule.depth)
    }

    fn refusal(self, bucket: &Bucket) -> Refusal {
        let excess = Excess::new(self.scope(), Limit::WriteRate, bucket.rate, (bucket.bytes(), self.bytes));
        (self.rule, excess)
    }
}

impl Meter {
    /// Whether a rule may refuse writes now, so that they must be checked before the log.
    pub fn needs_precheck(&self, now: i64) -> bool {
        self.precheck_until >= Some(now) || self.overdrafts.may_refuse()
    }

    /// The used bytes of a scope's burst.
    pub fn used(&self, rule: &QuotaRule, scope: &[u8], now: i64) -> u64 {
        self.bucket(rule, scope, now).bytes()
    }

    /// Takes an event of an applied write, which was proposed at `at`. Returns the rule that has refused it, or that
    /// only reports and would have.
    pub fn applied(&mut self, event: Event, at: i64) -> Option<Refusal> {
        match event {
            Event::Written(written) => self.written(written, at),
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

    /// The rule that refuses a write with these events now.
    pub fn refusal(&mut self, events: Vec<Event>, now: i64) -> Option<Refusal> {
        let (rule, excess) = events.into_iter().find_map(|event| self.refusal_of(event, now))?;
        self.expect_refusals(&rule, now);
        Some((rule, excess))
    }

    /// Forgets the ceilings that no longer apply. Call it every few seconds: no event tells of deletes.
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

    fn written(&mut self, written: Written, at: i64) -> Option<Refusal> {
        let mut bucket = self.bucket(&written.rule, written.scope(), at);
        if written.rule.only_reports && bucket.is_full() && !self.may_borrow(&written, &bucket) {
            return Some(written.refusal(&bucket));
        }

        let amount = u128::from(written.bytes) * 1_000;
        if !bucket.is_full() {
            self.rounds += 1;
            bucket.round = self.rounds;
        } else if may_be_terminating(&written.value) {
            // Also if it is no small rewrite: it may have been one when it was checked.
            bucket.borrowed += amount;
            self.lend(&written, &bucket);
        }
        bucket.level += amount;

        if let Some(over_ms) = bucket.empty_in_ms().checked_sub(u128::from(QUOTA_BURST_SECONDS) * 1_000) {
            self.expect_refusals(&written.rule, bucket.at.saturating_add(i64::try_from(over_ms).unwrap_or(i64::MAX)));
        }
        self.store(&written, bucket);
        None
    }

    fn may_borrow(&self, written: &Written, bucket: &Bucket) -> bool {
        let reserve = reserve_bytes(bucket.rate);
        let loan = self.loan(written, bucket);
        let has_share = match written.shrinks {
            true => loan.shrinking_bytes < reserve / RESERVE_KEY_SHARE,
            false => loan.puts < QUOTA_DELETION_PUTS_MAX,
        };
        let has_reserve = bucket.borrowed / 1_000 < u128::from(reserve);
        has_share && has_reserve && written.is_small_rewrite && may_be_terminating(&written.value)
    }

    fn loan(&self, written: &Written, bucket: &Bucket) -> Loan {
        let current = self.loans.get(&written.key_sum()).filter(|loan| loan.round == bucket.round);
        current.copied().unwrap_or(Loan { round: bucket.round, ..Loan::default() })
    }

    fn lend(&mut self, written: &Written, bucket: &Bucket) {
        let mut loan = self.loan(written, bucket);
        if written.shrinks {
            loan.shrinking_bytes += written.bytes;
        } else {
            loan.puts += 1;
        }

        // That renews only the keys' shares; the reserves still hold.
        if self.loans.len() >= QUOTA_TERMINATING_KEYS_MAX {
            self.loans.clear();
        }
        self.loans.insert(written.key_sum(), loan);
    }

    fn bucket(&self, rule: &QuotaRule, scope: &[u8], now: i64) -> Bucket {
        match self.buckets.get(&rule.prefix.len()).and_then(|scopes| scopes.get(bucket_name(scope))) {
            Some(bucket) => bucket.leaked(now, rule.write_rate),
            None => Bucket { level: 0, borrowed: 0, at: now, rate: rule.write_rate, round: 0 },
        }
    }

    fn store(&mut self, written: &Written, bucket: Bucket) {
        let (name, length) = (bucket_name(written.scope()), written.rule.prefix.len());
        match self.buckets.get_mut(&length).and_then(|scopes| scopes.get_mut(name)) {
            Some(stored) => *stored = bucket,
            None => {
                self.make_room(bucket.at);
                self.buckets.entry(length).or_default().insert(name.to_vec(), bucket);
            }
        }
    }

    /// At the bound, forgets the half of the buckets that will be empty soonest.
    fn make_room(&mut self, now: i64) {
        if self.buckets.values().map(BTreeMap::len).sum::<usize>() >= QUOTA_BUCKETS_MAX {
            let left_ms = |bucket: &Bucket| bucket.leaked(now, bucket.rate).empty_in_ms();
            let mut all = Vec::from_iter(self.buckets.values().flat_map(BTreeMap::values).map(left_ms));
            let median = *all.select_nth_unstable(QUOTA_BUCKETS_MAX / 2).1;
            self.buckets.values_mut().for_each(|scopes| scopes.retain(|_, bucket| left_ms(bucket) > median));
        }
    }

    fn expect_refusals(&mut self, rule: &QuotaRule, until: i64) {
        if !rule.only_reports {
            self.precheck_until = self.precheck_until.max(Some(until.saturating_add(QUOTA_PRECHECK_MS)));
        }
    }
}
