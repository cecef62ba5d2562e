//! Decides a member's next step in a takeover. The step is a pure function of the members' *standings*: the summary of
//! its log and its progress that each member publishes.
//!
//! The cluster must begin with one log that has every committed entry, and with data that has not diverged. So a member
//! has its data *confirmed*, by comparing it with the data of a majority. Once a majority has read etcd's files, the
//! member converts its data into a *state*, a snapshot in Mechi's format. Once a majority has converted, the member
//! *fences* its data directory: it locks etcd out for good, so that its log can no longer change.
//!
//! The fenced voters then choose one log by single-decree Paxos. They send no requests: each publishes its durable
//! standing and reads the others', which may be old. docs/internals/takeover.md has the argument.

use crate::etcd_files::compare_buckets::Item;
use mechi_core::types::{Index, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a member publishes. From [`Stage::Fenced`] on, it is durable before it is published, and `log` never changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) cluster: u64,
    pub(super) log: Log,
    pub(super) stage: Stage,
    /// The member accepts no vote of a lower ballot.
    pub(super) promised: Ballot,
    /// The member's newest vote. The member has the state of the voted log on its disk.
    pub(super) accepted: Option<Vote>,
    /// The log that the cluster begins with.
    pub(super) decided: Option<Log>,
    #[serde(default, skip_serializing_if = "Evidence::is_empty")]
    pub(super) evidence: Evidence,
}

/// The results of comparing a member's data with that of the other members. Keys are compared separately from *items*:
/// users, roles, leases and alarms.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// True until the member's keys and items are confirmed. The log of a doubtful member is never chosen.
    pub(super) is_doubtful: bool,
    /// The revision and the content sum after the member's committed entries.
    pub(super) committed: Option<(i64, u64)>,
    /// The comparison of keys with each older log, indexed by the hash [`Log::state`]. The value says whether this
    /// member once had the same keys as that log has at its commit index, or is `None` if this member cannot tell.
    pub(super) compared: BTreeMap<u64, Option<bool>>,
    /// The ids of a majority of voters that reported equal key hashes while they still ran etcd; otherwise empty.
    pub(super) etcds: Vec<u64>,
    /// The comparison of items with each log that is not newer than this member's, indexed by the hash [`Log::state`].
    /// The value says whether the items match.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) matched: BTreeMap<u64, bool>,
    /// The users, roles and leases that this member's uncommitted entries may have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) open_items: Vec<Item>,
}

impl Evidence {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// How far a member has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Its log cannot be chosen, and it does not vote. It only follows the others' decision.
    #[default]
    Unfit,
    /// It has read etcd's files.
    Read,
    /// It has converted its data, and has the resulting state on its disk.
    Converted,
    /// etcd can no longer run on its directory.
    Fenced,
}

/// A summary of one member's raft log under etcd, and of the data that the log leads to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Log {
    pub(super) member: u64,
    /// The members after its committed entries, by ascending id.
    pub(super) members: Vec<Seat>,
    pub(super) removed: Vec<u64>,
    /// Term and index of its last entry.
    pub(super) last: (Term, Index),
    pub(super) commit: Index,
    /// The member's current term; in a vote, the term in which the cluster begins.
    pub(super) term: Term,
    /// The revision and the content sum after the last entry.
    pub(super) keys: (i64, u64),
    /// The hash of the whole state after that entry.
    pub(super) state: u64,
}

/// One member in etcd's member list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Seat {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
    pub(super) is_learner: bool,
}

/// A Paxos ballot: one attempt to choose a log. Only the ballot's owner may propose in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Ballot {
    pub(super) round: u64,
    pub(super) owner: u64,
}

/// The log that was proposed in a ballot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Vote {
    pub(super) ballot: Ballot,
    pub(super) log: Log,
}

/// What a member does next.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    Wait,
    /// Clear `is_doubtful`, because this member's data is known to match a majority's.
    Confirm,
    Convert,
    Fence,
    Promise(Ballot),
    /// Get the state of the vote's log, and only then record the vote.
    Accept(Vote),
    /// Fence, unless that is done, and begin with this log.
    Decide(Log),
}

/// Returns the next step of `own`. `others` has at most one standing of each other member.
pub(super) fn next(own: &Standing, others: &[Standing]) -> Step {
    let of_same_cluster = || others.iter().filter(|other| other.cluster == own.cluster);
    if let Some(log) = of_same_cluster().find_map(|other| other.decided.clone()) {
        return Step::Decide(log);
    }
    if !own.can_vote() {
        return Step::Wait;
    }

    // Only voters with the same member list form a majority together.
    let mut voters: Vec<&Standing> =
        of_same_cluster().filter(|other| other.can_vote() && other.log.has_members_of(&own.log)).collect();
    voters.push(own);

    if own.evidence.is_doubtful && can_confirm(own, &voters) {
        return Step::Confirm;
    }

    match own.stage {
        Stage::Read if voters_at_or_past(Stage::Read, own, &voters).len() >= own.log.quorum() => Step::Convert,
        Stage::Converted if can_fence(own, &voters) => Step::Fence,
        Stage::Fenced => {
            voters.retain(|voter| voter.stage == Stage::Fenced);
            choose(own, &voters)
        }
        _ => Step::Wait,
    }
}

/// Whether both the keys of `own`, and its users, roles, leases and alarms, are confirmed.
fn can_confirm(own: &Standing, voters: &[&Standing]) -> bool {
    let had_majority_hash = voters.iter().any(|voter| voter.evidence.etcds.contains(&own.log.member));
    let are_keys_confirmed = had_majority_hash || is_confirmed_by(Standing::keys_agree_with, own, voters);
    are_keys_confirmed && is_confirmed_by(Standing::items_agree_with, own, voters)
}

/// Whether, according to `comparison`, `own` matches a majority of the voters, or one voter that is already confirmed.
fn is_confirmed_by(comparison: fn(&Standing, &Standing) -> Option<bool>, own: &Standing, voters: &[&Standing]) -> bool {
    let equal: Vec<&Standing> = voters
        .iter()
        .copied()
        .filter(|voter| voter.log.member == own.log.member || comparison(voter, own) == Some(true))
        .collect();
    equal.len() >= own.log.quorum() || equal.iter().any(|voter| !voter.evidence.is_doubtful)
}

/// Whether `own` is part of a majority that has converted, and whose newest log is confirmed.
fn can_fence(own: &Standing, voters: &[&Standing]) -> bool {
    let converted = no_newer_than_confirmed(voters_at_or_past(Stage::Converted, own, voters));
    converted.len() >= own.log.quorum() && converted.iter().any(|voter| voter.log.member == own.log.member)
}

/// Returns the voters that have reached `stage`, except any whose keys contradict this member's.
fn voters_at_or_past<'a>(stage: Stage, own: &Standing, voters: &[&'a Standing]) -> Vec<&'a Standing> {
    voters.iter().copied().filter(|voter| voter.stage >= stage && !voter.log.contradicts(&own.log)).collect()
}

/// Finds the newest confirmed log, and drops the members whose logs are newer. If a majority remains, that log has
/// every committed entry.
fn no_newer_than_confirmed(mut members: Vec<&Standing>) -> Vec<&Standing> {
    let confirmed = members.iter().filter(|member| !member.evidence.is_doubtful);
    let Some(newest) = confirmed.map(|member| member.log.last).max() else { return Vec::new() };

    members.retain(|member| member.log.last <= newest);
    members
}

/// One step of Paxos among the `fenced` voters, of which `own` is one.
fn choose(own: &Standing, fenced: &[&Standing]) -> Step {
    debug_assert_eq!(own.stage, Stage::Fenced, "only a log that can no longer change takes part");
    let own_id = own.log.member;
    let quorum = own.log.quorum();

    // A log is chosen once a majority has voted for it in one ballot.
    let votes: Vec<&Vote> = fenced.iter().filter_map(|voter| voter.accepted.as_ref()).collect();
    for vote in &votes {
        if votes.iter().filter(|other| other.ballot == vote.ballot).count() >= quorum {
            return Step::Decide(vote.log.clone());
        }
    }

    // Join the highest ballot.
    let ballot = fenced.iter().map(|voter| voter.promised).max().unwrap_or_default();
    if ballot > own.promised {
        return Step::Promise(ballot);
    }

    // The ballot's owner proposes a log by voting for it. If there is such a vote, accept it. Otherwise, if this member
    // is the owner, propose a log.
    let newest_vote = votes.iter().copied().max_by_key(|vote| vote.ballot);
    if let Some(proposal) = newest_vote.filter(|vote| vote.ballot == ballot) {
        if own.accepted.as_ref() != Some(proposal) {
            return Step::Accept(proposal.clone());
        }
    } else if ballot.owner == own_id {
        let promisers = fenced.iter().copied().filter(|voter| voter.promised == ballot).collect();
        if let Some(log) = propose(promisers, newest_vote, quorum) {
            return Step::Accept(Vote { ballot, log });
        }
    }

    // If the ballot's owner does not respond, the voter with the lowest id begins a new ballot.
    let is_owner_heard = fenced.iter().any(|voter| voter.log.member == ballot.owner);
    let has_lowest_id = fenced.iter().all(|voter| voter.log.member >= own_id);
    let needs_new_ballot = fenced.len() >= quorum && !is_owner_heard;
    if needs_new_ballot && has_lowest_id {
        return Step::Promise(Ballot { round: ballot.round.saturating_add(1), owner: own_id });
    }
    Step::Wait
}

/// The log that the owner of a ballot proposes; `None` until enough voters have promised that ballot.
fn propose(promisers: Vec<&Standing>, newest_vote: Option<&Vote>, quorum: usize) -> Option<Log> {
    if promisers.len() < quorum {
        return None;
    }

    // An earlier ballot may have chosen a log. If it has, the newest vote has that log.
    if let Some(vote) = newest_vote {
        return Some(vote.log.clone());
    }

    let highest_term = promisers.iter().map(|voter| voter.log.term).max().unwrap_or(0);
    let majority = no_newer_than_confirmed(promisers);
    if majority.len() < quorum {
        return None;
    }

    let confirmed = majority.iter().filter(|voter| !voter.evidence.is_doubtful).map(|voter| &voter.log);
    let best = confirmed.max_by_key(|log| log.last).expect("the newest log of this majority is confirmed");
    Some(Log { term: highest_term.saturating_add(1), ..best.clone() })
}

impl Standing {
    /// Whether the member is a voter whose log may be chosen.
    pub(super) fn can_vote(&self) -> bool {
        self.stage != Stage::Unfit && self.log.voters().any(|id| id == self.log.member)
    }

    /// Whether the keys of the two members are consistent with each other; `None` if neither member can tell.
    pub(super) fn keys_agree_with(&self, other: &Self) -> Option<bool> {
        if self.log.last == other.log.last {
            return Some(self.log.keys == other.log.keys);
        }

        // Only the member with the newer log can compare.
        let own_finding = self.evidence.compared.get(&other.log.state).copied().flatten();
        let other_finding = other.evidence.compared.get(&self.log.state).copied().flatten();
        own_finding.or(other_finding)
    }

    /// Whether the users, roles, leases and alarms of the two members are consistent with each other; `None` until the
    /// member with the newer log has compared them.
    pub(super) fn items_agree_with(&self, other: &Self) -> Option<bool> {
        let own_finding = self.evidence.matched.get(&other.log.state);
        let other_finding = other.evidence.matched.get(&self.log.state);
        own_finding.or(other_finding).copied()
    }

    /// Whether the member can send this state.
    pub(super) fn holds(&self, state: u64) -> bool {
        let has_converted = self.stage >= Stage::Converted && self.log.state == state;
        let has_voted = self.accepted.as_ref().is_some_and(|vote| vote.log.state == state);
        has_converted || has_voted
    }

    /// The standing after a step.
    pub(super) fn after(&self, step: &Step) -> Self {
        let mut next = self.clone();
        match step {
            Step::Wait => {}
            Step::Confirm => next.evidence.is_doubtful = false,
            Step::Convert => next.stage = Stage::Converted,
            Step::Fence => next.stage = Stage::Fenced,
            Step::Promise(ballot) => next.promised = *ballot,
            Step::Accept(vote) => next.accepted = Some(vote.clone()),
            Step::Decide(log) => next.decided = Some(log.clone()),
        }
        next
    }
}

impl Log {
    pub(super) fn last_index(&self) -> Index {
        let (_term, index) = self.last;
        index
    }

    /// The revision after the last entry.
    pub(super) fn revision(&self) -> i64 {
        let (revision, _sum) = self.keys;
        revision
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.iter().filter(|seat| !seat.is_learner).map(|seat| seat.id)
    }

    pub(super) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether both have the same members. Names do not count: they change at any start.
    pub(super) fn has_members_of(&self, other: &Self) -> bool {
        let are_seats_equal =
            self.members.iter().map(Seat::without_name).eq(other.members.iter().map(Seat::without_name));
        are_seats_equal && self.removed == other.removed
    }

    /// Whether equal logs have led to different keys, as after restores of different snapshots.
    pub(super) fn contradicts(&self, other: &Self) -> bool {
        self.last == other.last && self.keys != other.keys
    }

    /// The name of a member, or its id if it has none.
    pub(super) fn label(&self, id: u64) -> String {
        let named = self.members.iter().find(|seat| seat.id == id && !seat.name.is_empty());
        named.map_or_else(|| format!("{id:x}"), |seat| seat.name.clone())
    }
}

impl Seat {
    fn without_name(&self) -> (u64, bool, &[String]) {
        (self.id, self.is_learner, self.peer_urls.as_slice())
    }
}

#[cfg(test)]
mod tests;
