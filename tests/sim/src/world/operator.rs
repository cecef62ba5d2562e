//! Simulates a human operator, who changes the membership now and then.
//!
//! During some changes, a process crashes after it has learned of the commit, and before it applies the change.

use super::event::Event;
use super::{Exit, World};
use crate::clients::operation::{ClientRequest, OPERATOR_CLIENT};
use crate::tested_core::membership::{Configuration, Step};
use crate::tested_core::types::MemberId;
use crate::tested_core::types::entry::{Entry, EntryKind};
use crate::violation::Checked;
use mechi_harness::rng::Rng;
use std::collections::BTreeSet;

impl World {
    /// Requests a change, usually from the leader, and schedules the next one.
    pub(super) fn step_operator(&mut self) {
        if !self.is_under_load {
            return;
        }

        let mean_pause = self.options.election_us() * self.options.operator_pause_timeouts;
        let pause = mean_pause / 4 + self.rngs.operator.below(mean_pause * 3 / 2);
        self.schedule(pause, Event::Operate);

        let ignores_leader = self.rngs.operator.chance(10);
        let random_member = 1 + self.rngs.operator.below(self.options.members);
        let member = match self.leader() {
            Some(leader) if !ignores_leader => leader,
            _ => random_member,
        };

        let steps = self.draw_change();
        self.crashes_on_next_change |= self.rngs.operator.chance(25);
        self.issue(OPERATOR_CLIENT, member, ClientRequest::Configure(steps));
    }

    /// Draws a change. Most changes are valid, and keep a majority of all members as voters.
    fn draw_change(&mut self) -> Vec<Step> {
        let rng = &mut self.rngs.operator;

        // A removed member comes back soon, with the data that it had.
        if let Some(removed) = self.raft.removed_member(self.options.members)
            && rng.chance(60)
        {
            return vec![Step::Learn(removed)];
        }

        let Configuration { voters, learners, .. } = self.raft.configuration();
        let voter = sample(rng, voters, 1);
        let learner = sample(rng, learners, 1);
        let two_voters = sample(rng, voters, 2);
        let two_learners = sample(rng, learners, 2);

        let majority = self.options.members as usize / 2 + 1;
        let spare_voters = voters.len().saturating_sub(majority);
        let has_learners = !learners.is_empty();
        let promote = |members: Vec<MemberId>| members.into_iter().map(Step::Promote);
        // `Step::Learn` makes a member a learner.
        let demote = |members: Vec<MemberId>| members.into_iter().map(Step::Learn);
        let remove = |members: Vec<MemberId>| members.into_iter().map(Step::Remove);

        match rng.below(20) {
            // These three are invalid: an unknown member, the promotion of a voter, and a cluster without voters.
            0 => vec![Step::Remove(MemberId(99))],
            1 => promote(voter).collect(),
            2 => demote(voters.iter().copied().collect()).collect(),

            3..=5 if has_learners => promote(learner).collect(),
            6..=9 if has_learners => promote(two_learners).collect(),
            // No voter can be spared, so swap a voter with a learner instead of losing one.
            _ if spare_voters == 0 && has_learners => promote(learner).chain(demote(voter)).collect(),
            10..=12 if spare_voters >= 2 => demote(two_voters).collect(),
            13..=14 if spare_voters >= 1 => remove(voter).collect(),
            15 if has_learners => remove(learner).collect(),
            _ => demote(voter).collect(),
        }
    }

    /// Schedules the planned crash, if the entries that a member is about to apply change the membership.
    pub(super) fn schedule_crash_on_change(&mut self, member: u64, entries: &[Entry]) {
        let is_planned = self.is_under_load && self.crashes_on_next_change;
        if is_planned && entries.iter().any(|entry| entry.kind == EntryKind::ConfChangeV2) {
            self.crashes_on_next_change = false;
            let life = self.nodes[&member].life;
            self.schedule(0, Event::Trip { member, life });
        }
    }

    pub(super) fn crash_during_change(&mut self, member: u64) -> Checked {
        if !self.is_under_load {
            return Ok(());
        }

        let exit = if self.rngs.operator.chance(50) { Exit::KILL } else { Exit::POWER_CUT };
        self.stop(member, exit)?;
        self.crashes_in_changes += 1;

        let downtime = self.rngs.operator.below(self.options.election_us() * 2);
        self.schedule_start(downtime, member);
        Ok(())
    }
}

/// Draws up to `count` different members.
fn sample(rng: &mut Rng, members: &BTreeSet<MemberId>, count: usize) -> Vec<MemberId> {
    let mut candidates: Vec<MemberId> = members.iter().copied().collect();
    let mut chosen = Vec::new();
    while chosen.len() < count && !candidates.is_empty() {
        let position = rng.below(candidates.len() as u64) as usize;
        chosen.push(candidates.swap_remove(position));
    }
    chosen
}
