//! Quota rules on keys and bytes, judged by comparing all keys before and after a write.
//!
//! A rule limits *scopes*: its prefix, or each folder that lies `depth` levels below the prefix. A write is refused if
//! it leaves a scope both above a limit and larger than before.
//!
//! The model knows nothing of the server's exceptions for Kubernetes' objects, so tests must not store any.

use bytes::Bytes;
use mechi_proto::mechi::v1::QuotaRule;
use mechi_proto::mvccpb::KeyValue;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// The allowance that keeps small updates working in a full scope. An update counts as small if it adds at most this
/// many bytes. Small updates may grow a scope to `limit + ALLOWANCE_BYTES * key count`.
const ALLOWANCE_BYTES: i64 = 1_024;

/// The newest version of each key that exists.
pub(super) type LiveKeys = BTreeMap<Bytes, KeyValue>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Rules {
    by_prefix_and_depth: BTreeMap<(Bytes, u32), QuotaRule>,
}

impl Rules {
    pub(super) fn is_empty(&self) -> bool {
        self.by_prefix_and_depth.is_empty()
    }

    /// Adds a rule, or replaces the one with the same prefix and depth.
    pub(super) fn set(&mut self, rule: QuotaRule) {
        self.by_prefix_and_depth.insert((rule.prefix.clone(), rule.depth), rule);
    }

    pub(super) fn remove(&mut self, prefix: &Bytes, depth: u32) -> Option<QuotaRule> {
        self.by_prefix_and_depth.remove(&(prefix.clone(), depth))
    }

    /// Whether a rule refuses the write that leads from `before` to `after`.
    pub(super) fn refuses_write(&self, before: &LiveKeys, after: &LiveKeys) -> bool {
        for rule in self.enforced() {
            let scopes: BTreeSet<&[u8]> = after.keys().filter_map(|key| scope_of(key, rule)).collect();
            for scope in scopes {
                if self.is_overridden(rule, scope) {
                    continue;
                }

                let before = keys_within(before, scope);
                let after = keys_within(after, scope);
                if exceeds_keys(rule, &before, &after) || exceeds_bytes(rule, &before, &after) {
                    return true;
                }
            }
        }
        false
    }

    fn enforced(&self) -> impl Iterator<Item = &QuotaRule> {
        self.by_prefix_and_depth.values().filter(|rule| !rule.only_reports)
    }

    /// Whether a rule with a longer prefix has exactly this scope, too. That rule then applies instead.
    fn is_overridden(&self, rule: &QuotaRule, scope: &[u8]) -> bool {
        self.enforced().any(|other| other.prefix.len() > rule.prefix.len() && scope_of(scope, other) == Some(scope))
    }
}

/// The rule's scope that contains `key`, if there is one.
fn scope_of<'a>(key: &'a [u8], rule: &QuotaRule) -> Option<&'a [u8]> {
    if !key.starts_with(&rule.prefix) {
        return None;
    }

    let mut length = rule.prefix.len();
    for _ in 0..rule.depth {
        // The name of a folder has at least one byte.
        let slash = (length + 1..key.len()).find(|offset| key[*offset] == b'/')?;
        length = slash + 1;
    }
    Some(&key[..length])
}

fn keys_within(keys: &LiveKeys, scope: &[u8]) -> LiveKeys {
    keys.iter().filter(|(key, _)| key.starts_with(scope)).map(|(key, kv)| (key.clone(), kv.clone())).collect()
}

fn exceeds_keys(rule: &QuotaRule, before: &LiveKeys, after: &LiveKeys) -> bool {
    let has_limit = rule.keys > 0;
    has_limit && after.len() > before.len() && after.len() > rule.keys as usize
}

fn exceeds_bytes(rule: &QuotaRule, before: &LiveKeys, after: &LiveKeys) -> bool {
    if rule.bytes == 0 {
        return false;
    }
    let bytes_before: i64 = before.values().map(encoded_bytes).sum();

    let mut bytes_after = 0;
    let mut has_only_small_updates = true;
    for kv in after.values() {
        match before.get(&kv.key) {
            Some(old) if old.create_revision == kv.create_revision => {
                // Count only the change of the value. The new revision and version may take more bytes too, but that is
                // ignored.
                let bytes = encoded_bytes(&KeyValue { value: kv.value.clone(), ..old.clone() });
                bytes_after += bytes;
                has_only_small_updates &= bytes - encoded_bytes(old) <= ALLOWANCE_BYTES;
            }
            _ => {
                bytes_after += encoded_bytes(kv);
                has_only_small_updates = false;
            }
        }
    }

    let allowance = if has_only_small_updates { ALLOWANCE_BYTES * before.len() as i64 } else { 0 };
    bytes_after > bytes_before && bytes_after > rule.bytes as i64 + allowance
}

/// The size of a key in the response to a range: the field's tag, its length, and the message.
fn encoded_bytes(kv: &KeyValue) -> i64 {
    1 + kv.encode_length_delimited_to_vec().len() as i64
}
