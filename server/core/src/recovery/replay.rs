//! Brings a member's state up to date from its files, at an ordinary start.
//!
//! Only the WAL is synced with each write, so every stored state lags behind it. A start therefore has three steps:
//!
//! 1. The caller restores a state ([`crate::recovery::restore`]): that of a database that it has received, else that of
//!    its own checkpoint, else the empty state.
//! 2. It reads the WAL after that state. [`check_continues`] proves that its own checkpoint was made from this WAL.
//! 3. [`catch_up`] applies the WAL's committed entries to that state, and returns the [`Tail`] that raft starts with.
//!
//! If the files are damaged beyond a torn last write, this module returns an error. [`crate::recovery::salvage`] and
//! [`crate::recovery::repair`] deal with that.
//!
//! Invariant: raft starts with applied index <= commit index <= last index.

use crate::apply::state::State;
use crate::apply::{AnswerTo, Outcomes, apply};
use crate::disk::Disk;
use crate::flush::{evict_all, flush_all};
use crate::limits::{LOG_WINDOW_BYTES_MAX, REPLAY_CHECKS_PER_BUDGET, REPLAY_ENTRIES_PER_CHECK};
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::catalog::Catalog;
use crate::store::reader::Stored;
use crate::types::entry::{Entry, HardState};
use crate::types::{Index, Term};
use crate::wal::Recovered;

/// Checks that the `wal`, which was read after the member's own checkpoint at `index`, has had that entry.
///
/// # Errors
///
/// [`Fatal::Corrupt`]. Only a state from a peer may replace a member's log. If its own does, the WAL has lost entries
/// or the database is another member's, and the member may have forgotten votes.
pub fn check_continues(wal: &Recovered, index: Index) -> Result<(), Fatal> {
    if wal.is_replaced {
        let (last, _) = wal.last_logged;
        let detail = if last < index {
            format!("it ends at entry {last}, but the database has entry {index}, as in an old copy")
        } else {
            format!("its entry {index} is not that of the database, as in an old copy")
        };
        return Err(Fatal::Corrupt { what: "WAL", file: "wal".into(), offset: 0, detail });
    }
    Ok(())
}

/// The part of the WAL that raft starts with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// The index and the term of the entry before the first.
    pub before: (Index, Term),
    /// The entries, without a gap. The first ones may be applied already; raft sends them to members that lag a little.
    pub entries: Vec<Entry>,
    /// The newest hard state. Its commit index is at least the applied index.
    pub hard_state: HardState,
}

impl Tail {
    /// Drops the entries up to `begins_at`, which belong to a predecessor of this cluster. A new member must not replay
    /// them, and gets a snapshot instead.
    fn drop_predecessor_entries(&mut self, begins_at: Index) {
        let count = self.entries.partition_point(|entry| entry.index <= begins_at);
        if let Some(last) = self.entries.drain(..count).next_back() {
            self.before = (last.index, last.term);
        }
    }
}

/// Applies the WAL up to the commit index, and returns the part of it that raft needs.
///
/// # Errors
///
/// Fails if [`replay`] or [`tail`] fails, or if the WAL cannot be read.
pub fn catch_up<D: Disk>(
    state: &mut State,
    store: &impl Store,
    catalog: &mut Catalog,
    disk: &D,
    mut recovered: Recovered,
    resident_bytes_max: u64,
) -> Result<Tail, Fatal> {
    // The older entries of a long WAL are not in memory. They are read and applied one segment at a time.
    recovered.unread.skip(state.applied_index);
    let mut uncommitted = Vec::new();
    while !recovered.unread.is_empty() {
        let mut entries = recovered.unread.read_next_segment(disk)?;
        replay(state, store, catalog, &entries, recovered.hard_state.commit, resident_bytes_max)?;

        entries.retain(|entry| entry.index > state.applied_index);
        uncommitted.append(&mut entries);
    }

    // Put the uncommitted entries that were just read in front of the newer entries, which were in memory already.
    recovered.entries.splice(..0, uncommitted);
    let mut tail = tail(recovered, state.applied_index, state.applied_term)?;
    replay(state, store, catalog, &tail.entries, tail.hard_state.commit, resident_bytes_max)?;

    debug_assert!(state.applied_index <= tail.hard_state.commit, "raft starts with only committed entries applied");
    tail.drop_predecessor_entries(state.begins_at);
    Ok(tail)
}

/// Makes the tail for a state whose last applied entry has this `index` and `term`. The tail contains all later entries
/// of the WAL, and the most recently applied entries.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if the WAL ends before the commit index, so that acknowledged entries are missing.
pub fn tail(recovered: Recovered, index: Index, term: Term) -> Result<Tail, Fatal> {
    let Recovered { mut entries, mut hard_state, .. } = recovered;
    let before = drop_old_entries(&mut entries, index, term);

    // The stored hard state may lag behind the state. But an applied entry is committed, and raft panics if the applied
    // index is above the commit index.
    hard_state.commit = hard_state.commit.max(index);
    hard_state.term = hard_state.term.max(term);

    let last_index = entries.last().map_or(index, |entry| entry.index);
    if hard_state.commit > last_index {
        return Err(Fatal::Corrupt {
            what: "WAL",
            file: "wal".into(),
            offset: 0,
            detail: format!("entries up to {} were committed, the WAL ends at {last_index}", hard_state.commit),
        });
    }
    Ok(Tail { before, entries, hard_state })
}

/// Drops the oldest applied entries. Returns the index and term of the entry that precedes the remaining ones.
///
/// The newest applied entries stay, up to [`LOG_WINDOW_BYTES_MAX`]. Otherwise every member that lags by one entry after
/// a restart would need a snapshot.
fn drop_old_entries(entries: &mut Vec<Entry>, applied_index: Index, applied_term: Term) -> (Index, Term) {
    let applied_count = entries.partition_point(|entry| entry.index <= applied_index);
    let applied = &entries[..applied_count];

    // If the WAL's entries end before the applied index, keeping any of them would leave a gap in raft's log.
    if applied.last().is_none_or(|last| last.index != applied_index) {
        entries.drain(..applied_count);
        return (applied_index, applied_term);
    }

    let dropped_count = applied_count - count_newest_within(applied, LOG_WINDOW_BYTES_MAX);
    if dropped_count == 0 && entries[0].index == 1 {
        // The log is complete, so no entry precedes it.
        return (0, 0);
    }

    // Raft must know the term of the entry that precedes its log. Drop at least one entry, so that this term is known.
    let last_dropped = entries.drain(..dropped_count.max(1)).next_back().expect("there is an applied entry");
    (last_dropped.index, last_dropped.term)
}

/// How many of the newest `entries` together have at most `bytes_max` bytes of data.
fn count_newest_within(entries: &[Entry], bytes_max: usize) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().rev().enumerate() {
        bytes += entry.data.len();
        if bytes > bytes_max {
            return count;
        }
    }
    entries.len()
}

/// Applies those of `entries` that are committed, and not applied yet.
///
/// The keeper does not run yet, and a long WAL must not exhaust the memory. So this flushes and evicts values itself
/// when more than `resident_bytes_max` are in memory.
///
/// # Errors
///
/// Any error of the store or of [`apply`], which reports a gap between entries as [`Fatal::Bug`].
pub fn replay(
    state: &mut State,
    store: &impl Store,
    catalog: &mut Catalog,
    entries: &[Entry],
    commit: Index,
    resident_bytes_max: u64,
) -> Result<Outcomes, Fatal> {
    // No client waits for the responses, so address them to member 0, which does not exist.
    const NO_MEMBER: AnswerTo = AnswerTo { member: 0, boot: 0 };

    let base = state.applied_index;
    let committed = entries.iter().filter(|entry| base < entry.index && entry.index <= commit);

    let mut out = Outcomes::default();
    let mut evict_above_bytes = resident_bytes_max;
    let mut bytes_since_check = 0;
    for (number, entry) in committed.enumerate() {
        apply(state, entry, NO_MEMBER, &Stored(catalog, store), &mut out)?;

        // The memory is checked by bytes as well as by count, since a few large entries can exceed a small budget.
        bytes_since_check += entry.data.len() as u64;
        let is_check_due =
            number % REPLAY_ENTRIES_PER_CHECK == 0 || bytes_since_check > resident_bytes_max / REPLAY_CHECKS_PER_BUDGET;
        if !is_check_due {
            continue;
        }
        bytes_since_check = 0;

        if state.mvcc.resident_bytes() > evict_above_bytes {
            flush_all(&mut state.mvcc, None, catalog, store)?;
            evict_all(&mut state.mvcc, resident_bytes_max / 2, catalog, store)?;

            // The key index cannot be evicted, and may itself exceed the budget. Keep the threshold well above the
            // remaining bytes, or every check would cause another flush.
            let remaining_bytes = state.mvcc.resident_bytes();
            evict_above_bytes = resident_bytes_max.max(remaining_bytes.saturating_add(resident_bytes_max / 4));
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(first: Index, last: Index, bytes: usize) -> Vec<Entry> {
        (first..=last)
            .map(|index| Entry { index, term: index, data: vec![0; bytes].into(), ..Entry::default() })
            .collect()
    }

    fn kept(mut entries: Vec<Entry>, base: (Index, Term)) -> ((Index, Term), Vec<Index>) {
        let before = drop_old_entries(&mut entries, base.0, base.1);
        (before, entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn a_little_of_the_log_before_the_base_is_kept() {
        assert_eq!(kept(log(1, 4, 1), (2, 2)), ((0, 0), vec![1, 2, 3, 4]));
        assert_eq!(kept(log(3, 6, 1), (5, 5)), ((3, 3), vec![4, 5, 6]), "whose term is known");
        assert_eq!(kept(log(3, 6, 1), (3, 3)), ((3, 3), vec![4, 5, 6]));
        assert_eq!(kept(log(3, 6, 1), (2, 2)), ((2, 2), vec![3, 4, 5, 6]));
        let half = LOG_WINDOW_BYTES_MAX / 2;
        assert_eq!(kept(log(1, 5, half), (4, 4)), ((2, 2), vec![3, 4, 5]), "as much as its bound allows");
    }

    #[test]
    fn a_log_that_ends_before_the_base_is_dropped() {
        assert_eq!(kept(log(3, 6, 1), (9, 7)), ((9, 7), vec![]));
        assert_eq!(kept(Vec::new(), (9, 7)), ((9, 7), vec![]));
    }
}
