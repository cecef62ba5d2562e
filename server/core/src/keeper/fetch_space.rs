//! Decides how much of the [ballast](super::ballast) the fetch of a peer's snapshot gets, and when.
//!
//! A fetch can take minutes, and another program may take any space that is free meanwhile. So the ballast is released
//! file by file, and only while the whole rest of the snapshot still fits. A fetch that fails has then given away no
//! more than its own files took.
//!
//! A member that the quorum does not need also keeps room for a later snapshot. Otherwise a growing store would fill a
//! small disk with one snapshot after another, until not even the snapshot of an empty store fits.

use crate::limits::RESCUE_ROOM_FRACTION;
use crate::snapshot::chunk::Chunk;

/// The database that is built from a peer's snapshot is larger than the snapshot by 1/n.
const DATABASE_OVERHEAD_FRACTION: u64 = 8;

/// The free space that a fetch still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchSpace {
    /// For its next step.
    next_bytes: u64,
    /// For all remaining steps.
    total_bytes: u64,
}

impl FetchSpace {
    /// The need of a fetch that has only one step left, which takes `bytes`.
    pub fn at_once(bytes: u64) -> Self {
        Self { next_bytes: bytes, total_bytes: bytes }
    }

    /// The need of a fetch that still lacks the `missing` chunks. Its last step replaces the current database with one
    /// that is built from the snapshot. Every step must leave `reserve_bytes` free.
    pub fn new(snapshot_bytes: u64, missing: &[Chunk], database_bytes: u64, reserve_bytes: u64) -> Self {
        let rebuilt_bytes = snapshot_bytes.saturating_add(snapshot_bytes / DATABASE_OVERHEAD_FRACTION);
        let install_bytes = rebuilt_bytes.saturating_sub(database_bytes).saturating_add(reserve_bytes);
        let Some(next) = missing.first() else { return Self::at_once(install_bytes) };

        Self {
            next_bytes: u64::from(next.file_bytes).saturating_add(reserve_bytes),
            total_bytes: file_bytes(missing).saturating_add(install_bytes),
        }
    }

    /// Like [`Self::new`], but the installed snapshot must also leave room for a later one. A fetch checks this once,
    /// before its first chunk.
    pub fn keeping_reserves(snapshot_bytes: u64, missing: &[Chunk], database_bytes: u64, reserve_bytes: u64) -> Self {
        let need = Self::new(snapshot_bytes, missing, database_bytes, reserve_bytes);

        // The member's own snapshot is about as large as its database. The installation frees the chunks of it that the
        // new snapshot does not share.
        let shared_bytes = snapshot_bytes.saturating_sub(file_bytes(missing));
        let freed_bytes = database_bytes.saturating_sub(shared_bytes);

        let kept_bytes = (snapshot_bytes / RESCUE_ROOM_FRACTION).saturating_sub(freed_bytes);
        Self { total_bytes: need.total_bytes.saturating_add(kept_bytes), ..need }
    }

    /// The bytes that all remaining steps need.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// The bytes of ballast to release before the next step. `None` if the remaining steps do not fit even with the
    /// whole ballast.
    pub fn ballast_to_release(&self, free_bytes: u64, ballast_bytes: u64) -> Option<u64> {
        let is_fitting = self.total_bytes <= free_bytes.saturating_add(ballast_bytes);
        is_fitting.then(|| self.next_bytes.saturating_sub(free_bytes))
    }
}

fn file_bytes(chunks: &[Chunk]) -> u64 {
    chunks.iter().map(|chunk| u64::from(chunk.file_bytes)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tally::Tally;
    use crate::types::Revision;

    fn chunks(chunk_bytes: &[u32]) -> Vec<Chunk> {
        let first = Revision::new(1, 0);
        let chunk = |&file_bytes: &u32| Chunk { first, last: first, tally: Tally::default(), file_bytes, crc: 0 };
        chunk_bytes.iter().map(chunk).collect()
    }

    /// The need of a snapshot of 800 bytes that replaces a database of 700, with a reserve of 10.
    fn lacking(chunk_bytes: &[u32]) -> FetchSpace {
        FetchSpace::new(800, &chunks(chunk_bytes), 700, 10)
    }

    #[test]
    fn a_snapshot_that_only_adds_data_must_leave_room_for_half_of_it() {
        let need = FetchSpace::keeping_reserves(800, &chunks(&[100]), 700, 10);
        assert_eq!(need.total_bytes(), lacking(&[100]).total_bytes() + 400);
    }

    #[test]
    fn a_snapshot_that_frees_the_room_for_a_later_one_needs_no_more() {
        let rewritten = FetchSpace::keeping_reserves(800, &chunks(&[800]), 700, 10);
        assert_eq!(rewritten, lacking(&[800]));

        let after_delete = FetchSpace::keeping_reserves(80, &chunks(&[40]), 700, 10);
        assert_eq!(after_delete.total_bytes(), 40 + 10);
    }

    #[test]
    fn the_ballast_is_released_for_one_chunk_at_a_time() {
        assert_eq!(lacking(&[100, 100, 100]).ballast_to_release(150, 400), Some(0));
        assert_eq!(lacking(&[100, 100]).ballast_to_release(50, 400), Some(60));
        assert_eq!(lacking(&[100]).ballast_to_release(10, 340), Some(100));
    }

    #[test]
    fn the_room_for_the_database_is_released_last() {
        assert_eq!(lacking(&[]).ballast_to_release(10, 240), Some(200));
    }

    #[test]
    fn the_ballast_stays_if_another_program_takes_the_room_for_the_rest() {
        assert_eq!(lacking(&[100, 100]).ballast_to_release(10, 400), Some(100));
        assert_eq!(lacking(&[100, 100]).ballast_to_release(9, 400), None);
    }
}
