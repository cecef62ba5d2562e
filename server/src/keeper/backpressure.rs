//! The values that the keeper's thread shares with the apply stage and other threads.
//!
//! Apply can fill memory faster than the keeper flushes and evicts, so apply waits while memory use is above a ceiling.
//! But it must not wait if the keeper cannot free anything, because the next entry may be the compaction that makes
//! room.

use parking_lot::{Condvar, Mutex};
use std::sync::atomic::{AtomicBool, AtomicU64};

#[derive(Default)]
pub(super) struct Backpressure {
    /// The last entry of the checkpoint.
    pub(super) checkpoint_index: AtomicU64,
    /// Apply waits while the records in memory exceed this many bytes.
    pub(super) ceiling: AtomicU64,
    /// Whether the keeper is unable to free memory at the moment. If so, apply does not wait.
    pub(super) cannot_evict: Mutex<bool>,
    /// Notified after each step of the keeper.
    pub(super) changed: Condvar,
    /// Whether apply has already woken the keeper for a flush, and that flush has not ended yet.
    pub(super) is_flush_requested: AtomicBool,
    /// Whether the keeper has no work, and must be woken when entries are applied.
    pub(super) is_resting: AtomicBool,
    /// Whether a peer needs a checkpoint. This is a flag rather than a request, because a full queue would drop the
    /// request.
    pub(super) peer_needs_checkpoint: Mutex<bool>,
}

impl Backpressure {
    /// Says whether the keeper can free more memory, and wakes the apply stage if it waits.
    pub(super) fn notify(&self, can_evict: bool) {
        *self.cannot_evict.lock() = !can_evict;
        self.changed.notify_all();
    }
}
