//! Describes for the operator what a member is waiting for during a takeover, and the status of each peer.

use super::decide::{Stage, Standing};
use super::peers::Heard;
use std::collections::BTreeSet;

/// The sentence for the log and the health probes. `obstacle` says why this member's log must not be chosen.
pub(super) fn describe(own: &Standing, obstacle: Option<&str>, heard: &Heard) -> String {
    let mut agreeing = BTreeSet::from([own.log.member]);
    let mut peers = Vec::new();
    for (peer, answer) in heard {
        let state = match answer {
            Err(why) => why.to_string(),
            Ok(answer) => match reason_not_to_count(own, &answer.standing) {
                Some(reason) => reason.to_owned(),
                None => {
                    agreeing.insert(answer.standing.log.member);
                    describe_stage(answer.standing.stage).to_owned()
                }
            },
        };
        peers.push(format!("{} at {}: {state}", own.log.label(peer.member), peer.url));
    }

    let missing = own.log.quorum().saturating_sub(agreeing.len());
    let awaited = match obstacle {
        Some(obstacle) => format!("waits for the voters to take over, and does not count, since {obstacle}"),
        None if !own.can_vote() => "waits for the voters to take over".to_owned(),
        None if missing == 0 => "waits for a majority of the voters to convert their data and choose a log".to_owned(),
        None => format!("waits for {missing} more of the {} voters to run mechi", own.log.voters().count()),
    };
    format!("{awaited}: {}", peers.join("; "))
}

/// Why the `other` member cannot be part of this member's majority; `None` if it can.
fn reason_not_to_count(own: &Standing, other: &Standing) -> Option<&'static str> {
    // `None` if the keys have not been compared.
    let keys_agree = other.keys_agree_with(own);
    let are_both_doubtful = other.evidence.is_doubtful && own.evidence.is_doubtful;

    if other.cluster != own.cluster {
        Some("it is of another cluster")
    } else if other.log.member == own.log.member {
        Some("it has a copy of this member's directory")
    } else if other.decided.is_some() {
        Some("it has taken over, and loads its data")
    } else if !other.log.has_members_of(&own.log) {
        Some("it lists other members (one of the two must catch up as etcd)")
    } else if other.log.contradicts(&own.log) {
        Some("it has other data at the same log position")
    } else if other.evidence.is_doubtful && keys_agree == Some(false) {
        Some("it has had other keys")
    } else if other.evidence.is_doubtful && other.items_agree_with(own) == Some(false) {
        Some("it has had other users, roles, leases or alarms")
    } else if !other.can_vote() {
        Some("it waits, and does not count")
    } else if are_both_doubtful && keys_agree.is_none() {
        Some("its keys are not compared with this member's, as after a compaction")
    } else {
        None
    }
}

fn describe_stage(stage: Stage) -> &'static str {
    match stage {
        Stage::Unfit | Stage::Read => "it has read etcd's files",
        Stage::Converted => "it has converted its data",
        Stage::Fenced => "etcd can no longer start there",
    }
}
