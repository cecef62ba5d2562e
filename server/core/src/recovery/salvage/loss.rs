//! The ways in which a partly salvaged state may differ from the member's true state.

use crate::types::Index;
use std::ops::RangeInclusive;

/// Something that a partial state lacks, or may have wrong. Most variants are named after the thing that is lost. All
/// revisions here are main revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The value that this revision wrote to this key is lost.
    Value(i64, Vec<u8>),
    /// Changes among these revisions may be missing, and their keys are not known.
    Revisions(RangeInclusive<i64>),
    /// This key is kept, but may have been deleted before the last compaction.
    Deletion(Vec<u8>),
    /// The changes after this revision may be incomplete. They come from records that no tally covers.
    UnverifiedAfter(i64),
    /// These entries are lost. Their changes to keys may be in the database, but their changes to leases, users and
    /// members are missing.
    Metadata(RangeInclusive<Index>),
    /// These entries are lost with all their changes. The number is the state's revision before them.
    Entries(RangeInclusive<Index>, i64),
    /// The WAL may have had more entries after this one.
    End(Index),
    /// Keys are attached to this lease, but its grant is lost. The salvage has granted it again.
    Lease(i64),
    /// The older versions of all keys up to this revision were dropped, since a history cannot have gaps.
    History(i64),
    /// These entries were applied to incomplete data, so their outcomes and revisions may differ from the original
    /// ones. The number is the state's revision before them.
    Outcomes(RangeInclusive<Index>, i64),
    /// The damage in this segment of the WAL was corrected as one flipped bit, but may have been other damage.
    Correction(String),
}
