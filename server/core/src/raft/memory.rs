//! Detects a data directory that is older than what this member has acknowledged, as after a restored backup.
//!
//! Such a member has lost votes and entries that others count on. When a message of another member shows that, it sends
//! nothing any more, and marks its log for good. Not every loss is found: a leader that was elected since does not know
//! what the member had acknowledged before, and a single member has no other one.

use super::Node;
use crate::command::{self, BatchId};
use crate::types::Index;
use raft::eraftpb::{Message, MessageType};

impl Node {
    /// Keeps the number of an own batch that is appended or sent to a leader.
    pub(crate) fn note_sent(&mut self, batch: &[u8]) {
        if let Some(BatchId { member, boot, number }) = command::peek(batch)
            && (member, boot) == (self.config.member.0, self.config.boot)
        {
            self.last_number_sent = self.last_number_sent.max(number);
        }
    }

    /// Returns the last entry that this member has acknowledged, if a message shows that its log lacks it.
    pub(super) fn forgotten(&self, message: &Message) -> Option<Index> {
        let last = self.raw.raft.raft_log.last_index();
        // A message of an older term proves nothing.
        if message.term < self.raw.raft.term {
            return None;
        }
        match message.get_msg_type() {
            // A heartbeat has no higher commit index than its receiver has acknowledged.
            MessageType::MsgHeartbeat if message.commit > last => Some(message.commit),
            MessageType::MsgAppend => {
                let mut news = message.entries.iter().filter(|entry| entry.index > last);
                news.find(|entry| self.is_of_another_life(&entry.data)).map(|entry| entry.index)
            }
            _ => None,
        }
    }

    /// Whether an append shows that its leader has replaced entries which are committed here. Raft would ignore it.
    pub(super) fn is_contradicted_by(&self, message: &Message) -> bool {
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        if message.get_msg_type() != MessageType::MsgAppend || message.term < raft.term {
            return false;
        }
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let places = [(message.index, message.log_term)].into_iter().chain(entries);
        // Members with old data may elect a leader for a used term again, so the last committed entry may match.
        places.take_while(|(index, _)| *index <= log.committed).any(|(index, term)| match log.term(index) {
            // Raft gives term 0 for an entry that has left memory.
            Ok(own @ 1..) => term != own,
            _ => log.term(log.committed).is_ok_and(|newest| term > newest),
        })
    }

    /// Whether a follower rejects entries because its log lacks some that it has acknowledged to this leader.
    pub(super) fn has_forgotten(&self, answer: &Message) -> bool {
        let progress = self.raw.raft.prs().get(answer.from);
        answer.reject && progress.is_some_and(|progress| answer.reject_hint < progress.matched)
    }

    /// Whether this member made the batch in a boot that its log does not know: each start has its own boot counter,
    /// which is durable before the first batch.
    fn is_of_another_life(&self, batch: &[u8]) -> bool {
        let (member, boot) = (self.config.member.0, self.config.boot);
        command::peek(batch).is_some_and(|id| {
            id.member == member && (id.boot > boot || id.boot == boot && id.number > self.last_number_sent)
        })
    }
}
