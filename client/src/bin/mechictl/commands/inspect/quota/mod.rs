//! `quota set`, `quota delete` and `quota list`. `du` and `ui` also use this module to list the rules.

pub(crate) mod propose;

use super::{hex, number, wants_json, why_unanswered};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::{DU_ROWS_MAX, QUOTA_DEPTH_MAX, QUOTA_PREFIX_BYTES_MAX};
use crate::output::{complain, say};
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::proto::mechi::v1::{QuotaRule, QuotaStatus, QuotaUse};
use mechi_client::{Client, Error, Kind};
use mechi_text::size::{parse_bytes, rounded_bytes, shown_bytes};
use serde_json::{Value, json};

pub(crate) async fn set(call: &mut Call) -> Result<(), Exit> {
    let named = rule_from_flags(call)?;

    let session = Session::open(call).await?;
    let old_rules = existing(&session.client).await?;
    let rule = match old_rules.iter().find(|old| old.prefix == named.prefix && old.depth == named.depth) {
        Some(old) => with_unnamed_limits(call, named, old),
        None => named,
    };
    if rule.keys == 0 && rule.bytes == 0 && rule.write_rate == 0 {
        return Err(bad_args("name a limit with --keys, --bytes or --write-rate; `quota delete` removes a rule"));
    }

    replace(&session.client, &rule, &old_rules).await?;
    say!("Quota rule {} set", pattern(&rule));

    warn_if_full_or_empty(&session.client, &rule).await;
    Ok(())
}

fn rule_from_flags(call: &Call) -> Result<QuotaRule, Exit> {
    let flags = &call.flags;
    let size = |flag| parse_bytes(flags.text(flag)).map_err(|why| bad_args(format!("--{flag} {why}")));

    let without_limits = read_pattern(call)?;
    let keys = u64::try_from(flags.number("keys")).map_err(|_| bad_args("--keys must not be negative"))?;
    let bytes = size("bytes")?;
    let write_rate = size("write-rate")?;

    Ok(QuotaRule { keys, bytes, write_rate, only_reports: flags.on("report-only"), ..without_limits })
}

/// Completes the rule of the command line with the limits of the `old` one that no flag names.
fn with_unnamed_limits(call: &Call, named: QuotaRule, old: &QuotaRule) -> QuotaRule {
    let pick = |flag, named, old| if call.flags.changed(flag) { named } else { old };
    QuotaRule {
        keys: pick("keys", named.keys, old.keys),
        bytes: pick("bytes", named.bytes, old.bytes),
        write_rate: pick("write-rate", named.write_rate, old.write_rate),
        ..named
    }
}

/// Warns if a new rule is already at its limit or matches no key, since either may be a mistake. Ignores a failure to
/// read the usage, since the rule has already been set.
async fn warn_if_full_or_empty(client: &Client, rule: &QuotaRule) {
    let Ok(list) = client.quota_list(1).await else { return };
    let Some(status) = list.rules.iter().find(|status| status.rule.as_ref() == Some(rule)) else { return };

    match status.uses.first() {
        Some(fullest) if fullest.used_ratio >= 1.0 => {
            complain(&format!("{} is at its limit already: see `mechictl quota list`", shown(&fullest.prefix)));
        }
        Some(fullest) if fullest.keys > 0 => {}
        _ => complain("no key is under this rule now: if there should be some, check its spelling"),
    }
}

pub(crate) async fn delete(call: &mut Call) -> Result<(), Exit> {
    let client = Session::open(call).await?.client;

    // First compare the argument with the names that `quota list` prints. These are quoted if the prefix is not plain
    // text, and the user may have pasted one.
    let listed = existing(&client).await?.into_iter().find(|rule| call.args() == [pattern(rule).into_bytes()]);
    let rule = match listed {
        Some(rule) => rule,
        None => read_pattern(call)?,
    };

    client.quota_delete(rule.prefix.clone(), rule.depth).await.map_err(failed)?;
    say!("Quota rule {} deleted", pattern(&rule));
    Ok(())
}

pub(crate) async fn list(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("quota list takes no argument"));
    }
    let limit = number(call, "limit", 1, DU_ROWS_MAX)?;

    let session = Session::open(call).await?;
    let is_json = wants_json(call)?;
    let statuses = session.client.quota_list(limit).await.map_err(failed)?.rules;

    if is_json {
        say!("{}", json(&statuses));
    } else if statuses.is_empty() {
        complain("There is no quota rule for the keys that this user may read.");
    } else {
        print(&statuses);
    }
    Ok(())
}

/// Lists the rules that concern keys below `prefix`. The list is empty if the server does not support quota rules.
pub(crate) async fn below(client: &Client, prefix: &[u8], limit: u32) -> Result<Vec<QuotaStatus>, String> {
    let overlaps = |other: &[u8]| other.starts_with(prefix) || prefix.starts_with(other);
    let mut statuses = match client.quota_list(DU_ROWS_MAX).await {
        Err(error) if error.kind() == Kind::Unimplemented => Vec::new(),
        list => list.map_err(|error| why_unanswered("quota rules", &error))?.rules,
    };

    statuses.retain(|status| status.rule.as_ref().is_some_and(|rule| overlaps(&rule.prefix)));
    for status in &mut statuses {
        status.uses.retain(|folder| overlaps(&folder.prefix));
        status.uses.truncate(limit as usize);
    }
    Ok(statuses)
}

fn failed(error: Error) -> Exit {
    match error.kind() {
        Kind::NotCapable => Exit::new(
            ERROR,
            "quota rules need feature level 7: upgrade all members; after a downgrade, also run \
             `mechictl downgrade cancel`",
        ),
        _ => Exit::new(ERROR, why_unanswered("quota rules", &error)),
    }
}

/// Parses the only argument, such as `/registry/*/`, into a rule without limits. The number of trailing `*/` is the
/// rule's depth, and the text before them is its prefix.
fn read_pattern(call: &Call) -> Result<QuotaRule, Exit> {
    let [pattern] = call.args() else {
        return Err(bad_args("name one prefix, and quote a * in it, as in '/registry/*/'"));
    };

    let mut prefix = &pattern[..];
    let mut depth = 0;
    while let Some(rest) = prefix.strip_suffix(b"*/").filter(|rest| rest.is_empty() || rest.ends_with(b"/")) {
        prefix = rest;
        depth += 1;
    }

    if prefix.contains(&b'*') {
        return Err(bad_args(
            "a * stands for a whole folder, and only at the end, as in /registry/*/ or /registry/*/*/",
        ));
    }
    if prefix.len() > QUOTA_PREFIX_BYTES_MAX || depth > QUOTA_DEPTH_MAX {
        let bounds = format!("{QUOTA_PREFIX_BYTES_MAX} bytes, and after them at most {QUOTA_DEPTH_MAX} levels of */");
        return Err(bad_args(format!("a prefix has at most {bounds}, not {} and {depth}", prefix.len())));
    }
    if pattern.is_empty() {
        return Err(bad_args("the prefix is empty"));
    }
    Ok(QuotaRule { prefix: Bytes::copy_from_slice(prefix), depth, ..QuotaRule::default() })
}

/// A rule's name, such as `/registry/*/`.
pub(crate) fn pattern(rule: &QuotaRule) -> String {
    shown(&[&rule.prefix[..], &b"*/".repeat(rule.depth as usize)].concat())
}

/// The command that sets a rule, for a shell.
pub(crate) fn command(rule: &QuotaRule) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/.-_".contains(byte);
    let name = if rule.prefix.iter().all(is_plain) {
        format!("'{}'", pattern(rule))
    } else {
        format!("$'{}{}'", rule.prefix.escape_ascii(), "*/".repeat(rule.depth as usize))
    };

    let mut words = vec![format!("mechictl quota set {name}")];
    if rule.keys > 0 {
        words.push(format!("--keys={}", rule.keys));
    }
    if rule.bytes > 0 {
        words.push(format!("--bytes={}", shown_bytes(rule.bytes)));
    }
    if rule.write_rate > 0 {
        words.push(format!("--write-rate={}", shown_bytes(rule.write_rate)));
    }
    if rule.only_reports {
        words.push("--report-only".to_owned());
    }
    words.join(" ")
}

/// The rules that exist.
async fn existing(client: &Client) -> Result<Vec<QuotaRule>, Exit> {
    Ok(client.quota_list(1).await.map_err(failed)?.rules.into_iter().filter_map(|status| status.rule).collect())
}

/// Sets a rule, and says which of the `existing` ones it replaces.
async fn replace(client: &Client, rule: &QuotaRule, existing: &[QuotaRule]) -> Result<(), Exit> {
    client.quota_set(rule.clone()).await.map_err(failed)?;

    for old in existing.iter().filter(|old| *old != rule) {
        if old.prefix == rule.prefix && old.depth == rule.depth {
            complain(&format!("this replaces: {}", command(old)));
        } else if overrides(rule, old) {
            complain(&format!("no limit of {} applies to {} any more", pattern(old), pattern(rule)));
        }
    }
    Ok(())
}

/// Whether `rule` replaces the more general rule `old` for some folders. For example, `/a/b/` overrides `/a/*/`.
fn overrides(rule: &QuotaRule, old: &QuotaRule) -> bool {
    let Some(between) = rule.prefix.strip_prefix(&old.prefix[..]) else { return false };

    let levels_between = between.iter().filter(|byte| **byte == b'/').count() as u32;
    let limits_same_level = between.ends_with(b"/") && old.depth == levels_between + rule.depth;
    let old_is_stricter = rule.only_reports && !old.only_reports;
    limits_same_level && !old_is_stricter
}

/// Prints a line for each rule. A rule with a depth is followed by a line for each of its fullest folders.
pub(super) fn print(statuses: &[QuotaStatus]) {
    print_line(["USED", "KEYS", "BYTES", "BURST OF WRITE RATE", "REFUSED"], "RULE");

    for status in statuses {
        let rule = status.rule.clone().unwrap_or_default();
        let refusals = status.refusals.to_string();
        let name = name_with_notes(&rule, status);

        if rule.depth == 0 {
            print_use(&rule, status, status.uses.first(), &refusals, &name);
            continue;
        }
        print_use(&rule, status, None, &refusals, &name);
        for folder in &status.uses {
            print_use(&rule, status, Some(folder), "", &format!("  {}", shown(&folder.prefix)));
        }
    }
}

fn name_with_notes(rule: &QuotaRule, status: &QuotaStatus) -> String {
    let mut notes = Vec::new();
    if rule.write_rate > 0 {
        notes.push(format!("{}/s", rounded_bytes(rule.write_rate)));
    }
    if rule.only_reports {
        notes.push("only reports".to_owned());
    }
    if status.is_partial {
        notes.push("too many folders to look at all".to_owned());
    }

    if notes.is_empty() { pattern(rule) } else { format!("{}  ({})", pattern(rule), notes.join(", ")) }
}

/// Prints a line with a rule's limits and, if given, the `usage` of one folder under that rule.
fn print_use(rule: &QuotaRule, status: &QuotaStatus, usage: Option<&QuotaUse>, refusals: &str, name: &str) {
    let percent = usage.map_or("-".to_owned(), |usage| format!("{:.0}%", (100.0 * usage.used_ratio).floor()));
    let keys = fraction(usage.map(|usage| usage.keys), rule.keys, |count| count.to_string());
    let bytes = fraction(usage.map(|usage| usage.bytes), rule.bytes, rounded_bytes);

    let used_burst = usage.filter(|_| rule.write_rate > 0).map(|usage| usage.burst_bytes);
    let burst = fraction(used_burst, status.burst_bytes, rounded_bytes);

    print_line([&percent, &keys, &bytes, &burst, refusals], name);
}

/// Formats `USED/LIMIT`. An unknown usage is shown as a dash. A limit of 0 means no limit, and is omitted.
fn fraction(used: Option<u64>, limit: u64, show: fn(u64) -> String) -> String {
    let used = used.map_or("-".to_owned(), show);
    if limit == 0 { used } else { format!("{used}/{}", show(limit)) }
}

fn print_line([used, keys, bytes, burst, refusals]: [&str; 5], name: &str) {
    say!("{used:>5} {keys:>15} {bytes:>19} {burst:>19} {refusals:>8}  {name}");
}

pub(super) fn json(statuses: &[QuotaStatus]) -> Value {
    statuses.iter().map(status_json).collect()
}

fn status_json(status: &QuotaStatus) -> Value {
    let rule = status.rule.clone().unwrap_or_default();
    json!({
        "rule": pattern(&rule),
        "keys": rule.keys,
        "bytes": rule.bytes,
        "write_rate": rule.write_rate,
        "burst_bytes": status.burst_bytes,
        "only_reports": rule.only_reports,
        "refusals": status.refusals,
        "partial": status.is_partial,
        "uses": status.uses.iter().map(use_json).collect::<Value>(),
    })
}

fn use_json(usage: &QuotaUse) -> Value {
    json!({
        "name": shown(&usage.prefix),
        "hex": hex(&usage.prefix),
        "keys": usage.keys,
        "bytes": usage.bytes,
        "burst_bytes": usage.burst_bytes,
        "used_ratio": usage.used_ratio,
    })
}
