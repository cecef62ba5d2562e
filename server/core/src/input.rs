//! Everything that can happen to a [`crate::member::Member`], as a closed enum.

use crate::lease::LeaseEvent;
use crate::membership::{AppliedChange, Roster, Step};
use crate::types::entry::Entry;
use crate::types::{Index, LeaseId, MemberId, Term};
use bytes::Bytes;
use mechi_proto::mechipb::Command;

/// Identifies a write to the WAL; counts up from 1 in each process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Identifies a question to the member, and its answer. Tokens are unique in a process; the server's are below 2^63.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// How much a member may still write, as the [`crate::keeper`] of its files reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The bytes that may be appended before the next report. The last entry may exceed them.
    pub writable: u64,
    /// The [step](crate::keeper::Budget::step) of the member's budget.
    pub step: u64,
    /// Which commands that add data it takes.
    pub fill: Fill,
    /// The last entry that was applied when the keeper measured. `writable` does not allow for later entries.
    pub applied: Index,
}

impl Default for Room {
    /// Room without a limit.
    fn default() -> Self {
        Self { writable: u64::MAX, step: u64::MAX, fill: Fill::Roomy, applied: Index::MAX }
    }
}

/// How full a member is. At each level, it also refuses what it refuses at the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fill {
    /// It takes *growth*: the commands that add data.
    Roomy,
    /// It refuses growth from clients.
    Short,
    /// It takes no growth from its leader either, and so falls behind until it has room again.
    Full,
    /// Its own data is too large for its disk. It gets room again only from the snapshot of a smaller state.
    Outgrown,
}

/// What the server tells the member.
#[derive(Debug)]
pub enum Input {
    /// Time has passed: the member checks raft's timers and the deadlines of leases and requests.
    Tick {
        /// The wall clock in milliseconds since 1970. Batches carry it for display; it decides nothing.
        wall_ms: i64,
    },
    /// The process stood still for a while, as after SIGSTOP or a suspended machine. Comes before the next tick.
    Paused,
    /// The time returned by [`crate::member::Member::deadline`] has come. Any other input also triggers the due work.
    Deadline,
    /// A client's command. The server chooses its `id`, which must be unique in this boot, and below 2^63.
    Propose(Command),
    /// Another member asks this leader to append its batch.
    Forwarded {
        /// The batch's author.
        from: MemberId,
        /// The entry's data.
        batch: Bytes,
    },
    /// A leader has refused a batch of this member, because no member could apply it.
    BatchRefused {
        /// The boot that made the batch.
        boot: u64,
        /// The batch's number.
        number: u64,
    },
    /// An operator changes the configuration. This is refused if the member is not the leader, or if another change is
    /// in progress. Like a command, it is answered when it is applied, or with [`crate::effect::Effect::Unknown`].
    Configure {
        /// Identifies the request, like the id of a command.
        id: u64,
        /// The steps, taken in one change.
        steps: Vec<Step>,
    },
    /// A client asks for a read point: a commit index that covers every write acknowledged before now.
    Read(Token),
    /// A client renews a lease.
    KeepAlive {
        /// Identifies the question.
        token: Token,
        /// The lease.
        id: LeaseId,
    },
    /// A client asks how long a lease has left.
    TimeToLive {
        /// Identifies the question.
        token: Token,
        /// The lease.
        id: LeaseId,
    },
    /// A client asks for all leases.
    Leases(Token),
    /// All entries up to `index` are applied, and reads on this member see them.
    Applied {
        /// The last applied entry.
        index: Index,
        /// Leases that these entries granted, ended or checkpointed, in order.
        lease_events: Vec<LeaseEvent>,
        /// The chain digests at those indexes that are multiples of [`crate::limits::DIGEST_EVERY`], ascending.
        digests: Vec<(Index, u64)>,
        /// The membership changes that took effect, in order.
        conf_changes: Vec<AppliedChange>,
    },
    /// The writes up to this ticket are durable.
    Persisted(Ticket),
    /// A raft message from another member, encoded.
    Peer(Bytes),
    /// A message to the named member was lost.
    Unreachable(MemberId),
    /// A connection from or to the named member broke, as when its process ends.
    Reset(MemberId),
    /// The cluster is presumed to have no leader, so the voters campaign without waiting for the election timeout.
    Leaderless,
    /// An operator, or the stopping server, asks this leader to hand over to the named member; 0 lets it choose.
    Transfer(MemberId),
    /// A snapshot is verified, durable, and noted in the WAL.
    SnapshotMade {
        /// The snapshot's last entry.
        index: Index,
        /// That entry's term.
        term: Term,
    },
    /// The result of a [`crate::effect::Effect::ReadLog`]. Each such effect gets exactly one result.
    LogRead {
        /// The member that needs the entries.
        to: MemberId,
        /// The index of the first wanted entry.
        first: Index,
        /// The entries from there on; none if the WAL lacks that entry.
        entries: Vec<Entry>,
    },
    /// The keeper has the WAL trimmed below this index.
    Trimmed(Index),
    /// The keeper has measured the member's files and its disk.
    Room(Room),
    /// The result of a [`crate::effect::Effect::SendSnapshot`]. Each such effect gets exactly one result.
    SnapshotSent {
        /// The receiver.
        to: MemberId,
        /// Whether the receiver has the snapshot, verified and durable.
        ok: bool,
    },
    /// The entries applied so far have changed the list of members.
    Members(Roster),
    /// A question: which index has the log of `member` reached? Only a leader can answer it.
    Progress {
        /// Identifies the question.
        token: Token,
        /// The member.
        member: MemberId,
    },
    /// The entries applied so far have raised the cluster's feature level.
    FeatureLevel(u32),
    /// The cluster's feature level was lowered to this one, and must stay there.
    Downgraded(u32),
    /// Another member has said which feature level it supports.
    Supports {
        /// The other member.
        member: MemberId,
        /// The level.
        level: u32,
    },
    /// Another member's chain digest.
    Digest {
        /// The other member.
        from: MemberId,
        /// The last entry that the digest covers.
        index: Index,
        /// The digest.
        chain: u64,
    },
}

impl Input {
    /// Whether this input reports a change of the members, their leader, their connections or their feature levels.
    pub(crate) fn changes_cluster(&self) -> bool {
        match self {
            Self::Applied { conf_changes, .. } => !conf_changes.is_empty(),
            Self::Configure { .. } | Self::Members(_) => true,
            Self::Reset(_) | Self::Leaderless | Self::Transfer(_) => true,
            Self::FeatureLevel(_) | Self::Downgraded(_) | Self::Supports { .. } => true,
            _ => false,
        }
    }
}
