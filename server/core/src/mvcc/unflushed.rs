//! Tracks the changes that the database does not have yet.
//!
//! A flush reads these changes from the revision log. The log's rows have no room for a stamp, and looking it up in the
//! index would cost a search for each change. So the stamp of each unflushed transaction is kept here, with its size.
//!
//! Invariant: there is exactly one [`Transaction`] for each unflushed main revision in the log.

use super::Mvcc;
use crate::limits::SLICE_KEYS_MAX;
use crate::store::entry::Entry;
use crate::types::Revision;
use crate::types::stamp::Stamp;
use std::collections::VecDeque;

/// The transactions above the flushed revision.
#[derive(Default)]
pub(super) struct Unflushed {
    /// Ascending by revision.
    transactions: VecDeque<Transaction>,
    /// The sum of their bytes.
    bytes: u64,
}

struct Transaction {
    revision: i64,
    stamp: Stamp,
    /// The bytes of its changes that are not swept.
    bytes: u64,
}

impl Unflushed {
    /// Counts a change of the newest revision.
    pub(super) fn add(&mut self, revision: i64, stamp: Stamp, bytes: u64) {
        match self.transactions.back_mut() {
            Some(newest) if newest.revision == revision => newest.bytes += bytes,
            _ => self.transactions.push_back(Transaction { revision, stamp, bytes }),
        }
        self.bytes += bytes;
    }

    /// Stops counting a change that was swept before its flush.
    pub(super) fn remove(&mut self, revision: i64, bytes: u64) {
        let position = self.count_below(revision);
        let transaction = &mut self.transactions[position];
        debug_assert_eq!(transaction.revision, revision, "every unflushed change is counted");

        transaction.bytes -= bytes;
        self.bytes -= bytes;
    }

    /// Forgets the transactions up to and including `revision`.
    fn remove_through(&mut self, revision: i64) {
        let count = self.count_below(revision.saturating_add(1));
        for transaction in self.transactions.drain(..count) {
            self.bytes -= transaction.bytes;
        }

        // Keep capacity for a next flush of similar size, but release the memory that an earlier burst has taken.
        self.transactions.shrink_to(2 * count);
    }

    fn count_below(&self, revision: i64) -> usize {
        self.transactions.partition_point(|transaction| transaction.revision < revision)
    }
}

impl Mvcc {
    /// The revision up to which the database has every retained change.
    pub fn flushed(&self) -> i64 {
        self.flushed
    }

    /// The bytes of the retained changes above the flushed revision.
    pub fn unflushed_bytes(&self) -> u64 {
        self.unflushed.bytes
    }

    /// Notes that the database has every retained change up to `revision`.
    pub fn set_flushed(&mut self, revision: i64) {
        self.flushed = self.flushed.max(revision);
        self.unflushed.remove_through(revision);
        self.trim_log(SLICE_KEYS_MAX);
    }

    /// The changes at or after `from`, which must be above the flushed revision. Each comes with the entry to write to
    /// the database, or with `None` if the change has been swept already.
    pub(crate) fn unflushed(&self, from: Revision) -> impl Iterator<Item = (Revision, Option<Entry>)> {
        let first = self.unflushed.count_below(from.main);
        let mut transactions = self.unflushed.transactions.range(first..).peekable();

        self.log.iter_from(from).map(move |change| {
            // Both lists ascend by revision, so skip forward to this change's transaction.
            let revision = change.revision;
            while transactions.peek().is_some_and(|transaction| transaction.revision < revision.main) {
                transactions.next();
            }
            let stamp = transactions.peek().expect("every unflushed change is counted").stamp;

            let entry = Entry { revision, tombstone: change.tombstone, record: change.head, stamp };
            (revision, change.resident.then_some(entry))
        })
    }
}
