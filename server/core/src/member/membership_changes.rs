//! Brings the configuration in line with the cluster's list of members, one step at a time.
//!
//! Clients change the list through the log; the leader then proposes the matching raft configuration changes. Whatever
//! the list says, a new member begins as a learner, and gets its vote once it keeps up with the leader. So a member
//! that was never started, or that is still receiving the data, never counts towards a quorum.

use crate::membership::{Configuration, Roster, Step};
use crate::types::{Index, MemberId, MonoMillis};
use std::collections::BTreeMap;

/// The leader's next move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// Propose this step.
    Change(Step),
    /// Let another member lead: a leader does not remove itself.
    HandOver,
}

/// The desired members, and the catch-up progress of the learners.
pub(super) struct Changes {
    own_id: MemberId,
    election_timeout_ms: u64,
    roster: Roster,
    /// The current round of each learner that is to become a voter.
    rounds: BTreeMap<MemberId, Round>,
    /// When this leader last tried to hand over.
    last_handover: Option<MonoMillis>,
}

/// A round of catching up, in which a learner receives all that the leader's log held when the round began. The learner
/// *keeps up* once it finishes a round within an election timeout.
#[derive(Clone, Copy, Debug)]
struct Round {
    last_index: Index,
    began_at: MonoMillis,
}

impl Changes {
    pub(super) fn new(own_id: MemberId, election_timeout_ms: u64, roster: Roster) -> Self {
        Self { own_id, election_timeout_ms, roster, rounds: BTreeMap::new(), last_handover: None }
    }

    /// Takes a new list of members.
    pub(super) fn set_roster(&mut self, roster: Roster) {
        self.roster = roster;
    }

    /// The next move of a leader whose log ends at `last_index`: first removals, then new learners, then promotions.
    ///
    /// `matched` returns the last entry that a member is known to have, or `None` if it has not responded lately.
    pub(super) fn next(
        &mut self,
        conf: &Configuration,
        now: MonoMillis,
        last_index: Index,
        matched: impl Fn(MemberId) -> Option<Index>,
    ) -> Option<Move> {
        // Wait while a joint change is in progress, or while the list is empty because the cluster is not founded yet.
        if conf.is_joint() || self.roster.voters.is_empty() {
            return None;
        }

        // Other members are removed first, since the leader must hand over before its own removal.
        if let Some(unlisted) = conf.members().find(|&member| member != self.own_id && !self.is_listed(member)) {
            return Some(Move::Change(Step::Remove(unlisted)));
        }
        if conf.contains(self.own_id) && !self.is_listed(self.own_id) {
            return self.hand_over(now);
        }

        let mut listed = self.roster.voters.union(&self.roster.learners).copied();
        if let Some(new) = listed.find(|&member| !conf.contains(member)) {
            return Some(Move::Change(Step::Learn(new)));
        }

        self.rounds.retain(|member, _| conf.learners.contains(member));
        for &learner in &conf.learners {
            if self.roster.voters.contains(&learner)
                && let Some(matched) = matched(learner)
                && self.keeps_up(learner, matched, last_index, now)
            {
                return Some(Move::Change(Step::Promote(learner)));
            }
        }
        None
    }

    fn is_listed(&self, member: MemberId) -> bool {
        self.roster.voters.contains(&member) || self.roster.learners.contains(&member)
    }

    /// Whether a learner has just finished a round in time. After a finished round, this begins the next one.
    fn keeps_up(&mut self, learner: MemberId, matched: Index, last_index: Index, now: MonoMillis) -> bool {
        let new_round = Round { last_index, began_at: now };
        let round = self.rounds.entry(learner).or_insert(new_round);
        if matched < round.last_index {
            return false;
        }

        let took_ms = now.0 - round.began_at.0;
        *round = new_round;
        took_ms <= self.election_timeout_ms
    }

    /// Asks to transfer leadership, at most once in two election timeouts: a leader accepts no proposals during a
    /// transfer.
    fn hand_over(&mut self, now: MonoMillis) -> Option<Move> {
        if self.last_handover.is_some_and(|last| now.0 - last.0 < 2 * self.election_timeout_ms) {
            return None;
        }

        self.last_handover = Some(now);
        Some(Move::HandOver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn set(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn conf(voters: &[u64], learners: &[u64]) -> Configuration {
        Configuration { voters: set(voters), learners: set(learners), ..Configuration::default() }
    }

    fn changes(voters: &[u64], learners: &[u64]) -> Changes {
        Changes::new(MemberId(1), 1_000, Roster { voters: set(voters), learners: set(learners) })
    }

    fn change(step: impl Fn(MemberId) -> Step, member: u64) -> Option<Move> {
        Some(Move::Change(step(MemberId(member))))
    }

    #[test]
    fn without_a_list_nothing_changes() {
        assert_eq!(changes(&[], &[]).next(&conf(&[1], &[]), MonoMillis(0), 9, |_| Some(9)), None);
    }

    #[test]
    fn a_new_member_learns_and_gets_its_vote_once_it_keeps_up() {
        let mut changes = changes(&[1, 2], &[3]);
        let mut next = |conf: &Configuration, now, last, reached: Option<u64>| {
            changes.next(conf, MonoMillis(now), last, |_| reached)
        };
        assert_eq!(next(&conf(&[1], &[]), 0, 9, None), change(Step::Learn, 2));
        assert_eq!(next(&conf(&[1], &[2]), 0, 9, None), change(Step::Learn, 3));
        let learning = conf(&[1], &[2, 3]);
        assert_eq!(next(&learning, 0, 9, None), None, "it was never started");
        assert_eq!(next(&learning, 100, 1_000, Some(1)), None, "the first round begins");
        assert_eq!(next(&learning, 5_000, 2_000, Some(1_000)), None, "the first round took too long");
        assert_eq!(next(&learning, 5_500, 2_100, Some(1_999)), None);
        assert_eq!(next(&learning, 6_000, 2_200, Some(2_000)), change(Step::Promote, 2));
        assert_eq!(next(&conf(&[1, 2], &[3]), 6_000, 2_200, Some(2_200)), None, "a learner stays one");
    }

    #[test]
    fn a_member_that_left_the_list_is_removed_and_a_leader_hands_over_first() {
        let mut changes = changes(&[2], &[]);
        let mut next = |conf: &Configuration, now| changes.next(conf, MonoMillis(now), 9, |_| Some(9));
        assert_eq!(next(&conf(&[1, 2], &[3]), 0), change(Step::Remove, 3));
        assert_eq!(next(&conf(&[1, 2], &[]), 0), Some(Move::HandOver));
        assert_eq!(next(&conf(&[1, 2], &[]), 1_999), None, "the other member may need time");
        assert_eq!(next(&conf(&[1, 2], &[]), 2_000), Some(Move::HandOver));
    }
}
