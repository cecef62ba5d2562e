//! The summary below the findings: a row for each member, and a line for each subject, such as space or backups. If a
//! fact could not be determined, its line says why.

use super::checks::{backups, certificates, space};
use super::finding::{age, date, listed};
use super::survey::Survey;
use super::visit::{Visit, now_seconds};
use mechi_client::{Error, Kind};

/// A row of the member table. `visit` holds the member's responses, or is `None` if the member was not reached.
pub(super) struct Row<'a> {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) role: &'static str,
    pub(super) visit: Option<&'a Visit>,
}

pub(super) fn members(survey: &Survey) -> Vec<Row<'_>> {
    let mut ids: Vec<u64> = survey.members.iter().map(|member| member.id).collect();
    if ids.is_empty() {
        ids = survey.answering().into_iter().filter_map(Visit::id).collect();
    }

    let row = |id: u64| {
        let visit = survey.visit_of(id);
        let role = match visit {
            None => "unreachable",
            Some(visit) if !visit.has_leader() => "no leader",
            Some(visit) if visit.is_leader() => "leader",
            Some(visit) if visit.is_learner() => "learner",
            Some(_) => "follower",
        };
        Row { id, name: survey.name(id), role, visit }
    };
    ids.into_iter().map(row).collect()
}

/// Returns each subject's name with a sentence about it. The list is empty if no member has answered.
pub(super) fn subjects(survey: &Survey) -> Vec<(&'static str, String)> {
    if survey.answering().is_empty() {
        return Vec::new();
    }
    vec![
        ("space", largest_prefix(survey)),
        ("undo", undo_window(survey)),
        ("backups", last_backup(survey)),
        ("disks", disks(survey)),
        ("clocks", clocks(survey)),
        ("certificates", first_certificate_to_expire(survey)),
    ]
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
