//! The write-ahead log. Until a verified snapshot covers an entry, the WAL is its only durable copy.
//!
//! The WAL is a chain of *segments*: files that are allocated ahead and reused. [`Wal::append`] writes a *batch* of
//! records with one contiguous, sector-aligned write, and [`Wal::sync`] makes it durable.
//!
//! Recovery must tell a torn tail ([`Recovered::cut`]) from corruption ([`Fatal::Corrupt`]). So each batch *vouches*
//! for the earlier ones: it records how far the WAL was durable when it was written. The durable position is also
//! written to the file `vouched` after each sync.
//!
//! Invariants:
//!
//! - A position is vouched for only once everything before it is durable.
//! - Only the newest segment, the *head*, contains bytes that are not durable.
//! - A process never appends to a segment of an earlier process.
//! - A segment is trimmed only after a snapshot covers it and the WAL has durably recorded that snapshot.
//! - After a failed sync of a segment, every later write fails.
//!
//! The modules are listed in reading order.

// The bytes on disk.
mod position;
pub mod tag;
pub mod record;
mod segment;
mod vouched_file;
mod files;
mod preallocate;

// Reading.
mod scanned;
mod recover;
mod retained_entries;
mod unread_entries;
mod contents;
pub mod inspect;

// Writing.
mod log_state;
mod logged_bytes;
mod carry_over;
mod open;
mod writer;
mod scrub;
mod reader;

#[cfg(test)]
mod script_tests;

pub use contents::Recovered;
pub use open::Found;
pub use position::Position;
pub use reader::{Reader, Wanted};
pub use recover::Cut;
pub use scrub::SegmentCheck;
pub use unread_entries::Unread;

use crate::disk::Disk;
use crate::limits;
use crate::outcome::Fatal;
use crate::types::Index;
use crate::types::entry::Entry;
use log_state::LogState;
use logged_bytes::LoggedBytes;
use preallocate::Reserve;
use recover::Segment;
use std::collections::VecDeque;
use std::io;
use thiserror::Error as ThisError;
use vouched_file::VouchedFile;

/// How a WAL is laid out and read. The options may change from one open to the next.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The largest size of a segment, a multiple of 512 and at least 4 KiB. The first segments are smaller.
    pub segment_bytes: u64,
    /// The number of segments that are allocated ahead.
    pub reserve_segments: usize,
    /// About how many bytes of durable entries stay in memory after an open. The others are [`Recovered::unread`].
    pub memory_bytes: u64,
    /// The tag that the WAL takes if it has none yet.
    pub new_tag: Option<tag::Tag>,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: limits::WAL_SEGMENT_BYTES,
            reserve_segments: limits::WAL_RESERVE_SEGMENTS,
            memory_bytes: u64::MAX,
            new_tag: None,
        }
    }
}

/// Why an append failed.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The disk is full. The WAL is unchanged and usable: once there is space, append the same records again.
    #[error("WAL is full: {0}")]
    Full(io::Error),
    /// The WAL can no longer be trusted, and the process must end.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

/// An open WAL with one owner.
///
/// Invariant: `vouched <= durable <= end`, and `end` lies within the head's file.
pub struct Wal<D: Disk> {
    disk: D,
    dir: String,
    boot: u64,

    /// The segment that is being written.
    head: Segment,
    /// The head's file.
    file: D::File,
    /// The segments before the head, ascending.
    older: VecDeque<Segment>,
    /// The number of the next segment.
    next_segment: u64,
    /// Segments below this number may be damaged, so their files are not used again; see [`Wal::retire`].
    retired_below: u64,
    /// The files for future segments.
    reserve: Reserve,

    /// Where the next batch goes.
    end: Position,
    /// The end of the last batch that has records.
    records_end: Position,
    /// The checksum of the last batch, which the next batch's checksum also covers.
    chain: u32,
    /// Everything before this position is durable.
    durable: Position,
    /// The highest position that a header vouches for.
    vouched: Position,
    vouched_file: VouchedFile<D::File>,
    /// Whether something was written since the last sync.
    is_dirty: bool,

    log: LogState,
    /// The index of the newest snapshot whose record is durable. The WAL may be trimmed up to it.
    durable_snapshot_index: Index,
    /// The entries that are not committed yet. Snapshots contain only committed entries, so if a segment is damaged,
    /// its uncommitted entries are rewritten from this copy. Raft limits their size, and their data buffers are shared
    /// with raft's log.
    uncommitted: VecDeque<Entry>,
    logged_bytes: LoggedBytes,

    /// The first failed write or sync. After it, every call fails.
    failure: Option<String>,
}

impl<D: Disk> Wal<D> {
    /// The boot counter of this start. It is durable, and higher than any before.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// The index of the last entry written, or of the snapshot that replaced the WAL.
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// Where the next batch goes, if it fits.
    pub fn end(&self) -> Position {
        self.end
    }

    /// Bytes of disk that the WAL's files take, the reserve included.
    pub fn bytes(&self) -> u64 {
        let older_bytes: u64 = self.older.iter().map(|segment| segment.length).sum();
        older_bytes + self.head.length + self.reserve.bytes()
    }

    /// Bytes that were written for the entries above `index`, accurate to about 64 KiB. A new snapshot would free them.
    pub fn bytes_since(&self, index: Index) -> u64 {
        self.logged_bytes.since(index)
    }

    /// Whether the segment with this number is part of the WAL.
    fn has_segment(&self, id: u64) -> bool {
        id == self.head.id || self.older.iter().any(|segment| segment.id == id)
    }
}
