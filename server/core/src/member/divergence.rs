//! Compares the members' chain digests, to find a member whose state differs.
//!
//! Raft makes the logs equal, but a bug or a bad memory cell can still make the states differ. So at every 1,024th
//! index, each member sends its chain digest to all others. The chain covers all earlier entries. A digest that differs
//! once thus differs from then on, and it is enough to keep and compare the newest ones.
//!
//! Each member judges only itself, and assumes that a digest is correct if a quorum of voters agrees on it. Without
//! such a quorum, it can only report that the members differ.

use crate::limits::{DIGEST_EVERY, DIGESTS_KEPT_MAX};
use crate::membership::Configuration;
use crate::types::{Index, MemberId};
use std::collections::{BTreeMap, BTreeSet};

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A majority of the voters agrees on another digest, so this member's state is wrong. A joint configuration needs
    /// both majorities.
    Diverged {
        /// The index of the compared digests.
        index: Index,
    },
    /// The voters' digests differ, and no majority agrees in time. It is unknown which member is wrong.
    Split {
        /// The index of the compared digests.
        index: Index,
    },
}

/// The newest digests of all members.
pub(crate) struct Agreement {
    /// This member.
    member: MemberId,
    conf: Configuration,
    /// The digests by member, and then by index. Each member has at most [`DIGESTS_KEPT_MAX`].
    digests: BTreeMap<MemberId, BTreeMap<Index, u64>>,
    /// The newest index with a verdict. Only later indexes are compared, so that no verdict is reported twice.
    last_verdict: Index,
    /// The first index at which voters have differed, if no majority has agreed since.
    differing_since: Option<Index>,
}

impl Agreement {
    /// Starts without digests.
    pub(crate) fn new(member: MemberId, conf: Configuration) -> Self {
        Self { member, conf, digests: BTreeMap::new(), last_verdict: 0, differing_since: None }
    }

    /// Takes a new configuration, and drops the digests of the members that have left.
    pub(crate) fn configure(&mut self, conf: Configuration) {
        self.conf = conf;
        self.digests.retain(|&member, _| member == self.member || self.conf.contains(member));
    }

    /// The members that receive this member's digests.
    pub(crate) fn others(&self) -> impl Iterator<Item = MemberId> {
        self.conf.members().filter(|&other| other != self.member)
    }

    /// Takes this member's own digest at `index`.
    pub(crate) fn add_own_digest(&mut self, index: Index, digest: u64) -> Option<Verdict> {
        self.store(self.member, index, digest);
        self.judge(index)
    }

    /// Records another member's digest at `index`. Digests from unknown members are ignored.
    pub(crate) fn add_peer_digest(&mut self, from: MemberId, index: Index, digest: u64) -> Option<Verdict> {
        if from == self.member || !self.conf.contains(from) {
            return None;
        }

        self.store(from, index, digest);
        self.judge(index)
    }

    fn store(&mut self, member: MemberId, index: Index, digest: u64) {
        let by_index = self.digests.entry(member).or_default();
        by_index.insert(index, digest);
        if by_index.len() > DIGESTS_KEPT_MAX {
            by_index.pop_first();
        }
    }

    fn digest(&self, member: MemberId, index: Index) -> Option<u64> {
        self.digests.get(&member)?.get(&index).copied()
    }

    /// Compares the digests at `index`. Returns `None` if this member is right, or if there are too few digests to
    /// tell.
    fn judge(&mut self, index: Index) -> Option<Verdict> {
        let own = self.digest(self.member, index)?;
        if index <= self.last_verdict {
            return None;
        }

        let candidates: BTreeSet<u64> = self.conf.all_voters().filter_map(|voter| self.digest(voter, index)).collect();
        if let Some(&agreed) = candidates.iter().find(|&&digest| self.has_quorum(index, digest)) {
            self.differing_since = None;
            if agreed == own {
                return None;
            }
            self.last_verdict = index;
            return Some(Verdict::Diverged { index });
        }

        let voters_differ = candidates.len() >= 2;
        if !voters_differ {
            return None;
        }

        // The voters that have not reported yet may still give one of the digests a quorum.
        let is_open = candidates.iter().any(|&digest| self.may_get_quorum(index, digest));
        if is_open && self.keep_waiting(index) {
            return None;
        }
        self.last_verdict = index;
        Some(Verdict::Split { index })
    }

    /// Whether a quorum has reported `digest` at `index`.
    fn has_quorum(&self, index: Index, digest: u64) -> bool {
        self.conf.has_quorum(|voter| self.digest(voter, index) == Some(digest))
    }

    /// Whether `digest` would have a quorum if all voters that are silent at `index` reported it.
    fn may_get_quorum(&self, index: Index, digest: u64) -> bool {
        self.conf.has_quorum(|voter| self.digest(voter, index).is_none_or(|reported| reported == digest))
    }

    /// Notes that voters differ at `index`, and returns whether the verdict should still wait for the silent ones.
    ///
    /// The wait is bounded, because a silent voter may be down for days, while a running voter serves a wrong state.
    fn keep_waiting(&mut self, index: Index) -> bool {
        let since = *self.differing_since.get_or_insert(index);
        index < since + DIGESTS_KEPT_MAX as u64 * DIGEST_EVERY
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Step;

    fn agreement(voters: u64) -> Agreement {
        let mut conf = Configuration::founding((1..=voters).map(MemberId));
        conf.learners.insert(MemberId(99));
        Agreement::new(MemberId(1), conf)
    }

    #[test]
    fn equal_digests_have_no_verdict() {
        let mut agreement = agreement(3);
        assert_eq!(agreement.add_own_digest(1024, 7), None);
        assert_eq!(agreement.add_peer_digest(MemberId(2), 1024, 7), None);
        assert_eq!(agreement.add_peer_digest(MemberId(3), 1024, 7), None);
        assert_eq!(agreement.others().collect::<Vec<_>>(), [MemberId(2), MemberId(3), MemberId(99)]);
    }

    #[test]
    fn a_member_that_differs_from_a_majority_gets_one_verdict() {
        let mut agreement = agreement(3);
        assert_eq!(agreement.add_peer_digest(MemberId(2), 1024, 8), None);
        assert_eq!(agreement.add_own_digest(1024, 7), None, "one against one: the third decides");
        assert_eq!(agreement.add_peer_digest(MemberId(99), 1024, 8), None, "a learner does not count");
        assert_eq!(agreement.add_peer_digest(MemberId(55), 1024, 8), None, "nor does an unknown member");
        assert_eq!(agreement.add_peer_digest(MemberId(3), 1024, 8), Some(Verdict::Diverged { index: 1024 }));
        assert_eq!(agreement.add_peer_digest(MemberId(3), 1024, 8), None);
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities_and_learners_do_not_count() {
        let mut agreement = agreement(3);
        let swap = [Step::Promote(MemberId(99)), Step::Learn(MemberId(3))];
        let joint = agreement.conf.after(&swap).unwrap();
        agreement.configure(joint.clone());
        agreement.add_own_digest(1024, 7);
        assert_eq!(agreement.add_peer_digest(MemberId(2), 1024, 8), None);
        assert_eq!(agreement.add_peer_digest(MemberId(3), 1024, 8), None, "two of three before, one of three after");
        assert_eq!(agreement.add_peer_digest(MemberId(99), 1024, 8), Some(Verdict::Diverged { index: 1024 }));
        agreement.configure(joint.after(&[]).unwrap());
        agreement.add_own_digest(2048, 7);
        assert_eq!(agreement.add_peer_digest(MemberId(3), 2048, 8), None);
        assert_eq!(agreement.add_peer_digest(MemberId(2), 2048, 8), None, "member 3 is a learner now");
        assert_eq!(agreement.add_peer_digest(MemberId(99), 2048, 8), Some(Verdict::Diverged { index: 2048 }));
    }

    #[test]
    fn a_member_of_the_majority_gets_no_verdict() {
        let mut agreement = agreement(3);
        agreement.add_own_digest(1024, 7);
        assert_eq!(agreement.add_peer_digest(MemberId(2), 1024, 7), None);
        assert_eq!(agreement.add_peer_digest(MemberId(3), 1024, 8), None);
    }

    #[test]
    fn without_a_possible_majority_the_verdict_is_a_split() {
        let mut two = agreement(2);
        two.add_own_digest(1024, 7);
        assert_eq!(two.add_peer_digest(MemberId(2), 1024, 8), Some(Verdict::Split { index: 1024 }));
        let mut three = agreement(3);
        three.add_own_digest(1024, 7);
        assert_eq!(three.add_peer_digest(MemberId(2), 1024, 8), None);
        assert_eq!(three.add_peer_digest(MemberId(3), 1024, 9), Some(Verdict::Split { index: 1024 }));
    }

    #[test]
    fn a_silent_third_member_hides_a_difference_only_for_a_while() {
        let mut agreement = agreement(3);
        let last = DIGESTS_KEPT_MAX as u64 + 1;
        for number in 1..last {
            assert_eq!(agreement.add_peer_digest(MemberId(2), number * 1024, number), None);
            assert_eq!(agreement.add_own_digest(number * 1024, number + 100), None);
        }
        agreement.add_own_digest(last * 1024, 1);
        assert_eq!(agreement.add_peer_digest(MemberId(2), last * 1024, 2), Some(Verdict::Split { index: last * 1024 }));
    }

    #[test]
    fn equal_members_get_no_verdict_while_the_third_is_silent() {
        let mut agreement = agreement(3);
        for number in 1..=3 * DIGESTS_KEPT_MAX as u64 {
            assert_eq!(agreement.add_peer_digest(MemberId(2), number * 1024, number), None);
            assert_eq!(agreement.add_own_digest(number * 1024, number), None);
        }
        assert!(agreement.digests.values().all(|kept| kept.len() <= DIGESTS_KEPT_MAX));
    }

    #[test]
    fn a_lagging_member_compares_with_earlier_digests_of_others() {
        let mut agreement = agreement(3);
        for number in 1..=4 {
            agreement.add_peer_digest(MemberId(2), number * 1024, number);
            agreement.add_peer_digest(MemberId(3), number * 1024, number);
        }
        assert_eq!(agreement.add_own_digest(1024, 1), None);
        assert_eq!(agreement.add_own_digest(2048, 9), Some(Verdict::Diverged { index: 2048 }));
    }
}
