//! The keeper's size and time thresholds. The simulator scales them down.

use crate::limits;
use std::time::Duration;

/// The ballast and [`Policy::upkeep_bytes`] each take at most 1/n of the disk, so that tiny disks have room for data.
const RESERVE_DISK_FRACTION: u64 = 8;

/// The keeper's thresholds; [`Policy::default`] returns the production values.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The limit on the memory that values take.
    pub budget: MemoryBudget,
    /// Bytes of changes at which a flush begins.
    pub flush_bytes: u64,
    /// The age of a change at which a flush begins.
    pub flush_age: Duration,
    /// Unflushed bytes above which [`Policy::close_time`] applies.
    pub backlog_bytes: u64,
    /// How long [`Keeper::close`](super::Keeper::close) keeps flushing if more than `backlog_bytes` are unflushed.
    pub close_time: Duration,
    /// The minimum time that a value stays in each [queue](crate::mvcc::Queue) of the cache.
    pub value_ages: [Duration; 2],
    /// The minimum and maximum number of keys that a sweep or an eviction handles each time it locks the state.
    pub slice_keys: (usize, usize),
    /// How many removals a sweep may fall behind the writes before it speeds up.
    pub sweep_lag_max: u64,
    /// Bytes of WAL after which a checkpoint is due, while the state is small.
    pub checkpoint_log_bytes: u64,
    /// A member that has applied nothing for this time is idle.
    pub idle_after: Duration,
    /// Bytes of the largest segment of the WAL.
    pub segment_bytes: u64,
    /// The fixed part of the bound on the member's files.
    pub disk_fixed_bytes: u64,
    /// The bytes assumed for the files that the keeper does not measure: the usual ballast, small files, and the
    /// WAL's next segment.
    pub disk_spare_bytes: u64,
    /// Bytes of a full generation while the database is small; the host passes it to its catalog.
    pub generation_bytes: u64,
    /// Free bytes that a write to the database needs in addition to its records.
    pub store_spare_bytes: u64,
    /// Free bytes that are off limits for new data. They are kept for the WAL's next segments, for entries under
    /// way, and for deletes.
    pub upkeep_bytes: u64,
    /// The smallest and the largest size of the ballast.
    pub ballast_bytes: (u64, u64),
    /// How long writes wait for disk space before growth is refused.
    pub patience: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            budget: MemoryBudget { limit: u64::MAX },
            flush_bytes: limits::FLUSH_BYTES,
            flush_age: limits::FLUSH_AGE_MAX,
            backlog_bytes: limits::CLOSE_BACKLOG_BYTES,
            close_time: limits::CLOSE_FLUSH_TIME_MAX,
            value_ages: [Duration::ZERO, limits::READ_VALUE_AGE],
            slice_keys: (limits::KEEPER_SLICE_KEYS_MIN, limits::SLICE_KEYS_MAX),
            sweep_lag_max: limits::SWEEP_LAG_MAX,
            checkpoint_log_bytes: limits::CHECKPOINT_LOG_BYTES,
            idle_after: Duration::from_secs(5),
            segment_bytes: limits::WAL_SEGMENT_BYTES,
            disk_fixed_bytes: limits::DISK_FIXED_BYTES,
            disk_spare_bytes: limits::WAL_SEGMENT_BYTES * 3 + limits::FLUSH_BYTES,
            generation_bytes: limits::GENERATION_BYTES_MIN,
            store_spare_bytes: limits::STORE_SPARE_BYTES,
            upkeep_bytes: upkeep_bytes(limits::WAL_SEGMENT_BYTES),
            ballast_bytes: (limits::BALLAST_BYTES_MIN, limits::GENERATION_BYTES_MAX),
            patience: limits::DISK_PATIENCE,
        }
    }
}

/// The usual [`Policy::upkeep_bytes`]. When the WAL begins a segment, it may also have to preallocate all its reserve
/// segments again.
fn upkeep_bytes(segment_bytes: u64) -> u64 {
    (limits::WAL_RESERVE_SEGMENTS as u64 + 1) * segment_bytes
        + limits::STORE_SPARE_BYTES
        + limits::ENTRY_BYTES_MAX as u64
}

impl Policy {
    /// The thresholds for a disk of `total` bytes, if it has a size, and a WAL with segments of `segment_bytes`.
    ///
    /// On a small disk, flushes and generations are made smaller, so that releasing the ballast makes enough room for
    /// them.
    pub fn for_disk(total: Option<u64>, segment_bytes: u64) -> Self {
        let usual = Self::default();
        let (ballast_min, mut ballast_max) = usual.ballast_bytes;
        let mut upkeep_bytes = upkeep_bytes(segment_bytes);

        if let Some(total) = total {
            let reserve_max = total / RESERVE_DISK_FRACTION;
            ballast_max = (total / limits::BALLAST_DISK_FRACTION).clamp(2 * ballast_min, ballast_max).min(reserve_max);
            upkeep_bytes = upkeep_bytes.min(reserve_max);
        }

        let working_bytes = ballast_max.max(ballast_min);
        Self {
            flush_bytes: usual.flush_bytes.min(working_bytes / 4),
            generation_bytes: usual.generation_bytes.min(working_bytes / 2),
            segment_bytes,
            upkeep_bytes,
            ballast_bytes: (ballast_min, ballast_max),
            ..usual
        }
    }

    /// The ballast's size for `live_bytes` of data: enough to copy all of a small store, or one generation of a large
    /// store.
    pub(super) fn ballast_for(&self, live_bytes: u64) -> u64 {
        let (ballast_min, ballast_max) = self.ballast_bytes;
        let for_all_data = live_bytes.saturating_add(ballast_min);
        let for_one_generation = (live_bytes / limits::GENERATION_FRACTION).max(limits::BALLAST_BYTES_USUAL);

        let bytes = for_all_data.min(for_one_generation).next_multiple_of(self.ballast_step());
        bytes.min(self.round_down_ballast(ballast_max))
    }

    /// Rounds `bytes` down to whole steps of the ballast.
    pub(super) fn round_down_ballast(&self, bytes: u64) -> u64 {
        bytes - bytes % self.ballast_step()
    }

    /// Room below this margin is treated as no room. Writes slow down as the room shrinks, so it never reaches zero.
    pub(super) fn margin_bytes(&self) -> u64 {
        self.upkeep_bytes / 8
    }

    /// How long the keeper waits to see whether another thread or program changes the disk's free space.
    pub(super) fn observation_time(&self) -> Duration {
        self.patience / 8
    }

    /// The ballast grows and shrinks in steps of this many bytes.
    pub(super) fn ballast_step(&self) -> u64 {
        self.store_spare_bytes / 2
    }
}

/// The limit on the memory that values take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// Above this many bytes of records in memory, the keeper flushes and evicts.
    pub limit: u64,
}

impl MemoryBudget {
    /// At this many bytes apply waits for the keeper: an eighth above the limit.
    pub fn ceiling(&self) -> u64 {
        self.limit.saturating_add(self.limit / 8)
    }

    /// Eviction ends at this many bytes: an eighth below the limit, so that it does not run all the time.
    pub fn target(&self) -> u64 {
        self.limit - self.limit / 8
    }

    /// Raises the budget, if necessary, to allow for `floor` bytes that cannot be evicted, such as the index.
    ///
    /// An eighth of the limit stays available on top of `floor`. Otherwise a large index would cause a flush for every
    /// entry.
    pub fn above(&self, floor: u64) -> Self {
        Self { limit: self.limit.max(floor.saturating_add(self.limit / 8)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_ballast_grows_with_the_data_up_to_a_part_of_the_disk() {
        let ballast = |disk: u64, live: u64| Policy::for_disk(Some(disk * MIB), MIB).ballast_for(live * MIB) / MIB;
        assert_eq!([0, 3, 100, 4_096, 10_240].map(|live| ballast(102_400, live)), [4, 7, 64, 128, 256]);
        assert_eq!([16, 100, 256, 2_048].map(|disk| ballast(disk, 100)), [2, 8, 16, 64]);
    }
}
