//! The one formula for a member's files, in terms of its quota Q and of a *unit* U.
//!
//! | files | at most |
//! | --- | --- |
//! | the database, with its compacted revisions and the copy that a merge writes | 1.3 Q + 4 U |
//! | a second database: a peer's snapshot, or what is kept for readers and for members that lag | 1.3 Q + 4 U |
//! | the *window*: the WAL after the checkpoint | 4 U |
//! | the WAL's spare and partly used segments | 4 U |
//! | the ballast | 4 U |
//!
//! No work that frees space needs more than a few units, however large the data is. A unit is a fiftieth of a large
//! quota, and otherwise at most 32 MiB. So the sum never exceeds 3 Q + 640 MiB.
//!
//! A disk's *capacity* is the largest quota whose sum fits on it. It is also the default quota.

use crate::limits::{BUDGET_STEP_BYTES_MAX, BUDGET_STEP_BYTES_MIN, BUDGET_UNIT_BYTES_MAX, DISK_DATA_SIXTEENTHS};
use crate::store::catalog::Sizes;

/// The units in each row of the formula.
const SHARE_UNITS: u64 = 4;

/// The units in the whole formula.
const ALL_UNITS: u64 = 5 * SHARE_UNITS;

/// The quota's factor in the share of a database, in tenths.
const DATABASE_TENTHS: u64 = 13;

/// The units of a generation at its largest, and so of a merge's copy.
const GENERATION_UNITS: u64 = 2;

/// The unit of a large quota is 1/n of it.
const QUOTA_UNITS: u64 = 50;

/// A step is 1/n of a small disk.
const DISK_STEPS: u64 = 128;

/// The fewest units that any disk has, also the WAL's own.
const DISK_UNITS_MIN: u64 = 48;

/// A disk that is enlarged as advised has room for 1/n more than the data.
const ROOM_FRACTION: u64 = 16;

/// The sizes that follow from a member's disks and quota, in bytes. The default sets no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The stored data that the disk holds. Above this, the member refuses growth.
    pub capacity: u64,
    /// The formula's quota: the operator's, or the capacity if that is less.
    pub quota: u64,
    /// The formula's unit.
    pub unit: u64,
    /// The unit of a small quota, and the most that a member takes on before it looks again: near a limit, it appends
    /// only this much between two measurements, and a leader never has more than this uncommitted.
    pub step: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(None, None, None)
    }
}

impl Budget {
    /// The budget for a data directory on a disk of `disk_bytes`, with a WAL on a separate disk of `wal_disk_bytes`,
    /// and with the operator's `quota`. Each is `None` if it sets no limit.
    pub fn new(disk_bytes: Option<u64>, wal_disk_bytes: Option<u64>, quota: Option<u64>) -> Self {
        let smallest_disk = disk_bytes.into_iter().chain(wal_disk_bytes).min().unwrap_or(u64::MAX);
        let unit_max = (smallest_disk / DISK_UNITS_MIN).min(BUDGET_UNIT_BYTES_MAX);
        let step = (smallest_disk / DISK_STEPS).clamp(BUDGET_STEP_BYTES_MIN, BUDGET_STEP_BYTES_MAX).min(unit_max);

        let budget = Self::with_unit(step, disk_bytes, quota);
        Self { unit: (budget.quota / QUOTA_UNITS).clamp(step, unit_max), ..budget }
    }

    /// Like [`Budget::new`], with a given size of both the unit and the step.
    pub fn with_unit(unit: u64, disk_bytes: Option<u64>, quota: Option<u64>) -> Self {
        let capacity = disk_bytes.map_or(u64::MAX, |bytes| {
            let for_databases = bytes.saturating_sub(ALL_UNITS * unit);
            (bytes / 16 * DISK_DATA_SIXTEENTHS).min(for_databases / (2 * DATABASE_TENTHS) * 10)
        });
        Self { capacity, quota: quota.map_or(capacity, |quota| quota.min(capacity)), unit, step: unit }
    }

    /// The formula: the most that all files take.
    pub fn total_bytes(&self) -> u64 {
        self.database_bytes().saturating_mul(2).saturating_add(3 * self.share_bytes())
    }

    /// The share of one database.
    pub(super) fn database_bytes(&self) -> u64 {
        (self.quota / 10).saturating_mul(DATABASE_TENTHS).saturating_add(self.share_bytes())
    }

    /// The share of the window, of the WAL's other segments, and of the ballast, each.
    pub(super) fn share_bytes(&self) -> u64 {
        SHARE_UNITS * self.unit
    }

    /// The size at which a generation is full at the latest, and the WAL after which a checkpoint is due.
    pub fn generation_bytes(&self) -> u64 {
        GENERATION_UNITS * self.unit
    }

    /// The layout of a new database.
    pub fn sizes(&self) -> Sizes {
        let usual = Sizes::default();
        Sizes { generation_bytes: usual.generation_bytes.min(self.generation_bytes()), ..usual }
    }

    /// The free space that growth must leave on a disk.
    pub(super) fn free_bytes_min(&self) -> u64 {
        SHARE_UNITS * self.step
    }

    /// The stored data above which a follower takes no more growth from its leader.
    ///
    /// It lies above the capacity, so that a follower still takes what is under way when the leader learns that it is
    /// short. Members also differ a little in the bytes that they store for the same data.
    pub(super) fn outgrown_bytes(&self) -> u64 {
        self.capacity.saturating_add(self.tolerance_bytes())
    }

    /// Whether the member may take a peer's snapshot whose database takes `file_bytes`.
    ///
    /// A larger database would leave no room for the snapshot that replaces it once the data has shrunk. The limit lies
    /// below the size at which a follower is outgrown, or it could install one snapshot after another.
    pub fn holds_snapshot(&self, file_bytes: u64) -> bool {
        file_bytes <= self.capacity.saturating_add(self.tolerance_bytes() / 2)
    }

    /// By how much the disk must grow until a member with `stored_bytes` accepts growth again.
    pub fn lacking_disk_bytes(&self, stored_bytes: u64) -> u64 {
        let with_room = stored_bytes + stored_bytes / ROOM_FRACTION + self.step;
        disk_bytes_for(with_room).saturating_sub(disk_bytes_for(self.capacity))
    }

    fn tolerance_bytes(&self) -> u64 {
        (self.capacity / 8).max(self.share_bytes())
    }
}

/// The smallest disk with this `capacity`.
fn disk_bytes_for(capacity: u64) -> u64 {
    let (mut low, mut high) = (0, capacity.saturating_mul(8));
    while low < high {
        let middle = low.midpoint(high);
        if Budget::new(Some(middle), None, None).capacity < capacity { low = middle + 1 } else { high = middle }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MIB: u64 = 1 << 20;

    fn bytes() -> impl Strategy<Value = u64> {
        (23..46u32, any::<u64>()).prop_map(|(bits, random)| (1 << bits) + random % (1 << bits))
    }

    proptest! {
        #[test]
        fn the_files_fit_on_the_disk_and_into_the_formula_of_the_manual(
            disk in bytes(),
            wal_disk in proptest::option::of(bytes()),
            quota in proptest::option::of(bytes()),
        ) {
            let budget = Budget::new(Some(disk), wal_disk, quota);
            prop_assert!(budget.total_bytes() <= disk);
            prop_assert!(budget.total_bytes() <= 3 * budget.quota + 640 * MIB);
            let by_default = Budget { quota: budget.capacity, ..budget };
            prop_assert!(budget.outgrown_bytes() <= by_default.database_bytes());

            let stored_bytes = 2 * budget.capacity;
            let enlarged = Budget::new(Some(disk + budget.lacking_disk_bytes(stored_bytes)), wal_disk, quota);
            prop_assert!(wal_disk.is_some() || enlarged.capacity >= stored_bytes + enlarged.step / 4);
        }
    }

    #[test]
    fn the_capacity_is_five_sixteenths_of_all_but_the_smallest_disks() {
        let capacity = |mib| Budget::new(Some(mib * MIB), None, None).capacity / MIB;
        assert_eq!([16, 100, 320, 102_400].map(capacity), [3, 23, 100, 32_000]);
    }
}
