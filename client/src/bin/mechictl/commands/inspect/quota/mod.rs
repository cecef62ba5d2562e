//! `quota set`, `delete` and `list`; `du` and the page show the same list.

pub(crate) mod propose;

use super::{hex, number, wants_json, why_not};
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
    let ((prefix, depth), flags) = (read_pattern(call)?, &call.flags);
    let size = |flag| parse_bytes(flags.text(flag)).map_err(|why| bad_args(format!("--{flag} {why}")));
    let keys = u64::try_from(flags.number("keys")).map_err(|_| bad_args("--keys must not be negative"))?;
    let (bytes, write_rate, only_reports) = (size("bytes")?, size("write-rate")?, flags.on("report-only"));
    if keys | bytes | write_rate == 0 {
        return Err(bad_args("name a limit with --keys, --bytes or --write-rate; `quota delete` removes a rule"));
    }
    let rule = QuotaRule { prefix, depth, keys, bytes, write_rate, only_reports };
    let session = Session::open(call).await?;
    replace(&session.client, &rule, &existing(&session.client).await?).await?;
    say!("Quota rule {} set", pattern(&rule));
    // The rule is set, whether or not its use can be read.
    let statuses = session.client.quota_list(1).await.map(|list| list.rules).unwrap_or_default();
    let Some(status) = statuses.iter().find(|status| status.rule.as_ref() == Some(&rule)) else { return Ok(()) };
    match status.uses.first() {
        Some(fullest) if fullest.used_ratio >= 1.0 => {
            complain(&format!("{} is at its limit already: see `mechictl quota list`", shown(&fullest.prefix)));
        }
        Some(fullest) if fullest.keys > 0 => {}
        _ => complain("no key is under this rule now: if there should be some, check its spelling"),
    }
    Ok(())
}

pub(crate) async fn delete(call: &mut Call) -> Result<(), Exit> {
    let given = read_pattern(call);
    let client = Session::open(call).await?.client;
    // `quota list` quotes a prefix that is not plain text.
    let listed = existing(&client).await?.into_iter().find(|rule| call.args() == [pattern(rule).into_bytes()]);
    let (prefix, depth) = listed.map_or(given, |rule| Ok((rule.prefix, rule.depth)))?;
    client.quota_delete(prefix.clone(), depth).await.map_err(failed)?;
    say!("Quota rule {} deleted", pattern(&QuotaRule { prefix, depth, ..QuotaRule::default() }));
    Ok(())
}

pub(crate) async fn list(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("quota list takes no argument"));
    }
    let limit = number(call, "limit", 1, DU_ROWS_MAX)?;
    let session = Session::open(call).await?;
    let is_json = wants_json(call)?;
    match session.client.quota_list(limit).await.map_err(failed)?.rules {
        statuses if is_json => say!("{}", json(&statuses)),
        statuses if statuses.is_empty() => complain("There is no quota rule for the keys that this user may read."),
        statuses => print(&statuses),
    }
    Ok(())
}

/// The rules that concern keys below `prefix`. A server without quota rules has none.
pub(crate) async fn below(client: &Client, prefix: &[u8], limit: u32) -> Result<Vec<QuotaStatus>, String> {
    let overlaps = |other: &[u8]| other.starts_with(prefix) || prefix.starts_with(other);
    let mut statuses = match client.quota_list(DU_ROWS_MAX).await {
        Err(error) if error.kind() == Kind::Unimplemented => Vec::new(),
        list => list.map_err(|error| why_not("quota rules", &error))?.rules,
    };
    statuses.retain(|status| status.rule.as_ref().is_some_and(|rule| overlaps(&rule.prefix)));
    for status in &mut statuses {
        status.uses.retain(|it| overlaps(&it.prefix));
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
        _ => Exit::new(ERROR, why_not("quota rules", &error)),
    }
}

/// Splits the one argument into a prefix and the number of `*/` after it.
fn read_pattern(call: &Call) -> Result<(Bytes, u32), Exit> {
    let [pattern] = call.args() else {
        return Err(bad_args("name one prefix, and quote a * in it, as in '/registry/*/'"));
    };
    let (mut prefix, mut depth) = (&pattern[..], 0);
    while let Some(rest) = prefix.strip_suffix(b"*/").filter(|rest| rest.is_empty() || rest.ends_with(b"/")) {
        (prefix, depth) = (rest, depth + 1);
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
    Ok((Bytes::copy_from_slice(prefix), depth))
}

/// A rule's name, such as `/registry/*/`.
pub(crate) fn pattern(rule: &QuotaRule) -> String {
    shown(&[&rule.prefix[..], &b"*/".repeat(rule.depth as usize)].concat())
}

/// The command that sets a rule, for a shell.
pub(crate) fn command(rule: &QuotaRule) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/.-_".contains(byte);
    let name = match rule.prefix.iter().all(is_plain) {
        true => format!("'{}'", pattern(rule)),
        false => format!("$'{}{}'", rule.prefix.escape_ascii(), "*/".repeat(rule.depth as usize)),
    };
    let flags = [
        (rule.keys > 0).then(|| format!(" --keys={}", rule.keys)),
        (rule.bytes > 0).then(|| format!(" --bytes={}", shown_bytes(rule.bytes))),
        (rule.write_rate > 0).then(|| format!(" --write-rate={}", shown_bytes(rule.write_rate))),
        rule.only_reports.then(|| " --report-only".to_owned()),
    ];
    format!("mechictl quota set {name}{}", String::from_iter(flags.into_iter().flatten()))
}

/// The rules that exist.
async fn existing(client: &Client) -> Result<Vec<QuotaRule>, Exit> {
    Ok(client.quota_list(1).await.map_err(failed)?.rules.into_iter().filter_map(|status| status.rule).collect())
}

/// Sets a rule, and says which of the `existing` ones it replaces.
async fn replace(client: &Client, rule: &QuotaRule, existing: &[QuotaRule]) -> Result<(), Exit> {
    client.quota_set(rule.clone()).await.map_err(failed)?;
    for old in existing.iter().filter(|old| *old != rule && rule.prefix.starts_with(&old.prefix)) {
        let between = &rule.prefix[old.prefix.len()..];
        let levels = between.iter().filter(|byte| **byte == b'/').count() as u32;
        if between.is_empty() && old.depth == rule.depth {
            complain(&format!("this replaces: {}", command(old)));
        } else if between.ends_with(b"/")
            && old.depth == levels + rule.depth
            && (old.only_reports || !rule.only_reports)
        {
            complain(&format!("no limit of {} applies to {} any more", pattern(old), pattern(rule)));
        }
    }
    Ok(())
}

pub(super) fn print(statuses: &[QuotaStatus]) {
    let line = |cells: [&str; 5], name: &str| {
        let [used, keys, bytes, rate, refusals] = cells;
        say!("{used:>5} {keys:>15} {bytes:>19} {rate:>19} {refusals:>8}  {name}");
    };
    line(["USED", "KEYS", "BYTES", "BURST OF WRITE RATE", "REFUSED"], "RULE");
    for status in statuses {
        let rule = status.rule.clone().unwrap_or_default();
        let row = |it: Option<&QuotaUse>, refusals: &str, name: &str| {
            let of = |used: Option<String>, limit: u64, shown: String| match (used, limit) {
                (used, 0) => used.unwrap_or("-".to_owned()),
                (used, _) => format!("{}/{shown}", used.unwrap_or("-".to_owned())),
            };
            let keys = of(it.map(|it| it.keys.to_string()), rule.keys, rule.keys.to_string());
            let bytes = of(it.map(|it| rounded_bytes(it.bytes)), rule.bytes, rounded_bytes(rule.bytes));
            let burst = it.filter(|_| rule.write_rate > 0).map(|it| rounded_bytes(it.burst_bytes));
            let burst = of(burst, status.burst_bytes, rounded_bytes(status.burst_bytes));
            let used = it.map_or("-".to_owned(), |it| format!("{:.0}%", (100.0 * it.used_ratio).floor()));
            line([&used, &keys, &bytes, &burst, refusals], name);
        };
        let notes = [
            (rule.write_rate > 0).then(|| format!("{}/s", rounded_bytes(rule.write_rate))),
            rule.only_reports.then(|| "only reports".to_owned()),
            status.is_partial.then(|| "too many folders to look at all".to_owned()),
        ];
        let notes = Vec::from_iter(notes.into_iter().flatten()).join(", ");
        let name = if notes.is_empty() { pattern(&rule) } else { format!("{}  ({notes})", pattern(&rule)) };
        row(status.uses.first().filter(|_| rule.depth == 0), &status.refusals.to_string(), &name);
        for folder in status.uses.iter().filter(|_| rule.depth > 0) {
            row(Some(folder), "", &format!("  {}", shown(&folder.prefix)));
        }
    }
}

pub(super) fn json(statuses: &[QuotaStatus]) -> Value {
    let of_use = |it: &QuotaUse| {
        let QuotaUse { prefix, keys, bytes, burst_bytes, used_ratio } = it;
        json!({
            "name": shown(prefix), "hex": hex(prefix), "keys": keys, "bytes": bytes, "burst_bytes": burst_bytes,
            "used_ratio": used_ratio,
        })
    };
    let of_status = |status: &QuotaStatus| {
        let rule = status.rule.clone().unwrap_or_default();
        json!({
            "rule": pattern(&rule), "keys": rule.keys, "bytes": rule.bytes, "write_rate": rule.write_rate,
            "burst_bytes": status.burst_bytes, "only_reports": rule.only_reports, "refusals": status.refusals,
            "partial": status.is_partial, "uses": status.uses.iter().map(of_use).collect::<Value>(),
        })
    };
    statuses.iter().map(of_status).collect()
}
