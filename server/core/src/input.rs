//! Everything that can happen to a [`crate::member::Member`], as a closed enum.

use crate::conf::{AppliedChange, Roster, Step};
use crate::lease::LeaseEvent;
use crate::types::{Index, LeaseId, MemberId, Term};
use bytes::Bytes;
use mechi_proto::mechipb::Command;

/// Identifies a write to the WAL; counts up from 1 in each process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Identifies a question to the member; unique in each process, and below 2^63 if the server asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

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
    /// The time of [`crate::member::Member::deadline`] has come. Any other input at that time does the same.
    Deadline,
    /// A client's command; its `id` is the server's, unique in this boot, below 2^63.
    Propose(Command),
    /// Another member asks this leader to append its batch.
    Forwarded {
        /// The batch's author.
        from: MemberId,
        /// The entry's data.
        batch: Bytes,
    },
    /// A leader has refused this member's batch: it could not be applied.
    BatchRefused {
        /// The boot that made the batch.
        boot: u64,
        /// The batch's number.
        number: u64,
    },
    /// An operator changes the configuration. Refused unless this member leads, and while another change is open. The
    /// answer comes like a command's: when the change is applied, or as [`crate::effect::Effect::Unknown`].
    Configure {
        /// The server's id, of the same kind as a command's.
        id: u64,
        /// The steps, taken in one change.
        steps: Vec<Step>,
    },
    /// A client asks for a read point that covers every write acknowledged before now.
    Read(Token),
    /// A client renews a lease.
    KeepAlive {
        /// The question.
        token: Token,
        /// The lease.
        id: LeaseId,
    },
    /// A client asks how long a lease has left.
    TimeToLive {
        /// The question.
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
    /// A message to this member was lost.
    Unreachable(MemberId),
    /// A connection from or to this member broke, as when its process ends.
    Reset(MemberId),
    /// No leader is to be expected, so the voters campaign without waiting for the election timeout.
    Leaderless,
    /// An operator, or the stopping server, asks for another leader; 0 lets the member choose.
    Transfer(MemberId),
    /// A snapshot is verified, durable, and noted in the WAL.
    SnapshotMade {
        /// The snapshot's last entry.
        index: Index,
        /// That entry's term.
        term: Term,
    },
    /// So many bytes of entries may be appended before the member's files reach their bound.
    Writable(u64),
    /// The result of a [`crate::effect::Effect::SendSnapshot`]; comes once for each.
    SnapshotSent {
        /// The receiver.
        to: MemberId,
        /// The receiver has the snapshot, verified and durable.
        ok: bool,
    },
    /// The entries applied so far have changed the list of members.
    Members(Roster),
    /// A client asks for a member's replication progress; only a leader knows it.
    Reached {
        /// The question.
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
        /// The entry up to which the digest counts.
        index: Index,
        /// The digest.
        chain: u64,
    },
}

impl Input {
    /// Whether it tells of a change of members, their levels or their connections.
    pub(crate) fn changes_cluster(&self) -> bool {
        use Input::{Applied, Configure, Downgraded, FeatureLevel, Leaderless, Members, Reset, Supports, Transfer};
        match self {
            Applied { conf_changes, .. } => !conf_changes.is_empty(),
            Configure { .. } | Members(_) | Reset(_) | Leaderless | Transfer(_) => true,
            FeatureLevel(_) | Downgraded(_) | Supports { .. } => true,
            _ => false,
        }
    }
}
