//! The quorum, and members that are down, starting, cut off or stalled.

use super::super::limits::{LEADER_SEARCH_SECONDS_MAX, RESTART_SECONDS_MAX, START_SECONDS_MAX};
use super::{machines, space};
use crate::finding::{Check, Finding, Severity, age, listed};
use crate::survey::Survey;
use crate::survey::obstacle::Obstacle;
use crate::survey::urls::is_at;
use crate::survey::visit::{Read, Visit};
use mechi_client::pb::Member;
use mechi_report::State;
use std::collections::BTreeMap;

/// A member that is started in another way, such as by another package's service, may come up with an empty store.
pub(super) const START: &str = "Start it the way it ran before, with the same flags and data directory";

const RESTART: &str = "If it stays so, restart it the way it ran before, with the same flags and data directory";

pub(super) fn check(survey: &Survey, ctl: &str) -> Vec<Finding> {
    let answering = survey.answering();
    let mut findings = Vec::from_iter(takeover(survey, &answering));
    if answering.is_empty() || findings.iter().any(|finding| finding.severity == Severity::Critical) {
        return findings;
    }
    if !survey.has_quorum()
        && let Some(finding) = no_quorum(survey, &answering)
    {
        return vec![finding];
    }

    for member in survey.members.iter().filter(|member| survey.visit_to(member).is_none()) {
        findings.extend(missing(survey, member, ctl));
    }
    for visit in answering.iter().filter(|visit| !is_left_behind(survey, visit)) {
        findings.extend(starting(survey, visit).or_else(|| not_serving(survey, visit, ctl)));
    }
    findings.extend(broken_links(survey, &answering));

    if findings.is_empty() {
        findings.extend(two_voters(survey, ctl));
    } else if spare_voters(survey) == Some(0) {
        findings[0].text.push_str(". Meanwhile the cluster cannot lose another voter");
    }
    if findings.iter().all(|finding| finding.check != Check::Takeover) {
        findings.extend(versions(survey, &answering));
    }
    findings
}

/// How many more voters the cluster can lose; `None` if that is unknown, or it has no quorum.
pub(in super::super) fn spare_voters(survey: &Survey) -> Option<usize> {
    let voters = survey.voters();
    let takes_part = |member: &&&Member| match survey.visit_to(member) {
        Some(visit) => visit.has_leader() && visit.state().is_none_or(|state| state == State::Serving),
        None => !is_absent(survey, member),
    };
    let spare = voters.iter().filter(takes_part).count().saturating_sub(voters.len() / 2 + 1);
    (survey.has_member_list() && survey.has_quorum()).then_some(spare)
}

fn two_voters(survey: &Survey, ctl: &str) -> Option<Finding> {
    if survey.members.iter().filter(|member| !member.is_learner).count() != 2 {
        return None;
    }

    let finding = Finding::warning(Check::TwoVoters, "the cluster has two voters, so it stops if either of them does");
    Some(match survey.members.iter().find(|member| member.is_learner) {
        Some(learner) => {
            let advice = format!("If the learner {} is meant to vote, promote it", survey.name(learner.id));
            finding.suggest(advice, format!("{ctl} member promote {:016x}", learner.id))
        }
        None => finding.advise("Add a third member"),
    })
}

/// Whether this member still runs etcd, while the others have taken over.
fn is_left_behind(survey: &Survey, visit: &Visit) -> bool {
    visit.is_etcd() && survey.visits.iter().any(|other| other.report().is_some() && other.has_leader())
}

/// The finding for a takeover from etcd that is under way.
fn takeover(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    let names = |visits: &[&Visit]| Vec::from_iter(visits.iter().map(|visit| survey.name_at(visit)));
    let left_behind = Vec::from_iter(answering.iter().copied().filter(|visit| is_left_behind(survey, visit)));
    if !left_behind.is_empty() {
        let names = names(&left_behind);
        let text = format!("Mechi has taken over, and etcd still runs on {}, without a quorum", listed(&names));
        let advice =
            "Replace etcd with Mechi, with the same flags and data directory. Its clients get no service until then";
        return Some(Finding::notice(Check::Takeover, text).advise_on(&names, advice));
    }

    let waiting = survey.taking_over();
    let reason = &waiting.first()?.report()?.reason;
    let (severity, effect) = match (survey.has_quorum(), answering.is_empty()) {
        (true, _) => (Severity::Notice, "etcd goes on serving"),
        (false, true) => (Severity::Critical, "no member in --endpoints serves"),
        (false, false) => (Severity::Critical, "writes pause until a majority runs Mechi"),
    };
    let text = format!("a takeover from etcd is under way, and {effect}. {}: {reason}", survey.name_at(waiting[0]));
    let finding = Finding::new(severity, Check::Takeover, text)
        .advise(format!("Leave {} running, and go on with the next member of the takeover", listed(&names(&waiting))));
    Some(finding)
}

/// The finding for a member that says that it is on its way to serving.
fn starting(survey: &Survey, visit: &Visit) -> Option<Finding> {
    let report = visit.report()?;
    let uptime = visit.uptime_seconds().unwrap_or(0.0);
    let opened_seconds = report.runs.last().map_or(0, |run| run.age_seconds);

    let is_starting = match report.state {
        State::Starting | State::CatchingUp => true,
        State::NoLeader => opened_seconds < LEADER_SEARCH_SECONDS_MAX,
        State::Takeover | State::WaitsForSpace | State::SteppedOut | State::Serving => false,
    };
    if !is_starting {
        return None;
    }

    let machine = [survey.name_at(visit)];
    let mut text = format!("{} was started {} ago, and does not serve yet: {}", machine[0], age(uptime), report.reason);
    if let Some(entries) = survey.views_of(visit.id()?).iter().find_map(|view| view.entries_behind) {
        text.push_str(&format!(". It lacks {entries} of the leader's entries"));
    }

    let severity = if uptime < START_SECONDS_MAX as f64 { Severity::Notice } else { Severity::Warning };
    let finding = Finding::new(severity, Check::MemberStarting, text)
        .advise("Wait for it before you stop another member. A restart would not make it faster")
        .advise_on(&machine, "If it makes no progress, its log says what it waits for");
    Some(finding)
}

/// Sentences with the reasons for which members cannot connect to others, as the first of them gives them.
fn dial_errors(survey: &Survey, from: &[&Visit], is_wanted: impl Fn(u64) -> bool) -> String {
    let mut errors = BTreeMap::new();
    for visit in from {
        let peers = visit.report().into_iter().flat_map(|report| &report.peers);
        for peer in peers.filter(|peer| !peer.why_lost.is_empty() && is_wanted(peer.id)) {
            let sentence = format!(". From {} to {}: {}", survey.name_at(visit), survey.name(peer.id), peer.why_lost);
            errors.entry(peer.id).or_insert(sentence);
        }
    }
    errors.into_values().collect()
}

/// The finding for a cluster in which no read succeeded. Returns `None` if a majority is running and has a leader,
/// since the reads were then only slow.
fn no_quorum(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    if !survey.has_member_list() {
        return no_quorum_without_member_list(survey, answering);
    }

    let voters = survey.voters();
    let needed = voters.len() / 2 + 1;
    let absent: Vec<&Member> = voters.iter().copied().filter(|member| is_absent(survey, member)).collect();
    let running = voters.len() - absent.len();

    if running >= needed {
        if answering.iter().any(|visit| visit.has_leader()) {
            return None;
        }
        return Some(no_election(survey, answering, running, voters.len()));
    }

    let names = Vec::from_iter(absent.iter().map(|member| survey.name(member.id)));
    let reasons = Vec::from_iter(absent.iter().map(|member| describe_absence(survey, member)));
    let text = format!(
        "the cluster has no quorum: it needs {needed} of its {} voters, and only {running} can be found. {}",
        voters.len(),
        reasons.join(". ")
    );
    let is_hung = absent.iter().any(|member| obstacle_of(survey, member) == Some(&Obstacle::Silent));
    Some(with_steps_for_quorum(survey, Finding::critical(Check::NoQuorum, text), &names, is_hung))
}

/// The finding for a cluster in which a majority is running, but has not elected a leader.
fn no_election(survey: &Survey, answering: &[&Visit], running: usize, voters: usize) -> Finding {
    let names = Vec::from_iter(answering.iter().map(|visit| survey.name_at(visit)));
    let mut text = format!("there is no leader, although {running} of {voters} voters run");
    let is_closed = |visit: &&&Visit| visit.role() == "starting";
    if let Some((visit, report)) = answering.iter().filter(is_closed).find_map(|visit| Some((visit, visit.report()?))) {
        text.push_str(&format!(". {} does not take part yet: {}", survey.name_at(visit), report.reason));
        return Finding::critical(Check::NoQuorum, text)
            .advise("Run the doctor again in a moment. Nothing is lost, so do not recover or restore");
    }
    text.push_str(": they do not reach each other at their peer URLs, or an election is under way");
    text.push_str(&dial_errors(survey, answering, |_| true));

    let peer_urls = Vec::from_iter(survey.voters().into_iter().flat_map(|member| member.peer_ur_ls.clone()));
    let peer_urls = if peer_urls.is_empty() { "the peer URLs".to_owned() } else { listed(&peer_urls) };

    Finding::critical(Check::NoQuorum, text)
        .advise("Run the doctor again in a few seconds. Nothing is lost, so do not recover or restore")
        .advise_on(&names, "The log has the reason, in the line `cannot talk to another member`")
        .advise(format!("Repair the network, the firewall or the peer certificates for {peer_urls}"))
}

/// Like [`no_quorum`], for when we have no member list: without a quorum no login works, and a member that has just
/// started lists no members. The members' ids are taken from the metrics instead.
fn no_quorum_without_member_list(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    if answering.iter().any(|visit| visit.has_leader()) {
        return None;
    }

    // Count every member that has not answered as a voter. It may be a learner, but that error can never make us claim
    // a majority that does not exist.
    let known_ids = answering[0].known_ids();
    let running = answering.iter().filter(|visit| !visit.is_learner()).count();
    let voters = known_ids.len().saturating_sub(answering.len()) + running;
    if known_ids.len() > 1 && running > voters / 2 {
        return Some(no_election(survey, answering, running, voters));
    }

    let names = Vec::from_iter(answering.iter().map(|visit| survey.name_at(visit)));
    let mut text = format!("the cluster has no quorum, as seen from {}: there is no leader", listed(&names));

    let lost = known_ids.into_iter().filter(|id| survey.visit_of(*id).is_none() && !survey.is_connected(*id));
    let lost_ids = Vec::from_iter(lost.map(|id| format!("{id:x}")));
    if !lost_ids.is_empty() {
        text.push_str(&format!(", and no connection to the members {}", listed(&lost_ids)));
    }

    let silent = survey.visits.iter().filter(|visit| visit.obstacle().is_some_and(Obstacle::is_absence));
    let mut machines = Vec::from_iter(silent.map(|visit| visit.url().to_owned()));
    let mut finding = Finding::critical(Check::NoQuorum, text);
    if machines.is_empty() {
        machines.push("each other member".to_owned());
        finding = finding.advise("Name all members in --endpoints. If the others have a leader, this one is cut off");
    }
    Some(with_steps_for_quorum(survey, finding, &machines, false))
}

fn with_steps_for_quorum(survey: &Survey, finding: Finding, machines: &[String], is_hung: bool) -> Finding {
    let advice =
        format!("{}. The cluster then goes on by itself, and nothing is lost", if is_hung { RESTART } else { START });
    let finding = finding
        .advise_on(machines, advice)
        .advise_on(machines, "If a member does not start, or runs already, its log says why");

    if survey.visits.iter().any(Visit::is_etcd) {
        return finding.advise("Only if a majority is gone for good, restore a snapshot. That loses all later writes");
    }
    let last_resort = "Only if a majority is gone for good, begin a new cluster from a remaining member. That loses \
                       the writes that only the others had. This shows the steps";
    finding.suggest(last_resort, "mechi recover --help")
}

fn obstacle_of<'a>(survey: &'a Survey, member: &Member) -> Option<&'a Obstacle> {
    survey.failed_visit_of(member)?.obstacle()
}

/// Whether there is no evidence that a member is running. A peer's connection to the member counts as evidence, unless
/// our own request to the member hangs: peers keep their connections to a frozen member for a while. Then only its
/// answers to the leader count.
fn is_absent(survey: &Survey, member: &Member) -> bool {
    if survey.visit_of(member.id).is_some() {
        return false;
    }

    match obstacle_of(survey, member) {
        Some(Obstacle::Silent) => survey.views_of(member.id).iter().all(|view| view.entries_behind.is_none()),
        Some(obstacle) if !obstacle.is_absence() => false,
        _ => !survey.is_connected(member.id),
    }
}

/// A sentence that gives the evidence that a member is absent.
fn describe_absence(survey: &Survey, member: &Member) -> String {
    let name = survey.name(member.id);
    match survey.failed_visit_of(member).and_then(|visit| Some((visit.url(), visit.obstacle()?))) {
        Some((url, Obstacle::Refused)) => format!("{name} is down: nothing listens at {url}"),
        Some((url, Obstacle::Silent)) => {
            format!("{name} hangs: {url} accepts a connection, but does not answer")
        }
        Some((url, obstacle)) => format!("{name} is down or cut off: {url} {obstacle}"),
        None => format!("{name} is down or cut off: no other member has a connection to it"),
    }
}

/// The finding for a member that has not answered while the others have a quorum. Returns `None` for a failed
/// handshake, which the module `access` reports.
fn missing(survey: &Survey, member: &Member, ctl: &str) -> Option<Finding> {
    let id = member.id;
    let machine = [survey.name(id)];
    let obstacle = obstacle_of(survey, member);

    let views = survey.views_of(id);
    let lost_seconds = views.iter().filter_map(|view| view.lost_seconds).max();

    if member.client_ur_ls.is_empty() {
        let urls = listed(&member.peer_ur_ls);
        if survey.is_connected(id) {
            let text = format!("the new member {id:x} at {urls} has started, and catches up");
            return Some(
                Finding::notice(Check::MemberStarting, text).advise("Wait for it before you stop another member"),
            );
        }

        let is_new = lost_seconds.is_some_and(|seconds| seconds < START_SECONDS_MAX);
        let severity = if is_new { Severity::Notice } else { Severity::Warning };
        let text = format!("member {id:x} at {urls} was added, and has not started");
        let finding = Finding::new(
            severity,
            Check::MemberUnstarted,
            text + &dial_errors(survey, &survey.answering(), |to| to == id),
        )
        .advise(
            "Start it with an empty data directory. Unless it is one of the cluster's first members, give it the \
                 variables that `member add` or `member replace` has printed",
        )
        .suggest("If it is not wanted, remove it", format!("{ctl} member remove {id:016x}"));
        return Some(finding);
    }
    if obstacle.is_some_and(|obstacle| !obstacle.is_absence()) {
        return None;
    }

    if !is_absent(survey, member) && obstacle == Some(&Obstacle::Silent) {
        let text = format!(
            "{} answers the leader, but no new client at {}: it may have used up its connections",
            machine[0],
            listed(&member.client_ur_ls)
        );
        let finding = Finding::critical(Check::Stalled, text)
            .advise_on(&machine, "If so, its log says `no more connections are served`")
            .suggest("On that machine, find the client that holds them, and restart that client", "ss -tn")
            .advise("If the clients need so many, raise the member's limit on open files");
        return Some(finding);
    }
    if !is_absent(survey, member) {
        let text = format!(
            "{} is not checked: other members are connected to it, but {} does not lead to it from here",
            machine[0],
            listed(&member.client_ur_ls)
        );
        let advice = "Add a URL that does to --endpoints, or correct its --advertise-client-urls";
        return Some(Finding::warning(Check::Unchecked, text).advise(advice));
    }

    let stopped_seconds = views.iter().filter(|view| view.has_left).find_map(|view| view.lost_seconds);
    if let Some(seconds) = stopped_seconds.filter(|seconds| *seconds < RESTART_SECONDS_MAX) {
        let text = format!("{} was stopped {} ago, as for a restart", machine[0], age(seconds as f64));
        return Some(Finding::notice(Check::MemberDown, text).advise_on(&machine, START));
    }

    let finding = Finding::warning(Check::MemberDown, describe_absence(survey, member))
        .advise_on(&machine, if obstacle == Some(&Obstacle::Silent) { RESTART } else { START })
        .advise_on(&machine, "If it does not start, its log says why")
        .suggest("Only if its data is lost for good, replace it", format!("{ctl} member replace {id:016x}"));
    Some(finding)
}

/// The finding for a member that answers, but cannot serve a linearizable read.
fn not_serving(survey: &Survey, visit: &Visit, ctl: &str) -> Option<Finding> {
    let machine = [survey.name_at(visit)];
    let name = &machine[0];

    let is_slow = visit.has_leader() && machines::slow_disk(survey, visit).is_some();
    if is_slow || space::is_disk_full(survey, visit) {
        return None;
    }

    if !visit.has_leader() {
        let member = survey.members.iter().find(|member| Some(member.id) == visit.id());
        let serves_clients = |member: &Member| member.peer_ur_ls.iter().any(|url| is_at(&visit.client, url));
        if member.is_some_and(serves_clients) {
            let text = format!("{name} is cut off, because its peer URL {} is where it serves clients", visit.url());
            let advice = "Restart it with the port of its --listen-peer-urls in --initial-advertise-peer-urls";
            return Some(Finding::warning(Check::MemberCutOff, text).advise_on(&machine, advice));
        }

        let reasons = dial_errors(survey, &[visit], |_| true)
            + &dial_errors(survey, &survey.answering(), |to| Some(to) == visit.id());
        let text = format!("{name} runs, but knows no leader, while other members have one: it is cut off{reasons}");
        let finding = Finding::warning(Check::MemberCutOff, text)
            .advise_on(&machine, "Its log says what it waits for, or why it cannot talk to a member")
            .advise("Repair the network, the firewall or the certificates between the peer URLs. It then catches up");
        return Some(finding);
    }

    let mut text = match &visit.answers.read {
        _ if visit.is_stepped_out() => {
            format!("{name} cannot keep up, and has stepped out: its clients use the other members")
        }
        Read::Failed(why) => format!("{name} knows a leader, but serves no read in time ({why})"),
        Read::Confirmed | Read::Refused(_) | Read::Untried => return None,
    };
    if survey.lag_of(visit) > 0 {
        text.push_str(&format!(". It is {} entries behind", survey.lag_of(visit)));
    }
    let finding = Finding::critical(Check::Stalled, text)
        .advise("Run the doctor again in a few seconds: a member may just have failed, or this one may be catching up")
        .suggest("See whether a client overloads the cluster", format!("{ctl} top --once"))
        .advise_on(&machine, "Check its free disk space, CPU, memory and network, and read its log");
    Some(finding)
}

/// Reports members that have a leader but no connection to each other. If the leader failed, they might be unable to
/// elect a new one.
fn broken_links(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    // The others need a moment to dial a member that has just started.
    let is_settled = |visit: &Visit| visit.uptime_seconds().is_none_or(|up| up >= LEADER_SEARCH_SECONDS_MAX as f64);
    let with_leader = Vec::from_iter(answering.iter().copied().filter(|visit| visit.has_leader() && is_settled(visit)));

    let mut clauses = Vec::new();
    let mut machines = Vec::new();
    for from in &with_leader {
        let is_lost =
            |to: &&&Visit| to.id() != from.id() && to.id().and_then(|id| from.is_connected_to(id)) == Some(false);
        let lost = Vec::from_iter(with_leader.iter().filter(is_lost).map(|to| survey.name_at(to)));
        if !lost.is_empty() {
            clauses.push(format!("{} has no connection to {}", survey.name_at(from), listed(&lost)));
            machines.push(survey.name_at(from));
        }
    }
    if clauses.is_empty() {
        return None;
    }

    let reasons = dial_errors(survey, &with_leader, |to| with_leader.iter().any(|visit| visit.id() == Some(to)));
    let finding = Finding::warning(Check::MemberCutOff, clauses.join("; ") + &reasons)
        .advise_on(&machines, "The log has the reason, in the line `cannot talk to another member`")
        .advise("Repair the network, the firewall or the certificates between the peer URLs");
    Some(finding)
}

fn versions(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    let mut names_by_version = BTreeMap::<String, Vec<String>>::new();
    for visit in answering {
        if let Some(version) = visit.version() {
            names_by_version.entry(version).or_default().push(survey.name_at(visit));
        }
    }
    if names_by_version.len() < 2 {
        return None;
    }

    let parts =
        Vec::from_iter(names_by_version.iter().map(|(version, names)| format!("{version} on {}", listed(names))));
    let finding =
        Finding::warning(Check::Versions, format!("the members run different versions: {}", parts.join("; ")));
    Some(finding.advise("Finish the upgrade or downgrade, one member at a time"))
}
