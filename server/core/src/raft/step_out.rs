//! Decides when a member that cannot keep up *steps out*: it turns its clients away, so that they use the others.
//!
//! One rule serves for every cause, be it a full disk, a hung one or a slow link. The leader judges, since a follower
//! whose messages are late cannot see that they are. Each follower reports its applied index in its responses to
//! heartbeats. It *lags* if it lacks what the leader applied a [patience](Node::patience_ms) ago, or if it is short of
//! disk space while the cluster accepts growth. The leader's heartbeats tell it so.
//!
//! A leader never steps out, and without a leader all members return. So some member always serves.
//!
//! Both directions use the field `log_term`, which raft ignores in these messages. Older versions leave it 0, and never
//! step out. Nothing here affects what is committed.

use super::Node;
use crate::effect::Effect;
use crate::limits::{LAG_ELECTION_TIMEOUTS, LAG_MS, UNJUDGED_PATIENCES};
use crate::types::{Index, MemberId, MonoMillis};
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, VecDeque};

/// The `log_term` of a heartbeat to a follower that lags.
const LAGS: u64 = 1;

/// Who keeps up, as far as this member knows.
#[derive(Default)]
pub(super) struct Standing {
    /// This member's applied index at each tick within the patience, oldest first.
    recent: VecDeque<(MonoMillis, Index)>,
    /// Its applied index before those ticks. A follower without this entry lags.
    overdue: Index,
    /// The applied index in each follower's last response to this leader.
    reported: BTreeMap<MemberId, Index>,

    /// What the leader has last said about this member.
    verdict: Verdict,
    is_out: bool,
}

#[derive(Clone, Copy, Default)]
struct Verdict {
    lags: bool,
    /// When the leader first said so.
    since: MonoMillis,
    /// When the leader last said so.
    heard_at: MonoMillis,
}

impl Node {
    /// How far a member may be behind its leader, and how long it must keep up before it returns.
    fn patience_ms(&self) -> u64 {
        LAG_MS.max(LAG_ELECTION_TIMEOUTS * self.config.election_timeout_ms())
    }

    /// Adds the applied index to raft's outgoing heartbeat responses, and the verdict to its heartbeats.
    pub(super) fn attach_standing(&mut self) {
        let mut messages = std::mem::take(&mut self.raw.raft.msgs);
        for message in &mut messages {
            match message.get_msg_type() {
                MessageType::MsgHeartbeat if self.lags(MemberId(message.to)) => message.log_term = LAGS,
                MessageType::MsgHeartbeatResponse => message.log_term = self.raw.raft.raft_log.applied,
                _ => {}
            }
        }
        self.raw.raft.msgs = messages;
    }

    fn lags(&self, follower: MemberId) -> bool {
        self.is_behind(follower) || (self.is_short(follower) && !self.refuses_growth())
    }

    /// Whether a follower lacks what this leader applied a patience ago.
    pub(super) fn is_behind(&self, follower: MemberId) -> bool {
        // A follower that has not responded to this leader, for example because its disk hangs, has at most what it
        // has acknowledged.
        let acknowledged = || self.raw.raft.prs().get(follower.0).map_or(0, |progress| progress.matched);
        let applied = self.standing.reported.get(&follower).copied().unwrap_or_else(acknowledged);
        applied < self.standing.overdue
    }

    /// Reads what another member has added to a heartbeat or its response.
    pub(super) fn read_standing(&mut self, message: &Message) {
        let raft = &self.raw.raft;
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse
                if message.term == raft.term && raft.prs().get(message.from).is_some() =>
            {
                self.standing.reported.insert(MemberId(message.from), message.log_term);
            }
            MessageType::MsgHeartbeat if message.term >= raft.term => {
                let lags = message.log_term == LAGS;
                let last = self.standing.verdict;
                let is_repeated = last.lags == lags && self.is_current(last);
                let since = if is_repeated { last.since } else { self.now };
                self.standing.verdict = Verdict { lags, since, heard_at: self.now };
            }
            _ => {}
        }
    }

    /// Whether a verdict still counts. It outlasts several election timeouts, since heartbeats are rare on a slow link.
    fn is_current(&self, verdict: Verdict) -> bool {
        self.now.0 < verdict.heard_at.0 + UNJUDGED_PATIENCES * self.patience_ms()
    }

    /// Records the applied index, and steps out or returns when it is time.
    pub(super) fn tick_standing(&mut self) {
        let overdue_before = MonoMillis(self.now.0.saturating_sub(self.patience_ms()));
        let is_leader = self.is_raft_leader();
        let raft = &self.raw.raft;
        let standing = &mut self.standing;

        standing.recent.push_back((self.now, raft.raft_log.applied));
        while let Some((_, applied)) = standing.recent.pop_front_if(|(time, _)| *time < overdue_before) {
            standing.overdue = applied;
        }
        standing.reported.retain(|member, _| is_leader && raft.prs().get(member.0).is_some());
        if is_leader {
            standing.verdict = Verdict::default();
        }

        let is_out = !is_leader && self.belongs_out();
        if is_out != self.standing.is_out {
            self.standing.is_out = is_out;
            self.queued_effects.push(Effect::SteppedOut(is_out));
        }
    }

    /// Whether this follower is to be out. Only a verdict that the leader has upheld for a while changes that, so that
    /// clients do not move because of a pause, or come back too early.
    fn belongs_out(&self) -> bool {
        let verdict = self.standing.verdict;
        if !self.is_current(verdict) {
            return false;
        }

        let needed_ms = if verdict.lags { self.config.election_timeout_ms() } else { self.patience_ms() };
        let is_upheld = verdict.heard_at.0 - verdict.since.0 >= needed_ms;
        if is_upheld { verdict.lags } else { self.standing.is_out }
    }
}
