//! Brings the configuration in line with the cluster's list of members, one step at a time.
//!
//! Clients change the list through the log; the leader then proposes the steps. Whatever the list says, a new member
//! begins as a learner, and gets its vote once it keeps up with the leader. So a member that was never started, or that
//! is still receiving the data, never counts towards a quorum.

use crate::conf::{Configuration, Roster, Step};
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
    own: MemberId,
    /// An election timeout.
    patience_ms: u64,
    wanted: Roster,
    rounds: BTreeMap<MemberId, Round>,
    /// When leadership was last offered to another member.
    offered: Option<MonoMillis>,
}

/// In a round a learner receives what the log held when the round began.
#[derive(Clone, Copy, Debug)]
struct Round {
    end: Index,
    since: MonoMillis,
}

impl Changes {
    pub(super) fn new(own: MemberId, patience_ms: u64, wanted: Roster) -> Self {
        Self { own, patience_ms, wanted, rounds: BTreeMap::new(), offered: None }
    }

    /// The list of members changed.
    pub(super) fn want(&mut self, wanted: Roster) {
        self.wanted = wanted;
    }

    /// The next move of a leader; `reached` returns how far a member's log reaches, `None` if it is not heard of.
    pub(super) fn next(
        &mut self,
        conf: &Configuration,
        now: MonoMillis,
        last: Index,
        reached: impl Fn(MemberId) -> Option<Index>,
    ) -> Option<Move> {
        let Roster { voters, learners } = &self.wanted;
        // Without a list the cluster is not founded yet.
        if conf.is_joint() || voters.is_empty() {
            return None;
        }
        let is_wanted = |member: &MemberId| voters.contains(member) || learners.contains(member);
        let mut unwanted: Vec<MemberId> = conf.members().filter(|member| !is_wanted(member)).collect();
        // Remove other members first; the leader must transfer leadership before its own removal.
        unwanted.sort_by_key(|member| *member == self.own);
        match unwanted.first() {
            Some(member) if *member == self.own => return self.hand_over(now),
            Some(member) => return Some(Move::Change(Step::Remove(*member))),
            None => {}
        }
        let missing = voters.union(learners).find(|member| !conf.is_voter(**member) && !conf.learners.contains(member));
        if let Some(member) = missing {
            return Some(Move::Change(Step::Learn(*member)));
        }
        self.rounds.retain(|member, _| conf.learners.contains(member));
        let waiting: Vec<MemberId> = conf.learners.intersection(voters).copied().collect();
        let ready = waiting.into_iter().find(|member| self.keeps_up(*member, now, last, reached(*member)))?;
        Some(Move::Change(Step::Promote(ready)))
    }

    /// Whether a learner has ended a round within an election timeout; begins the next round if not.
    fn keeps_up(&mut self, member: MemberId, now: MonoMillis, last: Index, reached: Option<Index>) -> bool {
        let Some(reached) = reached else { return false };
        let round = self.rounds.entry(member).or_insert(Round { end: last, since: now });
        if reached < round.end {
            return false;
        }
        let in_time = now.0 - round.since.0 <= self.patience_ms;
        *round = Round { end: last, since: now };
        in_time
    }

    /// Offers leadership at most once in two election timeouts: a leader that offers it takes no proposals.
    fn hand_over(&mut self, now: MonoMillis) -> Option<Move> {
        if self.offered.is_some_and(|offered| now.0 - offered.0 < 2 * self.patience_ms) {
            return None;
        }
        self.offered = Some(now);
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
