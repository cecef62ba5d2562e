//! Drives raft's timers, and decides when this member campaigns.
//!
//! A member campaigns when its election timeout ends ([`timeout`]), or earlier, when its turn comes after the leader's
//! connections broke ([`super::failover`]). Two rules hold for both:
//!
//! - No campaign begins while a WAL write is in progress, because raft-rs panics if it wins an election with unsaved
//!   entries.
//! - raft-rs draws each new election timeout from the thread's random numbers. To keep runs reproducible,
//!   [`Node::redraw_timeout`] replaces that timeout after each tick, message and campaign.

use super::{Node, ReplicaConfig, timeout};
use crate::types::{MemberId, MonoMillis};
use raft::{INVALID_ID, StateRole};

impl Node {
    /// When the next tick is due. During a failover that is immediately, since it needs finer timing than raft's ticks.
    pub(crate) fn next_tick(&self) -> MonoMillis {
        if self.failover.is_active() { MonoMillis::default() } else { self.clock.next() }
    }

    /// Advances the time, and runs the raft ticks that are due.
    pub(crate) fn tick(&mut self, now: MonoMillis) {
        let due_ticks = self.clock.due(now);
        self.set_time(now);
        if self.is_outdated {
            return;
        }

        for _ in 0..due_ticks {
            self.ticks += 1;
            self.tick_successors();
            self.tick_room();
            self.tick_standing();
            self.tick_raft();
            self.redraw_timeout();
        }

        self.take_failover_turn();
        if due_ticks > 0 {
            self.tick_old_entries();
            self.shrink_log(self.raw.raft.raft_log.applied);
        }
    }

    fn tick_raft(&mut self) {
        if self.is_raft_leader() {
            self.raw.tick();
            self.tick_without_vote();
            return;
        }

        if self.writes.is_open() {
            // A real tick could start a campaign. The time since the last heartbeat must still grow, or this member
            // would refuse its vote for as long as its disk is slow.
            let raft = &mut self.raw.raft;
            raft.election_elapsed = (raft.election_elapsed + 1).min(self.config.election_ticks);
            return;
        }

        let has_timed_out = self.raw.tick();
        if has_timed_out {
            self.campaigns += 1;
        }
    }

    /// Begins a failover if the broken connection was one from or to the leader, whose process has probably ended.
    ///
    /// This member forgets the leader at once, so that it grants pre-votes to others. If the leader is alive after all,
    /// its next heartbeat restores it.
    pub(crate) fn connection_broke(&mut self, member: MemberId) {
        self.note_lost(member);

        let raft = &mut self.raw.raft;
        let is_from_leader = raft.leader_id != INVALID_ID && raft.leader_id == member.0;
        if raft.state == StateRole::Follower && is_from_leader {
            raft.leader_id = INVALID_ID;
            self.begin_failover(member, self.now);
        }
    }

    /// Lets the voters campaign one after the other. If there is a leader after all, they lose their pre-votes.
    pub(crate) fn leaderless(&mut self, now: MonoMillis) {
        self.begin_failover(MemberId(INVALID_ID), now);
    }

    fn begin_failover(&mut self, lost_leader: MemberId, now: MonoMillis) {
        if self.raw.raft.promotable() {
            let voters: Vec<MemberId> = self.members.conf.all_voters().collect();
            self.failover.begin(self.config.member, lost_leader, self.raw.raft.term, &voters, now);
        }
    }

    /// Campaigns if a failover is under way and it is this member's turn.
    fn take_failover_turn(&mut self) {
        let raft = &self.raw.raft;
        if raft.leader_id != INVALID_ID || raft.state == StateRole::Leader {
            self.failover.end();
            return;
        }

        // raft-rs would let a learner campaign, too.
        let may_campaign = raft.promotable() && !self.writes.is_open();
        if self.failover.is_due(raft.term, self.now) && may_campaign {
            self.failover.took_turn(self.now);
            self.campaign();
        }
    }

    /// Starts an election.
    pub(super) fn campaign(&mut self) {
        self.campaigns += 1;
        // An error says that a membership change must be applied first. The election timer tries again.
        let _ = self.raw.campaign();
        self.redraw_timeout();
    }

    /// Replaces the election timeout that raft drew from the thread's random numbers.
    pub(super) fn redraw_timeout(&mut self) {
        let ReplicaConfig { seed, member, election_ticks, .. } = self.config;
        let ticks = timeout::election_timeout(seed, member, self.raw.raft.term, self.campaigns, election_ticks);
        self.raw.raft.set_randomized_election_timeout(ticks + self.config.campaign_delay_ticks());
    }
}
