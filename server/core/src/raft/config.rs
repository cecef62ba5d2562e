//! The identity and timing of a raft node.

use crate::limits::{LOG_WINDOW_BYTES_MAX, RAFT_MESSAGE_BYTES_MAX, REQUEST_TIMEOUT_MS};
use crate::membership::Configuration;
use crate::types::MemberId;

/// The settings of a [`crate::member::replica::Replica`].
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// This member; not 0.
    pub member: MemberId,
    /// The applied configuration, or that of the new cluster.
    pub conf: Configuration,
    /// The number of this start of the member. It must already be durable.
    pub boot: u64,
    /// Spreads the election timeouts; the same seed and inputs give the same effects.
    ///
    /// It must not be the member's id XORed with a constant. The timeouts XOR the id in again, which would cancel it,
    /// and all members would time out together.
    pub seed: u64,
    /// Milliseconds per raft tick.
    pub tick_ms: u64,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// The minimum of the election timeout in ticks; the maximum is just below twice that.
    pub election_ticks: usize,
    /// Bytes of applied entries that stay available for members that lag; at most [`LOG_WINDOW_BYTES_MAX`].
    pub log_window_bytes: usize,
    /// Bytes of entries in one append, unless a single entry is larger; [`RAFT_MESSAGE_BYTES_MAX`] in production. A
    /// follower takes an append whole or not at all, so this should not exceed the step of its budget.
    pub append_bytes: u64,
    /// How long a leader may delay an entry or a commit notice; [`crate::limits::LINGER_MS`] in production.
    pub linger_ms: u64,
    /// Whether this member campaigns last, and transfers leadership away if it wins anyway.
    pub avoids_leadership: bool,
}

impl ReplicaConfig {
    /// The settings for a member's first boot, with an election timeout of ten ticks and no delay of entries.
    pub fn new(member: MemberId, conf: Configuration, tick_ms: u64) -> Self {
        Self {
            member,
            conf,
            boot: 1,
            seed: 1,
            tick_ms,
            heartbeat_ticks: 1,
            election_ticks: 10,
            log_window_bytes: LOG_WINDOW_BYTES_MAX,
            append_bytes: RAFT_MESSAGE_BYTES_MAX,
            linger_ms: 0,
            avoids_leadership: false,
        }
    }

    /// The minimum of the election timeout in milliseconds.
    pub(crate) fn election_timeout_ms(&self) -> u64 {
        self.tick_ms * self.election_ticks as u64
    }

    /// How long a proposal may wait for its commit. The time includes the longest election timeout.
    pub(crate) fn proposal_timeout_ms(&self) -> u64 {
        REQUEST_TIMEOUT_MS + 2 * self.election_timeout_ms()
    }

    /// The ticks that this member adds to its election timeout. If it avoids leadership, its shortest timeout is longer
    /// than the longest timeout of the other members.
    pub(super) fn campaign_delay_ticks(&self) -> usize {
        if self.avoids_leadership { self.election_ticks } else { 0 }
    }
}
