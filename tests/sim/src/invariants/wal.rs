//! Decides whether a WAL is durable (D2): after a crash it holds every synced append, followed by a prefix of the
//! appends that were not yet synced, each of them whole.
//!
//! A model follows the records that a member hands to its WAL, and is compared with the real WAL at each start. It
//! keeps only terms, since index and term identify an entry (R2). The raft checker also uses the model to find out what
//! is durable.

use crate::tested_core::types::entry::{Entry, HardState};
use crate::tested_core::types::{Index, Term};
use crate::tested_core::wal::Recovered;
use crate::tested_core::wal::record::Record;
use crate::violation::Checked;

/// The expected content of one member's WAL.
#[derive(Clone, Debug, Default)]
pub(crate) struct WalModel {
    /// The log with all records that the member has asked to persist, written or not.
    pub(crate) requested: LogImage,
    /// The part of the log that must survive every crash.
    pub(crate) durable: LogImage,
    /// The appends since the last fsync, oldest first.
    unsynced: Vec<Append>,
}

impl WalModel {
    pub(crate) fn on_request(&mut self, records: &[Record]) {
        self.requested.add(&Append::new(records));
    }

    pub(crate) fn on_append(&mut self, records: &[Record]) {
        self.unsynced.push(Append::new(records));
    }

    pub(crate) fn on_sync(&mut self) {
        for append in self.unsynced.drain(..) {
            self.durable.add(&append);
        }
    }

    /// Resets the model after a repair, which replaces the log with a snapshot. `terms` are the terms of the entries
    /// that the snapshot covers.
    pub(crate) fn on_repair(&mut self, terms: &[Term]) {
        let hard_state = HardState { term: terms.last().copied().unwrap_or(0), vote: 0, commit: terms.len() as Index };
        self.durable = LogImage { terms: terms.to_vec(), hard_state };
        self.requested = self.durable.clone();
    }

    /// Checks that an opened WAL holds one of the logs that the crash could have left. That log counts as durable from
    /// now on.
    ///
    /// `snapshot_terms` are the terms of the committed entries up to the member's newest snapshot.
    pub(crate) fn check_recovered(
        &mut self,
        recovered: &Recovered,
        snapshot_terms: &[Term],
        may_lose_unsynced: bool,
    ) -> Checked {
        let mut candidates = self.possible_survivors(may_lose_unsynced);
        for candidate in &mut candidates {
            candidate.install_snapshot(snapshot_terms);
        }

        let found = (recovered.last_index, recovered.last_term, recovered.hard_state.term, recovered.hard_state.vote);
        let Some(survivor) = candidates.iter().rev().find(|candidate| candidate.end() == found) else {
            return Err(format!(
                "D2: the log ends with (index, term, hard state's term, vote) {found:?}, wanted was one of {:?}",
                candidates.iter().map(LogImage::end).collect::<Vec<_>>()
            ));
        };
        for Entry { index, term, .. } in &recovered.entries {
            if survivor.term(*index) != *term {
                return Err(format!("D2: entry {index} came back with term {term}, not {}", survivor.term(*index)));
            }
        }

        self.durable = survivor.clone();
        self.durable.hard_state.commit = recovered.hard_state.commit;
        self.requested = self.durable.clone();
        self.unsynced.clear();
        Ok(())
    }

    /// The logs that a crash may leave, oldest first.
    fn possible_survivors(&self, may_lose_unsynced: bool) -> Vec<LogImage> {
        let mut survivors = Vec::new();
        let mut image = self.durable.clone();
        for append in &self.unsynced {
            if may_lose_unsynced {
                survivors.push(image.clone());
            }
            image.add(append);
        }

        survivors.push(image);
        survivors
    }
}

/// The terms of a log's entries from index 1 on, and its newest hard state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogImage {
    terms: Vec<Term>,
    pub(crate) hard_state: HardState,
}

impl LogImage {
    pub(crate) fn last_index(&self) -> Index {
        self.terms.len() as Index
    }

    /// The term of the entry at `index`; 0 if there is none.
    pub(crate) fn term(&self, index: Index) -> Term {
        index.checked_sub(1).and_then(|position| self.terms.get(position as usize)).copied().unwrap_or(0)
    }

    fn add(&mut self, append: &Append) {
        for &(index, term) in &append.entries {
            // Only a conflict truncates the log. Appending an existing entry again keeps the entries after it.
            if self.term(index) != term {
                self.terms.truncate(index as usize - 1);
                self.terms.push(term);
            }
        }

        if let Some(hard_state) = append.hard_state {
            self.hard_state = hard_state;
        }
    }

    /// The index and term of the last entry, and the term and vote of the hard state.
    fn end(&self) -> (Index, Term, Term, u64) {
        let last_index = self.last_index();
        (last_index, self.term(last_index), self.hard_state.term, self.hard_state.vote)
    }

    /// Replaces the log with the entries that a snapshot covers, unless the log already has the snapshot's last entry.
    fn install_snapshot(&mut self, terms: &[Term]) {
        let snapshot_term = terms.last().copied().unwrap_or(0);
        if self.term(terms.len() as Index) != snapshot_term {
            self.terms = terms.to_vec();
        }
    }
}

/// The entries of one append, and the hard state after them.
#[derive(Clone, Debug, Default)]
struct Append {
    entries: Vec<(Index, Term)>,
    hard_state: Option<HardState>,
}

impl Append {
    fn new(records: &[Record]) -> Self {
        let mut append = Self::default();
        for record in records {
            match record {
                Record::Entry(entry) => append.entries.push((entry.index, entry.term)),
                Record::HardState(hard_state) => append.hard_state = Some(*hard_state),
                _ => {}
            }
        }
        append
    }
}
