//! Everything that a [`crate::member::Member`] asks of the server, as a closed enum.

use crate::input::{Ticket, Token};
use crate::lease::Remaining;
use crate::outcome::Error;
use crate::types::entry::Entry;
use crate::types::{Index, LeaseId, MemberId, Term};
use crate::wal::record::Record;
use bytes::Bytes;

/// What the member asks of the server, in the order in which the server must begin it.
#[derive(Debug)]
pub enum Effect {
    /// Write these records in one write, and answer with [`crate::input::Input::Persisted`] once they are durable. A
    /// ticket without records waits for the earlier ones.
    Persist {
        /// Identifies this write.
        ticket: Ticket,
        /// Entries first, then at most one hard state.
        records: Vec<Record>,
        /// Whether an fsync is needed; false if only the commit index moved.
        sync: bool,
    },
    /// Send a raft message.
    Send {
        /// The receiver.
        to: MemberId,
        /// The message, encoded.
        message: Bytes,
        /// Whether the message must not wait behind entries, as for heartbeats, votes, read requests and responses.
        urgent: bool,
    },
    /// Ask the leader to append this member's batch.
    Forward {
        /// The leader.
        to: MemberId,
        /// The entry's data.
        batch: Bytes,
    },
    /// Tell a member that this leader will never append its batch.
    RefuseBatch {
        /// The batch's author.
        to: MemberId,
        /// The boot that made the batch; 0 if the batch could not be read.
        boot: u64,
        /// The batch's number, or 0.
        number: u64,
        /// The reason, for display.
        why: String,
    },
    /// Send this member's chain digest.
    Digest {
        /// The receiver.
        to: MemberId,
        /// The entry up to which the digest counts.
        index: Index,
        /// The digest.
        chain: u64,
    },
    /// Apply these entries in order: they are committed, and durable on this member.
    Apply(Vec<Entry>),
    /// Answer a question.
    Answered {
        /// Identifies the question.
        token: Token,
        /// The answer; after an error nothing has changed.
        answer: Result<Answer, Error>,
    },
    /// Refuse a command: it was not proposed, and nothing has changed.
    Refuse {
        /// The command's id.
        id: u64,
        /// The reason.
        why: Error,
    },
    /// Answer a command whose outcome is unknown: it was proposed and may still be applied.
    Unknown {
        /// The command's id.
        id: u64,
        /// The client's error.
        why: Error,
    },
    /// Leadership changed, as this member sees it.
    Role(Role),
    /// This leader hands over, because its disk is slow or hangs.
    SlowDisk {
        /// The next leader.
        to: MemberId,
        /// How long its last write has taken, or has taken so far.
        own_ms: u64,
        /// How long a quorum of the others took for the same entry.
        others_ms: u64,
    },
    /// This member's lessor is active from now on, in this term.
    LessorActive(Term),
    /// Make a snapshot, and answer with [`crate::input::Input::SnapshotMade`]. A lagging member needs one, and the
    /// newest is too old for it.
    BuildSnapshot,
    /// Offer the snapshot to a lagging member, and answer with [`crate::input::Input::SnapshotSent`].
    SendSnapshot {
        /// The receiver.
        to: MemberId,
        /// The snapshot's last entry.
        index: Index,
        /// That entry's term.
        term: Term,
    },
    /// This member's state differs from that of a majority of the voters.
    Diverged {
        /// The first index at which the digests were seen to differ.
        index: Index,
    },
    /// The leader has replaced entries that are committed here, so a majority has lost them. This member takes no part
    /// any more, and its process must end.
    LeaderLacks {
        /// This member's commit index.
        committed: Index,
    },
}

/// The answer to a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To [`crate::input::Input::Read`]: the read point, which is applied.
    ReadAt(Index),
    /// To [`crate::input::Input::KeepAlive`]: seconds to live from now on; 0 if there is no such lease.
    Renewed(i64),
    /// To [`crate::input::Input::TimeToLive`]: `None` if there is no such lease.
    Remaining(Option<Remaining>),
    /// To [`crate::input::Input::Leases`]. The leader lists the soonest to expire first; other members list them in the
    /// order of their grants.
    Leases(Vec<LeaseId>),
    /// To [`crate::input::Input::Reached`].
    Reached(Reached),
}

/// How far the logs of a leader and of another member reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reached {
    /// The last entry that the member is known to hold; `None` if the leader has not heard from it lately.
    pub member: Option<Index>,
    /// The leader's last entry.
    pub leader: Index,
}

/// A member's part in raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum RoleKind {
    #[default]
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// Leadership as this member sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// This member's own part.
    pub kind: RoleKind,
    /// The newest term seen.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// Whether this member leads and has committed an entry of its own term.
    pub settled: bool,
}
