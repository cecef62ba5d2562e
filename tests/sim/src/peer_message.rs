//! The messages between members, and a partial decoder of raft's messages that does not depend on raft-rs.

use crate::tested_core::outcome::Error;
use crate::tested_core::types::{Index, LeaseId};
use bytes::Bytes;

/// A message between members.
#[derive(Clone, Debug)]
pub(crate) enum PeerMessage {
    /// An encoded message of raft.
    Raft(Bytes),
    /// Commands that a follower forwards to the leader.
    Batch(Bytes),
    /// The sender's chain digest at an index, for comparison.
    Digest { index: Index, chain: u64 },
    /// A keep-alive that a follower forwards, with the number of the client's operation.
    KeepAlive { op: u64, id: LeaseId },
    /// The leader's answer to a forwarded keep-alive.
    Renewed { op: u64, answer: Result<i64, Error> },
}

/// The fields of raft-rs's `eraftpb.Message` that the checks and the trace need. Absent fields are 0.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Peek {
    /// `MessageType` by number.
    #[prost(uint64, tag = "1")]
    pub(crate) kind: u64,
    /// The sender's id.
    #[prost(uint64, tag = "3")]
    pub(crate) from: u64,
    /// The sender's term.
    #[prost(uint64, tag = "4")]
    pub(crate) term: u64,
    /// The index in the log that the message refers to.
    #[prost(uint64, tag = "6")]
    pub(crate) index: u64,
    /// Whether it is a rejection.
    #[prost(bool, tag = "10")]
    pub(crate) reject: bool,
}

/// `MsgAppend`.
pub(crate) const APPEND: u64 = 3;
/// `MsgAppendResponse`.
pub(crate) const APPEND_RESPONSE: u64 = 4;
/// `MsgRequestVote`.
pub(crate) const REQUEST_VOTE: u64 = 5;
/// `MsgRequestVoteResponse`.
pub(crate) const REQUEST_VOTE_RESPONSE: u64 = 6;

/// Reads the message's fields and skips unknown ones.
pub(crate) fn peek(bytes: &[u8]) -> Option<Peek> {
    prost::Message::decode(bytes).ok()
}

/// The names of raft-rs's `eraftpb.MessageType`s, by number.
const KIND_NAMES: [&str; 19] = [
    "hup",
    "beat",
    "propose",
    "append",
    "append answer",
    "vote request",
    "vote",
    "snapshot",
    "heartbeat",
    "heartbeat answer",
    "unreachable",
    "snapshot status",
    "check quorum",
    "transfer leader",
    "timeout now",
    "read index",
    "read index answer",
    "pre-vote request",
    "pre-vote",
];

impl Peek {
    /// The message's type in words.
    pub(crate) fn kind_name(&self) -> &'static str {
        KIND_NAMES.get(self.kind as usize).copied().unwrap_or("raft")
    }
}
