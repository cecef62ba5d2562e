//! Chooses the voter that takes over from a leader, and keeps a member that avoids leadership from leading.
//!
//! A member on a small or distant machine is needed for its vote, but makes a slow leader. It cannot simply refuse to
//! campaign: when the leader fails, it may hold the only other copy of a committed entry, and then no other member can
//! win. So it campaigns last, and if it wins, it hands over as soon as another voter has caught up.
//!
//! Such a member marks its messages with a negative priority, so that a leader knows which voters to prefer. Its vote
//! requests must stay unmarked, because raft-rs votes for a candidate of lower priority only if the candidate has a
//! longer log. If this member's log were newer but not longer, it could then never win, and neither could the members
//! with older logs.
//!
//! Nothing here affects safety: raft's own rules decide every election and every transfer.

use super::Node;
use crate::limits::HANDOVER_PAUSE_TIMEOUTS_MAX;
use crate::types::{Index, MemberId};
use raft::eraftpb::{Message, MessageType};
use raft::{Progress, StateRole};
use std::collections::BTreeSet;

/// As the target of [`Node::transfer`], lets the leader choose its successor.
pub(crate) const BEST_SUCCESSOR: MemberId = MemberId(raft::INVALID_ID);

/// The priority in the messages of a member that avoids leadership.
const AVOIDING_PRIORITY: i64 = -1;

/// What a member knows about the voters that could succeed it.
#[derive(Default)]
pub(super) struct Successors {
    /// The other members whose last message said that they avoid leadership.
    avoiding: BTreeSet<MemberId>,
    /// The other voters from which nothing has come since their connection ended.
    lost: BTreeSet<MemberId>,
    /// The commit index at the last tick.
    committed_at_tick: Index,
    /// The commit index one tick before that. A voter that has this entry has caught up.
    caught_up_index: Index,
    /// If this member avoids leadership, how often it has tried to hand over since it was elected.
    attempts: u32,
    /// The first tick at which this member may begin another handover.
    next_attempt_tick: u64,
}

impl Node {
    /// Transfers leadership to the voter `to`, or to the [`BEST_SUCCESSOR`]. Does nothing if there is no such voter.
    pub(crate) fn transfer(&mut self, to: MemberId) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return;
        }

        let successor = if to == BEST_SUCCESSOR {
            self.best_successor()
        } else {
            self.other_voters().map(|(voter, _)| voter).find(|&voter| voter == to)
        };
        if let Some(successor) = successor {
            self.raw.transfer_leader(successor.0);
        }
    }

    /// The live voter with the longest log. A voter that avoids leadership, or is short of disk space, is chosen only
    /// if no other has caught up.
    fn best_successor(&self) -> Option<MemberId> {
        // raft clears `recent_active` for all members at each quorum check. Right after one, the other criteria decide.
        let merit = |(voter, progress): &(MemberId, &Progress)| {
            let is_connected = !self.successors.lost.contains(voter);
            (is_connected, progress.recent_active, self.is_ready_to_lead(*voter, progress), progress.matched, *voter)
        };
        self.other_voters().max_by_key(merit).map(|(voter, _)| voter)
    }

    fn other_voters(&self) -> impl Iterator<Item = (MemberId, &Progress)> {
        let raft = &self.raw.raft;
        let is_other_voter = |id: u64| id != raft.id && raft.prs().conf().voters().contains(id);
        raft.prs().iter().filter(move |(id, _)| is_other_voter(**id)).map(|(id, progress)| (MemberId(*id), progress))
    }

    fn is_ready_to_lead(&self, voter: MemberId, progress: &Progress) -> bool {
        // On a new leader, `matched` is 0 for each voter that has not responded yet, so require at least 1.
        let has_caught_up = progress.matched >= self.successors.caught_up_index.max(1);
        has_caught_up && !self.avoids_leadership(voter) && !self.is_short(voter)
    }

    /// Notes that a connection or a message to `member` was lost. raft would count it as active for up to an election
    /// timeout.
    pub(super) fn note_lost(&mut self, member: MemberId) {
        if self.members.conf.is_voter(member) {
            self.successors.lost.insert(member);
        }
    }

    /// Notes that a message has come from `member`.
    pub(super) fn note_heard(&mut self, member: MemberId) {
        self.successors.lost.remove(&member);
    }

    /// Whether another member has said that it avoids leadership.
    pub(super) fn avoids_leadership(&self, member: MemberId) -> bool {
        self.successors.avoiding.contains(&member)
    }

    /// Marks the messages that raft is about to send, if this member avoids leadership.
    pub(super) fn mark_avoidance(&mut self) {
        if !self.config.avoids_leadership {
            return;
        }

        for message in &mut self.raw.raft.msgs {
            if !is_vote_request(message) {
                message.priority = AVOIDING_PRIORITY;
            }
        }
    }

    /// Learns from a message whether its sender avoids leadership. This can change whenever the sender restarts with
    /// other flags.
    pub(super) fn note_avoidance(&mut self, message: &Message) {
        if is_vote_request(message) {
            return;
        }

        let sender = MemberId(message.from);
        if message.priority == AVOIDING_PRIORITY && self.members.conf.is_voter(sender) {
            self.successors.avoiding.insert(sender);
        } else {
            self.successors.avoiding.remove(&sender);
        }
    }

    /// Records the commit index. If this member leads although it avoids leadership, also tries to hand over.
    pub(super) fn tick_successors(&mut self) {
        let successors = &mut self.successors;
        successors.caught_up_index = successors.committed_at_tick;
        successors.committed_at_tick = self.raw.raft.raft_log.committed;
        successors.avoiding.retain(|member| self.members.conf.is_voter(*member));
        successors.lost.retain(|member| self.members.conf.is_voter(*member));

        if !self.config.avoids_leadership || self.raw.raft.state != StateRole::Leader {
            successors.attempts = 0;
            successors.next_attempt_tick = 0;
            return;
        }

        match self.raw.raft.lead_transferee {
            Some(successor) => self.repeat_handover(successor),
            None => self.begin_handover(),
        }
    }

    /// Transfers leadership to a voter that is ready, if there is one and the pause after a failed attempt is over.
    fn begin_handover(&mut self) {
        // A transfer would interrupt a membership change that is under way.
        if self.ticks < self.successors.next_attempt_tick || !self.may_configure() {
            return;
        }

        let mut ready = Vec::new();
        for (voter, progress) in self.other_voters() {
            if progress.recent_active && self.is_ready_to_lead(voter, progress) {
                ready.push(voter);
            }
        }
        if ready.is_empty() {
            return;
        }

        // Try a different voter in each attempt, since a voter may respond to its leader and still be unable to win.
        ready.sort_unstable();
        let attempts = self.successors.attempts;
        self.transfer(ready[attempts as usize % ready.len()]);

        // raft takes no proposals during an attempt, and gives it up after an election timeout. The pause doubles, so
        // that attempts which keep failing leave most of the time to the clients.
        let pause_timeouts = 2u64.saturating_pow(attempts).min(HANDOVER_PAUSE_TIMEOUTS_MAX);
        self.successors.next_attempt_tick = self.ticks + (1 + pause_timeouts) * self.config.election_ticks as u64;
        self.successors.attempts = attempts.saturating_add(1);
    }

    /// Tells the successor again to campaign: the message may be lost, and a member that is writing ignores it.
    fn repeat_handover(&mut self, successor: u64) {
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        if raft.prs().get(successor).is_some_and(|progress| progress.matched == last) {
            raft.send_timeout_now(successor);
        }
    }
}

fn is_vote_request(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
}
