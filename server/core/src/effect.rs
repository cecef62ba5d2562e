//! Everything that a [`crate::member::Member`] asks of the server, as a closed enum.

use crate::input::{Ticket, Token};
use crate::lease::Remaining;
use crate::outcome::Error;
use crate::types::entry::Entry;
use crate::types::{Index, LeaseId, MemberId, Term};
use crate::wal::Wanted;
use crate::wal::record::Record;
use bytes::Bytes;

/// An action that the member asks of the server. The server must begin the effects in the order in which it gets them.
#[derive(Debug)]
pub enum Effect {
    /// Append these records to the WAL in one write, and answer with [`crate::input::Input::Persisted`] once they are
    /// durable. If there are no records, answer once all earlier writes are durable.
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
        /// The last entry that the digest covers.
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
    /// This member cannot keep up, and turns its clients away (`true`), or serves them again (`false`).
    SteppedOut(bool),
    /// This leader transfers leadership, because its disk is slow or hangs.
    SlowDisk {
        /// The next leader.
        to: MemberId,
        /// How long this leader's last write took, or has taken so far if it is unfinished.
        own_ms: u64,
        /// How long a quorum of the others took for the same entry.
        others_ms: u64,
    },
    /// This member has begun to track and expire leases, as the leader of this term.
    LessorActive(Term),
    /// Read entries from the WAL, and answer with [`crate::input::Input::LogRead`].
    ReadLog {
        /// The lagging member that needs them.
        to: MemberId,
        /// The entries.
        wanted: Wanted,
    },
    /// Make a snapshot, and answer with [`crate::input::Input::SnapshotMade`]. A lagging member needs a snapshot, and
    /// the newest existing one is too old to catch it up.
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
    /// The leader has replaced entries that are committed here, which means that a majority has lost them. This member
    /// has stopped taking part in raft, and its process must end.
    LeaderLacks {
        /// This member's commit index.
        committed: Index,
    },
}

/// The answer to a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To [`crate::input::Input::Read`]: the read index. This member has applied all entries up to it.
    ReadAt(Index),
    /// To [`crate::input::Input::KeepAlive`]: seconds to live from now on; 0 if there is no such lease.
    Renewed(i64),
    /// To [`crate::input::Input::TimeToLive`]: `None` if there is no such lease.
    Remaining(Option<Remaining>),
    /// To [`crate::input::Input::Leases`]. The leader lists the soonest to expire first; other members list them in the
    /// order of their grants.
    Leases(Vec<LeaseId>),
    /// To [`crate::input::Input::Progress`]: the replication progress of the member that was asked about.
    Progress(Progress),
}

/// A member's replication progress: the end of its log, compared with the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The last entry that the member is known to hold; `None` if the leader has not heard from it lately.
    pub matched: Option<Index>,
    /// The leader's last entry.
    pub leader_last_index: Index,
}

/// A member's role in raft.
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
    /// This member's own role.
    pub kind: RoleKind,
    /// The newest term seen.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// Whether this member leads and has committed an entry of its own term.
    pub settled: bool,
}

impl Role {
    /// Whether this member leads and has committed an entry of its own term.
    pub(crate) fn is_established_leader(&self) -> bool {
        self.kind == RoleKind::Leader && self.settled
    }
}
