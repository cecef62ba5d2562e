//! Committed entries that are not yet applied; while they are many, new commands are refused.

use crate::entry::Entry;
use crate::limits::APPLY_BACKLOG_BYTES_MAX;
use crate::types::Index;
use std::collections::VecDeque;

/// The entries that the apply thread has received and not reported as applied.
#[derive(Default)]
pub(super) struct Backlog {
    waiting: VecDeque<(Index, usize)>,
    bytes: usize,
}

impl Backlog {
    /// Adds entries that go to the apply thread.
    pub(super) fn add(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        self.bytes += bytes;
        self.waiting.push_back((last.index, bytes));
    }

    /// Everything up to `index` is applied.
    pub(super) fn applied(&mut self, index: Index) {
        while let Some((last, bytes)) = self.waiting.front()
            && *last <= index
        {
            self.bytes -= bytes;
            self.waiting.pop_front();
        }
    }

    /// Bytes of the entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Whether new commands are to be refused.
    pub(super) fn is_full(&self) -> bool {
        self.bytes > APPLY_BACKLOG_BYTES_MAX
    }
}
