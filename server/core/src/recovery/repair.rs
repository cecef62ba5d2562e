//! The rule by which a member that has lost its WAL may take part again, with the same id.
//!
//! Such a member has forgotten its votes, the entries that it has acknowledged, and its boot number. If it simply
//! rejoined, it could vote twice in one term, or help to elect a leader that lacks a committed entry. So it stays out
//! of raft until it has a snapshot that covers a *barrier*: an entry that was proposed after the member's last process
//! had ended. docs/internals/consensus.md shows why the forgotten votes and acknowledgements are harmless from then on.

use crate::disk::Disk;
use crate::limits::BOOTS_PER_ENTRY_MAX;
use crate::outcome::Fatal;
use crate::store::checkpoint::Checkpoint;
use crate::types::entry::HardState;
use crate::types::{Index, Term};
use crate::wal::record::Record;
use crate::wal::{Error, Wal, WalOptions};

/// Whether a peer's `checkpoint` covers the entry at `barrier`.
pub fn covers(checkpoint: &Checkpoint, barrier: Index) -> bool {
    checkpoint.index() >= barrier
}

/// Writes the WAL of a repaired member into the empty folder `dir`. It continues the received database, which is
/// durable and ends with the entry `last`.
///
/// # Errors
///
/// Any I/O error, including a full disk.
pub fn begin_wal<D: Disk>(disk: &D, dir: &str, options: WalOptions, last: (Index, Term)) -> Result<(), Fatal> {
    let (index, term) = last;

    // Batches from this member's earlier processes may still be in flight, so the new boot number must exceed theirs.
    // The old numbers are lost, so assume that the member started at most `BOOTS_PER_ENTRY_MAX` times per log entry.
    let earlier_boots_max = index.saturating_mul(BOOTS_PER_ENTRY_MAX);
    let (mut wal, _) = Wal::open_with_boot_above(disk.clone(), dir, options, None, earlier_boots_max)?;

    let hard_state = HardState { term, vote: 0, commit: index };
    wal.append(&[Record::Snapshot { index, term }, Record::HardState(hard_state)]).map_err(into_fatal)?;
    wal.sync()?;

    // The mark vouches for that write, so that later damage to it does not look like a torn write.
    wal.mark().map_err(into_fatal)
}

/// Makes a full disk fatal. A running member would wait for space, but a repair cannot.
fn into_fatal(error: Error) -> Fatal {
    match error {
        Error::Fatal(fatal) => fatal,
        Error::Full(source) => Fatal::Io { context: "begin the WAL".into(), source },
    }
}
