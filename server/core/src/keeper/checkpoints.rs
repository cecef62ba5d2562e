//! Decides when a checkpoint is due, and commits it.
//!
//! A checkpoint writes only the changes since the last one, and lets the WAL be trimmed. So however large the data is,
//! freeing the WAL needs no more space than the WAL itself has taken. A checkpoint is due if:
//!
//! - the catalog has a generation to seal or to remove;
//! - the WAL has grown enough;
//! - the data has shrunk, so that the stored checkpoint would give a peer a needlessly large snapshot;
//! - a caller, a lagging peer, a downgrade or a [repair](super::repairs) needs it.

use super::usage::Usage;
use super::{Event, Host, Keeper};
use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::catalog::{Catalog, large_generation_bytes};
use crate::store::checkpoint::Checkpoint;
use crate::types::Index;

/// A checkpoint is due once the data is smaller than the stored checkpoint's by 1/n of its size, and of a step.
const SHRUNK_FRACTION: u64 = 8;

/// A checkpoint is written twice, so the WAL must have grown by at least this multiple of its size.
const SIZE_MULTIPLE: u64 = 2;

/// What the keeper knows of the stored checkpoint.
pub(super) struct Checkpoints {
    /// Its last entry; 0 without one.
    pub(super) index: Index,
    /// Its size; 0 until the keeper has made one.
    bytes: u64,
    /// A peer needs a checkpoint that reaches this index.
    pub(super) needed_by_peer: Index,
}

impl Checkpoints {
    pub(super) fn new(catalog: &Catalog) -> Self {
        let index = catalog.stored_checkpoint().map_or(0, |checkpoint| checkpoint.index());
        Self { index, bytes: 0, needed_by_peer: 0 }
    }

    /// The size of its files. It matters in a store with millions of leases.
    pub(super) fn file_bytes(&self) -> u64 {
        self.bytes * SIZE_MULTIPLE
    }
}

impl<D: Disk> Keeper<D> {
    /// Plans a checkpoint of all applied entries, for a peer.
    ///
    /// The keeper retries until it succeeds. It cannot rely on the next regular checkpoint: if the quorum needs this
    /// peer, writes stall, and the WAL stops growing.
    pub fn want_checkpoint(&mut self, host: &impl Host) {
        self.checkpoints.needed_by_peer = host.state().applied_index;
    }

    /// Whether a peer needs a newer checkpoint than the member has.
    pub(super) fn is_peer_waiting(&self) -> bool {
        self.checkpoints.needed_by_peer > self.checkpoint_index()
    }

    /// Whether the next flush must end with a checkpoint.
    pub(super) fn is_checkpoint_due(&self, host: &impl Host, usage: &Usage) -> bool {
        let index = self.checkpoint_index();
        let is_needed = usage.awaited_index.max(usage.downgraded_at) > index
            || self.is_peer_waiting()
            || self.repairs.is_due(usage.applied, index);
        let is_log_long = usage.applied > index && usage.new_log_bytes >= self.log_bytes_due(usage);
        if is_needed || is_log_long || has_data_shrunk(host, usage) {
            return true;
        }

        // A merge can replace a damaged generation only after a checkpoint has closed it.
        let catalog = host.catalog();
        catalog.wants_checkpoint() || self.repairs.generations.iter().any(|id| catalog.is_open(*id))
    }

    /// Whether the WAL is well past the size that calls for a checkpoint, and still grows.
    pub(super) fn is_checkpoint_late(&self, usage: &Usage) -> bool {
        let due_bytes = self.usual_log_bytes_due(usage);
        usage.new_log_bytes >= due_bytes.saturating_add(due_bytes / 2) && !usage.is_idle
    }

    /// Stores a checkpoint, tells the host, and removes the generations that nothing needs any more.
    pub(super) fn commit_checkpoint(&mut self, host: &impl Host, checkpoint: Checkpoint) -> Result<(), Fatal> {
        let began = host.now();
        self.checkpoints.bytes = checkpoint.store(host.store())?;

        let (index, term) = (checkpoint.index(), checkpoint.meta.applied_term);
        host.catalog_mut().set_stored_checkpoint(checkpoint);
        if index > self.checkpoints.index {
            self.checkpoints.index = index;
            host.report(Event::Checkpointed { index, term, took: host.now() - began });
        }

        remove_unneeded(host)
    }

    /// Bytes of WAL after which a checkpoint is due. While space is scarce, one that frees a segment is worth its cost.
    fn log_bytes_due(&self, usage: &Usage) -> u64 {
        let usual_bytes = self.usual_log_bytes_due(usage);
        if usage.is_space_scarce { usual_bytes.min(self.policy.segment_bytes) } else { usual_bytes }
    }

    fn usual_log_bytes_due(&self, usage: &Usage) -> u64 {
        let for_large_state = large_generation_bytes(usage.live_bytes).max(self.checkpoints.file_bytes());
        self.policy.checkpoint_log_bytes.max(for_large_state).min(usage.budget.generation_bytes())
    }
}

/// Whether sweeps have removed much of what the stored checkpoint has. A peer may have no room for that snapshot, and
/// without that peer, no further entry may ever come that would call for a checkpoint.
fn has_data_shrunk(host: &impl Host, usage: &Usage) -> bool {
    let stored_bytes = host.catalog().stored_checkpoint().map_or(0, |checkpoint| checkpoint.tally.bytes);
    let removed_bytes = stored_bytes.saturating_sub(host.state().mvcc.tally().bytes);
    usage.unreclaimed_bytes == 0 && removed_bytes > usage.live_bytes.max(usage.budget.step) / SHRUNK_FRACTION
}

/// Removes the generations that only an ended pin has kept.
pub(super) fn remove_unpinned(host: &impl Host) -> Result<(), Fatal> {
    let has_ended_pin = host.catalog().has_ended_pin();
    if has_ended_pin { remove_unneeded(host) } else { Ok(()) }
}

fn remove_unneeded(host: &impl Host) -> Result<(), Fatal> {
    // The catalog is unlocked again before the files are removed, which takes long.
    let needed = host.catalog_mut().needed_generations();
    host.store().retain(&needed)
}
