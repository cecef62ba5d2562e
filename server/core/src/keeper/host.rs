//! The keeper's interface to its member: the clock, state and disks that it uses, and the events that it reports.

use super::{Budget, Shortage};
use crate::apply::state::State;
use crate::disk::Damage;
use crate::input::Room;
use crate::mvcc::Mvcc;
use crate::store::Store;
use crate::store::catalog::Catalog;
use crate::types::{Index, Term};
use std::io;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

/// The free space of a member's disks, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreeSpace {
    /// On the data directory's disk; `None` if it reports no size. Such a disk sets no limit.
    pub data: Option<u64>,
    /// On the WAL's disk; `None` if the WAL has no disk of its own, or if that disk reports no size.
    pub wal: Option<u64>,
    /// The size of the ballast, which is not free.
    pub ballast: u64,
}

/// The environment in which a [`Keeper`](super::Keeper) runs: the server with its locks and threads, or the simulator.
pub trait Host {
    /// Monotonic time since any fixed moment.
    fn now(&self) -> Duration;

    /// The state, for reading.
    fn state(&self) -> impl Deref<Target = State>;

    /// Runs `change` under the state's write lock.
    fn with_mvcc<T>(&self, change: impl FnOnce(&mut Mvcc) -> T) -> T;

    /// The catalog, for reading. To avoid deadlocks, the keeper never locks the state while it holds the catalog.
    fn catalog(&self) -> impl Deref<Target = Catalog>;

    /// The catalog, for writing.
    fn catalog_mut(&self) -> impl DerefMut<Target = Catalog>;

    /// The database.
    fn store(&self) -> &impl Store;

    /// The oldest revision that an open view still needs. Idle views below `compact_revision` may be ended first.
    fn oldest_view(&self, compact_revision: i64) -> i64;

    /// The revision up to which synced watchers have been sent their events.
    fn dispatched(&self) -> i64;

    /// Bytes of disk that the WAL's files take.
    fn wal_bytes(&self) -> u64;

    /// Bytes of WAL since the checkpoint, which is at `index`.
    fn wal_bytes_since(&self, index: Index) -> u64;

    /// Members that lag need the entries after this one from the WAL.
    fn log_needed_after(&self) -> Index;

    /// Measures the free space of the member's disks.
    fn free_space(&self) -> FreeSpace;

    /// The budget for the present sizes of those disks.
    fn budget(&self) -> Budget;

    /// Grows or shrinks the ballast to `bytes`, if it can.
    fn resize_ballast(&self, bytes: u64);

    /// Deletes the files that are kept only for operators, such as a database that was set aside.
    fn delete_evidence(&self);

    /// Handles an event. The keeper waits meanwhile.
    fn report(&self, event: Event<'_>);
}

/// A report of the keeper's work, or a request to its host.
#[derive(Debug)]
pub enum Event<'a> {
    /// A write to the database took this long.
    Written(Duration),
    /// A slice of a merge was copied.
    Merged,
    /// A slice of a sweep has removed revisions from the index.
    Swept {
        /// Their number.
        revisions: usize,
        /// How long the slice held the state's lock.
        took: Duration,
    },
    /// All revisions that a compaction covers are removed.
    SweepEnded {
        /// The compact revision.
        compacted: i64,
        /// The time since the first removal; `None` if there was none.
        took: Option<Duration>,
    },
    /// A checkpoint is durable. The host must record that in the WAL before it trims it, and tell raft.
    Checkpointed {
        /// The checkpoint's last entry.
        index: Index,
        /// The term of that entry.
        term: Term,
        /// How long the seal and the checkpoint have taken.
        took: Duration,
    },
    /// The host must trim the WAL below this index, and tell raft.
    Trim(Index),
    /// A file has failed a check.
    Damaged(&'a Damage),
    /// This damaged file cannot be repaired now.
    Unrepairable(&'a str, &'a io::Error),
    /// This file is repaired.
    Repaired(&'a str),
    /// The member's shortage has begun, changed or ended.
    Short(Option<Shortage>),
    /// The result of a measurement.
    Room {
        /// The host must pass this to the member as [`Input::Room`](crate::input::Input::Room).
        room: Room,
        /// What the live data takes in the database's files.
        stored_bytes: u64,
    },
}
