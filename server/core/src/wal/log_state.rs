//! What an open WAL remembers of the records that it has written.
//!
//! Each header names the log's last entry, and each new segment repeats the hard state and the snapshot. So the writer
//! tracks the effect of each record by the same rules as recovery, but without keeping the entries.

use super::record::Record;
use crate::outcome::Fatal;
use crate::types::entry::{Entry, HardState};
use crate::types::{Index, Term};

/// The state of the log after the last batch.
#[derive(Clone, Debug)]
pub(super) struct LogState {
    /// The index and term of the last entry, or of the snapshot if one has just replaced the log.
    pub(super) last: (Index, Term),
    pub(super) terms: Terms,
    pub(super) hard_state: HardState,
    /// The newest snapshot with a record in the WAL.
    pub(super) snapshot: Option<(Index, Term)>,
}

impl LogState {
    /// The index of the last entry.
    pub(super) fn last_index(&self) -> Index {
        let (index, _) = self.last;
        index
    }

    /// The index of the snapshot, or 0.
    pub(super) fn snapshot_index(&self) -> Index {
        self.snapshot.map_or(0, |(index, _)| index)
    }

    /// Advances the state by `records`. Returns the highest index of an entry that they add, or 0.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] for a gap between entries, or a boot record.
    pub(super) fn advance(&mut self, records: &[Record]) -> Result<Index, Fatal> {
        let mut highest_added = 0;
        for record in records {
            match record {
                Record::Entry(entry) => {
                    self.check_no_gap(entry)?;
                    // A retry writes the same entry again, which replaces nothing.
                    if !self.contains(entry) {
                        self.last = (entry.index, entry.term);
                        self.terms.push(entry);
                        highest_added = highest_added.max(entry.index);
                    }
                }
                Record::HardState(state) => self.hard_state = *state,
                Record::Snapshot { index, term } => self.add_snapshot(*index, *term),
                Record::Boot { .. } => return Err(Fatal::Bug("a boot record outside of open".into())),
                Record::Clean { .. } => {}
            }
        }
        Ok(highest_added)
    }

    fn check_no_gap(&self, entry: &Entry) -> Result<(), Fatal> {
        let last_index = self.last_index();
        if entry.index == 0 || entry.index > last_index + 1 {
            return Err(Fatal::Bug(format!("entry {} appended to a WAL that ends at {last_index}", entry.index)));
        }
        Ok(())
    }

    fn contains(&self, entry: &Entry) -> bool {
        entry.index <= self.last_index() && self.terms.at(entry.index) == Some(entry.term)
    }

    fn add_snapshot(&mut self, index: Index, term: Term) {
        self.snapshot = Some((index, term));

        // If the log lacks the snapshot's last entry, the snapshot came from a leader, and replaces the log.
        let conflicts = self.terms.at(index).is_some_and(|logged_term| logged_term != term);
        if index > self.last_index() || conflicts {
            self.last = (index, term);
            self.terms.starts.clear();
        }
    }
}

/// The terms of all entries in the log, stored as the first index of each term.
#[derive(Clone, Debug, Default)]
pub(super) struct Terms {
    /// Ascending by index.
    starts: Vec<TermStart>,
}

#[derive(Clone, Copy, Debug)]
struct TermStart {
    index: Index,
    term: Term,
}

impl Terms {
    /// Makes `entry` the last entry, and forgets those that it replaces.
    pub(super) fn push(&mut self, entry: &Entry) {
        let kept_count = self.starts.partition_point(|start| start.index < entry.index);
        self.starts.truncate(kept_count);

        if self.starts.last().is_none_or(|start| start.term != entry.term) {
            self.starts.push(TermStart { index: entry.index, term: entry.term });
        }
    }

    /// The term of an entry at or below the last; `None` below the first entry.
    fn at(&self, index: Index) -> Option<Term> {
        let count = self.starts.partition_point(|start| start.index <= index);
        self.starts[..count].last().map(|start| start.term)
    }
}
