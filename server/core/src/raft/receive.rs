//! Takes in the raft messages of other members.
//!
//! raft-rs trusts its input, and some malformed messages make it panic. So each message is checked first, and dropped
//! if it fails. Dropping is always safe, since raft treats it like a loss in the network.

use super::Node;
use crate::limits::{PEER_MESSAGE_BYTES_MAX, RAFT_NUMBER_MAX};
use crate::types::MemberId;
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

impl Node {
    /// Checks an encoded message from another member, and hands it to raft unless it must be dropped.
    pub(crate) fn step(&mut self, encoded: &Bytes) {
        if self.is_outdated {
            return;
        }
        let Some(message) = self.decode_message(encoded) else { return };
        let kind = message.get_msg_type();

        self.note_heard(MemberId(message.from));
        self.note_avoidance(&message);
        if self.ignores_message(&message) {
            return;
        }
        // A leader that hands over sends this message, and raft campaigns at once.
        if kind == MessageType::MsgTimeoutNow {
            self.campaigns += 1;
        }

        self.check_for_lost_entries(&message);
        if self.is_outdated {
            return;
        }

        self.read_flags(&message);
        if kind == MessageType::MsgAppend && !message.entries.is_empty() && !self.takes(&message) {
            return;
        }

        // Read the information that the sender has added in fields which raft does not use.
        self.read_standing(&message);
        if kind == MessageType::MsgHeartbeat && message.term >= self.raw.raft.term {
            self.replicated = message.index;
        }

        self.step_raft(message);
        self.redraw_timeout();
    }

    /// Decodes a message. Returns `None` if it is malformed, or not from another member to this one.
    fn decode_message(&self, encoded: &Bytes) -> Option<Message> {
        if encoded.len() > PEER_MESSAGE_BYTES_MAX {
            return None;
        }
        let message = Message::parse_from_bytes(encoded).ok()?;

        let own = self.config.member.0;
        if message.to != own || message.from == own {
            return None;
        }
        is_plausible(&message).then_some(message)
    }

    /// Whether a well-formed message must be kept from raft.
    fn ignores_message(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            // Mechi never sends these. Members forward batches instead of proposals, operators ask the leader directly
            // for a transfer, and snapshots are installed outside of raft, by reopening the member.
            MessageType::MsgPropose | MessageType::MsgTransferLeader | MessageType::MsgSnapshot => true,

            // This message starts a campaign, and raft panics if it wins an election while entries are unsaved.
            MessageType::MsgTimeoutNow => self.writes.is_open(),

            // raft indexes the first entry of a read request without a bounds check. Also, a leader that is no longer a
            // voter must not serve reads: if there is only one voter, raft confirms reads without asking it.
            MessageType::MsgReadIndex => message.entries.len() != 1 || self.leads_without_vote(),

            // If the follower has lost acknowledged entries, raft must not resend them, since that would hide the loss.
            // The follower detects it from the next heartbeat, and stops.
            MessageType::MsgAppendResponse => self.follower_lost_entries(message),

            _ => false,
        }
    }

    /// Hands a checked message to raft.
    fn step_raft(&mut self, message: Message) {
        let is_commit_notice = message.get_msg_type() == MessageType::MsgAppend && message.entries.is_empty();
        let commit_before = self.commit_index();

        // An error says that raft ignored the message: it has a local type, or is a response from an unknown member.
        let _ = self.raw.step(message);

        // Drop our response to a commit notice (an empty append that advances the commit index), since it only repeats
        // our last acknowledgement. If that acknowledgement was lost, the leader sends another append after its next
        // heartbeat. That append does not advance the commit index, so we do respond to it.
        if is_commit_notice && self.commit_index() > commit_before {
            self.raw.raft.msgs.pop_if(|last| last.get_msg_type() == MessageType::MsgAppendResponse && !last.reject);
        }
    }
}

/// Whether the numbers of a message are plausible. raft uses them unchecked, in arithmetic and as log indexes.
fn is_plausible(message: &Message) -> bool {
    let Message { term, log_term, index, commit, commit_term, reject_hint, request_snapshot, .. } = *message;
    let numbers = [term, log_term, index, commit, commit_term, reject_hint, request_snapshot];
    if numbers.into_iter().any(|number| number > RAFT_NUMBER_MAX) {
        return false;
    }

    message.get_msg_type() != MessageType::MsgAppend || has_consecutive_entries(message)
}

/// Whether the entries of an append have consecutive indexes, and terms that neither decrease nor exceed the sender's
/// term.
fn has_consecutive_entries(append: &Message) -> bool {
    let mut previous_index = append.index;
    let mut previous_term = append.log_term;
    for entry in append.entries.iter() {
        if entry.index != previous_index + 1 || !(previous_term..=append.term).contains(&entry.term) {
            return false;
        }
        previous_index = entry.index;
        previous_term = entry.term;
    }
    true
}
