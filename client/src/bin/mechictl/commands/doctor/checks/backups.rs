//! Checks continuous backups. Only the leader writes backups and updates their metrics, so we take the highest or
//! newest value that any member reports.

use super::super::limits::{BACKUP_LAG_SECONDS_MAX, FAILING_BACKUP_LAG_SECONDS_MAX, PROOF_AGE_SECONDS_MAX};
use crate::finding::{Check, Finding, age};
use crate::survey::Survey;

/// The highest value of `mechi_backup_<metric>` among the members; `None` if no member reports it.
pub(in super::super) fn highest(survey: &Survey, metric: &str) -> Option<f64> {
    let name = format!("mechi_backup_{metric}");
    survey.visits.iter().filter_map(|visit| visit.metric(&name)).reduce(f64::max)
}

/// The age of the newest timestamp in `mechi_backup_<metric>` among the members; `None` if no member has set it yet.
pub(in super::super) fn age_seconds(survey: &Survey, metric: &str) -> Option<f64> {
    let name = format!("mechi_backup_{metric}");

    // Compare each timestamp with the clock of the member that reported it, since clocks may differ.
    let ages = survey.visits.iter().filter_map(|visit| {
        let time = visit.metric(&name).filter(|time| *time > 0.0)?;
        Some(visit.clock_seconds() - time)
    });
    ages.reduce(f64::min)
}

pub(super) fn check(survey: &Survey) -> Option<Finding> {
    // Skip the check if backups are off or there is no leader. Backups pause without a leader, but another check
    // reports that cause.
    let leader = survey.leader().filter(|_| survey.has_quorum() && highest(survey, "enabled") > Some(0.0))?;
    let machine = [survey.name_at(leader)];

    if leader.metric("mechi_backup_enabled") == Some(0.0) {
        let text =
            format!("no backups are written: the leader, {}, lacks the --backup-to that others have", machine[0]);
        return Some(Finding::critical(Check::Backups, text).advise("Restart it with the same --backup- flags"));
    }
    if highest(survey, "forked") > Some(0.0) {
        let finding = Finding::warning(Check::Backups, "the target has backups of two histories of this cluster");
        return Some(finding.advise("Look for a running copy of a member. Stop it, and move its backups away"));
    }

    let uptime = leader.uptime_seconds().unwrap_or(0.0);
    let lag = age_seconds(survey, "written_timestamp_seconds");
    let proof_age = age_seconds(survey, "proven_timestamp_seconds");
    let has_failed = leader.metric("mechi_backup_failures_total") > Some(0.0);

    let finding = if proof_age.unwrap_or(uptime) > PROOF_AGE_SECONDS_MAX {
        let text = match proof_age {
            Some(seconds) => format!("the last proven backup is {} old", age(seconds)),
            None => "no backup is proven".to_owned(),
        };
        Finding::critical(Check::Backups, text)
    } else if has_failed && lag.is_none_or(|lag| lag > FAILING_BACKUP_LAG_SECONDS_MAX) {
        let since = lag.map_or_else(|| "it has written none".to_owned(), |lag| format!("they are {} behind", age(lag)));
        Finding::warning(Check::Backups, format!("the leader fails to write backups: {since}"))
    } else if lag.unwrap_or(uptime) > BACKUP_LAG_SECONDS_MAX {
        let text = format!("no change has reached the backups for {}", age(lag.unwrap_or(uptime)));
        Finding::warning(Check::Backups, text)
    } else {
        return None;
    };

    let finding = finding.advise_on(&machine, "The leader's log has the reason").advise(
        "Repair the target of --backup-to. `mechictl backup check TARGET` tests it, and the leader keeps trying",
    );
    Some(finding)
}
