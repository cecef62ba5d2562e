//! What the members remember of their last hour: restarts, elections, broken links and lost log lines.

use crate::finding::{Check, Finding, age, listed};
use crate::survey::Survey;
use crate::survey::visit::Visit;
use mechi_report::{Kind, MEMORY_SECONDS, Run, Trouble};

/// The shortest silence after which a series of troubles is over.
const SILENCE_SECONDS_MIN: u64 = 15;

/// The shortest run after which a loop of restarts is over.
const STEADY_SECONDS_MIN: u64 = 300;

/// From this many ends without a stop signal within an hour, a member is in a loop of restarts.
const CRASHES_MIN: usize = 2;

/// So it is from this many restarts of any kind within half an hour, as when a liveness probe fails.
const RESTARTS_MIN: usize = 4;

/// From this many in a series, changes of the leader are a trouble. So are broken connections to one member.
const ELECTIONS_MIN: u64 = 5;
const BREAKS_MIN: u64 = 3;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for id in survey.ids() {
        let own_account = survey.visit_of(id).and_then(|visit| restarts(survey, visit));
        findings.extend(own_account.or_else(|| breaks(survey, id)));
    }

    // Restarts and breaks explain elections.
    if findings.is_empty() {
        findings.extend(elections(survey));
    }
    for (visit, trouble) in ongoing(survey, Kind::LostLog) {
        let machine = [survey.name_at(visit)];
        let text = format!("{} drops log lines, since an output is too slow{}", machine[0], detail(trouble));
        findings.push(Finding::warning(Check::LostLog, text).advise_on(&machine, "Mend the reader of the log"));
    }
    findings
}

/// Whether a series goes on: it has not been silent for twice its longest pause. So a client that retries every two
/// minutes is not missed, and the finding for a busy one ends seconds after the fix.
pub(super) fn goes_on(trouble: &Trouble) -> bool {
    let silence_max = (2 * trouble.pause_seconds).clamp(SILENCE_SECONDS_MIN, trouble.kind.pause_seconds_max());
    trouble.last_seconds <= silence_max
}

/// All series of the last hour, each with the member that reports it.
pub(super) fn troubles(survey: &Survey) -> Vec<(&Visit, &Trouble)> {
    let reports = survey.answering().into_iter().filter_map(|visit| Some((visit, visit.report()?)));
    reports.flat_map(|(visit, report)| report.troubles.iter().map(move |trouble| (visit, trouble))).collect()
}

/// The series of one kind that go on.
pub(super) fn ongoing(survey: &Survey, kind: Kind) -> Vec<(&Visit, &Trouble)> {
    troubles(survey).into_iter().filter(|(_, trouble)| trouble.kind == kind && goes_on(trouble)).collect()
}

/// The last event of a series, in parentheses; empty if this user may not see it.
pub(super) fn detail(trouble: &Trouble) -> String {
    if trouble.detail.is_empty() { String::new() } else { format!(" ({})", trouble.detail) }
}

/// A start of a member that has followed an earlier run.
struct Restart {
    age_seconds: u64,
    /// The time from the earlier start to this one.
    after_seconds: u64,
    was_stopped: bool,
}

fn restarts_of(runs: &[Run]) -> Vec<Restart> {
    let restart = |[earlier, later]: &[Run; 2]| Restart {
        age_seconds: later.age_seconds,
        after_seconds: earlier.age_seconds.saturating_sub(later.age_seconds),
        was_stopped: earlier.was_stopped,
    };
    runs.array_windows().map(restart).filter(|restart| restart.age_seconds <= MEMORY_SECONDS).collect()
}

/// Whether these are a loop of restarts. It is over once the member has run for twice as long as between them.
fn is_loop(restarts: &[Restart]) -> bool {
    let crashes = restarts.iter().filter(|restart| !restart.was_stopped).count();
    let in_half_hour = restarts.iter().filter(|restart| restart.age_seconds <= MEMORY_SECONDS / 2).count();

    let longest_run = restarts.iter().skip(1).map(|restart| restart.after_seconds).max().unwrap_or(0);
    let is_steady = restarts.last().is_none_or(|last| last.age_seconds > STEADY_SECONDS_MIN.max(2 * longest_run));
    (crashes >= CRASHES_MIN || in_half_hour >= RESTARTS_MIN) && !is_steady
}

fn restarts(survey: &Survey, visit: &Visit) -> Option<Finding> {
    let restarts = restarts_of(&visit.report()?.runs);
    if !is_loop(&restarts) {
        return None;
    }

    let machine = [survey.name_at(visit)];
    let span = age(restarts[0].age_seconds as f64);
    let text = format!("{} has restarted {} times within {span}", machine[0], restarts.len());
    Some(match restarts.iter().filter(|restart| !restart.was_stopped).count() {
        crashes if crashes >= CRASHES_MIN => {
            crash_loop(format!("{text}, {crashes} times after it was killed or had failed"), &machine)
        }
        _ => Finding::warning(Check::Restarts, format!("{text}, after it was told to stop"))
            .advise_on(&machine, "Unless that was you, see who stops it, such as a liveness probe or a deployment"),
    })
}

fn crash_loop(text: String, machine: &[String]) -> Finding {
    Finding::critical(Check::Restarts, text)
        .advise_on(machine, "Read the end of the log before a restart. An error there says why it has ended")
        .advise_on(machine, "Without one, something kills it: look for a lack of memory in the kernel's log")
}

/// The finding for a member to which the others keep losing their connections.
fn breaks(survey: &Survey, id: u64) -> Option<Finding> {
    let label = format!("{id:x}");
    let of_member = ongoing(survey, Kind::LostPeer).into_iter().filter(|(_, trouble)| trouble.subject == label);
    let (seen_by, trouble) = of_member.max_by_key(|(_, trouble)| trouble.seconds)?;
    if trouble.seconds < BREAKS_MIN {
        return None;
    }

    let machine = [survey.name(id)];
    let (times, span) = (trouble.seconds, age(trouble.first_seconds as f64));
    let text =
        format!("{} has lost its connection to {} {times} times within {span}", survey.name_at(seen_by), machine[0]);
    if survey.visit_of(id).and_then(Visit::report).is_none_or(|report| report.runs.is_empty()) {
        return Some(crash_loop(format!("{text}, as when a member keeps restarting"), &machine));
    }

    let finding = Finding::warning(Check::MemberCutOff, format!("{text}, although it kept running{}", detail(trouble)));
    Some(finding.advise("Check the network between them, and whether one of them is paused or starved of CPU"))
}

fn elections(survey: &Survey) -> Option<Finding> {
    let (_, trouble) = ongoing(survey, Kind::Election).into_iter().max_by_key(|(_, trouble)| trouble.count)?;

    // A leader that is stopped hands over, which is no trouble.
    let runs = survey.answering().into_iter().filter_map(Visit::report).map(|report| &report.runs);
    let restarts = runs.flat_map(|runs| restarts_of(runs));
    let handovers = restarts.filter(|restart| restart.age_seconds <= trouble.first_seconds).count();
    if trouble.count < ELECTIONS_MIN + handovers as u64 {
        return None;
    }

    let text = format!("the leader has changed {} times within {}", trouble.count, age(trouble.first_seconds as f64));
    let finding = Finding::warning(Check::Elections, text)
        .advise("Check the members for pauses, throttled CPUs and slow disks, and the network between them")
        .advise("If the round trip between members is long, give all of them a higher --election-timeout");
    Some(finding)
}

/// A sentence about the members' restarts and elections, whether or not they are a finding.
pub(in super::super) fn summary(survey: &Survey) -> String {
    let mut events = Vec::new();
    for visit in survey.answering() {
        let Some(report) = visit.report() else { return "unknown: this server does not tell".to_owned() };
        let restarts = restarts_of(&report.runs);
        let Some(last) = restarts.last() else { continue };

        let before = if last.was_stopped { "a stop" } else { "a kill or a failure" };
        let (name, count, ago) = (survey.name_at(visit), restarts.len(), age(last.age_seconds as f64));
        events.push(format!("{count} × a restart of {name} (last {ago} ago, after {before})"));
    }

    let elections = troubles(survey).into_iter().filter(|(_, trouble)| trouble.kind == Kind::Election);
    if let Some(last) = elections.map(|(_, trouble)| trouble.last_seconds).min() {
        events.push(format!("a change of the leader (last {} ago)", age(last as f64)));
    }
    if events.is_empty() { "no restart, and no change of the leader".to_owned() } else { listed(&events) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loops(runs: &[(u64, bool)]) -> bool {
        let runs = runs.iter().map(|&(age_seconds, was_stopped)| Run { age_seconds, was_stopped });
        is_loop(&restarts_of(&Vec::from_iter(runs)))
    }

    #[test]
    fn restarts_are_a_loop_until_the_member_has_outlived_their_rhythm() {
        assert!(!loops(&[(90_000, false), (5, false)]), "one crash");
        assert!(!loops(&[(90_000, true), (60, true), (5, false)]), "two rolling restarts");
        assert!(loops(&[(90_000, false), (12, false), (5, false)]));
        assert!(!loops(&[(90_000, false), (412, false), (405, false)]));
        assert!(loops(&[(90_000, false), (2_400, false), (1_200, false)]), "every 20 minutes");
        assert!(loops(&[(500, true), (400, true), (300, true), (200, true), (100, false)]), "a liveness probe");
    }

    #[test]
    fn a_series_goes_on_until_it_is_silent_for_twice_its_longest_pause() {
        let is_on = |pause_seconds, last_seconds| {
            goes_on(&Trouble { kind: Kind::Denied, pause_seconds, last_seconds, ..Trouble::default() })
        };
        assert_eq!([is_on(1, 15), is_on(1, 16), is_on(120, 200), is_on(280, 301)], [true, false, true, false]);
    }
}
