//! Decides how far the WAL is trimmed.
//!
//! The checkpoint says how far it may be trimmed. But a member that catches up gets its entries from this WAL, so they
//! stay for as long as there is room for them.

use super::usage::Usage;
use super::{Event, Host, Keeper};
use crate::disk::Disk;
use crate::types::Index;

/// The state of the WAL's trimming between two steps.
#[derive(Default)]
pub(super) struct Trimming {
    /// The WAL is trimmed below this index.
    done: Index,
}

impl<D: Disk> Keeper<D> {
    /// Trims what has become unnecessary since the last call. The checkpoint's last entry stays, since a start
    /// compares the two.
    pub(super) fn step_trim(&mut self, host: &impl Host, usage: &Usage) {
        let has_room = !usage.is_space_scarce && usage.allows_wal(host.wal_bytes());
        let first_needed = if has_room { host.log_needed_after().saturating_add(1) } else { Index::MAX };
        let index = self.checkpoint_index().min(first_needed);
        if index > self.trimming.done {
            self.trim(host, index);
        }
    }

    /// Has the WAL trimmed below `index`.
    pub(super) fn trim(&mut self, host: &impl Host, index: Index) {
        assert!(index <= self.checkpoint_index() + 1, "the WAL keeps every entry after the checkpoint");
        self.trimming.done = self.trimming.done.max(index);
        host.report(Event::Trim(index));
    }
}
