//! A running member, and its start, which calls the core's recovery in the server's order.

use mechi_sim::tested_core::apply::state::State;
use mechi_sim::tested_core::apply::{AnswerTo, Outcomes, apply};
use mechi_sim::tested_core::disk::sim::SimDisk;
use mechi_sim::tested_core::disk::{self, Disk};
use mechi_sim::tested_core::flush::flush_all;
use mechi_sim::tested_core::limits::SLICE_KEYS_MAX;
use mechi_sim::tested_core::outcome::Fatal;
use mechi_sim::tested_core::recovery::replay::{catch_up, check_continues};
use mechi_sim::tested_core::recovery::restore;
use mechi_sim::tested_core::store::catalog::{Catalog, Sizes};
use mechi_sim::tested_core::store::checkpoint::Checkpoint;
use mechi_sim::tested_core::store::in_memory::MemStore;
use mechi_sim::tested_core::store::reader::Stored;
use mechi_sim::tested_core::types::MemberId;
use mechi_sim::tested_core::types::entry::{Entry, HardState};
use mechi_sim::tested_core::wal::record::Record;
use mechi_sim::tested_core::wal::{Error, Recovered, Wal, WalOptions};

/// The cluster's first voters. Only the first one runs, and every durable entry counts as committed.
pub(super) const FOUNDERS: [MemberId; 3] = [MemberId(1), MemberId(2), MemberId(3)];

/// No client waits for the responses of apply.
pub(super) const NO_CLIENT: AnswerTo = AnswerTo { member: 0, boot: 0 };

/// Without memory for entries, a recovery reads the WAL in parts.
const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, reserve_segments: 1, memory_bytes: 0, new_tag: None };

const SIZES: Sizes = Sizes { frame_bytes: 1_024, run_bytes: 3_072, generation_bytes: 4_096 };

/// The file that a first start writes after it has created the WAL, and before any data.
const IDENTITY: &str = "identity";

pub(super) struct Process {
    pub(super) wal: Wal<SimDisk>,
    pub(super) state: State,
    pub(super) catalog: Catalog,
    pub(super) boot: u64,
    pub(super) hard_state: HardState,
    /// The entries that are appended, and not applied yet.
    pending: Vec<Entry>,
}

impl Process {
    /// Opens a data directory. `store` is the database that the last process left, and afterwards the one in use.
    pub(super) fn open(disk: &SimDisk, store: &mut MemStore) -> Result<Self, Fatal> {
        disk::ensure_dir(disk, "wal").map_err(disk::fatal("create"))?;
        let has_identity = disk.open(IDENTITY).is_ok();
        if has_identity && disk.list("wal").map_err(disk::fatal("list"))?.is_empty() {
            return Err(Fatal::Bug("an identity without a log".into()));
        }

        *store = store.crashed();
        let checkpoint = Checkpoint::load(store)?;
        let last_entry = checkpoint.as_ref().and_then(Checkpoint::last_entry);
        let (found, recovered) = Wal::find(disk, "wal", OPTIONS, last_entry)?;
        check_continues(&recovered, last_entry.unwrap_or_default().0)?;
        let wal = Wal::open_found(disk.clone(), found)?;
        if !has_identity {
            write_identity(disk, &recovered)?;
        }

        let (mut state, mut catalog) = match checkpoint {
            Some(checkpoint) => restore::restore(store, checkpoint, SIZES)?,
            None => {
                *store = MemStore::default();
                (State::empty(), Catalog::new(SIZES))
            }
        };
        state.init_voters(FOUNDERS);

        let boot = wal.boot();
        let tail = catch_up(&mut state, store, &mut catalog, disk, recovered, 0)?;
        let applied = state.applied_index;
        let commit = tail.hard_state.commit;
        if applied > commit {
            // raft-rs would panic at every start.
            return Err(Fatal::Bug(format!("applied up to {applied}, which is above the commit index {commit}")));
        }

        let pending = tail.entries.into_iter().filter(|entry| entry.index > commit).collect();
        let mut process = Self { wal, state, catalog, boot, hard_state: tail.hard_state, pending };
        process.apply_pending(store)?;
        Ok(process)
    }

    /// Appends entries, and a hard state that commits all applied ones.
    pub(super) fn append(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        self.hard_state = HardState { term: self.hard_state.term, vote: 1, commit: self.state.applied_index };
        let mut records: Vec<_> = entries.iter().cloned().map(Record::Entry).collect();
        records.push(Record::HardState(self.hard_state));

        self.pending.extend(entries);
        self.wal.append(&records)
    }

    pub(super) fn apply_pending(&mut self, store: &MemStore) -> Result<(), Fatal> {
        for entry in self.pending.drain(..) {
            apply(&mut self.state, &entry, NO_CLIENT, &Stored(&self.catalog, store), &mut Outcomes::default())?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self, store: &MemStore) -> Result<(), Fatal> {
        flush_all(&mut self.state.mvcc, None, &mut self.catalog, store)?;
        Ok(())
    }

    pub(super) fn checkpoint(&mut self, store: &MemStore) -> Result<Option<Checkpoint>, Fatal> {
        let meta = self.state.to_meta();
        flush_all(&mut self.state.mvcc, Some(meta), &mut self.catalog, store)
    }

    pub(super) fn sweep_and_merge(&mut self, store: &MemStore) -> Result<(), Fatal> {
        let swept = self.state.mvcc.sweep(i64::MAX, SLICE_KEYS_MAX);
        self.catalog.remove(&swept.removed);

        while self.catalog.begin_merge(&Default::default(), |_| true) {
            self.catalog.step_merge(store)?;
        }
        Ok(())
    }
}

fn write_identity(disk: &SimDisk, wal: &Recovered) -> Result<(), Fatal> {
    let has_data = wal.first_index <= wal.last_index || wal.hard_state.term > 0;
    if has_data {
        return Err(Fatal::Bug("data without an identity".into()));
    }

    disk::write_atomic(disk, IDENTITY, b"member 1").map_err(disk::fatal("write identity"))
}
