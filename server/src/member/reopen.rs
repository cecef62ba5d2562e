//! The reasons to stop a running member.

use super::bootstrap::outdated::Position;
use crate::peer::Removal;
use mechi_core::types::{Index, Term};
use std::fmt;

/// Why a running member is to be stopped, and opened again if it may still take part.
#[derive(Debug)]
pub enum Reopen {
    /// Another member's snapshot lies beyond this member's WAL: opening installs it.
    SnapshotReceived {
        /// The snapshot's last entry.
        index: Index,
        /// Its term.
        term: Term,
    },
    /// An agreeing majority has another digest: the database is not what the WAL says.
    Diverged {
        /// Where the digests differ.
        index: Index,
    },
    /// The database failed. Snapshot and WAL hold all that it held.
    StoreLost,
    /// A call of sled did not return, although the disk responds, or it failed on a full disk. Its files may be intact.
    StoreHangs,
    /// The member was removed from its cluster.
    Removed(Removal),
    /// Another cluster that was made from the same one goes on.
    Outranked {
        /// That cluster.
        by: u64,
    },
    /// Another member knows of a boot that the data directory lacks.
    Outdated {
        /// What the directory had when it was opened.
        own: Position,
        /// That boot.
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
            Self::StoreLost => write!(f, "the sled database is lost"),
            Self::StoreHangs => write!(f, "the sled database hangs, or has met a full disk"),
            Self::Removed(removal) => write!(f, "this member was removed from its cluster{removal}"),
            Self::Outranked { by } => {
                write!(f, "cluster {by:x} was made from the same cluster as this member's, and continues")
            }
            Self::Outdated { .. } => write!(f, "the data directory is older than what the cluster knows"),
        }
    }
}
