//! Alarms, full disks, quotas and compaction.

use super::super::limits::{
    COMPACTION_PAUSE_SECONDS_MAX, HISTORY_RATIO_MAX, NEARLY_FULL_RATIO, UNCOMPACTED_BYTES_MIN,
    UNCOMPACTED_REVISIONS_MIN,
};
use crate::finding::{Check, Finding, age, listed};
use crate::printers::humanize::bytes;
use crate::quoting::shown;
use crate::survey::metrics::Sample;
use crate::survey::visit::Visit;
use crate::survey::{Survey, now_seconds};
use mechi_client::proto::mechi::v1::Space;
use mechi_client::{Error, Kind};
use mechi_report::State;
use std::collections::{BTreeMap, BTreeSet};

/// The advice if the space report has failed. In a large store, the report can outlast the default timeout.
const RUN_AGAIN: &str = "Run the doctor again, with a higher --command-timeout";

pub(super) fn check(survey: &Survey, ctl: &str) -> Vec<Finding> {
    let answering = survey.answering();

    // Report a CORRUPT alarm alone. The advice on space includes `alarm disarm`, which would also clear this alarm.
    let corrupt: BTreeSet<u64> = answering.iter().flat_map(|visit| visit.alarmed("CORRUPT")).collect();
    if !corrupt.is_empty() {
        return vec![corruption(survey, &corrupt)];
    }

    let mut findings = Vec::new();
    for visit in answering.iter().filter(|visit| is_disk_full(survey, visit)) {
        findings.push(full_disk(survey, visit, ctl));
    }
    findings.extend(quota(survey, &answering, ctl).or_else(|| uncompacted(survey, ctl)));
    findings.extend(prefix_quotas(&answering, ctl));
    findings
}

/// Whether a finding may depend on what takes the space.
pub(in super::super) fn needs_measuring(survey: &Survey) -> bool {
    let is_half_full = |visit: &Visit| visit.quota_bytes().is_some_and(|quota| visit.used_bytes() > quota / 2);
    survey.visits.iter().any(|visit| is_half_full(visit) || !visit.alarmed("NOSPACE").is_empty())
}

/// The finding for a history that grows because nothing compacts it, long before it fills the quota.
fn uncompacted(survey: &Survey, ctl: &str) -> Option<Finding> {
    let leader = survey.leader().filter(|leader| leader.metric("mechi_auto_compaction_enabled") != Some(1.0))?;
    let compacted = leader.compact_revision()?;
    let since = if compacted <= 1 {
        "it was never compacted".to_owned()
    } else {
        let history = survey.history.as_ref()?.as_ref().ok().filter(|history| history.compact_wall_ms > 0)?;
        let seconds = now_seconds() - history.compact_wall_ms as f64 / 1e3;
        (seconds > COMPACTION_PAUSE_SECONDS_MAX).then(|| format!("it reaches back {}", age(seconds)))?
    };

    let keys = leader.metric("etcd_debugging_mvcc_keys_total")? as u64;
    let replaced = leader.revision().saturating_sub(compacted).saturating_sub(keys);
    let history_bytes = history_bytes(survey);
    if replaced < UNCOMPACTED_REVISIONS_MIN && history_bytes < Some(UNCOMPACTED_BYTES_MIN) {
        return None;
    }

    let size = history_bytes.map(|size| format!(" in {}", bytes(size))).unwrap_or_default();
    let text = format!("the history keeps growing: {since}, and has {replaced} or more old revisions{size}");
    Some(with_compaction(with_auto_compaction(Finding::warning(Check::Compaction, text)), leader, ctl))
}

fn corruption(survey: &Survey, ids: &BTreeSet<u64>) -> Finding {
    let names = listed(&Vec::from_iter(ids.iter().map(|id| survey.name(*id))));
    let text = format!("the alarm CORRUPT is raised for {names}: the members' data differs, and changes are refused");
    Finding::critical(Check::Corrupt, text)
        .advise("Do not disarm the alarm, which repairs nothing. Keep all data directories")
        .advise("Follow the page to restore a backup from before the alarm. That loses the writes after that backup")
}

/// Whether the visited member's disk is full.
pub(super) fn is_disk_full(survey: &Survey, visit: &Visit) -> bool {
    if visit.state() == Some(State::WaitsForSpace) {
        return true;
    }
    if let Some(is_full) = visit.metric("mechi_disk_full") {
        return is_full > 0.0;
    }

    // The member's metrics may be out of reach. A full disk shows as NOSPACE only in the member's own status, whereas
    // the quota's alarm is replicated. So the disk is full if an up-to-date member does not see the alarm.
    let has_alarm = |seen_by: &Visit| visit.id().is_some_and(|id| seen_by.alarmed("NOSPACE").contains(&id));
    let is_current = |other: &&Visit| other.applied_index() >= visit.applied_index();
    !visit.is_etcd() && has_alarm(visit) && !survey.answering().into_iter().filter(is_current).all(has_alarm)
}

fn full_disk(survey: &Survey, visit: &Visit, ctl: &str) -> Finding {
    let machine = [survey.name_at(visit)];
    if let Some(report) = visit.report().filter(|report| report.state == State::WaitsForSpace) {
        return Finding::critical(Check::DiskFull, format!("{} cannot open its data: {}", machine[0], report.reason))
            .advise_on(&machine, "Remove other programs' files, or enlarge the disk. Keep the data directory");
    }

    let effect = if visit.is_stepped_out() { "has stepped out" } else { "refuses puts" };
    let lacking = visit.samples("mechi_disk_lacking_bytes").find(|sample| sample.value > 0.0);
    let cause = lacking.map(|sample| sample.label("cause"));
    let amount = lacking.map(|sample| format!(", and it lacks {} of disk", bytes(sample.value as u64)));

    let (name, data) = (&machine[0], bytes(visit.live_bytes()));
    let finding = |trouble: String, amount: Option<String>| {
        let text = format!("{trouble}, so that member {effect}. Its data has {data}{}", amount.unwrap_or_default());
        Finding::critical(Check::DiskFull, text)
    };
    let shrink = |finding: Finding| finding.suggest("Or see what can be deleted and compacted", format!("{ctl} du"));
    // A member that is behind has no space for the entries before a delete.
    let shrink_unless_behind = |finding| if visit.is_stepped_out() { finding } else { shrink(finding) };

    let finding = match cause {
        Some("inodes") => finding(format!("the disk of {name} has no free inodes"), None).suggest_on(
            &machine,
            "Remove other programs' files. Keep the data directory",
            "df -i",
        ),
        Some("file-system-quota") => shrink_unless_behind(
            finding(format!("the file system's quota for {name} is used up"), amount)
                .advise("Raise the quota of the member's user or project"),
        ),
        Some("capacity") => shrink(
            finding(format!("the data has reached the most that the disk of {name} holds"), amount)
                .advise("Enlarge the disk. The member needs its free space, so removing other files does not help"),
        ),
        Some("readers") => finding(format!("unfinished reads or backups keep too much compacted data on {name}"), None)
            .advise("Let that member's long lists and snapshots finish, or end them"),
        _ => shrink_unless_behind(finding(format!("the disk of {name} is full"), amount).suggest_on(
            &machine,
            "Remove other programs' files, or enlarge the disk. Keep the data directory",
            "df -h",
        )),
    };
    finding.advise("The member accepts puts again as soon as there is room. There is no alarm to disarm")
}

/// Checks the member that is closest to its quota, since the whole cluster refuses puts once any member reaches its
/// quota.
fn quota(survey: &Survey, answering: &[&Visit], ctl: &str) -> Option<Finding> {
    // A member with a full disk lists NOSPACE for itself too, but that is not the quota's replicated alarm.
    let is_replicated = |seen_by: &Visit, id: u64| seen_by.id() != Some(id) || !is_disk_full(survey, seen_by);
    let has_alarm =
        answering.iter().any(|visit| visit.alarmed("NOSPACE").into_iter().any(|id| is_replicated(visit, id)));

    let ratio = |visit: &Visit| visit.quota_bytes().map_or(0.0, |quota| visit.used_bytes() as f64 / quota as f64);
    // A member whose disk is full has a finding of its own, and no flag gives it more room.
    let has_disk = |visit: &&Visit| has_alarm || !is_disk_full(survey, visit);
    let fullest =
        answering.iter().copied().filter(has_disk).max_by(|one, other| ratio(one).total_cmp(&ratio(other)))?;
    let is_nearly_full = ratio(fullest) >= NEARLY_FULL_RATIO;

    let mut usage = format!("{} uses {}", survey.name_at(fullest), bytes(fullest.used_bytes()));
    if let Some(quota) = fullest.quota_bytes() {
        usage.push_str(&format!(" of its quota of {}", bytes(quota)));
    }
    let largest_quota = answering.iter().filter_map(|visit| visit.quota_bytes()).max();
    if let Some(largest) = largest_quota.filter(|largest| Some(largest / 10 * 9) > fullest.quota_bytes()) {
        usage.push_str(&format!(" (another member's is {}, and the smallest counts)", bytes(largest)));
    }
    let history_bytes = history_bytes(survey);
    if let Some(history_bytes) = history_bytes {
        usage.push_str(&format!(", of which {} is history", bytes(history_bytes)));
    }
    if let Some(largest) = largest_prefix(survey).filter(|_| !is_report_partial(survey)) {
        usage.push_str(&format!(". The largest prefix is {}", describe(largest)));
    }

    let history_ratio = history_bytes.zip(fullest.quota_bytes()).map(|(history, quota)| history as f64 / quota as f64);
    let mut finding = if has_alarm {
        Finding::critical(Check::NoSpace, format!("the alarm NOSPACE is raised, so all puts are refused: {usage}"))
    } else if is_nearly_full {
        Finding::warning(Check::Quota, format!("the quota is nearly used up: {usage}"))
    } else if history_ratio > Some(HISTORY_RATIO_MAX) {
        let finding = Finding::warning(Check::Compaction, format!("history fills half of the quota: {usage}"));
        return Some(with_auto_compaction(with_compaction(finding, fullest, ctl)));
    } else if ratio(fullest) > HISTORY_RATIO_MAX {
        return unchecked_history(survey, &usage);
    } else {
        return None;
    };

    // A compaction cannot be undone. So if we could not measure the history, first advise running the doctor again.
    if is_report_partial(survey) {
        return Some(
            finding.advise("Run the doctor as root: this user can neither see what takes the space nor free it"),
        );
    }
    if is_nearly_full && survey.space.is_none() {
        return Some(
            finding.advise("Run the doctor again once it can read: only then can it see what takes the space"),
        );
    }
    if is_nearly_full && report_error(survey).is_some() {
        return Some(finding.advise(format!("{RUN_AGAIN}: it could not see what takes the space")));
    }

    // If the size of the history is unknown, assume that a compaction helps, unless nothing has changed since the last
    // compaction.
    let is_compacted = fullest.compact_revision() >= Some(fullest.revision());
    let does_compaction_help = match history_ratio {
        Some(history_ratio) => ratio(fullest) - history_ratio < NEARLY_FULL_RATIO,
        None => !is_compacted,
    };
    // If over 20 % of etcd's file is unused, a defragmentation helps.
    let has_free_pages = fullest.live_bytes() < fullest.used_bytes() / 10 * 8;

    if is_nearly_full && !does_compaction_help && !has_free_pages {
        return Some(with_deletion(finding, fullest, ctl));
    }
    if is_nearly_full && does_compaction_help {
        finding = with_compaction(finding, fullest, ctl);
    }
    if is_nearly_full && fullest.is_etcd() {
        let advice = "Return the free pages. Each member pauses meanwhile";
        finding = finding.suggest(advice, format!("{ctl} defrag --cluster --command-timeout=10m"));
    }
    if is_nearly_full && history_ratio.is_none() {
        finding = finding.advise(
            "If most of the quota is still used then, or is soon used again, the keys themselves fill it. Delete \
             some, or raise --quota-backend-bytes",
        );
    }
    if has_alarm {
        let advice = if is_nearly_full { "End the alarm" } else { "There is room again, so end the alarm" };
        finding = finding.suggest(advice, format!("{ctl} alarm disarm"));
    }
    Some(if is_nearly_full && does_compaction_help { with_auto_compaction(finding) } else { finding })
}

/// The finding for a history that the cluster could measure, but has not measured for this run.
fn unchecked_history(survey: &Survey, usage: &str) -> Option<Finding> {
    let (reason, advice) = if is_report_partial(survey) {
        ("this user may not read all keys".to_owned(), "Run the doctor as root")
    } else {
        let error = report_error(survey)?;
        (format!("the space report has failed ({})", shown(error.to_string().as_bytes())), RUN_AGAIN)
    };

    let text = format!("the need for a compaction is not checked, since {reason}: {usage}");
    Some(Finding::warning(Check::Unchecked, text).advise(advice))
}

fn with_compaction(finding: Finding, visit: &Visit, ctl: &str) -> Finding {
    let advice = "Discard the history. All keys keep their values, but `undo` then needs a backup for earlier changes";
    finding.suggest(advice, format!("{ctl} compaction --physical {}", visit.revision()))
}

fn with_auto_compaction(finding: Finding) -> Finding {
    finding.advise("Unless a kube-apiserver compacts this cluster, give the members --auto-compaction-retention=1h")
}

/// Adds the advice to delete keys. It suggests no ready-made `del` command, since only the user knows which keys can
/// go.
fn with_deletion(mut finding: Finding, visit: &Visit, ctl: &str) -> Finding {
    if !visit.is_etcd() {
        finding = finding.suggest("A compaction would not free enough. See what takes the space", format!("{ctl} du"));
    }
    finding
        .advise(format!(
            "Delete keys that are not needed, with `del --prefix`. Or enlarge the disks. Members that have a quota of \
             their own need a disk of three times that: restart them one at a time with --quota-backend-bytes={}",
            visit.used_bytes().saturating_mul(2)
        ))
        .suggest("Deleting alone frees nothing, so ask for the remaining steps", format!("{ctl} doctor"))
}

/// Whether the space report is incomplete or refused, because this user may not read all keys.
fn is_report_partial(survey: &Survey) -> bool {
    match &survey.space {
        Some(Ok(space)) => space.is_partial,
        Some(Err(error)) => error.kind() == Kind::PermissionDenied,
        None => false,
    }
}

/// Why the space report has failed. `None` also for etcd, which has no such report.
fn report_error(survey: &Survey) -> Option<&Error> {
    let error = survey.space.as_ref()?.as_ref().err()?;
    (error.kind() != Kind::Unimplemented).then_some(error)
}

/// The bytes that a compaction would free. `None` if unknown, for example because the user may not read all keys.
fn history_bytes(survey: &Survey) -> Option<u64> {
    let space = survey.space.as_ref()?.as_ref().ok().filter(|space| !space.is_partial)?;
    Some(space.total.as_ref()?.history_bytes)
}

/// The largest top-level folder. If its largest subfolder takes at least a quarter of its size, returns that subfolder
/// instead.
pub(in super::super) fn largest_prefix(survey: &Survey) -> Option<&Space> {
    let rows = &survey.space.as_ref()?.as_ref().ok()?.rows;
    let size = |row: &Space| row.live_bytes.saturating_add(row.history_bytes);

    // If a folder and its subfolder have the same size, choose the outer folder, which has the shorter name.
    let outer = rows.iter().max_by_key(|row| (size(row), std::cmp::Reverse(row.name.len())))?;
    let within = rows.iter().filter(|row| !row.is_key && row.name != outer.name && row.name.starts_with(&outer.name));
    let inner = within.max_by_key(|row| size(row)).filter(|inner| size(inner) >= size(outer) / 4);
    Some(inner.unwrap_or(outer))
}

pub(in super::super) fn describe(prefix: &Space) -> String {
    format!("{} ({} live, {} history)", shown(&prefix.name), bytes(prefix.live_bytes), bytes(prefix.history_bytes))
}

fn prefix_quotas(answering: &[&Visit], ctl: &str) -> Vec<Finding> {
    let mut fullest_by_rule = BTreeMap::<&str, &Sample>::new();
    for sample in answering.iter().flat_map(|visit| visit.samples("mechi_prefix_quota_used_ratio")) {
        let is_fuller = fullest_by_rule.get(sample.label("rule")).is_none_or(|known| sample.value > known.value);
        if sample.label("mode") == "enforce" && sample.value >= NEARLY_FULL_RATIO && is_fuller {
            fullest_by_rule.insert(sample.label("rule"), sample);
        }
    }

    let finding = |(rule, fullest): (&str, &Sample)| {
        let folder = Some(fullest.label("folder")).filter(|folder| !folder.is_empty()).unwrap_or("a prefix");
        let percent = fullest.value * 100.0;
        let text = format!("{folder} is at {percent:.0} % of the quota rule {rule}, which refuses writes at 100 %");
        Finding::warning(Check::PrefixQuota, text)
            .suggest("See which limit it is", format!("{ctl} quota list"))
            .suggest("See which client writes there", format!("{ctl} top --once"))
            .advise("Stop that client, delete keys there, or raise the rule with `quota set`")
    };
    fullest_by_rule.into_iter().map(finding).collect()
}
