//! Membership changes: a leader proposes one at a time, and raft takes it over when the replicated state has applied
//! it.
//!
//! raft-rs checks whether to leave a joint configuration only when the applied index moves. So it must learn of the
//! change before the applied index passes its entry: in the other order the cluster may stay joint forever.

use super::{Node, convert};
use crate::conf::{AppliedChange, Author, ConfChange, Configuration, Step};
use crate::effect::{Effect, Reached};
use crate::entry::{Entry, EntryKind};
use crate::limits::REQUEST_TIMEOUT_MS;
use crate::outcome::Error;
use crate::raft::encode_change;
use crate::types::{Index, MemberId, MonoMillis, Term};
use raft::eraftpb::{self, EntryType, MessageType};
use raft::{INVALID_ID, StateRole};

/// The applied configuration, and the change that this member proposed.
pub(super) struct Members {
    /// The configuration that raft uses.
    pub(super) conf: Configuration,
    asked: Option<Asked>,
    /// The first tick in which this leader had no vote.
    voteless: Option<u64>,
}

/// A proposed change that is not known to be committed.
struct Asked {
    id: u64,
    place: (Index, Term),
    since: MonoMillis,
}

impl Members {
    /// Starts with the applied configuration.
    pub(super) fn new(conf: Configuration) -> Self {
        Self { conf, asked: None, voteless: None }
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
            Ok(place) => self.members.asked = Some(Asked { id, place, since: self.now }),
            Err(why) => self.due.push(Effect::Refuse { id, why }),
        }
    }

    fn propose_change(&mut self, id: u64, steps: &[Step], wall_ms: i64) -> Result<(Index, Term), Error> {
        if !self.takes_proposals() {
            return Err(Error::NotLeader);
        }
        if !self.may_configure() || steps.is_empty() {
            return Err(Error::UnhealthyCluster);
        }
        self.members.conf.after(steps)?;
        let author = Author { member: self.config.member.0, boot: self.config.boot, id };
        let change = ConfChange { author, steps: steps.to_vec() };
        let mut entry = eraftpb::Entry::default();
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.data = encode_change(&change, wall_ms);
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.member.0;
        message.set_entries(vec![entry].into());
        self.raw.raft.step(message).map_err(|_| Error::TooManyRequests)?;
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        // raft replaces a change that it refuses by an empty entry.
        assert_eq!(raft.pending_conf_index, last, "raft takes a change that was checked before");
        Ok((last, raft.term))
    }

    /// Whether this member leads and no other change is open.
    pub(crate) fn may_configure(&self) -> bool {
        let raft = &self.raw.raft;
        // The log of a new leader may hold a change that is not known to be committed.
        self.takes_proposals()
            && !raft.has_pending_conf()
            && raft.commit_to_current_term()
            && !self.members.conf.is_joint()
    }

    /// How far the logs of this leader and of `member` reach; `None` unless this member leads.
    pub(crate) fn reached(&self, member: MemberId) -> Option<Reached> {
        let raft = &self.raw.raft;
        let known = raft.prs().get(member.0).filter(|progress| progress.recent_active && progress.matched > 0);
        (raft.state == StateRole::Leader)
            .then(|| Reached { member: known.map(|progress| progress.matched), leader: raft.raft_log.last_index() })
    }

    /// These entries are committed. If the proposed change is among them, its outcome comes when it is applied.
    pub(super) fn changes_committed(&mut self, committed: &[Entry]) {
        let is = |entry: &Entry, place| entry.kind == EntryKind::ConfChangeV2 && (entry.index, entry.term) == place;
        self.members.asked.take_if(|asked| committed.iter().any(|entry| is(entry, asked.place)));
    }

    /// Gives up the proposed change if another leader may have removed it from the log, or if it is overdue.
    pub(super) fn settle_changes(&mut self, effects: &mut Vec<Effect>) {
        let raft = &self.raw.raft;
        let leads = |term| raft.state == StateRole::Leader && raft.term == term;
        let timeout_ms = REQUEST_TIMEOUT_MS + 2 * self.config.tick_ms * self.config.election_ticks as u64;
        let Some(asked) = &self.members.asked else { return };
        let why = if !leads(asked.place.1) {
            Error::LeaderChanged
        } else if self.now.0 >= asked.since.0 + timeout_ms {
            Error::Timeout
        } else {
            return;
        };
        effects.push(Effect::Unknown { id: asked.id, why });
        self.members.asked = None;
    }

    /// Applies a change of the replicated state to raft.
    ///
    /// - Panics: if raft computes another configuration: its majorities would differ from those of the other members.
    pub(super) fn follow(&mut self, applied: &AppliedChange) {
        let change = convert::raft_change(&applied.steps, Vec::new());
        let own = self.config.member;
        if !applied.now.members().any(|member| member == own) && self.raw.raft.state == StateRole::Leader {
            // Step down first: raft-rs expects a leader to be in its own configuration.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
        let state =
            self.raw.apply_conf_change(&change).expect("raft takes a change that the replicated state has applied");
        let now = convert::configuration(&state);
        assert_eq!(
            now, applied.now,
            "raft and the replicated state agree on the configuration of entry {}",
            applied.index
        );
        self.members.conf = now;
    }

    /// Whether this member leads although it was demoted; raft-rs allows that.
    pub(super) fn leads_without_vote(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && !self.raw.raft.promotable()
    }

    /// Lets a leader without a vote transfer leadership. It tries with each tick, since a member that has not yet
    /// applied the demotion ignores the request. After an election timeout, or without another voter, it steps down.
    pub(super) fn tick_without_vote(&mut self) {
        if !self.leads_without_vote() {
            self.members.voteless = None;
            return;
        }
        let since = *self.members.voteless.get_or_insert(self.ticks);
        self.raw.raft.lead_transferee = None;
        if self.ticks - since < self.config.election_ticks as u64 {
            self.transfer(MemberId(INVALID_ID));
        }
        if self.raw.raft.lead_transferee.is_none() {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
    }
}
