//! Runs a program on a member in one thread, and records which entries it has appended and acknowledged.

use super::process::{FOUNDERS, Process};
use super::program::{Program, Step, random_request};
use crate::images::Promise;
use bytes::Bytes;
use mechi_proto::mechipb::{Batch, Command};
use mechi_sim::tested_core::disk::crash_images::Numbers;
use mechi_sim::tested_core::disk::sim::SimDisk;
use mechi_sim::tested_core::flush::evict_all;
use mechi_sim::tested_core::membership::{self, Author, ConfChange};
use mechi_sim::tested_core::raft::encode_change;
use mechi_sim::tested_core::snapshot::build::Builder;
use mechi_sim::tested_core::snapshot::manifest::Manifest;
use mechi_sim::tested_core::store::checkpoint::Checkpoint;
use mechi_sim::tested_core::store::in_memory::MemStore;
use mechi_sim::tested_core::types::Index;
use mechi_sim::tested_core::types::entry::{Entry, EntryKind};
use mechi_sim::tested_core::wal::Error;
use mechi_sim::tested_core::wal::record::Record;
use mechi_sim::tested_core::{command, snapshot};

/// One in this many entries changes the membership.
const ENTRIES_PER_MEMBERSHIP_CHANGE: u64 = 6;

/// A program that has ended or was stopped.
pub(super) struct Run {
    pub(super) disk: SimDisk,
    pub(super) store: MemStore,
    /// All appended entries, from index 1 on.
    pub(super) entries: Vec<Entry>,
    pub(super) acknowledged: Index,
    pub(super) boot: u64,
    /// The program's last activity.
    pub(super) activity: &'static str,
    numbers: Numbers,
}

impl Run {
    /// Runs a program until its end or its first error, which is the planned stop.
    pub(super) fn until_error(program: &Program, disk: &SimDisk) -> Self {
        let mut run = Self::new(program.seed, disk);
        let _ = run.execute(&program.steps);
        run
    }

    /// Runs a program on a new disk without faults.
    pub(super) fn to_end(program: &Program) -> Result<Self, String> {
        let mut run = Self::new(program.seed, &SimDisk::new());
        run.execute(&program.steps).map_err(|why| format!("the program ended early on a whole disk: {why}"))?;
        Ok(run)
    }

    pub(super) fn last_index(&self) -> Index {
        self.entries.len() as Index
    }

    pub(super) fn promise(&self) -> Promise {
        // No entry is ever replaced here, so the index determines the term.
        Promise { boot: self.boot, index: self.acknowledged, term: 0 }
    }

    fn new(seed: u64, disk: &SimDisk) -> Self {
        Self {
            disk: disk.clone(),
            store: MemStore::default(),
            entries: Vec::new(),
            acknowledged: 0,
            boot: 0,
            activity: "first start",
            numbers: Numbers::new(seed),
        }
    }

    fn execute(&mut self, steps: &[Step]) -> Result<(), Error> {
        let mut process = self.start()?;

        for step in steps {
            match *step {
                Step::Write(count) => self.write(&mut process, count)?,
                Step::Sync => self.sync(&mut process)?,
                Step::Checkpoint => {
                    process.checkpoint(&self.store)?;
                }
                Step::Flush => process.flush(&self.store)?,
                Step::Sweep => process.sweep_and_merge(&self.store)?,
                Step::Evict => evict_all(&mut process.state.mvcc, 0, &process.catalog, &self.store)?,
                Step::Snapshot { keep } => self.snapshot(&mut process, keep)?,
                Step::Kill { keeps_store } => {
                    drop(process);
                    if !keeps_store {
                        self.store = MemStore::default();
                    }
                    process = self.start()?;
                }
                Step::Close => {
                    self.close(process)?;
                    process = self.start()?;
                }
            }
        }
        Ok(())
    }

    fn start(&mut self) -> Result<Process, Error> {
        if self.boot > 0 {
            self.activity = "reopen";
        }
        let mut process = Process::open(&self.disk, &mut self.store)?;
        assert_eq!(process.state.applied_index, self.last_index(), "a process that was killed loses nothing");
        self.boot = process.boot;
        self.acknowledged = self.last_index();

        // Like a new leader, the process begins a term with an empty entry.
        self.activity = "append";
        process.hard_state.term += 1;
        let entry = self.add_entry(&process, EntryKind::Normal, Bytes::new());
        process.append(vec![entry])?;
        Ok(process)
    }

    fn close(&mut self, mut process: Process) -> Result<(), Error> {
        self.sync(&mut process)?;
        process.checkpoint(&self.store)?;

        self.activity = "close";
        process.wal.close_clean(process.state.applied_index)
    }

    fn write(&mut self, process: &mut Process, count: u64) -> Result<(), Error> {
        self.activity = "append";

        let mut entries = Vec::new();
        for _ in 0..count {
            let index = self.last_index() + 1;
            let (kind, data) = if index.is_multiple_of(ENTRIES_PER_MEMBERSHIP_CHANGE) {
                (EntryKind::ConfChangeV2, self.next_membership_change())
            } else {
                (EntryKind::Normal, self.random_batch(index))
            };
            entries.push(self.add_entry(process, kind, data));
        }
        process.append(entries)
    }

    /// Demotes and promotes one of the voters by turns.
    fn next_membership_change(&self) -> Bytes {
        let changes = self.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChangeV2).count();
        let turns = [membership::Step::Learn(FOUNDERS[2]), membership::Step::Promote(FOUNDERS[2])];
        encode_change(&ConfChange { author: Author::default(), steps: vec![turns[changes % 2]] }, 0)
    }

    fn random_batch(&mut self, index: Index) -> Bytes {
        let request = random_request(&mut self.numbers, index - 1);
        let commands = vec![Command { id: index, request: Some(request), ..Default::default() }];
        command::encode(&Batch { member: 1, boot: self.boot, number: index, wall_ms: 0, commands })
    }

    /// Makes the next entry. From now on, a recovery may return it.
    fn add_entry(&mut self, process: &Process, kind: EntryKind, data: Bytes) -> Entry {
        let entry = Entry { index: self.last_index() + 1, term: process.hard_state.term, kind, data };
        self.entries.push(entry.clone());
        entry
    }

    fn sync(&mut self, process: &mut Process) -> Result<(), Error> {
        self.activity = "append";
        process.wal.sync()?;
        self.acknowledged = self.last_index();

        process.apply_pending(&self.store)?;
        process.wal.mark()
    }

    /// Does the keeper's steps around a snapshot, in its order.
    fn snapshot(&mut self, process: &mut Process, keep: usize) -> Result<(), Error> {
        let Some(checkpoint) = process.checkpoint(&self.store)? else { return Ok(()) };
        if checkpoint.meta.applied_index <= process.snapshots.last().map_or(0, Manifest::index) {
            return Ok(());
        }

        let writes_meanwhile = keep == 2;
        let manifest = self.build_snapshot(process, checkpoint, writes_meanwhile)?;
        let record = Record::Snapshot { index: manifest.index(), term: manifest.term() };
        process.snapshots.push(manifest);

        self.activity = "garbage";
        let surplus = process.snapshots.len().saturating_sub(keep);
        process.snapshots.drain(..surplus);
        snapshot::collect_garbage(&self.disk, "snap", &Vec::from_iter(&process.snapshots))?;

        self.activity = "snapshot";
        process.wal.append(&[record])?;
        self.sync(process)?;

        self.activity = "trim";
        process.wal.trim(process.snapshots[0].index())?;
        Ok(())
    }

    fn build_snapshot(
        &mut self,
        process: &mut Process,
        checkpoint: Checkpoint,
        writes_meanwhile: bool,
    ) -> Result<Manifest, Error> {
        self.activity = "snapshot";
        let mut builder = Builder::of_checkpoint(self.disk.clone(), "snap", 1, checkpoint, process.snapshots.last());
        let mut has_more = builder.step(&self.store).map_err(to_wal_error)?;

        // The snapshot must not contain a write that is flushed while it is built.
        if has_more && writes_meanwhile {
            self.write(process, 1)?;
            self.sync(process)?;
            process.checkpoint(&self.store)?;
            self.activity = "snapshot";
        }

        while has_more {
            has_more = builder.step(&self.store).map_err(to_wal_error)?;
        }
        builder.finish().map_err(to_wal_error)
    }
}

fn to_wal_error(error: snapshot::Error) -> Error {
    match error {
        snapshot::Error::Full(error) => Error::Full(error),
        snapshot::Error::Fatal(fatal) => Error::Fatal(fatal),
    }
}
