//! The summary below the findings: a row for each member, and a line for each subject, such as space or backups. If a
//! fact could not be determined, its line says why.

use super::checks::{self, backups, certificates, clients, recent, space};
use crate::finding::{age, date, listed};
use crate::survey::visit::Visit;
use crate::survey::{Survey, now_seconds};
use mechi_client::{Error, Kind, without_password};

/// A row of the member table. `visit` holds the member's responses, or is `None` if the member was not reached.
pub(super) struct Row<'a> {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) role: &'static str,
    pub(super) visit: Option<&'a Visit>,
}

pub(super) fn members<'a>(survey: &'a Survey) -> Vec<Row<'a>> {
    let row = |id: u64, visit: Option<&'a Visit>| Row {
        id,
        name: survey.name(id),
        role: visit.map_or("unreachable", Visit::role),
        visit,
    };
    if survey.has_member_list() {
        return survey.members.iter().map(|member| row(member.id, survey.visit_to(member))).collect();
    }
    survey.answering().into_iter().filter_map(|visit| Some(row(visit.id()?, Some(visit)))).collect()
}

/// Sentences that say what was checked, and what these servers do not tell.
pub(super) fn checked(survey: &Survey) -> Vec<String> {
    const OF_ALL: &str = "connections, certificates, the quorum, the voters, alarms, space, compaction and disks";
    const OF_REPORTS: &str = "failing clients, restarts, elections and memory";

    let answering = survey.answering();
    let names = |is_wanted: fn(&Visit) -> bool| {
        listed(&Vec::from_iter(answering.iter().filter(|visit| is_wanted(visit)).map(|visit| survey.name_at(visit))))
    };
    match (names(|visit| visit.report().is_none()), names(Visit::is_etcd)) {
        _ if answering.is_empty() => Vec::new(),
        (none, _) if none.is_empty() => vec![format!("Checked: {OF_ALL}; clocks and backups; {OF_REPORTS}.")],
        (older, none) if none.is_empty() => vec![
            format!("Checked: {OF_ALL}; clocks and backups."),
            format!("Not checked for {older}, of an older version: {OF_REPORTS}."),
        ],
        (_, etcd) => vec![
            format!("Checked: {OF_ALL}."),
            format!("Not checked for {etcd}, since etcd does not tell: clocks and backups; {OF_REPORTS}."),
        ],
    }
}

/// Returns each subject's name with a sentence about it. The list is empty if no member has answered.
pub(super) fn subjects(survey: &Survey) -> Vec<(&'static str, String)> {
    if survey.answering().is_empty() {
        return Vec::new();
    }
    let mut subjects = vec![
        ("voters", voters(survey)),
        ("clients", clients::summary(survey)),
        ("last hour", recent::summary(survey)),
        ("space", largest_prefix(survey)),
        ("undo", undo_window(survey)),
        ("backups", last_backup(survey)),
        ("disks", disks(survey)),
        ("clocks", clocks(survey)),
        ("certificates", first_certificate_to_expire(survey)),
    ];

    let shared = survey.reached_at.iter().filter(|(_, ids)| ids.len() > 1);
    let balancers = Vec::from_iter(shared.map(|(url, _)| without_password(url)));
    if !balancers.is_empty() {
        subjects.push((
            "endpoints",
            format!("a load balancer or proxy at {} leads to several members", listed(&balancers)),
        ));
    }
    subjects
}

fn voters(survey: &Survey) -> String {
    let count = survey.voters().len();
    match checks::members::spare_voters(survey) {
        None => "unknown: it needs a quorum and the list of members".to_owned(),
        Some(_) if count == 1 => "there is one, so the cluster stops when it does".to_owned(),
        Some(0) => format!("there are {count}, and the cluster cannot lose one now"),
        Some(spare) => format!("there are {count}, and the cluster can lose {spare}"),
    }
}

/// Returns the text that explains why a detail of the survey is missing.
fn unknown<T>(detail: Option<&Result<T, Error>>) -> String {
    match detail {
        Some(Err(error)) if error.kind() == Kind::Unimplemented => "unknown: this server does not tell".to_owned(),
        Some(Err(error)) => format!("unknown: {error}"),
        _ => "unknown: it needs a quorum and a login".to_owned(),
    }
}

fn largest_prefix(survey: &Survey) -> String {
    let Some(Ok(measured)) = &survey.space else { return unknown(survey.space.as_ref()) };

    let scope = if measured.is_partial { " that this user may read" } else { "" };
    match space::largest_prefix(survey) {
        Some(largest) => format!("the largest prefix{scope} is {}", space::describe(largest)),
        None => format!("there are no keys{scope}"),
    }
}

fn undo_window(survey: &Survey) -> String {
    let Some(compacted) = survey.visits.iter().filter_map(Visit::compact_revision).max() else {
        return "unknown: no member's /metrics were read".to_owned();
    };
    if compacted <= 1 {
        return "reaches back to the first revision: the history was never compacted".to_owned();
    }
    let revision = survey.visits.iter().map(Visit::revision).max().unwrap_or(0);

    let compacted_seconds = match &survey.history {
        Some(Ok(history)) if history.compact_wall_ms > 0 => Some(history.compact_wall_ms / 1000),
        _ => None,
    };
    match compacted_seconds {
        Some(seconds) => format!(
            "reaches back {}, to the last compaction: revision {compacted} of {revision}",
            age(now_seconds() - seconds as f64)
        ),
        None => format!("reaches back to the last compaction: revision {compacted} of {revision}"),
    }
}

fn last_backup(survey: &Survey) -> String {
    let mut text = match backups::age_seconds(survey, "proven_timestamp_seconds") {
        Some(seconds) => format!("the last proven one is {} old", age(seconds)),
        None => match backups::highest(survey, "enabled") {
            None => "unknown: this server does not tell".to_owned(),
            Some(0.0) => "continuous backups are off".to_owned(),
            Some(_) if survey.leader().is_none() => "unknown: only a leader knows them".to_owned(),
            Some(_) => "none is proven yet".to_owned(),
        },
    };

    if let Some(gap) = backups::highest(survey, "gap_revisions").filter(|gap| *gap > 0.0) {
        text.push_str(&format!("; {gap} revisions are in no backup, and `backup list` names them"));
    }
    text
}

/// Summarizes the disk problems since the members started. If a member has had slow fsyncs but wrote nothing while we
/// observed it, adds that the present speed is unknown.
fn disks(survey: &Survey) -> String {
    const FSYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
    let mut clauses = Vec::new();
    let mut is_present_speed_unknown = false;

    for visit in survey.answering() {
        let name = survey.name_at(visit);
        let total = |metric: &str| visit.samples(metric).map(|sample| sample.value).sum::<f64>();

        match visit.fsync_counts() {
            Some((0, _)) => {}
            Some((slow, all)) => clauses.push(format!("{slow} of {all} fsyncs of {name} took over 128 ms")),
            None => clauses.push(format!("unknown for {name}")),
        }
        if visit.later_metrics.as_ref().is_some_and(|later| later.value(FSYNCS) == visit.metric(FSYNCS)) {
            is_present_speed_unknown = true;
        }
        if total("mechi_slow_disk_handovers_total") > 0.0 {
            clauses.push(format!("{name} gave up leadership because of its disk"));
        }
        if total("mechi_damaged_files_total") > 0.0 {
            clauses.push(format!("{name} found damaged files, which its log names"));
        }
    }

    let events = if clauses.is_empty() { "no fsync took over 128 ms".to_owned() } else { clauses.join("; ") };
    let caveat = if is_present_speed_unknown { ". Without writes, the present speed is unknown" } else { "" };
    format!("since the members' starts, {events}{caveat}")
}

fn clocks(survey: &Survey) -> String {
    let answering = survey.answering();
    let without_clock = answering.iter().filter(|visit| visit.clock_offset_seconds().is_none());
    let without_clock = Vec::from_iter(without_clock.map(|visit| survey.name_at(visit)));
    if !without_clock.is_empty() {
        return format!("unknown for {}: only Mechi's metrics tell a member's time", listed(&without_clock));
    }

    let offsets = answering.iter().filter_map(|visit| visit.clock_offset_seconds());
    format!("they differ from this machine's by up to {:.1} s", offsets.map(f64::abs).fold(0.0, f64::max))
}

fn first_certificate_to_expire(survey: &Survey) -> String {
    let known = certificates::known(survey);
    match known.iter().min_by_key(|one| one.end) {
        Some(first) => {
            format!("the first of {} to expire is {}, on {}", known.len(), first.describe(), date(first.end))
        }
        None => "none is in use".to_owned(),
    }
}
