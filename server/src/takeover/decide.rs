//! The next step of a member, as a pure function of its own standing and of what it has heard of the others.
//!
//! The fenced voters choose one log by single-decree Paxos. They send no requests: each publishes its durable standing
//! and reads the others', which may be old. docs/internals/takeover.md has the argument.

use crate::backup::items::Item;
use mechi_core::types::{Index, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a member publishes. From [`Stage::Fenced`] on, it is durable before it is published, and `log` never changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) cluster: u64,
    pub(super) log: Log,
    pub(super) stage: Stage,
    /// It accepts no vote of a lower ballot.
    pub(super) promised: Ballot,
    /// Its newest vote; it holds the state of that log.
    pub(super) accepted: Option<Vote>,
    /// The log that the cluster begins with.
    pub(super) decided: Option<Log>,
    #[serde(default, skip_serializing_if = "Evidence::is_empty")]
    pub(super) evidence: Evidence,
}

/// What a member knows about its data and that of the others. Version 0.2.0 has none, and counts as confirmed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// No majority is known to have had its keys, users and leases, so its log is not chosen.
    pub(super) is_doubtful: bool,
    /// The revision and the sum of its live keys after its committed entries.
    pub(super) committed: Option<(i64, u64)>,
    /// For the states of logs that are no newer: whether it has had their committed keys; `None` if it cannot tell.
    pub(super) compared: BTreeMap<u64, Option<bool>>,
    /// A majority of the voters that had equal keys while they ran etcd.
    pub(super) etcds: Vec<u64>,
    /// For the states of logs that are no newer: whether it has had their users, roles, leases and alarms.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) matched: BTreeMap<u64, bool>,
    /// Those of its own that its uncommitted entries may have changed.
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
    /// Its log does not count; it only follows a decision.
    #[default]
    Unfit,
    /// It has read etcd's files.
    Read,
    /// It holds the state of its log.
    Converted,
    /// etcd can no longer run on its directory.
    Fenced,
}

/// The end of one member's log.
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
    /// The revision and the sum of the live keys after the last entry.
    pub(super) keys: (i64, u64),
    /// The hash of the whole state after that entry.
    pub(super) state: u64,
}

/// One of etcd's members.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Seat {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
    pub(super) is_learner: bool,
}

/// An attempt to choose; only its owner proposes a log in it.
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
    /// End the doubt about its data.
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
    let others = || others.iter().filter(|other| other.cluster == own.cluster);
    if let Some(log) = others().find_map(|other| other.decided.clone()) {
        return Step::Decide(log);
    }
    if !own.counts() {
        return Step::Wait;
    }
    let group = || others().filter(|other| other.counts() && other.log.has_members_of(&own.log)).chain([own]);
    let (id, quorum) = (own.log.member, own.log.quorum());
    let is_confirmed = |agrees: fn(&Standing, &Standing) -> Option<bool>| {
        let agreeing = || group().filter(|it| it.log.member == id || agrees(it, own) == Some(true));
        agreeing().count() >= quorum || agreeing().any(|it| !it.evidence.is_doubtful)
    };
    let are_keys_confirmed = is_confirmed(Standing::agrees_with) || group().any(|it| it.evidence.etcds.contains(&id));
    if own.evidence.is_doubtful && are_keys_confirmed && is_confirmed(Standing::has_items_of) {
        return Step::Confirm;
    }
    let have_reached = |stage| group().filter(move |it| it.stage >= stage && !it.log.contradicts(&own.log));
    let converted = up_to_confirmed(have_reached(Stage::Converted).collect());
    match own.stage {
        Stage::Read if have_reached(Stage::Read).count() >= quorum => Step::Convert,
        Stage::Converted if converted.len() >= quorum && converted.iter().any(|it| it.log.member == id) => Step::Fence,
        Stage::Fenced => choose(own, &group().filter(|it| it.stage == Stage::Fenced).collect::<Vec<_>>()),
        _ => Step::Wait,
    }
}

/// The members whose logs are no newer than the newest confirmed one. If they are a majority, that log has every
/// committed entry.
fn up_to_confirmed(mut members: Vec<&Standing>) -> Vec<&Standing> {
    let newest = members.iter().filter(|it| !it.evidence.is_doubtful).map(|it| it.log.last).max();
    members.retain(|it| Some(it.log.last) <= newest);
    members
}

/// One step of Paxos among the `fenced` voters, of which `own` is one.
fn choose(own: &Standing, fenced: &[&Standing]) -> Step {
    let (id, quorum) = (own.log.member, own.log.quorum());
    let votes = || fenced.iter().filter_map(|it| it.accepted.as_ref());
    if let Some(vote) = votes().find(|vote| votes().filter(|it| it.ballot == vote.ballot).count() >= quorum) {
        return Step::Decide(vote.log.clone());
    }
    let highest = fenced.iter().map(|it| it.promised).max().unwrap_or_default();
    if highest > own.promised {
        return Step::Promise(highest);
    }
    let newest = votes().max_by_key(|vote| vote.ballot);
    let proposal = newest.filter(|vote| vote.ballot == highest);
    if let Some(vote) = proposal.filter(|vote| own.accepted.as_ref() != Some(vote)) {
        return Step::Accept(vote.clone());
    }
    let promisers = || fenced.iter().filter(|it| it.promised == highest);
    let usable =
        if newest.is_some() { promisers().copied().collect() } else { up_to_confirmed(promisers().copied().collect()) };
    if highest.owner == id && proposal.is_none() && usable.len() >= quorum {
        // An earlier ballot may have decided. If it has, the newest vote has its log.
        let log = newest.map(|vote| vote.log.clone()).unwrap_or_else(|| {
            let term = promisers().map(|it| it.log.term).max().unwrap_or(0).saturating_add(1);
            let confirmed = usable.iter().filter(|it| !it.evidence.is_doubtful).map(|it| &it.log);
            let best = confirmed.max_by_key(|log| log.last).expect("a quorum is not empty");
            Log { term, ..best.clone() }
        });
        return Step::Accept(Vote { ballot: highest, log });
    }
    let ids = || fenced.iter().map(|it| it.log.member);
    if fenced.len() >= quorum && ids().all(|it| it != highest.owner) && ids().min() == Some(id) {
        return Step::Promise(Ballot { round: highest.round.saturating_add(1), owner: id });
    }
    Step::Wait
}

impl Standing {
    /// Whether it is a voter whose log may be chosen.
    pub(super) fn counts(&self) -> bool {
        self.stage != Stage::Unfit && self.log.voters().any(|id| id == self.log.member)
    }

    /// Whether both have had the same keys; `None` if neither can tell.
    pub(super) fn agrees_with(&self, other: &Self) -> Option<bool> {
        let found = |by: &Self, of: &Self| by.evidence.compared.get(&of.log.state).copied().flatten();
        match self.log.last == other.log.last {
            true => Some(self.log.keys == other.log.keys),
            false => found(self, other).or(found(other, self)),
        }
    }

    /// Whether both have had the same users, roles, leases and alarms; `None` until the newer one has compared them.
    pub(super) fn has_items_of(&self, other: &Self) -> Option<bool> {
        let found = |by: &Self, of: &Self| by.evidence.matched.get(&of.log.state).copied();
        found(self, other).or(found(other, self))
    }

    /// Whether it can send this state.
    pub(super) fn holds(&self, state: u64) -> bool {
        self.stage >= Stage::Converted && self.log.state == state
            || self.accepted.as_ref().is_some_and(|vote| vote.log.state == state)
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
    pub(super) fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.iter().filter(|seat| !seat.is_learner).map(|seat| seat.id)
    }

    pub(super) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether both have the same members. Names do not count: they change at any start.
    pub(super) fn has_members_of(&self, other: &Self) -> bool {
        let same = |(a, b): (&Seat, &Seat)| (a.id, a.is_learner, &a.peer_urls) == (b.id, b.is_learner, &b.peer_urls);
        self.removed == other.removed
            && self.members.len() == other.members.len()
            && self.members.iter().zip(&other.members).all(same)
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

#[cfg(test)]
mod tests;
