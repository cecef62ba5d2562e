//! The keeper's interface to its member: the clock, state and disks that it uses, and the events that it reports.

use super::FreeSpace;
use crate::apply::state::State;
use crate::input::Room;
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::snapshot::Damage;
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::catalog::Catalog;
use crate::types::Index;
use std::io;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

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

    /// Bytes of WAL since the newest snapshot, which is at `index`.
    fn wal_bytes_since(&self, index: Index) -> u64;

    /// Members that lag need the entries after this one from the WAL.
    fn log_needed_after(&self) -> Index;

    /// Measures the free space of the member's disks.
    fn free_space(&self) -> FreeSpace;

    /// Grows or shrinks the ballast to `bytes`. Returns false only if the disk says that it is full.
    fn resize_ballast(&self, bytes: u64) -> bool;

    /// Deletes the files that are kept only for operators, such as a database that was set aside.
    fn delete_evidence(&self);

    /// Whether another thread may have deleted an older snapshot to free space.
    fn may_have_deleted_snapshots(&self) -> bool;

    /// Whether a file of the snapshots' folder must stay, for example because a peer is fetching it.
    fn is_pinned(&self, name: &str) -> bool;

    /// Whether the `error` of a check proves damage. A lack of memory or of file descriptors does not.
    fn proves_damage(&self, error: &Fatal) -> bool;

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
    /// The first file of a snapshot is about to be written.
    SnapshotBegins,
    /// A snapshot is durable and verified; its predecessors still exist.
    SnapshotDurable {
        /// The snapshot.
        manifest: &'a Manifest,
        /// The time since it began.
        took: Duration,
        /// The part of that time in which its manifest was committed.
        commit: Duration,
    },
    /// The host must record this snapshot in the WAL, trim the WAL below `trim`, and tell raft.
    SnapshotMade {
        /// The snapshot.
        manifest: &'a Manifest,
        /// The first entry that the WAL must keep, for the oldest kept snapshot or for another member.
        trim: Index,
    },
    /// The host must trim the WAL below this index, and tell raft.
    Trim(Index),
    /// A full disk has aborted a snapshot; the keeper tries again.
    DiskFull(&'a io::Error),
    /// An error has aborted a snapshot that was meant to replace damaged files; the keeper tries again.
    RepairFailed(&'a Fatal),
    /// A file has failed a check.
    Damaged(&'a Damage),
    /// This damaged file cannot be repaired now.
    Unrepairable(&'a str, &'a io::Error),
    /// This file is repaired.
    Repaired(&'a str),
    /// The member starts or stops refusing growth for lack of disk space.
    Short {
        /// Whether it refuses from now on.
        is_short: bool,
        /// The free space at the time of this decision.
        space: FreeSpace,
    },
    /// The host must pass this to the member as [`Input::Room`](crate::input::Input::Room).
    Room(Room),
}
