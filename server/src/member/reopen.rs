//! The reasons to stop a running member.

use super::bootstrap::outdated::Position;
use crate::peer::Removal;
use mechi_core::types::{Index, Term};
use std::fmt;

/// The reason to stop a running member. Afterwards it is opened again, unless [`Reopen::is_final`] holds.
#[derive(Debug)]
pub enum Reopen {
    /// A snapshot that is ahead of this member was fetched from a peer. Opening the member again installs it.
    SnapshotReceived {
        /// The snapshot's last entry.
        index: Index,
        /// Its term.
        term: Term,
    },
    /// This member's digest differs from the digest on which a majority agrees, so its database does not match the log.
    Diverged {
        /// Where the digests differ.
        index: Index,
    },
    /// A read or a write of the database has failed or hung. Its checkpoint may be intact.
    StoreLost,
    /// A write that cannot be repeated, such as one of sled, has failed for lack of space. Nothing is damaged.
    DiskFull,
    /// The member was removed from its cluster.
    Removed(Removal),
    /// Another cluster has the same predecessor as this member's cluster, and takes precedence.
    Outranked {
        /// The id of the other cluster.
        by: u64,
    },
    /// Another member knows of a boot that the data directory lacks.
    Outdated {
        /// The directory's boot counter and log position when it was opened.
        own: Position,
        /// The boot that the other member knows of.
        known_boot: u64,
    },
}

impl Reopen {
    /// Whether a write that the member acknowledged from now on would be lost.
    pub fn loses_writes(&self) -> bool {
        matches!(self, Self::Removed(Removal::Replaced { .. }) | Self::Outranked { .. } | Self::Outdated { .. })
    }

    /// Whether the member must not be opened again.
    pub fn is_final(&self) -> bool {
        self.loses_writes() || matches!(self, Self::Removed(_))
    }
}

impl fmt::Display for Reopen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SnapshotReceived { index, term } => {
                write!(f, "received a snapshot up to index {index} of term {term}")
            }
            Self::Diverged { index } => {
                write!(f, "the sled database differs from the WAL at index {index}")
            }
            Self::StoreLost => write!(f, "the sled database has failed"),
            Self::DiskFull => write!(f, "a write has failed for lack of space"),
            Self::Removed(removal) => write!(f, "this member was removed from its cluster{removal}"),
            Self::Outranked { by } => {
                write!(f, "cluster {by:x} was made from the same cluster as this member's, and continues")
            }
            Self::Outdated { .. } => write!(f, "the data directory is older than what the cluster knows"),
        }
    }
}
