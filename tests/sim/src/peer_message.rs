//! Reads the fields of a raft message that the invariants need, without raft-rs.

/// The needed fields of raft-rs's `eraftpb.Message`; absent ones are 0.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Peek {
    /// `MessageType` by number.
    #[prost(uint64, tag = "1")]
    pub(super) kind: u64,
    /// The sender's id.
    #[prost(uint64, tag = "3")]
    pub(super) from: u64,
    /// The sender's term.
    #[prost(uint64, tag = "4")]
    pub(super) term: u64,
    /// Its index.
    #[prost(uint64, tag = "6")]
    pub(super) index: u64,
    /// Whether it is a rejection.
    #[prost(bool, tag = "10")]
    pub(super) reject: bool,
}

/// `MsgAppend`.
pub(super) const APPEND: u64 = 3;
/// `MsgAppendResponse`.
pub(super) const APPEND_RESPONSE: u64 = 4;
/// `MsgRequestVote`.
pub(super) const REQUEST_VOTE: u64 = 5;
/// `MsgRequestVoteResponse`.
pub(super) const REQUEST_VOTE_RESPONSE: u64 = 6;

/// Reads the message's fields and skips unknown ones.
pub(super) fn peek(bytes: &[u8]) -> Option<Peek> {
    prost::Message::decode(bytes).ok()
}
