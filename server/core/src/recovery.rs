//! Computes a member's state from its files, without knowing machine, clock or folder.
//!
//! It starts with the database's checkpoint if that can be used, else with the newest verified snapshot, else with nothing. Then it
//! applies the WAL up to the commit index.

use crate::apply::state::State;
use crate::apply::{AnswerTo, Outcomes, apply};
use crate::disk::Disk;
use crate::entry::{Entry, HardState};
use crate::flush::{evict_all, flush_all};
use crate::limits::{LOG_MEMORY_BYTES_MAX, REPLAY_ENTRIES_PER_LOOK, REPLAY_LOOKS_PER_BUDGET};
use crate::outcome::Fatal;
use crate::snapshot;
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::catalog::{Catalog, Stored};
use crate::types::{Index, Term};
use crate::wal::{self, Recovered, Wal, WalOptions};

/// The durable files: snapshots and WAL.
pub struct Base<D: Disk> {
    /// The newest snapshot without damage.
    pub snapshot: Option<Manifest>,
    /// An error for each damaged file of a snapshot.
    pub damaged: Vec<Fatal>,
    /// The open WAL. The counter of this start is durable.
    pub wal: Wal<D>,
    /// The content of the WAL.
    pub recovered: Recovered,
}

/// Verifies the snapshots, makes the newest one durable, and opens the WAL. The chunks of a snapshot at or
/// below the database's `checkpoint` are not read: the start does not need them, and the scrubber checks them later.
///
/// - Errors: [`Fatal::Corrupt`] if the WAL has more damage than a torn tail, or entries are missing between snapshot and WAL.
pub fn open_base<D: Disk>(
    disk: &D,
    wal: &str,
    snapshots: &str,
    options: WalOptions,
    checkpoint: Index,
) -> Result<Base<D>, Fatal> {
    FoundBase::find(disk, wal, snapshots, options, checkpoint)?.open(disk, snapshots)
}

/// The durable files, read and checked. Nothing was written to them.
pub struct FoundBase {
    /// The newest snapshot without damage.
    pub snapshot: Option<Manifest>,
    /// The content of the WAL.
    pub recovered: Recovered,
    damaged: Vec<Fatal>,
    wal: wal::Found,
}

impl FoundBase {
    /// Does the first half of [`open_base`], which only reads.
    pub fn find<D: Disk>(
        disk: &D,
        wal: &str,
        snapshots: &str,
        options: WalOptions,
        checkpoint: Index,
    ) -> Result<Self, Fatal> {
        let (snapshot, damaged) = snapshot::newest_verified_above(disk, snapshots, checkpoint)?;
        let stands_at = snapshot.as_ref().map(|manifest| (manifest.index(), manifest.term()));
        let (wal, recovered) = Wal::find(disk, wal, options, stands_at)?;
        Ok(Self { snapshot, recovered, damaged, wal })
    }

    /// Does the second half of [`open_base`].
    pub fn open<D: Disk>(self, disk: &D, snapshots: &str) -> Result<Base<D>, Fatal> {
        let Self { snapshot, recovered, damaged, wal } = self;
        if let Some(manifest) = &snapshot {
            // The WAL relies on the snapshot at once, and may be trimmed up to it.
            snapshot::make_durable(disk, snapshots, manifest)?;
        }

        let wal = Wal::open_found(disk.clone(), wal)?;
        let recovered = Recovered { boot: wal.boot(), ..recovered };
        Ok(Base { snapshot, damaged, wal, recovered })
    }
}

impl<D: Disk> Base<D> {
    /// The newest verified snapshot's index; 0 without one.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot.as_ref().map_or(0, Manifest::index)
    }

    /// Checks that no entry is missing between snapshot and WAL, for a state that is rebuilt from them.
    ///
    /// - Errors: [`Fatal::Corrupt`] if one is.
    pub fn check_meets(&self) -> Result<(), Fatal> {
        let (at, first) = (self.snapshot_index(), self.recovered.first_index);
        if first <= at + 1 {
            return Ok(());
        }
        let mut detail = format!("the newest whole snapshot ends at index {at}, the WAL begins at {first}");
        self.damaged.iter().for_each(|error| detail.push_str(&format!("; {error}")));
        Err(Fatal::Corrupt { what: "snapshots", file: "snap".into(), offset: 0, detail })
    }
}

/// The part of the WAL that raft starts with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// Index and term of the entry before the first.
    pub before: (Index, Term),
    /// The entries, without a gap. Those that are already applied are for members that lag a little.
    pub entries: Vec<Entry>,
    /// The newest hard state. Its commit index is at least the applied index.
    pub hard_state: HardState,
}

impl Tail {
    /// Drops the entries of an earlier cluster, up to `begins_at`: a new member must get a snapshot instead.
    fn since(mut self, begins_at: Index) -> Self {
        let earlier = self.entries.partition_point(|entry| entry.index <= begins_at);
        if let Some(last) = self.entries.drain(..earlier).next_back() {
            self.before = (last.index, last.term);
        }
        self
    }
}

/// Applies the WAL up to the commit index, and returns the part that raft needs.
///
/// Entries whose data is on disk only are read and applied one segment at a time.
/// - Errors: those of [`replay`] and [`tail`], and errors of reading the WAL.
pub fn catch_up<D: Disk>(
    state: &mut State,
    store: &impl Store,
    catalog: &mut Catalog,
    disk: &D,
    mut recovered: Recovered,
    resident_bytes: u64,
) -> Result<Tail, Fatal> {
    recovered.unread.skip(state.applied_index);
    let (commit, mut uncommitted) = (recovered.hard_state.commit, Vec::new());
    while !recovered.unread.is_empty() {
        let mut entries = recovered.unread.read_some(disk)?;
        replay(state, store, catalog, &entries, commit, resident_bytes)?;
        entries.retain(|entry| entry.index > state.applied_index);
        uncommitted.append(&mut entries);
    }
    recovered.entries.splice(..0, uncommitted);
    let tail = tail(recovered, state.applied_index, state.applied_term)?;
    replay(state, store, catalog, &tail.entries, tail.hard_state.commit, resident_bytes)?;
    Ok(tail.since(state.begins_at))
}

/// Keeps the WAL's entries after the applied one (`index`, `term`), and some before it.
///
/// An applied entry is committed, so the commit index is raised to it: raft panics if the applied index is above the commit
/// index.
///
/// - Errors: [`Fatal::Corrupt`] if the WAL ends before the commit index: acknowledged entries are missing.
pub fn tail(recovered: Recovered, index: Index, term: Term) -> Result<Tail, Fatal> {
    let Recovered { mut entries, mut hard_state, .. } = recovered;
    let before = forget_history(&mut entries, (index, term));
    hard_state.commit = hard_state.commit.max(index);
    hard_state.term = hard_state.term.max(term);
    let last = entries.last().map_or(index, |entry| entry.index);
    if hard_state.commit > last {
        return Err(Fatal::Corrupt {
            what: "WAL",
            file: "wal".into(),
            offset: 0,
            detail: format!("entries up to {} were committed, the WAL ends at {last}", hard_state.commit),
        });
    }
    Ok(Tail { before, entries, hard_state })
}

/// Drops old entries; returns index and term of the entry before the first one that stays.
///
/// Some applied entries stay. Otherwise, every member that lags by one entry after a restart would need a snapshot.
fn forget_history(entries: &mut Vec<Entry>, base: (Index, Term)) -> (Index, Term) {
    let behind = entries.partition_point(|entry| entry.index <= base.0);
    if behind == 0 || entries[behind - 1].index != base.0 {
        entries.drain(..behind);
        return base;
    }
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        bytes += entry.data.len();
        bytes <= LOG_MEMORY_BYTES_MAX
    };
    let kept = entries[..behind].iter().rev().take_while(fits).count();
    // Raft must know the term of the entry before the first. The WAL lacks that entry, so its own first entry is
    // dropped and takes that role.
    let begins = entries[0].index == 1 && kept == behind;
    let dropped = if begins { 0 } else { (behind - kept).max(1) };
    let before = entries.drain(..dropped).next_back().map(|entry| (entry.index, entry.term));
    before.unwrap_or_default()
}

/// Applies the committed entries that are not applied yet.
///
/// Values above `resident_bytes` are moved to the store meanwhile, so that a long WAL does not exhaust memory.
///
/// - Errors: those of applying; [`Fatal::Bug`] for a gap.
pub fn replay(
    state: &mut State,
    store: &impl Store,
    catalog: &mut Catalog,
    entries: &[Entry],
    commit: Index,
    resident_bytes: u64,
) -> Result<Outcomes, Fatal> {
    // No client waits for these answers, and no member has the id 0.
    let (nobody, mut out) = (AnswerTo { member: 0, boot: 0 }, Outcomes::default());
    let base = state.applied_index;
    let committed = entries.iter().filter(|entry| base < entry.index && entry.index <= commit);
    let (mut limit, mut since) = (resident_bytes, 0);
    for (number, entry) in committed.enumerate() {
        apply(state, entry, nobody, &Stored(catalog, store), &mut out)?;
        // Entries may be large: a few hundred of them may exceed a small memory limit.
        since += entry.data.len() as u64;
        let is_time = number % REPLAY_ENTRIES_PER_LOOK == 0 || since > resident_bytes / REPLAY_LOOKS_PER_BUDGET;
        if is_time && state.mvcc.resident_bytes() > limit {
            flush_all(&mut state.mvcc, None, catalog, store)?;
            evict_all(&mut state.mvcc, resident_bytes / 2, catalog, store)?;
            // A part of the state, such as the index, cannot leave memory. Without a higher limit, every entry would cause a
            // flush.
            limit = resident_bytes.max(state.mvcc.resident_bytes().saturating_add(resident_bytes / 4));
        }
        since = if is_time { 0 } else { since };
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
        let before = forget_history(&mut entries, base);
        (before, entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn a_little_of_the_log_before_the_base_is_kept() {
        assert_eq!(kept(log(1, 4, 1), (2, 2)), ((0, 0), vec![1, 2, 3, 4]));
        assert_eq!(kept(log(3, 6, 1), (5, 5)), ((3, 3), vec![4, 5, 6]), "whose term is known");
        assert_eq!(kept(log(3, 6, 1), (3, 3)), ((3, 3), vec![4, 5, 6]));
        assert_eq!(kept(log(3, 6, 1), (2, 2)), ((2, 2), vec![3, 4, 5, 6]));
        let half = LOG_MEMORY_BYTES_MAX / 2;
        assert_eq!(kept(log(1, 5, half), (4, 4)), ((2, 2), vec![3, 4, 5]), "as much as its bound allows");
    }

    #[test]
    fn a_log_that_ends_before_the_base_is_dropped() {
        assert_eq!(kept(log(3, 6, 1), (9, 7)), ((9, 7), vec![]));
        assert_eq!(kept(Vec::new(), (9, 7)), ((9, 7), vec![]));
    }
}
