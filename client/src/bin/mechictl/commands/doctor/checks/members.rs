//! The quorum, and members that are down, cut off or stalled.

use super::super::finding::{Cause, Finding, listed};
use super::super::obstacle::Obstacle;
use super::super::survey::Survey;
use super::super::visit::{Read, Visit};
use super::{machines, show_log, space};
use mechi_client::pb::Member;
use std::collections::BTreeMap;

pub(super) fn check(survey: &Survey, ctl: &str) -> Vec<Finding> {
    let answering = survey.answering();
    if answering.is_empty() {
        return Vec::new();
    }
    if !survey.has_quorum()
        && let Some(finding) = no_quorum(survey, &answering)
    {
        return vec![finding];
    }

    let mut findings = Vec::new();
    for member in survey.members.iter().filter(|member| survey.visit_of(member.id).is_none()) {
        findings.extend(missing(survey, member, ctl));
    }
    for visit in &answering {
        findings.extend(not_serving(survey, visit, ctl));
    }
    findings.extend(broken_links(survey, &answering));
    findings.extend(versions(survey, &answering));
    findings
}

/// The finding for a cluster in which no read succeeded. Returns `None` if a majority is running and has a leader,
/// since the reads were then only slow.
fn no_quorum(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    if !survey.has_member_list() {
        return no_quorum_without_member_list(survey, answering);
    }

    let voters: Vec<&Member> = survey.members.iter().filter(|member| !member.is_learner).collect();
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
    Some(with_steps_for_quorum(survey, Finding::critical(Cause::NoQuorum, text), &names, is_hung))
}

/// The finding for a cluster in which a majority is running, but has not elected a leader.
fn no_election(survey: &Survey, answering: &[&Visit], running: usize, voters: usize) -> Finding {
    let names = Vec::from_iter(answering.iter().map(|visit| survey.name_at(visit)));
    let text = format!(
        "there is no leader, although {running} of {voters} voters run: they do not reach each other at their peer \
         URLs, or an election is under way"
    );

    let listed_voters = survey.members.iter().filter(|member| !member.is_learner);
    let peer_urls = Vec::from_iter(listed_voters.flat_map(|member| member.peer_ur_ls.clone()));
    let peer_urls = if peer_urls.is_empty() { "the peer URLs".to_owned() } else { listed(&peer_urls) };

    Finding::critical(Cause::NoQuorum, text)
        .advise("Run the doctor again in a few seconds. Nothing is lost, so do not recover or restore")
        .suggest_on(&names, "Look for `cannot talk to another member`, which has the reason", show_log(survey))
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
    let mut finding = Finding::critical(Cause::NoQuorum, text);
    if machines.is_empty() {
        machines.push("each other member".to_owned());
        finding = finding.advise("Name all members in --endpoints. If the others have a leader, this one is cut off");
    }
    Some(with_steps_for_quorum(survey, finding, &machines, false))
}

fn with_steps_for_quorum(survey: &Survey, finding: Finding, machines: &[String], is_hung: bool) -> Finding {
    let (advice, verb) = if is_hung {
        ("If it stays so, restart what does not answer", "restart")
    } else {
        ("Start what is stopped", "start")
    };
    let advice = format!("{advice}. The cluster then goes on by itself, and nothing is lost");
    let start = format!("sudo systemctl {verb} {}", survey.systemd_unit());

    let finding = finding.suggest_on(machines, advice, start).suggest_on(
        machines,
        "If a member does not start, or runs already, its log says why",
        show_log(survey),
    );

    if survey.systemd_unit() == "etcd" {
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
/// our own request to the member hangs: peers keep their connections to a frozen member for a while.
fn is_absent(survey: &Survey, member: &Member) -> bool {
    if survey.visit_of(member.id).is_some() {
        return false;
    }

    match obstacle_of(survey, member) {
        Some(Obstacle::Silent) => true,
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
            format!("{name} hangs, or is starting: {url} accepts a connection, but does not answer")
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

    if member.client_ur_ls.is_empty() {
        let text = format!("member {id:x} at {} has not started", listed(&member.peer_ur_ls));
        let finding = Finding::warning(Cause::MemberUnstarted, text)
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

    if !is_absent(survey, member) {
        let text = format!(
            "{} is not checked: other members are connected to it, but {} does not lead to it from here",
            machine[0],
            listed(&member.client_ur_ls)
        );
        let advice = "Add a URL that does to --endpoints, or correct its --advertise-client-urls";
        return Some(Finding::warning(Cause::Unchecked, text).advise(advice));
    }

    let finding = Finding::warning(Cause::MemberDown, describe_absence(survey, member));
    let finding = if obstacle == Some(&Obstacle::Silent) {
        finding.suggest_on(
            &machine,
            "If it stays so, restart it",
            format!("sudo systemctl restart {}", survey.systemd_unit()),
        )
    } else {
        finding.suggest_on(&machine, "Start it", format!("sudo systemctl start {}", survey.systemd_unit()))
    };
    let finding = finding
        .suggest_on(&machine, "If it does not start, its log says why", show_log(survey))
        .suggest("Only if its data is lost for good, replace it", format!("{ctl} member replace {id:016x}"));
    Some(finding)
}

/// The finding for a member that answers, but cannot serve a linearizable read.
fn not_serving(survey: &Survey, visit: &Visit, ctl: &str) -> Option<Finding> {
    let machine = [survey.name_at(visit)];
    let name = &machine[0];

    if !visit.has_leader() {
        let text = format!(
            "{name} runs, but knows no leader, while other members have one: it is cut off from them, or is starting"
        );
        let finding = Finding::warning(Cause::MemberCutOff, text)
            .suggest_on(&machine, "Its log says what it waits for, or why it cannot talk to a member", show_log(survey))
            .advise("Repair the network, the firewall or the certificates between the peer URLs. It then catches up");
        return Some(finding);
    }

    let Read::Failed(error) = &visit.answers.read else { return None };
    if machines::slow_disk(survey, visit).is_some() || space::is_disk_full(survey, visit) {
        return None;
    }

    let why = error.as_ref().map_or_else(|| "no response".to_owned(), ToString::to_string);
    let mut text = if visit.is_stepped_out() {
        format!("{name} cannot keep up, and has stepped out: its clients use the other members")
    } else {
        format!("{name} knows a leader, but serves no read in time ({why})")
    };
    if survey.lag_of(visit) > 0 {
        text.push_str(&format!(". It is {} entries behind", survey.lag_of(visit)));
    }
    let finding = Finding::critical(Cause::Stalled, text)
        .advise("Run the doctor again in a few seconds: a member may just have failed, or this one may be catching up")
        .suggest("See whether a client overloads the cluster", format!("{ctl} top --once"))
        .suggest_on(&machine, "Check its free disk space, CPU, memory and network, and read its log", show_log(survey));
    Some(finding)
}

/// Reports members that have a leader but no connection to each other. If the leader failed, they might be unable to
/// elect a new one.
fn broken_links(survey: &Survey, answering: &[&Visit]) -> Option<Finding> {
    let with_leader: Vec<&Visit> = answering.iter().copied().filter(|visit| visit.has_leader()).collect();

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

    let finding = Finding::warning(Cause::MemberCutOff, clauses.join("; "))
        .suggest_on(&machines, "Look for `cannot talk to another member`, which has the reason", show_log(survey))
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
        Finding::warning(Cause::Versions, format!("the members run different versions: {}", parts.join("; ")));
    Some(finding.advise("Finish the upgrade or downgrade, one member at a time"))
}
