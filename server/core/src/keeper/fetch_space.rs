//! Decides how much of the [ballast](super::ballast) the fetch of a peer's snapshot gets, and when.
//!
//! A fetch fills a second database. It can take minutes, and another program may take any space that is free meanwhile.
//! So the ballast is released chunk by chunk, and only while the whole rest of the snapshot still fits. A fetch that
//! fails has then given away no more than its own files took.
//!
//! A member that the quorum does not need also keeps room for a later snapshot. Otherwise a growing store would fill a
//! small disk with one snapshot after another, until not even the snapshot of an empty store fits.

use crate::limits::RESCUE_ROOM_FRACTION;
use crate::snapshot::chunk::Chunk;

/// A database's files are larger than its compressed records by 1/n.
const DATABASE_OVERHEAD_FRACTION: u64 = 8;

/// The free space that a fetch still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchSpace {
    /// For the records that it lacks.
    rest_bytes: u64,
    /// The size of those records before compression.
    rest_record_bytes: u64,
    /// For its next step.
    next_bytes: u64,
    /// What every step must leave free.
    reserve_bytes: u64,
}

impl FetchSpace {
    /// The need of a fetch of `record_bytes` that compress to `snapshot_bytes`. It must leave `reserve_bytes` free.
    pub fn new(snapshot_bytes: u64, record_bytes: u64, reserve_bytes: u64) -> Self {
        Self {
            rest_bytes: with_overhead(snapshot_bytes),
            rest_record_bytes: record_bytes,
            next_bytes: 0,
            reserve_bytes,
        }
    }

    /// The need of a new fetch that must also leave room for a later snapshot, once it has replaced a database of
    /// `database_bytes`.
    #[must_use]
    pub fn keeping_reserves(self, database_bytes: u64) -> Self {
        let kept_bytes = (self.rest_bytes / RESCUE_ROOM_FRACTION).saturating_sub(database_bytes);
        Self { rest_bytes: self.rest_bytes.saturating_add(kept_bytes), ..self }
    }

    /// Makes writing this `chunk` the next step.
    pub fn advance(&mut self, chunk: &Chunk) {
        let record_bytes = chunk.tally.bytes.min(self.rest_record_bytes);
        let share = u128::from(self.rest_bytes) * u128::from(record_bytes) / u128::from(self.rest_record_bytes.max(1));
        self.rest_bytes -= share as u64;
        self.rest_record_bytes -= record_bytes;
        // This chunk may compress worse than the others.
        self.next_bytes = (share as u64).max(with_overhead(chunk.file_bytes.into()));
    }

    /// The bytes that all remaining steps need.
    pub fn total_bytes(&self) -> u64 {
        self.rest_bytes.saturating_add(self.next_bytes).saturating_add(self.reserve_bytes)
    }

    /// The bytes of ballast to release before the next step. `None` if the remaining steps do not fit even with the
    /// whole ballast.
    pub fn ballast_to_release(&self, free_bytes: u64, ballast_bytes: u64) -> Option<u64> {
        let is_fitting = self.total_bytes() <= free_bytes.saturating_add(ballast_bytes);
        is_fitting.then(|| (self.next_bytes + self.reserve_bytes).saturating_sub(free_bytes))
    }
}

fn with_overhead(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / DATABASE_OVERHEAD_FRACTION)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tally::Tally;
    use crate::types::Revision;

    fn chunk(record_bytes: u64, file_bytes: u32) -> Chunk {
        let tally = Tally { bytes: record_bytes, ..Tally::default() };
        Chunk { first: Revision::default(), last: Revision::default(), tally, file_bytes, crc: 0 }
    }

    #[test]
    fn the_ballast_is_released_chunk_by_chunk_and_only_if_the_rest_fits() {
        let mut need = FetchSpace::new(800, 4_000, 50);
        assert_eq!(need.ballast_to_release(0, 949), None);
        assert_eq!(need.ballast_to_release(0, 950), Some(50));

        need.advance(&chunk(1_000, 100));
        assert_eq!(need.ballast_to_release(50, 900), Some(225));

        need.advance(&chunk(3_000, 800));
        assert_eq!(need.total_bytes(), 950, "the last chunk is larger than its share");
    }

    #[test]
    fn the_replaced_database_counts_towards_the_room_for_a_later_snapshot() {
        let need = FetchSpace::new(800, 800, 0);
        assert_eq!(need.keeping_reserves(0).total_bytes(), 1_350);
        assert_eq!(need.keeping_reserves(400).total_bytes(), 950);
        assert_eq!(need.keeping_reserves(5_000), need);
    }
}
