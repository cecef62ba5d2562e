//! The changes that the database lacks.

use super::Mvcc;
use crate::limits::SLICE_KEYS_MAX;
use crate::stamp::Stamp;
use crate::store::entry::Entry;
use crate::types::Revision;
use std::collections::VecDeque;

/// The main revisions above the flushed one. With their stamps here, a flush needs no lookup in the index.
#[derive(Default)]
pub(super) struct Unflushed {
    revisions: VecDeque<Written>,
    bytes: u64,
}

struct Written {
    main: i64,
    stamp: Stamp,
    /// Bytes of its changes that are not swept.
    bytes: u64,
}

impl Unflushed {
    /// Counts a change of the newest revision.
    pub(super) fn add(&mut self, main: i64, stamp: Stamp, bytes: u64) {
        match self.revisions.back_mut().filter(|last| last.main == main) {
            Some(last) => last.bytes += bytes,
            None => self.revisions.push_back(Written { main, stamp, bytes }),
        }
        self.bytes += bytes;
    }

    /// Stops counting a change that was swept.
    pub(super) fn remove(&mut self, main: i64, bytes: u64) {
        let at = self.position(main);
        self.revisions[at].bytes -= bytes;
        self.bytes -= bytes;
    }

    fn position(&self, main: i64) -> usize {
        self.revisions.partition_point(|written| written.main < main)
    }
}

impl Mvcc {
    /// The revision up to which the database has every retained change.
    pub fn flushed(&self) -> i64 {
        self.flushed
    }

    /// Bytes of the retained changes above it.
    pub fn unflushed_bytes(&self) -> u64 {
        self.unflushed.bytes
    }

    /// Notes that the database has every retained change up to `revision`.
    pub fn set_flushed(&mut self, revision: i64) {
        self.flushed = self.flushed.max(revision);
        let end = self.unflushed.position(revision.saturating_add(1));
        let Unflushed { revisions, bytes } = &mut self.unflushed;
        *bytes -= revisions.drain(..end).map(|written| written.bytes).sum::<u64>();
        revisions.shrink_to(2 * end);
        self.trim(SLICE_KEYS_MAX);
    }

    /// The changes from `from` on, which is above the flushed revision. Those that are swept have no entry.
    pub(crate) fn unflushed(&self, from: Revision) -> impl Iterator<Item = (Revision, Option<Entry>)> {
        let mut written = self.unflushed.revisions.range(self.unflushed.position(from.main)..).peekable();
        self.log.iter_from(from).map(move |change| {
            let revision = change.revision;
            while written.next_if(|written| written.main < revision.main).is_some() {}
            let stamp = written.peek().expect("every unflushed change is counted").stamp;
            let entry = Entry { revision, tombstone: change.tombstone, record: change.head, stamp };
            (revision, change.resident.then_some(entry))
        })
    }
}
