//! The keeper's size and time thresholds. The simulator scales them down.

use super::Budget;
use crate::limits;
use crate::store::catalog::Blocks;
use crate::store::checkpoint::Checkpoint;
use crate::store::generation::Generation;
use std::time::Duration;

/// A generation's files are larger than its blocks by 1/n, for sled's headers and for the parity.
const FILE_OVERHEAD_FRACTION: u64 = 16;

/// Records take up to 1/n more than their size in a generation, whose key frames repeat their keys.
const FLUSH_OVERHEAD_FRACTION: u64 = 4;

/// A copy of a peer's generations may carry dead records up to 1/n of the live ones.
const COPIED_DEAD_FRACTION: u64 = 8;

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
    /// Bytes that a generation takes in addition to its blocks and their overhead.
    pub generation_overhead_bytes: u64,
    /// Free bytes that a write to the database needs in addition to its records.
    pub store_spare_bytes: u64,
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
            generation_overhead_bytes: limits::GENERATION_OVERHEAD_BYTES,
            store_spare_bytes: limits::STORE_SPARE_BYTES,
        }
    }
}

impl Policy {
    /// The size of the files that hold these `blocks`.
    pub fn file_bytes(&self, blocks: Blocks) -> u64 {
        let overhead_bytes =
            blocks.bytes / FILE_OVERHEAD_FRACTION + blocks.generations * self.generation_overhead_bytes;
        blocks.bytes.saturating_add(overhead_bytes)
    }

    /// The size of a new database whose blocks have `bytes`, within this `budget`.
    pub fn new_database_bytes(&self, bytes: u64, budget: &Budget) -> u64 {
        self.file_bytes(Blocks { bytes, generations: bytes.div_ceil(budget.sizes().generation_bytes) })
    }

    /// Whether to [copy](crate::store::copy) the generations of a peer's `checkpoint`, whose live records take
    /// `live_bytes`. If they are too wasteful or too large, the member writes generations of its own.
    pub fn prefers_copy(&self, budget: &Budget, checkpoint: &Checkpoint, live_bytes: u64) -> bool {
        let blocks = checkpoint.blocks();
        // A generation may grow to twice its full size.
        let fits = |generation: &Generation| generation.stored_bytes() <= 2 * budget.generation_bytes();
        blocks.bytes <= live_bytes + live_bytes / COPIED_DEAD_FRACTION
            && checkpoint.generations.iter().all(fits)
            && budget.holds_snapshot(self.file_bytes(blocks))
    }

    /// The most that `record_bytes` take in the database, before it is known how well they compress.
    pub(super) fn flush_file_bytes(&self, record_bytes: u64) -> u64 {
        record_bytes + record_bytes / FLUSH_OVERHEAD_FRACTION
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
