//! The rule by which a member that has lost its WAL may take part again, with the same id.
//!
//! It has forgotten votes, acknowledged entries and its boot counter. So it stays out of raft until it has a snapshot
//! that covers a *barrier*: an entry that was proposed after its last process had ended. docs/internals/consensus.md shows
//! why nothing that it has forgotten can count after that.

use crate::disk::Disk;
use crate::entry::HardState;
use crate::limits::BOOTS_PER_ENTRY_MAX;
use crate::outcome::Fatal;
use crate::snapshot::manifest::Manifest;
use crate::types::Index;
use crate::wal::record::Record;
use crate::wal::{Error, Wal, WalOptions};

/// The newest of a donor's `snapshots`, if it covers the entry at `barrier`.
pub fn covering(snapshots: &[Manifest], barrier: Index) -> Option<&Manifest> {
    snapshots.last().filter(|newest| newest.index() >= barrier)
}

/// Writes the WAL of a repaired member into the empty folder `dir`: it continues `snapshot`, which is durable.
///
/// The boot counter follows from the snapshot's index. It thus exceeds that of every earlier process of this member,
/// whose batches may still be in flight.
///
/// - Errors: those of the disk.
pub fn begin_wal<D: Disk>(disk: &D, dir: &str, options: WalOptions, snapshot: &Manifest) -> Result<(), Fatal> {
    let (index, term) = (snapshot.index(), snapshot.term());
    let boots = index.saturating_mul(BOOTS_PER_ENTRY_MAX);
    let (mut wal, _) = Wal::open_after(disk.clone(), dir, options, None, boots)?;
    let fatal = |error| match error {
        Error::Fatal(fatal) => fatal,
        Error::Full(source) => Fatal::Io { context: "begin the WAL".into(), source },
    };
    let hard_state = HardState { term, vote: 0, commit: index };
    wal.append(&[Record::Snapshot { index, term }, Record::HardState(hard_state)]).map_err(fatal)?;
    wal.sync()?;
    wal.mark().map_err(fatal)
}
