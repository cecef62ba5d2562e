//! The values that the keeper's thread shares with the apply stage and other threads.
//!
//! Apply can fill memory faster than the keeper flushes and evicts, so it waits above a ceiling. It must not wait for a
//! keeper that can free nothing: the next entry may be the compaction that makes room.

use parking_lot::{Condvar, Mutex};
use std::sync::atomic::{AtomicBool, AtomicU64};

#[derive(Default)]
pub(super) struct Backpressure {
    /// The last entry of the newest snapshot.
    pub(super) snapshot_index: AtomicU64,
    /// Apply waits above this many bytes of records in memory.
    pub(super) ceiling: AtomicU64,
    /// The keeper cannot free any memory now, so apply goes on.
    pub(super) cannot_evict: Mutex<bool>,
    /// Notified after each step of the keeper.
    pub(super) changed: Condvar,
    /// Apply has woken the keeper for a flush that has not ended.
    pub(super) is_woken: AtomicBool,
    /// The keeper sleeps until apply wakes it.
    pub(super) is_resting: AtomicBool,
    /// A peer needs a snapshot. This is a flag, since a full queue would drop a request.
    pub(super) peer_needs_snapshot: Mutex<bool>,
}

impl Backpressure {
    /// Says whether the keeper can free more memory, and wakes the apply stage if it waits.
    pub(super) fn notify(&self, can_evict: bool) {
        *self.cannot_evict.lock() = !can_evict;
        self.changed.notify_all();
    }
}
