//! Counts the committed entries that are not yet applied. If apply falls too far behind, new commands are refused.

use crate::limits::APPLY_BACKLOG_BYTES_MAX;
use crate::types::Index;
use crate::types::entry::Entry;
use std::collections::VecDeque;

/// The entries that the apply thread has received and not reported as applied.
#[derive(Default)]
pub(super) struct Backlog {
    /// Oldest first.
    deliveries: VecDeque<Delivery>,
    /// The bytes of all deliveries.
    bytes: usize,
}

/// Entries that went to the apply thread together. They stay in the backlog until the last of them is applied.
struct Delivery {
    last_index: Index,
    bytes: usize,
}

impl Backlog {
    /// Adds entries that go to the apply thread.
    pub(super) fn add(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };

        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        self.bytes += bytes;
        self.deliveries.push_back(Delivery { last_index: last.index, bytes });
    }

    /// Removes the entries up to `index`, which are applied.
    pub(super) fn applied(&mut self, index: Index) {
        while let Some(oldest) = self.deliveries.front()
            && oldest.last_index <= index
        {
            self.bytes -= oldest.bytes;
            self.deliveries.pop_front();
        }
    }

    /// Whether new commands are to be refused.
    pub(super) fn is_full(&self) -> bool {
        self.bytes > APPLY_BACKLOG_BYTES_MAX
    }
}
