//! Refuses a plan whose new keys do not fit into a quota rule, before its first write.
//!
//! The plan does not know the size of what it replaces. So the server may still refuse a later write, and the undo then
//! stops as at any other error.

use super::plan::{Change, Plan};
use crate::commands::inspect::quota::{below, command, pattern};
use crate::limits::DU_ROWS_MAX;
use crate::session::Session;
use mechi_client::proto::mechi::v1::QuotaRule;
use mechi_text::quote::quote;
use std::collections::BTreeMap;

/// The least effect of the plan on one scope.
#[derive(Default)]
struct Growth {
    keys: i64,
    /// Of the keys and values that it puts.
    bytes: u64,
    /// A key is replaced or deleted, which frees an unknown number of bytes.
    frees_bytes: bool,
}

pub(super) async fn check(session: &Session, plan: &mut Plan) -> Result<(), String> {
    let mut statuses = below(&session.client, b"", DU_ROWS_MAX).await?;
    statuses.retain(|status| status.rule.as_ref().is_some_and(|rule| !rule.only_reports));
    let rules = Vec::from_iter(statuses.iter().filter_map(|status| status.rule.as_ref()));
    if rules.is_empty() {
        return Ok(());
    }
    let judge = |(scope, (at, growth)): (Vec<u8>, (usize, Growth))| {
        let (rule, used) = (rules[at], statuses[at].uses.iter().find(|it| it.prefix == scope));
        let (keys, before) = used.map_or((0, 0), |it| (it.keys, it.bytes));
        let keys = keys.saturating_add_signed(growth.keys);
        let bytes = growth.bytes + if growth.frees_bytes { 0 } else { before };
        let (needed, limit, unit) = match growth {
            _ if growth.keys > 0 && rule.keys > 0 && keys > rule.keys => (keys, rule.keys, "keys"),
            _ if rule.bytes > 0 && bytes > rule.bytes.max(before) => (bytes, rule.bytes, "bytes"),
            _ => return Ok(()),
        };
        Err(format!(
            "{} would have at least {needed} {unit}, and the quota rule {} allows {limit}. Raise --{unit} in: {}",
            quote(&scope),
            pattern(rule),
            command(rule)
        ))
    };
    // Keys ascend, so only the scopes of the last key are open.
    let mut open = BTreeMap::<Vec<u8>, (usize, Growth)>::new();
    for change in plan.read()? {
        let Change { key, seen, value, is_kept: false, .. } = change? else { continue };
        while let Some(last) = open.last_entry().filter(|last| !key.starts_with(last.key())) {
            judge(last.remove_entry())?;
        }
        // The rules ascend too, so of those for one scope, the last has the longest prefix and counts.
        let scopes = rules.iter().enumerate().filter_map(|(at, rule)| Some((scope(rule, &key)?, at)));
        for (scope, at) in BTreeMap::from_iter(scopes) {
            let (_, growth) = open.entry(scope.to_vec()).or_insert((at, Growth::default()));
            growth.keys += i64::from(value.is_some()) - i64::from(seen != 0);
            growth.bytes += value.as_ref().map_or(0, |value| key.len() + value.len()) as u64;
            growth.frees_bytes |= seen != 0;
        }
    }
    open.into_iter().try_for_each(judge)
}

fn scope<'a>(rule: &QuotaRule, key: &'a [u8]) -> Option<&'a [u8]> {
    let folder_end = |from: usize, _| Some(from + 2 + key.get(from + 1..)?.iter().position(|byte| *byte == b'/')?);
    let end = (0..rule.depth).try_fold(key.starts_with(&rule.prefix).then_some(rule.prefix.len())?, folder_end)?;
    Some(&key[..end])
}
