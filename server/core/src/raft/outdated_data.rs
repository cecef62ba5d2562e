//! Detects a data directory that is older than what its member has acknowledged, e.g. a restored disk image.
//!
//! Such a member has lost votes and entries that the other members rely on. When a message of another member reveals
//! that, the member stops sending, and marks its log so that every later start is refused. A member also stops when it
//! finds that its leader lacks committed entries.
//!
//! Not every loss is detected. A leader that was elected after the loss does not know what the member had acknowledged,
//! and the only member of a cluster receives no messages.

use super::Node;
use crate::command;
use crate::effect::Effect;
use crate::types::{Index, Term};
use raft::eraftpb::{Message, MessageType};

impl Node {
    /// Remembers the number of a batch that is appended or sent to a leader, if this boot of this member made it.
    pub(crate) fn note_sent(&mut self, batch: &[u8]) {
        let Some(id) = command::peek(batch) else { return };
        if id.member == self.config.member.0 && id.boot == self.config.boot {
            self.last_batch_number_sent = self.last_batch_number_sent.max(id.number);
        }
    }

    /// Marks this member as outdated if `message` shows that it or its leader has lost acknowledged entries.
    pub(super) fn check_for_lost_entries(&mut self, message: &Message) {
        // A message of an older term proves nothing.
        if message.term < self.raw.raft.term {
            return;
        }

        if let Some(lost) = self.own_lost_entry(message) {
            self.is_outdated = true;
            let last_write = self.writes.mark_outdated(lost);
            self.queued_effects.push(last_write);
        } else if self.leader_lost_entries(message) {
            self.is_outdated = true;
            let committed = self.commit_index();
            self.queued_effects.push(Effect::LeaderLacks { committed });
        }
    }

    /// Returns the index of an entry beyond this member's log, if `message` proves that its data is outdated.
    fn own_lost_entry(&self, message: &Message) -> Option<Index> {
        let last_index = self.last_index();
        match message.get_msg_type() {
            // The leader caps a heartbeat's commit index at what the receiver has acknowledged. If it is beyond our
            // log, we have lost acknowledged entries.
            MessageType::MsgHeartbeat if message.commit > last_index => Some(message.commit),
            MessageType::MsgAppend => {
                let mut new_entries = message.entries.iter().filter(|entry| entry.index > last_index);
                new_entries.find(|entry| self.is_forgotten_own_batch(&entry.data)).map(|entry| entry.index)
            }
            _ => None,
        }
    }

    /// Whether this member made `batch` in a boot that its data directory does not know.
    ///
    /// Each start raises the boot counter durably, before its first batch. So a batch from a later boot, or one from
    /// this boot that this process has not sent, was made on a newer copy of the directory.
    fn is_forgotten_own_batch(&self, batch: &[u8]) -> bool {
        let Some(id) = command::peek(batch) else { return false };
        if id.member != self.config.member.0 {
            return false;
        }

        let is_unsent = id.boot == self.config.boot && id.number > self.last_batch_number_sent;
        id.boot > self.config.boot || is_unsent
    }

    /// Whether `message` is an append from a leader that has replaced entries which are committed here. raft would
    /// ignore it.
    fn leader_lost_entries(&self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgAppend {
            return false;
        }

        // Compare all committed entries that the append mentions, including the one just before its first entry. The
        // last committed entry alone could match by chance, because members with old data can elect a leader for a term
        // that was used before.
        let preceding = (message.index, message.log_term);
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        std::iter::once(preceding)
            .chain(entries)
            .take_while(|&(index, _)| index <= self.commit_index())
            .any(|(index, term)| self.contradicts_committed(index, term))
    }

    /// Whether the committed entry at `index` cannot have this `term`.
    fn contradicts_committed(&self, index: Index, term: Term) -> bool {
        let log = &self.raw.raft.raft_log;
        match log.term(index) {
            Ok(own_term) if own_term > 0 => term != own_term,
            // raft returns term 0 for an entry that the log has forgotten. We then know only that its term cannot
            // exceed the term of the last committed entry.
            _ => log.term(log.committed).is_ok_and(|committed_term| term > committed_term),
        }
    }

    /// Whether a follower rejects an append because its log lacks entries that it has acknowledged to this leader.
    pub(super) fn follower_lost_entries(&self, response: &Message) -> bool {
        let progress = self.raw.raft.prs().get(response.from);
        response.reject && progress.is_some_and(|progress| response.reject_hint < progress.matched)
    }
}
