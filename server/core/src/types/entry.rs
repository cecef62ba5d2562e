//! What raft persists: entries and the hard state.

use crate::types::{Index, Term};
use bytes::Bytes;

/// One raft log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// Its place in the WAL.
    pub index: Index,
    /// The term in which a leader appended it.
    pub term: Term,
    /// What `data` is.
    pub kind: EntryKind,
    /// For [`EntryKind::Normal`]: empty (a leader's first entry), or a version byte and a `mechipb.Batch`.
    pub data: Bytes,
}

/// The kinds of raft entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EntryKind {
    /// A batch of commands.
    #[default]
    Normal,
    /// A raft configuration change (raft's `ConfChange`, version 1).
    ConfChange,
    /// A raft configuration change (raft's `ConfChangeV2`).
    ConfChangeV2,
}

/// The part of raft's state, other than entries, that must survive a crash. In a WAL write, it follows the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term seen.
    pub term: Term,
    /// The member that this one voted for in that term; 0 for none.
    pub vote: u64,
    /// The newest known committed index.
    pub commit: Index,
}

/// The WAL as recovery found it.
#[derive(Clone, Debug, Default)]
pub struct LogTail {
    /// The index and term of the entry before the first; (0, 0) if the log begins at index 1.
    pub before: (Index, Term),
    /// The entries after it, contiguous.
    pub entries: Vec<Entry>,
    /// The newest hard state on disk.
    pub hard_state: HardState,
}
