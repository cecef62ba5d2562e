//! Turns the members' responses into findings about versions, health, alarms, the list of members, and the size.

use super::{Answer, name};
use crate::finding::{Check, Finding};
use crate::limits::CLUSTER_MEMBERS_MAX;
use crate::printers::humanize::bytes;
use mechi_client::pb::{AlarmType, Member};
use mechi_etcd::version::{MINORS, Version};

/// How long a takeover pauses writes on a cluster with little data.
const PAUSE_SECONDS: u64 = 2;

/// The amount of data that makes the pause one second longer.
const BYTES_PER_PAUSE_SECOND: u64 = 50_000_000;

const CLUSTER: &str = "cluster";

/// The finding for an endpoint that does not answer.
pub(super) fn silent(target: &str, why: &str) -> Finding {
    let fix = "see that it runs and has a quorum, and that --endpoints, --cacert, --cert, --key and --user=root fit. \
               An etcd has no quorum once the others serve as \
               Mechi: replace it, too";
    Finding::fail(target, Check::Health, format!("it does not serve: {why}"), fix)
}

/// The finding for a listed member that does not answer.
pub(super) fn missing(member: &Member, why: &str) -> Finding {
    if !member.name.is_empty() {
        return silent(&name(member), why);
    }
    let fix = format!("start it, or `mechictl member remove {:x}`", member.id);
    Finding::fail(&name(member), Check::Health, "it was added, and has never started", fix)
}

/// Judges one member.
pub(super) fn member(member: &Member, answer: &Answer) -> [Finding; 2] {
    let target = name(member);
    [version(&target, answer), health(&target, answer)]
}

fn version(target: &str, answer: &Answer) -> Finding {
    const CHECK: Check = Check::EtcdVersion;
    if answer.is_mechi {
        return Finding::pass(target, CHECK, "it is Mechi already");
    }

    let status = &answer.status;
    if !Version::of(&status.version).is_known() {
        let reason = format!("Mechi does not read the files of etcd {}", status.version);
        let fix = format!("change to etcd 3.{} to 3.{}", MINORS.start(), MINORS.end());
        return Finding::fail(target, CHECK, reason, fix);
    }

    if status.downgrade_info.as_ref().is_some_and(|downgrade| downgrade.enabled) {
        return Finding::fail(target, CHECK, "a downgrade of etcd is under way", "finish or cancel it");
    }
    Finding::pass(target, CHECK, format!("etcd {}", status.version))
}

fn health(target: &str, answer: &Answer) -> Finding {
    const CHECK: Check = Check::Health;
    match answer.status.leader {
        0 => Finding::fail(target, CHECK, "it has no leader", "see that it reaches the other members"),
        _ if answer.status.is_learner => Finding::pass(target, CHECK, "it is a learner"),
        leader if leader == answer.id => Finding::pass(target, CHECK, "it leads"),
        _ => Finding::pass(target, CHECK, "it follows the leader"),
    }
}

/// Judges the cluster as a whole; returns no findings if no member has answered.
pub(super) fn cluster(answers: &[Answer]) -> Vec<Finding> {
    if answers.is_empty() {
        return Vec::new();
    }
    let Some(first_voter) = answers.iter().find(|answer| !answer.status.is_learner) else {
        return vec![Finding::fail(CLUSTER, Check::Members, "only learners respond", "name a voter in --endpoints")];
    };

    let mut findings = vec![members(first_voter, answers), alarms(answers)];
    if !first_voter.is_mechi {
        findings.push(size(answers));
    }
    findings
}

fn alarms(answers: &[Answer]) -> Finding {
    const CHECK: Check = Check::Alarms;
    let is_raised =
        |kind: AlarmType| answers.iter().flat_map(|answer| &answer.alarms).any(|alarm| alarm.alarm == kind as i32);

    if is_raised(AlarmType::Corrupt) {
        let fix = "replace the damaged member while the cluster is etcd, then `mechictl alarm disarm`";
        Finding::fail(CLUSTER, CHECK, "CORRUPT: the members' data differ, and Mechi might take the wrong one", fix)
    } else if is_raised(AlarmType::Nospace) {
        let fix = "compact and defragment, or raise --quota-backend-bytes; then `mechictl alarm disarm`";
        Finding::warn(CLUSTER, CHECK, "NOSPACE: Mechi keeps the alarm, and refuses writes as etcd does", fix)
    } else {
        Finding::pass(CLUSTER, CHECK, "there is none")
    }
}

/// Estimates the pause of writes from the size of the data.
fn size(answers: &[Answer]) -> Finding {
    let used_bytes = answers.iter().map(|answer| answer.status.db_size_in_use).max().unwrap_or(0).unsigned_abs();
    let pause_seconds = PAUSE_SECONDS + used_bytes / BYTES_PER_PAUSE_SECOND;

    let reason = format!(
        "{} in use: writes pause for about {pause_seconds} s, or less after `mechi prepare`, which also checks each \
         member's free space",
        bytes(used_bytes)
    );
    Finding::pass(CLUSTER, Check::Size, reason)
}

/// Judges the list of members, by comparing all answers with that of the `first` voter.
fn members(first: &Answer, answers: &[Answer]) -> Finding {
    const CHECK: Check = Check::Members;
    if answers.iter().any(|answer| answer.cluster != first.cluster) {
        return Finding::fail(CLUSTER, CHECK, "the endpoints are of different clusters", "correct --endpoints");
    }
    if answers.iter().any(|answer| !answer.status.is_learner && answer.members != first.members) {
        let fix =
            "run this again; if they still differ, compare `member list` of each, and replace those that are wrong";
        return Finding::fail(CLUSTER, CHECK, "the members list different members", fix);
    }

    let voters = first.members.iter().filter(|member| !member.is_learner).count();
    let counted = format!("voters: {voters}, learners: {}", first.members.len() - voters);
    if first.members.len() > CLUSTER_MEMBERS_MAX {
        let reason = format!("{counted}; a cluster of Mechi has at most {CLUSTER_MEMBERS_MAX} members");
        return Finding::fail(CLUSTER, CHECK, reason, "remove some under etcd");
    }
    if voters % 2 == 0 && !first.is_mechi {
        let reason = format!("{counted}; while half of the voters are replaced, neither etcd nor Mechi has a quorum");
        return Finding::warn(CLUSTER, CHECK, reason, "add or remove a voter first, or replace the next one at once");
    }
    Finding::pass(CLUSTER, CHECK, counted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Severity::{self, Critical as Fail, Pass, Warning as Warn};
    use mechi_client::pb::{AlarmMember, StatusResponse};

    fn answer(version: &str, voters: u64) -> Answer {
        let status = StatusResponse { version: version.into(), leader: 1, ..Default::default() };
        let members = (1..=voters).map(|id| Member { id, ..Member::default() }).collect();
        Answer { status, members, ..Answer::default() }
    }

    fn verdicts(answers: &[Answer]) -> Vec<Severity> {
        cluster(answers).iter().map(|finding| finding.severity).collect()
    }

    #[test]
    fn only_versions_whose_files_mechi_reads_pass() {
        let versions = ["3.3.27", "3.4.0", "3.7.0-rc.1", "3.8.0", "3.9.0", "3.40.1", "4.5.0", ""];
        let found = versions.map(|version| member(&Member::default(), &answer(version, 1))[0].severity);
        assert_eq!(found, [Fail, Pass, Pass, Pass, Fail, Fail, Fail, Fail]);
    }

    #[test]
    fn members_that_disagree_or_are_corrupt_fail_and_an_even_number_warns() {
        let three = answer("3.5.1", 3);
        assert_eq!(verdicts(&[three.clone(), three.clone()]), [Pass, Pass, Pass]);
        assert_eq!(verdicts(&[three.clone(), answer("3.5.1", 4)]), [Fail, Pass, Pass]);
        assert_eq!(verdicts(&[three.clone(), Answer { cluster: 7, ..three.clone() }]), [Fail, Pass, Pass]);
        assert_eq!(verdicts(&[answer("3.5.1", 4)]), [Warn, Pass, Pass]);
        assert_eq!(verdicts(&[answer("3.5.1", 9)]), [Fail, Pass, Pass]);
        for (alarm, verdict) in [(AlarmType::Corrupt, Fail), (AlarmType::Nospace, Warn)] {
            let alarms = vec![AlarmMember { member_id: 1, alarm: alarm as i32 }];
            assert_eq!(verdicts(&[three.clone(), Answer { alarms, ..three.clone() }]), [Pass, verdict, Pass]);
        }
    }
}
