//! A position in the WAL: a segment, and an offset in it.

use std::fmt;

/// A position in the WAL. Later batches have higher positions.
///
/// The default lies in segment 0, which does not exist. It stands for the position before the first batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The segment's number, from 1.
    pub segment: u64,
    /// Bytes from the segment's beginning.
    pub offset: u64,
}

impl Position {
    /// The position of a segment's first batch.
    pub(super) fn start_of(segment: u64) -> Self {
        Self { segment, offset: 0 }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.segment, self.offset)
    }
}
