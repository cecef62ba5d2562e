//! Decides how far the WAL is trimmed.
//!
//! The snapshots say how far it may be trimmed. But a member that catches up gets its entries from this WAL, so they
//! stay for as long as there is room for them.

use super::{Event, Host, Keeper};
use crate::disk::Disk;
use crate::types::Index;

/// The state of the WAL's trimming between two steps.
#[derive(Default)]
pub(super) struct Trimming {
    /// This member itself needs no entry below this index.
    pub(super) allowed: Index,
    /// The WAL is trimmed below this index.
    done: Index,
}

impl<D: Disk> Keeper<D> {
    /// Trims what has become unnecessary since the last call.
    pub(super) fn step_trim(&mut self, host: &impl Host, is_space_scarce: bool) {
        let before = self.trimming.done;
        let index = self.next_trim(host, !is_space_scarce);
        if index > before {
            host.report(Event::Trim(index));
        }
    }

    /// Returns the index below which the caller must have the WAL trimmed.
    pub(super) fn next_trim(&mut self, host: &impl Host, may_keep_for_peers: bool) -> Index {
        let first_needed = if may_keep_for_peers { host.log_needed_after().saturating_add(1) } else { Index::MAX };
        self.trimming.done = self.trimming.done.max(self.trimming.allowed.min(first_needed));
        self.trimming.done
    }
}
