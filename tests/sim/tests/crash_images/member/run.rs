//! Runs a program on a member in one thread, and records which entries it has appended and acknowledged.

use super::process::{FOUNDERS, Process};
use super::program::{Program, Step, random_request};
use crate::images::Promise;
use bytes::Bytes;
use mechi_proto::mechipb::{Batch, Command};
use mechi_sim::tested_core::command;
use mechi_sim::tested_core::disk::crash_images::Numbers;
use mechi_sim::tested_core::disk::sim::SimDisk;
use mechi_sim::tested_core::flush::evict_all;
use mechi_sim::tested_core::membership::{self, Author, ConfChange};
use mechi_sim::tested_core::raft::encode_change;
use mechi_sim::tested_core::store::in_memory::MemStore;
use mechi_sim::tested_core::types::Index;
use mechi_sim::tested_core::types::entry::{Entry, EntryKind};
use mechi_sim::tested_core::wal::Error;
use mechi_sim::tested_core::wal::record::Record;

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
                Step::Trim { writes_meanwhile } => self.trim(&mut process, writes_meanwhile)?,
                Step::Kill => {
                    drop(process);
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

    /// Does the keeper's steps around a checkpoint, in its order.
    fn trim(&mut self, process: &mut Process, writes_meanwhile: bool) -> Result<(), Error> {
        let checkpoint = process.checkpoint(&self.store)?;
        let Some((index, term)) = checkpoint.and_then(|checkpoint| checkpoint.last_entry()) else { return Ok(()) };
        if writes_meanwhile {
            self.write(process, 1)?;
        }

        self.activity = "checkpoint";
        process.wal.append(&[Record::Snapshot { index, term }])?;
        self.sync(process)?;

        self.activity = "trim";
        process.wal.trim(index)?;
        Ok(())
    }
}
