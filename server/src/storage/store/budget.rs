//! The limit on the memory that values take.

/// The limit on the memory that values take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// Above this many bytes of records in memory, the keeper flushes and evicts.
    pub limit: u64,
}

impl MemoryBudget {
    /// Values are loaded into memory up to this many bytes: well below the limit, so that they are not evicted at once.
    pub fn warm(&self) -> u64 {
        self.limit / 4 * 3
    }

    /// At this many bytes apply waits for the keeper: an eighth above the limit.
    pub fn ceiling(&self) -> u64 {
        self.limit.saturating_add(self.limit / 8)
    }

    /// Eviction ends at this many bytes: an eighth below the limit, so that it does not run all the time.
    pub fn target(&self) -> u64 {
        self.limit - self.limit / 8
    }

    /// The budget when `floor` bytes cannot leave memory, as the index. It allows an eighth more than those; else a large index
    /// would cause a flush for every entry.
    pub fn above(&self, floor: u64) -> Self {
        Self { limit: self.limit.max(floor.saturating_add(self.limit / 8)) }
    }
}
