//! `quota propose`: rules for Kubernetes' keys, from the store's quota and present use.
//!
//! Each folder may grow by one *share* in live bytes, and by one in history. Marking its objects for deletion copies
//! them once more. With nine shares of free space, two floods at once and their removal leave a third of it.
//!
//! Values that claim to be deletions can add a share of live bytes, and the reserve of the write rate. With the default
//! interval that is less than three shares, so one such flood leaves a third as well.

use super::super::{du, wants_json, why_not};
use super::{command, existing, pattern, replace};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::DU_ROWS_MAX;
use crate::output::{complain, say};
use crate::session::Session;
use bytes::Bytes;
use mechi_client::proto::mechi::v1::{QuotaRule, Space, SpaceRequest};
use mechi_text::size::rounded_bytes;

const SHARES: u64 = 9;

/// The bytes of a share for each of its keys. A scope may exceed its limit by 1 KiB for each key.
const KEY_BYTES: u64 = 2_048;

/// The server's burst of a write rate.
const BURST_SECONDS: u64 = 60;

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    let only_reports = match call.flags.text("apply") {
        _ if !call.args().is_empty() => return Err(bad_args("quota propose takes no argument")),
        "" if !call.flags.changed("apply") => None,
        "report" => Some(true),
        "enforce" => Some(false),
        _ => return Err(bad_args("--apply must be report or enforce")),
    };
    let interval = call.flags.duration("etcd-compaction-interval").as_secs();
    if interval == 0 {
        return Err(bad_args("--etcd-compaction-interval must be 1s or more: only compactions bound the history"));
    }
    let parts = call.flags.bytes("etcd-prefix").split(|byte| *byte == b'/').filter(|part| !part.is_empty());
    let prefix = Bytes::from_iter(parts.flat_map(|part| [b"/", part].concat()).chain(*b"/"));
    let client = Session::open(call).await?.client;
    let refuse = |why: String| Exit::new(ERROR, why);
    if wants_json(call)? {
        return Err(bad_args("quota propose prints commands; `quota list` has JSON"));
    }
    let existing = existing(&client).await?;
    let status = client.status().await.map_err(|error| refuse(why_not("its status", &error)))?;
    let request = SpaceRequest { prefix: prefix.clone(), depth: 1, limit: DU_ROWS_MAX };
    let measured = du::measure(&client, request).await.map_err(refuse)?;
    let folders = Vec::from_iter(measured.tree.children.into_iter().map(|it| it.space).filter(|it| !it.is_key));
    let [quota, used] = [status.db_size_quota, status.db_size_in_use].map(|bytes| u64::try_from(bytes).unwrap_or(0));
    let [shown_quota, shown_used] = [quota, used].map(rounded_bytes);
    if measured.is_partial {
        return Err(refuse("this user may not read all keys of Kubernetes, so their use is not known".to_owned()));
    } else if folders.is_empty() {
        return Err(refuse("there is no key of Kubernetes under --etcd-prefix: start kube-apiserver first".to_owned()));
    } else if quota == 0 {
        return Err(refuse("this member has no quota to share out: see --quota-backend-bytes".to_owned()));
    } else if used > quota / 4 * 3 {
        return Err(refuse(format!(
            "{shown_used} of the quota of {shown_quota} are used, and a proposal needs a quarter of it free. \
             `mechictl du` shows what fills it; `mechictl quota set` stops a flood now"
        )));
    }
    let share = (quota - used) / SHARES;
    say!(
        "# {shown_used} of {shown_quota} are used. Each resource may grow by {}, and its history too.",
        rounded_bytes(share)
    );
    let mut rules = rules(&prefix, &folders, share, interval);
    for rule in &mut rules {
        rule.only_reports = only_reports == Some(true);
        say!("{}", command(rule));
    }
    let is_proposed = |it: &QuotaRule| rules.iter().any(|rule| (&rule.prefix, rule.depth) == (&it.prefix, it.depth));
    if let Some(rule) = existing.iter().find(|it| only_reports == Some(true) && !it.only_reports && is_proposed(it)) {
        let rule = pattern(rule);
        return Err(refuse(format!("the rule {rule} is enforced, and would then only report: use --apply=enforce")));
    }
    for rule in existing.iter().filter(|rule| !is_proposed(rule)) {
        complain(&format!("the rule {} exists, and is no part of this proposal", pattern(rule)));
    }
    if only_reports.is_none() {
        complain("Nothing was changed. --apply=report sets these rules to count only, and --apply=enforce to refuse.");
        return Ok(());
    }
    for rule in &rules {
        replace(&client, rule, &existing).await?;
    }
    say!("# These {} rules are set.", rules.len());
    Ok(())
}

/// The rule for all folders comes last, so that it never limits one that is to have its own.
fn rules(prefix: &Bytes, folders: &[Space], share: u64, interval: u64) -> Vec<QuotaRule> {
    // A compaction keeps the last interval, so the history holds one to two.
    let rate = share / (2 * interval + BURST_SECONDS);
    let rule = |folder: &Space, depth| QuotaRule {
        prefix: folder.name.clone(),
        depth,
        keys: round(folder.keys + share / KEY_BYTES, 10),
        bytes: round(folder.live_bytes + share, 2),
        write_rate: round(folder.history_bytes / interval + rate, 2),
        only_reports: false,
    };
    let is_large = |it: &&Space| it.live_bytes.max(it.keys * KEY_BYTES).max(2 * it.history_bytes) > share / 2;
    // Leaders and nodes renew their leases here. A flood of other leases must not delay them.
    let leases = ["leases/", "masterleases/"].map(|name| Bytes::from([prefix, name.as_bytes()].concat()));
    let of_leases = leases.iter().map(|name| {
        let none = Space { name: name.clone(), ..Space::default() };
        QuotaRule { write_rate: 0, ..rule(folders.iter().find(|it| it.name == name).unwrap_or(&none), 0) }
    });
    let large = folders.iter().filter(is_large).filter(|it| !leases.contains(&it.name)).map(|it| rule(it, 0));
    of_leases.chain(large).chain([rule(&Space { name: prefix.clone(), ..Space::default() }, 1)]).collect()
}

/// Rounds down by less than 2 %, to a number with few digits in this base.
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
