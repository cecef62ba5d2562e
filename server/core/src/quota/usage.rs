//! Measures how much of each rule's limits is used, without reading a value.
//!
//! A rule with a depth limits each folder at that depth separately, and there can be very many such *scopes*. So a
//! [`Survey`] works in slices, between which the caller releases its lock on the state, and keeps only the fullest
//! scopes. Each *seek* in the index finds the next folder that has a live key. The index gives that folder's totals,
//! and the next seek begins after the folder.

use super::write_rate::Meter;
use super::{Rules, scope_end};
use crate::limits::{QUOTA_BURST_SECONDS, QUOTA_PREFIX_BYTES_MAX, QUOTA_SURVEY_SEEKS_MAX, SPACE_ROWS_MAX};
use crate::mvcc::Mvcc;
use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use mechi_proto::mechi::v1::{QuotaRule, QuotaStatus, QuotaUse};

/// The number of seeks in one slice.
const SLICE_SEEKS: usize = 128;

/// The number of keys after which a seek stops, if it has found no folder.
const SEEK_KEYS: usize = 32;

/// The state that a slice reads.
pub struct Sources<'a> {
    /// The present rules.
    pub rules: &'a Rules,
    /// The keys.
    pub mvcc: &'a Mvcc,
    /// The meter of the write rates, and the time on its clock.
    pub meter: (&'a Meter, i64),
    /// Whether the requesting user may read a range. Other scopes are left out.
    pub may_read: &'a dyn Fn(&KeyRange) -> bool,
}

/// A measurement in progress. It covers the rules that existed when it began, but each slice reads the current
/// revision.
pub struct Survey {
    /// The result so far, with one status for each rule.
    statuses: Vec<QuotaStatus>,
    /// The position of the rule that is being measured.
    position: usize,
    /// The key range of the current rule that remains to be searched; `None` before the rule's first seek.
    rest: Option<KeyRange>,
    seek_count: usize,
    scopes_max: usize,
}

impl Survey {
    /// Begins a survey that keeps the `scopes_max` fullest scopes of each rule.
    pub fn new(rules: &Rules, scopes_max: u32) -> Self {
        let empty_status = |rule: QuotaRule| QuotaStatus {
            burst_bytes: burst_bytes(&rule),
            rule: Some(rule),
            ..QuotaStatus::default()
        };

        Self {
            statuses: rules.to_meta().into_iter().map(empty_status).collect(),
            position: 0,
            rest: None,
            seek_count: 0,
            scopes_max: (scopes_max as usize).clamp(1, SPACE_ROWS_MAX),
        }
    }

    /// Measures one slice, and returns whether there are more.
    pub fn step(&mut self, sources: &Sources<'_>) -> bool {
        for _ in 0..SLICE_SEEKS {
            if self.position >= self.statuses.len() {
                return false;
            }
            self.measure_next_scope(sources);
        }
        true
    }

    /// Returns the result. The caller adds the counts of refusals.
    pub fn finish(self) -> Vec<QuotaStatus> {
        self.statuses
    }

    /// Makes one seek for the current rule, and goes on to the next rule if no scope is left.
    fn measure_next_scope(&mut self, sources: &Sources<'_>) {
        let status = &mut self.statuses[self.position];
        let rule = status.rule.clone().unwrap_or_default();
        let rest = self.rest.take().unwrap_or_else(|| KeyRange::prefix(rule.prefix.clone()));
        self.seek_count += 1;

        if rule.depth == 0 {
            // The whole prefix is the only scope.
            add_scope(sources, &rule, &rest, &mut status.uses);
        } else if self.seek_count > QUOTA_SURVEY_SEEKS_MAX {
            status.is_partial = true;
        } else if let Some(next_key) = add_first_folder(sources, &rule, &rest, &mut status.uses)
            && rest.contains(&next_key)
        {
            self.rest = Some(KeyRange { from: next_key, to: rest.to });
        }

        // Keep the fullest scopes. The list may grow to twice its bound, so that it is not sorted after each seek.
        let is_rule_done = self.rest.is_none();
        if is_rule_done || status.uses.len() >= 2 * self.scopes_max {
            status.uses.sort_by(|a, b| b.used_ratio.total_cmp(&a.used_ratio));
            status.uses.truncate(self.scopes_max);
        }

        if is_rule_done {
            self.position += 1;
        }
    }
}

/// Seeks the first folder in `rest` that has a live key, and adds its use to `uses`. Returns the key at which the next
/// seek begins, or `None` if the keys have ended.
fn add_first_folder(
    sources: &Sources<'_>,
    rule: &QuotaRule,
    rest: &KeyRange,
    uses: &mut Vec<QuotaUse>,
) -> Option<Bytes> {
    let mut folder = None;
    let stopped_at = sources.mvcc.scan_slice(rest, sources.mvcc.revision(), SEEK_KEYS, &mut |item| {
        folder = scope_end(rule, item.key()).map(|end| Bytes::copy_from_slice(&item.key()[..end]));
        folder.is_none()
    });
    let Some(folder) = folder else { return stopped_at };

    // A rule with a longer prefix may replace this one for the folder.
    let is_in_force = sources
        .rules
        .matching(&folder)
        .any(|matched| matched.rule.prefix == rule.prefix && matched.rule.depth == rule.depth);

    let scope = KeyRange::prefix(folder);
    if is_in_force {
        add_scope(sources, rule, &scope, uses);
    }

    let Bound::Before(after_folder) = scope.to else { unreachable!("a folder ends with a slash") };
    Some(after_folder)
}

/// Adds the use of one scope to `uses`, if the requesting user may read it.
fn add_scope(sources: &Sources<'_>, rule: &QuotaRule, scope: &KeyRange, uses: &mut Vec<QuotaUse>) {
    if !(sources.may_read)(scope) {
        return;
    }

    let totals = sources.mvcc.totals(scope);
    let (meter, now) = sources.meter;
    let used_burst_bytes = if rule.write_rate > 0 { meter.used(rule, &scope.from, now) } else { 0 };

    let used_ratio = ratio(totals.keys, rule.keys)
        .max(ratio(totals.framed_bytes, rule.bytes))
        .max(ratio(used_burst_bytes, burst_bytes(rule)));

    let shown_len = scope.from.len().min(2 * QUOTA_PREFIX_BYTES_MAX);
    uses.push(QuotaUse {
        prefix: Bytes::copy_from_slice(&scope.from[..shown_len]),
        keys: totals.keys,
        bytes: totals.framed_bytes,
        burst_bytes: used_burst_bytes,
        used_ratio,
    });
}

/// The bytes that a scope may write at once under the rule's write rate.
fn burst_bytes(rule: &QuotaRule) -> u64 {
    rule.write_rate.saturating_mul(QUOTA_BURST_SECONDS)
}

/// The used fraction of a limit. A `limit` of 0 means unlimited.
fn ratio(used: u64, limit: u64) -> f64 {
    if limit == 0 { 0.0 } else { used as f64 / limit as f64 }
}
