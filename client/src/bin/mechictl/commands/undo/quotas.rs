//! Checks, before an undo's first write, that its plan does not exceed a quota rule.
//!
//! The plan does not record the sizes of the values that it replaces, so this checks only a lower bound. The server may
//! still refuse a write, and the undo then stops as it does after any other error.

use super::plan::{Change, Plan};
use crate::commands::inspect::quota::{below, command, pattern};
use crate::limits::DU_ROWS_MAX;
use crate::session::Session;
use mechi_client::proto::mechi::v1::{QuotaRule, QuotaStatus};
use mechi_text::quote::quote;
use std::collections::BTreeMap;

/// A lower bound on how much the plan adds to one *scope*, that is, to a folder to which a rule's limits apply.
#[derive(Default)]
struct Growth {
    /// The position of the scope's rule among the rules.
    rule_index: usize,
    keys: i64,
    /// The bytes of the keys and values that the plan puts.
    bytes: u64,
    /// A key is replaced or deleted, which frees an unknown number of bytes.
    frees_bytes: bool,
}

impl Growth {
    fn add(&mut self, change: &Change) {
        if let Some(value) = &change.value {
            self.keys += 1;
            self.bytes += (change.key.len() + value.len()) as u64;
        }

        // `seen` is the key's revision when the plan was made.
        let exists = change.seen != 0;
        if exists {
            self.keys -= 1;
            self.frees_bytes = true;
        }
    }
}

pub(super) async fn check(session: &Session, plan: &mut Plan) -> Result<(), String> {
    // List all quota rules with their usage, and keep those that are enforced.
    let mut statuses = below(&session.client, b"", DU_ROWS_MAX).await?;
    statuses.retain(|status| status.rule.as_ref().is_some_and(|rule| !rule.only_reports));
    let rules: Vec<&QuotaRule> = statuses.iter().filter_map(|status| status.rule.as_ref()).collect();
    if rules.is_empty() {
        return Ok(());
    }
    let judge = |scope: &[u8], growth: &Growth| {
        check_scope(rules[growth.rule_index], &statuses[growth.rule_index], scope, growth)
    };

    // The plan is sorted by key, so a scope's total is final at the first key outside of it. We then check and forget
    // the scope, and so track only a few scopes at a time.
    let mut open = BTreeMap::<Vec<u8>, Growth>::new();
    for change in plan.read()? {
        let change = change?;
        if change.is_kept {
            continue;
        }

        while let Some(complete) = open.last_entry().filter(|last| !change.key.starts_with(last.key())) {
            let (scope, growth) = complete.remove_entry();
            judge(&scope, &growth)?;
        }
        for (scope, rule_index) in scopes(&rules, &change.key) {
            open.entry(scope.to_vec()).or_insert(Growth { rule_index, ..Growth::default() }).add(&change);
        }
    }

    for (scope, growth) in &open {
        judge(scope, growth)?;
    }
    Ok(())
}

/// Fails if `growth` takes a scope beyond its rule.
fn check_scope(rule: &QuotaRule, status: &QuotaStatus, scope: &[u8], growth: &Growth) -> Result<(), String> {
    let refuse = |needed: u64, limit: u64, unit: &str| {
        Err(format!(
            "{} would have at least {needed} {unit}, and the quota rule {} allows {limit}. Raise --{unit} in: {}",
            quote(scope),
            pattern(rule),
            command(rule)
        ))
    };
    let used = status.uses.iter().find(|used| used.prefix == scope);

    let keys = used.map_or(0, |used| used.keys).saturating_add_signed(growth.keys);
    if rule.keys > 0 && growth.keys > 0 && keys > rule.keys {
        return refuse(keys, rule.keys, "keys");
    }

    let bytes_before = used.map_or(0, |used| used.bytes);
    let bytes = if growth.frees_bytes { growth.bytes } else { bytes_before + growth.bytes };
    if rule.bytes > 0 && bytes > rule.bytes.max(bytes_before) {
        return refuse(bytes, rule.bytes, "bytes");
    }
    Ok(())
}

/// The scopes that contain a key, each with the position of its rule.
fn scopes<'a>(rules: &[&QuotaRule], key: &'a [u8]) -> BTreeMap<&'a [u8], usize> {
    let mut scopes = BTreeMap::new();
    for (rule_index, rule) in rules.iter().enumerate() {
        // If several rules have the same scope, the rule with the longest prefix applies. The rules are sorted by
        // prefix, so that rule comes last and overwrites the others.
        if let Some(scope) = scope(rule, key) {
            scopes.insert(scope, rule_index);
        }
    }
    scopes
}

/// The scope of `rule` that contains `key`: the rule's prefix, followed by the key's next `rule.depth` folder names.
/// `None` if the rule does not apply to the key.
fn scope<'a>(rule: &QuotaRule, key: &'a [u8]) -> Option<&'a [u8]> {
    if !key.starts_with(&rule.prefix) {
        return None;
    }

    let mut end = rule.prefix.len();
    for _ in 0..rule.depth {
        // A folder's name has at least one byte before its slash.
        let slash = (end + 1..key.len()).find(|&index| key[index] == b'/')?;
        end = slash + 1;
    }
    Some(&key[..end])
}
