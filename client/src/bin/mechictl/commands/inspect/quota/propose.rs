//! `quota propose`: rules for Kubernetes' keys, from the store's quota and present use.
//!
//! The free space is divided into nine *shares*. The rules let each resource's folder grow by one share of live data
//! and one share of history. Cleaning up after a flood of objects takes a third share, since Kubernetes rewrites each
//! object to mark it for deletion. So two simultaneous floods take six shares, and leave a third of the free space.
//!
//! Writes that mark an object for deletion may exceed a rule by a bounded amount. A client could exploit this by
//! disguising its values as such writes. It would gain one more share of live data, and the extra write rate reserved
//! for deletions. With the default compaction interval, that is less than three extra shares, so a single such flood
//! also leaves a third of the free space.

use super::super::{du, why_unanswered};
use super::{command, existing, pattern, replace};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::DU_ROWS_MAX;
use crate::output::{complain, say};
use crate::session::Session;
use bytes::Bytes;
use mechi_client::Client;
use mechi_client::proto::mechi::v1::{QuotaRule, Space, SpaceRequest};
use mechi_text::size::rounded_bytes;

/// The number of shares into which the free space is divided.
const SHARES: u64 = 9;

/// The assumed size of a key with its value: a rule allows `share_bytes / KEY_BYTES` additional keys. Keys must be
/// limited too, since a folder may exceed its limit on bytes by 1 KiB for each key.
const KEY_BYTES: u64 = 2_048;

/// The server allows a burst of this many seconds' worth of a write rate.
const BURST_SECONDS: u64 = 60;

/// The value of `--apply`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Apply {
    /// Only print the rules.
    Nothing,
    /// Set rules that count what they would refuse.
    Report,
    Enforce,
}

/// The store's present use. At least a quarter of the quota is free.
struct Usage {
    quota_bytes: u64,
    used_bytes: u64,
    /// The folders directly below Kubernetes' prefix.
    folders: Vec<Space>,
}

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("quota propose takes no argument"));
    }
    let apply = read_apply(call)?;
    let interval_seconds = call.flags.duration("etcd-compaction-interval").as_secs();
    if interval_seconds == 0 {
        return Err(bad_args("--etcd-compaction-interval must be 1s or more: only compactions bound the history"));
    }
    let prefix = normalize_prefix(call.flags.bytes("etcd-prefix"));

    let client = Session::open(call).await?.client;
    let old_rules = existing(&client).await?;
    let usage = measure(&client, &prefix).await.map_err(|why| Exit::new(ERROR, why))?;

    let share_bytes = (usage.quota_bytes - usage.used_bytes) / SHARES;
    say!(
        "# {} of {} are used. Each resource may grow by {}, and its history too.",
        rounded_bytes(usage.used_bytes),
        rounded_bytes(usage.quota_bytes),
        rounded_bytes(share_bytes)
    );
    let mut proposed = rules(&prefix, &usage.folders, share_bytes, interval_seconds);
    for rule in &mut proposed {
        rule.only_reports = apply == Apply::Report;
        say!("{}", command(rule));
    }

    check_old_rules(&old_rules, &proposed, apply)?;
    if apply == Apply::Nothing {
        complain("Nothing was changed. --apply=report sets these rules to count only, and --apply=enforce to refuse.");
        return Ok(());
    }

    for rule in &proposed {
        replace(&client, rule, &old_rules).await?;
    }
    say!("# These {} rules are set.", proposed.len());
    Ok(())
}

fn read_apply(call: &Call) -> Result<Apply, Exit> {
    match call.flags.text("apply") {
        "" if !call.flags.changed("apply") => Ok(Apply::Nothing),
        "report" => Ok(Apply::Report),
        "enforce" => Ok(Apply::Enforce),
        _ => Err(bad_args("--apply must be report or enforce")),
    }
}

/// Puts exactly one slash before, between and after the parts of a prefix.
fn normalize_prefix(given: &[u8]) -> Bytes {
    let mut prefix = vec![b'/'];
    for part in given.split(|byte| *byte == b'/').filter(|part| !part.is_empty()) {
        prefix.extend_from_slice(part);
        prefix.push(b'/');
    }
    prefix.into()
}

/// Measures the store, or explains why its state allows no proposal.
async fn measure(client: &Client, prefix: &Bytes) -> Result<Usage, String> {
    let status = client.status().await.map_err(|error| why_unanswered("its status", &error))?;
    let measured = du::measure(client, SpaceRequest { prefix: prefix.clone(), depth: 1, limit: DU_ROWS_MAX }).await?;
    if measured.is_partial {
        return Err("this user may not read all keys of Kubernetes, so their use is not known".to_owned());
    }

    let children = measured.tree.children.into_iter().map(|child| child.space);
    let folders: Vec<Space> = children.filter(|space| !space.is_key).collect();
    if folders.is_empty() {
        return Err("there is no key of Kubernetes under --etcd-prefix: start kube-apiserver first".to_owned());
    }

    let quota_bytes = u64::try_from(status.db_size_quota).unwrap_or(0);
    let used_bytes = u64::try_from(status.db_size_in_use).unwrap_or(0);
    if quota_bytes == 0 {
        return Err("this member has no quota to share out: see --quota-backend-bytes".to_owned());
    }
    if used_bytes > quota_bytes / 4 * 3 {
        return Err(format!(
            "{} of the quota of {} are used, and a proposal needs a quarter of it free. \
             `mechictl du` shows what fills it; `mechictl quota set` stops a flood now",
            rounded_bytes(used_bytes),
            rounded_bytes(quota_bytes)
        ));
    }
    Ok(Usage { quota_bytes, used_bytes, folders })
}

/// Refuses to turn an enforced rule into one that only reports, and points out the existing rules that the proposal
/// does not replace.
fn check_old_rules(old_rules: &[QuotaRule], proposed: &[QuotaRule], apply: Apply) -> Result<(), Exit> {
    let is_replaced = |old: &QuotaRule| proposed.iter().any(|new| new.prefix == old.prefix && new.depth == old.depth);

    if apply == Apply::Report
        && let Some(enforced) = old_rules.iter().find(|old| !old.only_reports && is_replaced(old))
    {
        let name = pattern(enforced);
        let message = format!("the rule {name} is enforced, and would then only report: use --apply=enforce");
        return Err(Exit::new(ERROR, message));
    }

    for rule in old_rules.iter().filter(|old| !is_replaced(old)) {
        complain(&format!("the rule {} exists, and is no part of this proposal", pattern(rule)));
    }
    Ok(())
}

/// Computes a rule for each folder of leases, one for each large folder, and one for all other folders.
fn rules(prefix: &Bytes, folders: &[Space], share_bytes: u64, interval_seconds: u64) -> Vec<QuotaRule> {
    // Choose a rate at which the history stays within one share. kube-apiserver's compaction keeps the last interval,
    // so the history holds up to two intervals of writes, plus a burst.
    let extra_rate = share_bytes / (2 * interval_seconds + BURST_SECONDS);
    let rule_for = |folder: &Space| QuotaRule {
        prefix: folder.name.clone(),
        depth: 0,
        keys: round(folder.keys + share_bytes / KEY_BYTES, 10),
        bytes: round(folder.live_bytes + share_bytes, 2),
        write_rate: round(folder.history_bytes / interval_seconds + extra_rate, 2),
        only_reports: false,
    };
    let mut rules = Vec::new();

    // Leaders and nodes renew their Lease objects in these folders. Set no write rate here, since a flood of other
    // Leases would use it up and delay those renewals.
    let lease_folders = ["leases/", "masterleases/"].map(|name| Bytes::from([prefix, name.as_bytes()].concat()));
    for name in &lease_folders {
        let empty = empty_folder(name);
        let folder = folders.iter().find(|folder| folder.name == name).unwrap_or(&empty);
        rules.push(QuotaRule { write_rate: 0, ..rule_for(folder) });
    }

    for folder in folders {
        let needed_bytes = folder.live_bytes.max(folder.keys * KEY_BYTES).max(2 * folder.history_bytes);
        if needed_bytes > share_bytes / 2 && !lease_folders.contains(&folder.name) {
            rules.push(rule_for(folder));
        }
    }

    // The general rule is set last, so that it never limits a folder that is about to get a rule of its own.
    rules.push(QuotaRule { depth: 1, ..rule_for(&empty_folder(prefix)) });
    rules
}

fn empty_folder(name: &Bytes) -> Space {
    Space { name: name.clone(), ..Space::default() }
}

/// Rounds down by less than 2 %, to a number with few significant digits in this base.
fn round(number: u64, base: u64) -> u64 {
    let unit = base.pow((number / 64).max(1).ilog(base));
    (number / unit * unit).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_folders_and_leases_get_their_own_rules_and_no_name_reaches_the_shell() {
        let folder = |name: &'static str, live_bytes| Space { name: name.into(), live_bytes, ..Space::default() };
        let folders = [folder("/r/pods/", 64 << 20), folder("/r/small/", 1 << 20), folder("/r/';x\n/", 32 << 20)];
        let commands = Vec::from_iter(rules(&"/r/".into(), &folders, 32 << 20, 226).iter().map(command));
        let wanted = [
            "mechictl quota set '/r/leases/' --keys=16300 --bytes=32MiB",
            "mechictl quota set '/r/masterleases/' --keys=16300 --bytes=32MiB",
            "mechictl quota set '/r/pods/' --keys=16300 --bytes=96MiB --write-rate=64KiB",
            r"mechictl quota set $'/r/\';x\n/' --keys=16300 --bytes=64MiB --write-rate=64KiB",
            "mechictl quota set '/r/*/' --keys=16300 --bytes=32MiB --write-rate=64KiB",
        ];
        assert_eq!(commands, wanted);
    }
}
