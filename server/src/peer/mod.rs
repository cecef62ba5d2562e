//! The connections between members.
//!
//! If a heartbeat had to wait for large entries to be sent, the delay could cause an election. So a member sends to
//! each peer over two connections, called *lanes*: one for urgent messages, and one for the rest. Snapshot files are
//! pulled over a third connection. Messages may be lost when a connection breaks or a queue is full. That is safe,
//! because raft resends its messages, and a follower resends its batches. docs/reference/formats.md describes the
//! messages.
//!
//! In reading order:
//!
//! | modules | job |
//! | --- | --- |
//! | [`peers`], `shared` | the handle, and the state that its tasks share |
//! | [`hello`], `timeouts`, `dial` | the handshake, and how connections are opened |
//! | `queue`, `outbound`, `inbound` | sending and receiving messages |
//! | `lease` | questions to the leader's lessor |
//! | `fence` | stopping the members of a replaced cluster |
//! | `offered`, `offer`, `serve` | the sender's side of a snapshot |
//! | `fetch`, `receive`, `pull` | the receiver's side |
//! | `donate` | snapshots for a repair |

mod dial;
mod donate;
mod fence;
mod receive;
mod fetch;
pub mod hello;
mod inbound;
mod lease;
mod log_limit;
mod offer;
mod outbound;
pub mod peers;
mod pull;
mod queue;
mod serve;
mod offered;
mod shared;
mod timeouts;

pub use dial::Transport;
pub(crate) use dial::host;
pub use fence::Fence;
pub use hello::{History, Lane, Removal, upgrade_advice};
pub use peers::{PeerStatus, Peers, PeersConfig};
pub use shared::Loss;
pub use timeouts::Timeouts;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mechi_core::input::Input;
use mechi_core::lease::Remaining;
use mechi_core::outcome::Error;
use mechi_core::types::{Index, LeaseId, MemberId, Term};

/// A message to another member.
#[derive(Clone, Debug)]
pub enum Outgoing {
    /// A raft message.
    Raft {
        /// The message, encoded.
        message: Bytes,
        /// Whether the message goes over the urgent lane, where entries cannot delay it.
        urgent: bool,
    },
    /// A batch for the leader to append.
    Batch(Bytes),
    /// The refusal of the other member's batch.
    Refused {
        /// The boot that made the batch; 0 if the batch could not be read.
        boot: u64,
        /// The batch's number, or 0.
        number: u64,
        /// The reason, for display.
        why: String,
    },
    /// This member's chain digest.
    Digest {
        /// The last entry that the digest covers.
        index: Index,
        /// The digest.
        chain: u64,
    },
    /// The offer of a snapshot, for a member that needs entries which the log no longer contains.
    Snapshot {
        /// The snapshot's last entry.
        index: Index,
        /// Its term.
        term: Term,
    },
}

/// A function of [`LocalMember`] that asks its lessor about a lease.
type AskLessor<T> = Box<dyn Fn(LeaseId) -> BoxFuture<'static, Result<T, Error>> + Send + Sync>;

/// The callback that tells the [`LocalMember`] of a fetched snapshot.
type SnapshotReceived = Box<dyn Fn(Index, Term) + Send + Sync>;

/// The callbacks by which the connections reach the member in this process. None of them may block.
pub struct LocalMember {
    /// Receives messages from other members, and connection and delivery events.
    ///
    /// [`Input::Reset`] comes only for a connection that was established, and only once until the other member is heard
    /// from again.
    pub input: Box<dyn Fn(Input) + Send + Sync>,
    /// Called with a snapshot's index and term after it was fetched, verified and made durable. It is called again if
    /// the snapshot is offered again before it is installed.
    pub snapshot_received: SnapshotReceived,
    /// Called when a peer reports that this member was removed from the cluster.
    pub removed: Box<dyn Fn(Removal) + Send + Sync>,
    /// Returns the clusters that this one has replaced; `None` if it has no predecessor.
    pub fence: Box<dyn Fn() -> Option<Fence> + Send + Sync>,
    /// Called with the id of a cluster that has the same predecessor as this cluster, and takes precedence. This member
    /// must then stop.
    pub outranked: Box<dyn Fn(u64) + Send + Sync>,
    /// Returns what the replicated state knows of another member.
    pub history: Box<dyn Fn(MemberId) -> History + Send + Sync>,
    /// Compares what a calling peer knows about this member with the data directory. An error is the reason to refuse
    /// the peer.
    pub check_history: Box<dyn Fn(History) -> Result<(), &'static str> + Send + Sync>,
    /// Renews a lease for another member's client; only a leader's lessor answers.
    pub keep_alive: AskLessor<i64>,
    /// Returns how long a lease has left, for another member's client.
    pub time_to_live: AskLessor<Option<Remaining>>,
}

#[cfg(test)]
mod tests;
