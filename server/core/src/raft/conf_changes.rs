//! Membership changes: a leader proposes one at a time, and raft adopts it once the replicated state has applied it.
//!
//! raft-rs checks whether to leave a joint configuration only when the applied index moves. So it must learn of a
//! change before the applied index passes the change's entry. In the other order, the cluster may stay joint for ever.

use super::{BEST_SUCCESSOR, Node, convert};
use crate::effect::{Effect, Progress};
use crate::membership::{AppliedChange, Author, ConfChange, Configuration, Step};
use crate::outcome::Error;
use crate::types::entry::{Entry, EntryKind};
use crate::types::{Index, MemberId, MonoMillis, Term};
use raft::INVALID_ID;
use raft::eraftpb::{self, EntryType};

/// The applied configuration, and the change that this member has proposed.
pub(super) struct Members {
    /// The configuration that raft uses.
    pub(super) conf: Configuration,
    proposed: Option<ProposedChange>,
    /// The tick at which this leader first noticed that it is no longer a voter.
    voteless_since_tick: Option<u64>,
}

/// A change in this member's log that is not known to be committed.
struct ProposedChange {
    /// The id of the request, for its answer.
    id: u64,
    index: Index,
    term: Term,
    proposed_at: MonoMillis,
}

impl ProposedChange {
    fn is_in(&self, entry: &Entry) -> bool {
        entry.kind == EntryKind::ConfChangeV2 && (entry.index, entry.term) == (self.index, self.term)
    }
}

impl Members {
    /// Starts with the applied configuration.
    pub(super) fn new(conf: Configuration) -> Self {
        Self { conf, proposed: None, voteless_since_tick: None }
    }
}

impl Node {
    /// The configuration as of the applied index.
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.members.conf
    }

    /// Proposes a change, or refuses it. Its outcome comes when it is applied, or as [`Effect::Unknown`].
    pub(crate) fn configure(&mut self, id: u64, steps: &[Step], wall_ms: i64) {
        match self.propose_change(id, steps, wall_ms) {
            Ok(proposed) => self.members.proposed = Some(proposed),
            Err(why) => self.queued_effects.push(Effect::Refuse { id, why }),
        }
    }

    fn propose_change(&mut self, id: u64, steps: &[Step], wall_ms: i64) -> Result<ProposedChange, Error> {
        if !self.takes_proposals() {
            return Err(Error::NotLeader);
        }
        if !self.may_configure() || steps.is_empty() {
            return Err(Error::UnhealthyCluster);
        }
        // Refuse steps that do not fit the configuration.
        self.members.conf.after(steps)?;

        let author = Author { member: self.config.member.0, boot: self.config.boot, id };
        let change = ConfChange { author, steps: steps.to_vec() };
        let mut entry = eraftpb::Entry::default();
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.data = convert::encode_change(&change, wall_ms);
        self.step_proposal(vec![entry]).map_err(|_| Error::TooManyRequests)?;

        // raft reports no error for a change that it refuses, and appends an empty entry instead.
        let index = self.last_index();
        assert_eq!(self.raw.raft.pending_conf_index, index, "raft takes a change that was checked before");
        Ok(ProposedChange { id, index, term: self.raw.raft.term, proposed_at: self.now })
    }

    /// Whether this member leads and no other change is in progress.
    pub(crate) fn may_configure(&self) -> bool {
        if !self.takes_proposals() {
            return false;
        }

        // Until a new leader has committed in its term, its log may hold a change that is not known to be committed.
        let raft = &self.raw.raft;
        let is_change_open = raft.has_pending_conf() || self.members.conf.is_joint();
        !is_change_open && raft.commit_to_current_term()
    }

    /// The replication progress of `member`; `None` unless this member leads.
    pub(crate) fn progress(&self, member: MemberId) -> Option<Progress> {
        if !self.is_raft_leader() {
            return None;
        }

        let progress = self.raw.raft.prs().get(member.0);
        let recent_progress = progress.filter(|progress| progress.recent_active && progress.matched > 0);
        let matched = recent_progress.map(|progress| progress.matched);
        Some(Progress { matched, leader_last_index: self.last_index() })
    }

    /// Stops tracking the proposed change if it is among the `committed` entries. Apply will answer it.
    pub(super) fn note_committed_change(&mut self, committed: &[Entry]) {
        self.members.proposed.take_if(|proposed| committed.iter().any(|entry| proposed.is_in(entry)));
    }

    /// Gives up the proposed change if another leader may have removed it from the log, or if it is overdue.
    pub(super) fn give_up_stale_change(&mut self, effects: &mut Vec<Effect>) {
        let Some(proposed) = &self.members.proposed else { return };

        let still_leads = self.is_raft_leader() && self.raw.raft.term == proposed.term;
        let is_overdue = self.now.0 >= proposed.proposed_at.0 + self.config.proposal_timeout_ms();
        if still_leads && !is_overdue {
            return;
        }

        let why = if still_leads { Error::Timeout } else { Error::LeaderChanged };
        effects.push(Effect::Unknown { id: proposed.id, why });
        self.members.proposed = None;
    }

    /// Updates raft's configuration after the replicated state has applied a change.
    ///
    /// # Panics
    ///
    /// If raft computes a different configuration than the replicated state. This member would then count majorities
    /// differently from the others.
    pub(super) fn apply_change(&mut self, applied: &AppliedChange) {
        // A removed leader steps down first: raft-rs expects a leader to be in its own configuration.
        let own = self.config.member;
        let is_removed = !applied.now.members().any(|member| member == own);
        if is_removed && self.is_raft_leader() {
            self.step_down();
        }

        let change = convert::raft_change(&applied.steps, Vec::new());
        let conf_state =
            self.raw.apply_conf_change(&change).expect("raft takes a change that the replicated state has applied");

        let conf = convert::configuration(&conf_state);
        assert_eq!(
            conf, applied.now,
            "raft and the replicated state agree on the configuration of entry {}",
            applied.index
        );
        self.members.conf = conf;
    }

    /// Whether this member leads although it was demoted to a learner. raft-rs allows that.
    pub(super) fn leads_without_vote(&self) -> bool {
        self.is_raft_leader() && !self.raw.raft.promotable()
    }

    /// Makes a leader that is no longer a voter transfer its leadership. It steps down if the transfer has not
    /// succeeded within an election timeout, or if there is no other voter.
    pub(super) fn tick_without_vote(&mut self) {
        if !self.leads_without_vote() {
            self.members.voteless_since_tick = None;
            return;
        }
        let since_tick = *self.members.voteless_since_tick.get_or_insert(self.ticks);

        // Each tick begins the transfer anew, since a member that has not applied the demotion yet ignores the request.
        self.raw.raft.lead_transferee = None;
        if self.ticks - since_tick < self.config.election_ticks as u64 {
            self.transfer(BEST_SUCCESSOR);
        }

        if self.raw.raft.lead_transferee.is_none() {
            self.step_down();
        }
    }

    fn step_down(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
    }
}
