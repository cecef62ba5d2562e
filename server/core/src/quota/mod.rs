//! Quotas by prefix: the replicated rules, and which of them apply to a key.
//!
//! A rule limits the keys, the bytes and the write rate of a *scope*. A rule of depth 0 has one scope, its prefix. A
//! deeper rule has a scope for each folder at that depth below its prefix, such as each namespace.
//!
//! - The index knows the keys and bytes of any range. So apply checks those limits exactly, and stores no counter
//!   ([`growth`]).
//! - A rate needs a clock, which apply lacks. So each member meters the writes that it applies, and refuses requests
//!   before they reach the log ([`write_rate`]).
//! - Kubernetes needs puts to delete an object (`deletion`). Such puts may exceed a limit, but only within the budgets
//!   that [`write_rate`] and `overdraft` keep.
//! - [`usage`] reports how much of each limit is used.
//!
//! The quota of the whole store is a member's own setting. [`relief`] says when its alarm ends.

mod deletion;
pub mod growth;
mod limits;
pub mod write_rate;
mod overdraft;
pub mod usage;
pub mod relief;
pub mod store_quota;

use crate::limits::QUOTA_RULES_MAX;
use crate::outcome::Error;
use crate::types::folder_end;
use bytes::Bytes;
use mechi_proto::mechi::v1::QuotaRule;
use std::sync::Arc;

/// All rules.
///
/// The rules form trees by their prefixes. The rules for a key are found with one binary search, and a walk from there
/// towards the root.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Ascending by prefix, then by depth.
    sorted: Vec<Arc<QuotaRule>>,
    /// For each rule, the position of its parent: the nearest earlier rule with an enclosing prefix, such as `/a/` for
    /// `/a/b/`.
    parents: Vec<Option<usize>>,
}

/// A rule that applies to a key.
#[derive(Clone, Copy)]
struct Match<'a> {
    rule: &'a Arc<QuotaRule>,
    /// The key's scope under this rule is `key[..scope_end]`.
    scope_end: usize,
}

impl Match<'_> {
    /// Whether this rule overrides a rule with a `shorter` prefix. It does if both have the same scope, except that a
    /// report-only rule never overrides an enforced rule.
    fn replaces(&self, shorter: &Match<'_>) -> bool {
        let is_weaker = self.rule.only_reports && !shorter.rule.only_reports;
        self.scope_end == shorter.scope_end && !is_weaker
    }
}

impl Rules {
    /// Decodes the stored form.
    pub fn from_meta(meta: Vec<QuotaRule>) -> Self {
        let mut sorted: Vec<_> = meta.into_iter().map(Arc::new).collect();
        sorted.sort_by(|a, b| (&a.prefix, a.depth).cmp(&(&b.prefix, b.depth)));

        let mut rules = Self { sorted, parents: Vec::new() };
        rules.rebuild_parents();
        rules
    }

    /// The stored form.
    pub fn to_meta(&self) -> Vec<QuotaRule> {
        self.sorted.iter().map(|rule| QuotaRule::clone(rule)).collect()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    /// Adds a rule, or replaces the one with the same prefix and depth.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyQuotaRules`] for a new rule if there are [`QUOTA_RULES_MAX`] already.
    pub fn set(&mut self, rule: &QuotaRule) -> Result<(), Error> {
        // Copy the prefix: it is a slice of a raft entry, and would keep the whole entry in memory.
        let rule = Arc::new(QuotaRule { prefix: Bytes::copy_from_slice(&rule.prefix), ..*rule });

        match self.search(&rule.prefix, rule.depth) {
            Ok(position) => self.sorted[position] = rule,
            Err(_) if self.sorted.len() >= QUOTA_RULES_MAX => return Err(Error::TooManyQuotaRules),
            Err(position) => self.sorted.insert(position, rule),
        }
        self.rebuild_parents();
        Ok(())
    }

    /// Deletes a rule.
    ///
    /// # Errors
    ///
    /// [`Error::QuotaRuleNotFound`] if there is none with this prefix and depth.
    pub fn delete(&mut self, prefix: &[u8], depth: u32) -> Result<(), Error> {
        let position = self.search(prefix, depth).map_err(|_| Error::QuotaRuleNotFound)?;
        self.sorted.remove(position);
        self.rebuild_parents();
        Ok(())
    }

    /// Whether `rule` is in force: it has been neither deleted nor set again.
    fn contains(&self, rule: &Arc<QuotaRule>) -> bool {
        self.search(&rule.prefix, rule.depth).is_ok_and(|position| Arc::ptr_eq(&self.sorted[position], rule))
    }

    /// The position of a rule, or else the position at which it would be inserted.
    fn search(&self, prefix: &[u8], depth: u32) -> Result<usize, usize> {
        self.sorted.binary_search_by(|rule| (&rule.prefix[..], rule.depth).cmp(&(prefix, depth)))
    }

    fn rebuild_parents(&mut self) {
        debug_assert!(self.sorted.is_sorted_by_key(|rule| &rule.prefix), "a parent comes before its children");
        self.parents.clear();
        for (position, rule) in self.sorted.iter().enumerate() {
            let parent = self.last_prefix_of(&rule.prefix, position);
            self.parents.push(parent);
        }
    }

    /// Among the rules before position `end`, finds the last whose prefix is a prefix of `key`.
    ///
    /// The prefixes of all these rules must sort at or before `key`. The result is then either the rule at `end - 1` or
    /// one of its ancestors, so only that path is searched.
    fn last_prefix_of(&self, key: &[u8], end: usize) -> Option<usize> {
        self.path_to_root(end.checked_sub(1)).find(|&position| key.starts_with(&self.sorted[position].prefix))
    }

    /// The position `first`, and then those of that rule's ancestors.
    fn path_to_root(&self, first: Option<usize>) -> impl Iterator<Item = usize> + Clone {
        std::iter::successors(first, move |&position| self.parents[position])
    }

    /// The rules that apply to `key`, the longest prefix first. Replaced ones are left out; see [`Match::replaces`].
    fn matching<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = Match<'a>> {
        let end = self.sorted.partition_point(|rule| rule.prefix <= key);
        let longest = self.last_prefix_of(key, end);
        let candidates = self.path_to_root(longest).filter_map(move |position| {
            let rule = &self.sorted[position];
            Some(Match { rule, scope_end: scope_end(rule, key)? })
        });

        candidates.clone().enumerate().filter_map(move |(longer_count, candidate)| {
            // A rule of depth 0 is never replaced: its scope is its prefix, and a rule with a longer prefix always has
            // a longer scope.
            let mut longer_ones = candidates.clone().take(longer_count);
            let is_replaced = candidate.rule.depth > 0 && longer_ones.any(|longer| longer.replaces(&candidate));
            (!is_replaced).then_some(candidate)
        })
    }
}

/// The length of the scope of `key`, which must begin with the rule's prefix. Returns `None` if the key lies in no
/// folder at the rule's depth.
fn scope_end(rule: &QuotaRule, key: &[u8]) -> Option<usize> {
    let mut end = rule.prefix.len();
    for _ in 0..rule.depth {
        end = folder_end(key, end)?;
    }
    Some(end)
}

/// A rule's name in metrics and logs, such as `/registry/*/`.
pub fn pattern(rule: &QuotaRule) -> String {
    format!("{}{}", rule.prefix.escape_ascii(), "*/".repeat(rule.depth as usize))
}

#[cfg(test)]
mod tests;
