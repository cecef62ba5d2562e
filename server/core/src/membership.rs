//! The cluster's configuration: its voters and learners, and changes of them.
//!
//! The configuration is replicated state. A change is an entry of the log, and takes effect when it is applied. Members
//! apply it at different times, so the old and the new voters must never be able to decide independently:
//!
//! - A change with a single step takes effect at once. This is safe because every majority of the old voters overlaps
//!   every majority of the new voters.
//! - A change with several steps goes through a *joint* configuration, in which every decision needs both a majority of
//!   the old voters and a majority of the new voters. The leader then ends it by proposing a change without steps.

use crate::outcome::{Error, Fatal};
use crate::types::{Index, MemberId};
use mechi_proto::mechipb;
use std::collections::BTreeSet;

/// The voters and learners of the cluster.
///
/// # Invariants
///
/// - No member is both a voter and a learner.
/// - Each member of `learners_next` is in `outgoing`, and is not in `voters`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The voters; in a joint configuration, the new ones.
    pub voters: BTreeSet<MemberId>,
    /// The old voters of a joint configuration; empty otherwise.
    pub outgoing: BTreeSet<MemberId>,
    /// The learners: they receive all entries and have no vote.
    pub learners: BTreeSet<MemberId>,
    /// Old voters that become learners when the joint configuration ends.
    pub learners_next: BTreeSet<MemberId>,
}

/// One step of a configuration change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// A learner becomes a voter.
    Promote(MemberId),
    /// A voter becomes a learner, or a new member begins as one.
    Learn(MemberId),
    /// A voter or learner leaves the cluster.
    Remove(MemberId),
}

/// The desired voters and learners, according to the cluster's member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The desired voters.
    pub voters: BTreeSet<MemberId>,
    /// The desired learners.
    pub learners: BTreeSet<MemberId>,
}

/// The request that has caused a configuration change, and that gets its outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// The leader that proposed it.
    pub member: u64,
    /// The boot counter of that leader.
    pub boot: u64,
    /// The id by which the server knows the request, like that of a command.
    pub id: u64,
}

/// A configuration change, as its entry holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChange {
    /// The request that caused the change. All zeros if the leader proposed it by itself, to end a joint configuration.
    pub author: Author,
    /// The steps; none to end a joint configuration.
    pub steps: Vec<Step>,
}

/// A configuration change that took effect when it was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedChange {
    /// Its entry.
    pub index: Index,
    /// The steps; none if it ended a joint configuration.
    pub steps: Vec<Step>,
    /// The configuration after it.
    pub now: Configuration,
}

impl Step {
    /// The member that it changes.
    pub fn member(self) -> MemberId {
        match self {
            Self::Promote(member) | Self::Learn(member) | Self::Remove(member) => member,
        }
    }
}

impl Configuration {
    /// The configuration of a new cluster.
    pub fn founding(voters: impl IntoIterator<Item = MemberId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Whether the cluster is not founded yet.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// Whether the configuration is joint: decisions need a majority of the old and of the new voters.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `member` is an old or a new voter.
    pub fn is_voter(&self, member: MemberId) -> bool {
        self.voters.contains(&member) || self.outgoing.contains(&member)
    }

    /// Whether `member` is the only voter.
    pub fn decides_alone(&self, member: MemberId) -> bool {
        self.all_voters().eq([member])
    }

    /// The old and the new voters.
    pub fn all_voters(&self) -> impl Iterator<Item = MemberId> {
        self.voters.union(&self.outgoing).copied()
    }

    /// All voters and learners, ascending.
    pub fn members(&self) -> impl Iterator<Item = MemberId> {
        let all: BTreeSet<MemberId> = self.all_voters().chain(self.learners.iter().copied()).collect();
        all.into_iter()
    }

    /// Whether `member` is a voter or a learner.
    pub(crate) fn contains(&self, member: MemberId) -> bool {
        self.is_voter(member) || self.learners.contains(&member)
    }

    /// Whether the members for which `agrees` holds are a quorum. That is a majority of the voters, and in a joint
    /// configuration also a majority of the old voters.
    pub fn has_quorum(&self, agrees: impl Fn(MemberId) -> bool) -> bool {
        let has_majority = |voters: &BTreeSet<MemberId>| {
            let agreeing = voters.iter().filter(|&&voter| agrees(voter)).count();
            2 * agreeing > voters.len()
        };
        has_majority(&self.voters) && (!self.is_joint() || has_majority(&self.outgoing))
    }

    /// Returns the configuration after a change. A change without steps ends a joint configuration.
    ///
    /// # Errors
    ///
    /// The errors are etcd's, and every member computes the same one:
    ///
    /// - [`Error::UnhealthyCluster`] if the configuration is joint and there are steps, or is not joint and there are
    ///   none.
    /// - [`Error::MemberNotFound`] if an unknown member is promoted or removed, a learner is made a learner, or a
    ///   member is named twice.
    /// - [`Error::MemberNotLearner`] if a voter is promoted.
    /// - [`Error::NotEnoughStartedMembers`] if no voter would be left.
    pub fn after(&self, steps: &[Step]) -> Result<Self, Error> {
        let after = match steps {
            [] if self.is_joint() => self.after_joint(),
            [_, ..] if !self.is_joint() => self.after_steps(steps)?,
            _ => return Err(Error::UnhealthyCluster),
        };

        debug_assert!(after.is_well_formed(), "a change keeps the invariants of {after:?}");
        Ok(after)
    }

    /// Ends a joint configuration.
    fn after_joint(&self) -> Self {
        let mut after = self.clone();
        after.outgoing.clear();
        after.learners.append(&mut after.learners_next);
        after
    }

    /// Takes one step at once, or enters a joint configuration for several.
    fn after_steps(&self, steps: &[Step]) -> Result<Self, Error> {
        self.check_steps(steps)?;
        let becomes_joint = steps.len() > 1;

        let mut after = self.clone();
        for &step in steps {
            match step {
                Step::Promote(member) => {
                    after.learners.remove(&member);
                    after.voters.insert(member);
                }
                Step::Learn(member) => {
                    // A demoted voter still votes among the old voters until the joint configuration ends.
                    let was_voter = after.voters.remove(&member);
                    if was_voter && becomes_joint {
                        after.learners_next.insert(member);
                    } else {
                        after.learners.insert(member);
                    }
                }
                Step::Remove(member) => {
                    after.voters.remove(&member);
                    after.learners.remove(&member);
                }
            }
        }

        if after.voters.is_empty() {
            return Err(Error::NotEnoughStartedMembers);
        }
        if becomes_joint {
            after.outgoing.clone_from(&self.voters);
        }
        Ok(after)
    }

    /// Checks that no member is named twice, and that each step is valid for its member's current role.
    fn check_steps(&self, steps: &[Step]) -> Result<(), Error> {
        let mut named = BTreeSet::new();
        for step in steps {
            let member = step.member();
            if !named.insert(member) {
                return Err(Error::MemberNotFound);
            }

            match step {
                Step::Promote(_) if self.is_voter(member) => return Err(Error::MemberNotLearner),
                Step::Promote(_) | Step::Remove(_) if !self.contains(member) => return Err(Error::MemberNotFound),
                Step::Learn(_) if self.learners.contains(&member) => return Err(Error::MemberNotFound),
                Step::Promote(_) | Step::Remove(_) | Step::Learn(_) => {}
            }
        }
        Ok(())
    }

    /// Whether the invariants hold.
    fn is_well_formed(&self) -> bool {
        self.learners.iter().all(|&learner| !self.is_voter(learner))
            && self.learners_next.is_subset(&self.outgoing)
            && self.learners_next.is_disjoint(&self.voters)
    }

    /// The stored form, equal for equal configurations.
    pub fn to_meta(&self) -> mechipb::ConfState {
        let ids = |set: &BTreeSet<MemberId>| set.iter().map(|member| member.0).collect();
        mechipb::ConfState {
            voters: ids(&self.voters),
            learners: ids(&self.learners),
            voters_outgoing: ids(&self.outgoing),
            learners_next: ids(&self.learners_next),
            auto_leave: self.is_joint(),
        }
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if it is malformed, since the checksum rules out corruption.
    pub fn from_meta(meta: &mechipb::ConfState) -> Result<Self, Fatal> {
        let set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let conf = Self {
            voters: set(&meta.voters),
            outgoing: set(&meta.voters_outgoing),
            learners: set(&meta.learners),
            learners_next: set(&meta.learners_next),
        };

        if !conf.is_well_formed() || meta.auto_leave != conf.is_joint() {
            return Err(Fatal::Bug(format!("{meta:?} is no configuration")));
        }
        Ok(conf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Step::{Learn, Promote, Remove};

    fn set(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn conf(voters: &[u64], learners: &[u64]) -> Configuration {
        Configuration { voters: set(voters), learners: set(learners), ..Configuration::default() }
    }

    fn quorum(conf: &Configuration, members: &[u64]) -> bool {
        conf.has_quorum(|member| members.contains(&member.0))
    }

    #[test]
    fn a_single_step_is_taken_at_once_and_learners_do_not_count() {
        let demoted = conf(&[1, 2, 3], &[]).after(&[Learn(MemberId(3))]).unwrap();
        assert_eq!(demoted, conf(&[1, 2], &[3]));
        assert!(!quorum(&demoted, &[1, 3]) && quorum(&demoted, &[1, 2]));
        assert_eq!(demoted.after(&[Promote(MemberId(3))]).unwrap(), conf(&[1, 2, 3], &[]));
    }

    #[test]
    fn a_new_member_learns_until_it_is_promoted_and_a_removed_one_is_gone() {
        let added = conf(&[1], &[]).after(&[Learn(MemberId(2))]).unwrap();
        assert_eq!(added, conf(&[1], &[2]));
        let two = added.after(&[Promote(MemberId(2))]).unwrap();
        assert_eq!(two.after(&[Remove(MemberId(1))]).unwrap(), conf(&[2], &[]));
        assert_eq!(added.after(&[Remove(MemberId(2))]).unwrap(), conf(&[1], &[]));
        assert_eq!(added.after(&[Remove(MemberId(1))]), Err(Error::NotEnoughStartedMembers));
    }

    #[test]
    fn several_steps_need_both_majorities_until_the_joint_configuration_ends() {
        let swap = [Promote(MemberId(3)), Learn(MemberId(1))];
        let joint = conf(&[1, 2], &[3]).after(&swap).unwrap();
        assert_eq!((&joint.voters, &joint.outgoing), (&set(&[2, 3]), &set(&[1, 2])));
        assert_eq!((&joint.learners, &joint.learners_next), (&set(&[]), &set(&[1])));
        assert!(quorum(&joint, &[1, 2, 3]) && !quorum(&joint, &[2, 3]) && !quorum(&joint, &[1, 2]));
        assert_eq!(joint.members().collect::<BTreeSet<_>>(), set(&[1, 2, 3]));
        assert_eq!(joint.after(&swap), Err(Error::UnhealthyCluster));
        let left = joint.after(&[]).unwrap();
        assert_eq!(left, conf(&[2, 3], &[1]));
        assert_eq!(left.after(&[]), Err(Error::UnhealthyCluster));
    }

    #[test]
    fn impossible_changes_are_refused() {
        let two = conf(&[1, 2], &[3]);
        for (steps, why) in [
            (&[Promote(MemberId(9))][..], Error::MemberNotFound),
            (&[Remove(MemberId(9))], Error::MemberNotFound),
            (&[Learn(MemberId(3))], Error::MemberNotFound),
            (&[Promote(MemberId(3)), Learn(MemberId(3))], Error::MemberNotFound),
            (&[Promote(MemberId(2))], Error::MemberNotLearner),
            (&[Learn(MemberId(1)), Learn(MemberId(2))], Error::NotEnoughStartedMembers),
        ] {
            assert_eq!(two.after(steps), Err(why), "{steps:?}");
        }
        assert_eq!(conf(&[1], &[]).after(&[Learn(MemberId(1))]), Err(Error::NotEnoughStartedMembers));
    }

    #[test]
    fn the_stored_form_is_decoded_and_malformed_ones_are_refused() {
        let joint = conf(&[1, 2], &[3]).after(&[Promote(MemberId(3)), Learn(MemberId(1))]).unwrap();
        for conf in [joint.clone(), conf(&[1, 2], &[3]), Configuration::default()] {
            assert_eq!(Configuration::from_meta(&conf.to_meta()).unwrap(), conf);
        }
        let both = mechipb::ConfState { voters: vec![1], learners: vec![1], ..Default::default() };
        let never = mechipb::ConfState { auto_leave: false, ..joint.to_meta() };
        let nobody = mechipb::ConfState { learners_next: vec![4], ..Default::default() };
        for meta in [both, never, nobody] {
            assert!(Configuration::from_meta(&meta).is_err(), "{meta:?}");
        }
    }
}
