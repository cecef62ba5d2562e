//! Runs a program on a WAL, and keeps a model of the states that a recovery may return.

use super::files::{self, OPTIONS};
use super::program::{Append, Program, Step};
use crate::images::Promise;
use bytes::Bytes;
use mechi_sim::tested_core::disk::sim::SimDisk;
use mechi_sim::tested_core::disk::{self, Disk, File, SECTOR_BYTES};
use mechi_sim::tested_core::outcome::Fatal;
use mechi_sim::tested_core::types::entry::{Entry, EntryKind, HardState};
use mechi_sim::tested_core::types::{Index, Term};
use mechi_sim::tested_core::wal::record::Record;
use mechi_sim::tested_core::wal::{Error, Recovered, Wal};
use std::collections::BTreeMap;

/// A program that has ended or was stopped.
pub(crate) struct Run {
    pub(crate) disk: SimDisk,
    /// The state at the last acknowledgement, followed by the state after each append since then.
    states: Vec<LogState>,
    pub(super) boot: u64,
    /// The program's last activity.
    pub(super) activity: &'static str,
    /// Whether an open was interrupted, which may already have erased the record of a clean shutdown.
    pub(super) is_opening: bool,
}

/// The content of a WAL.
#[derive(Clone, Debug, Default)]
pub(super) struct LogState {
    entries: BTreeMap<Index, Entry>,
    pub(super) hard_state: HardState,
    /// The applied index, if the WAL ends with the record of a clean shutdown.
    clean: Option<Index>,
}

impl LogState {
    pub(super) fn last_index(&self) -> Index {
        self.entries.keys().next_back().copied().unwrap_or_default()
    }
}

impl Run {
    /// Runs a program until its end or its first error, which is a planned stop or an injected fault.
    pub(crate) fn until_error(program: &Program, disk: &SimDisk) -> Self {
        let mut run = Self::new(disk);
        let _ = run.execute(program);
        run
    }

    /// Runs a program on a new disk without faults.
    pub(crate) fn to_end(program: &Program) -> Result<Self, Error> {
        let mut run = Self::new(&SimDisk::new());
        run.execute(program)?;
        Ok(run)
    }

    /// Reopens the WAL, and appends on a disk that has only `free_bytes` left. The disk grows a little after each
    /// refused append. Returns the number of refusals.
    pub(crate) fn append_on_full_disk(&mut self, free_bytes: u64) -> usize {
        let mut wal = self.open().expect("the disk has room for an open");
        self.disk.set_capacity(Some(self.disk.used() + free_bytes));

        let mut refusals = 0;
        for _ in 0..40 {
            let records = self.prepare_append(Append::new(1, 700));
            while let Err(error) = wal.append(&records) {
                assert!(matches!(error, Error::Full(_)), "{error}");
                refusals += 1;
                self.disk.set_capacity(Some(self.disk.used() + OPTIONS.segment_bytes));
            }
            self.sync(&mut wal).expect("the append has taken the space");
        }
        refusals
    }

    fn new(disk: &SimDisk) -> Self {
        Self {
            disk: disk.clone(),
            states: vec![LogState::default()],
            boot: 0,
            activity: "first start",
            is_opening: false,
        }
    }

    fn execute(&mut self, program: &Program) -> Result<(), Error> {
        disk::ensure_dir(&self.disk, "snap").map_err(disk::fatal("create"))?;
        let mut wal = self.open()?;

        for step in &program.steps {
            self.activity = "append";
            match *step {
                Step::Append(append) => {
                    let records = self.prepare_append(append);
                    self.activity = self.activity_of_append(&wal, &records);
                    wal.append(&records)?;
                }
                Step::Sync => self.sync(&mut wal)?,
                Step::Mark => wal.mark()?,
                Step::Snapshot => self.snapshot(&mut wal)?,
                Step::Trim => {
                    self.activity = "trim";
                    wal.trim(Index::MAX)?;
                }
                Step::Kill => {
                    drop(wal);
                    wal = self.open()?;
                }
                Step::Close => {
                    self.close(wal)?;
                    wal = self.open()?;
                }
            }
        }
        Ok(())
    }

    fn open(&mut self) -> Result<Wal<SimDisk>, Fatal> {
        if self.boot > 0 {
            self.activity = "reopen";
        }
        self.is_opening = true;

        let (wal, recovered) = files::open(&self.disk)?;
        assert!(recovered.boot > self.boot, "boot {} after {}", recovered.boot, self.boot);
        self.boot = recovered.boot;

        // Everything that an open returns counts as durable, since raft relies on it.
        let state = self.find_state(&recovered).expect("a process that was killed loses nothing");
        self.states = vec![LogState { clean: None, ..state.clone() }];
        self.is_opening = false;
        Ok(wal)
    }

    fn close(&mut self, mut wal: Wal<SimDisk>) -> Result<(), Error> {
        let applied = self.written().last_index();
        self.states.push(LogState { clean: Some(applied), ..self.written().clone() });

        wal.append(&[Record::Clean { applied }])?;
        self.sync(&mut wal)
    }

    /// Syncs the WAL, which acknowledges all appends.
    fn sync(&mut self, wal: &mut Wal<SimDisk>) -> Result<(), Error> {
        wal.sync()?;
        self.states.drain(..self.states.len() - 1);
        Ok(())
    }

    /// Makes the records of an append. From now on, a recovery may return them.
    fn prepare_append(&mut self, append: Append) -> Vec<Record> {
        let mut state = LogState { clean: None, ..self.written().clone() };

        // Committed entries are never replaced.
        let committed = files::snapshot_index(&self.disk).max(state.hard_state.commit);
        let last_kept = state.last_index().saturating_sub(append.replaces).max(committed);
        let is_conflict = last_kept < state.last_index();
        let term = state.hard_state.term.max(1) + u64::from(is_conflict);

        let mut records = Vec::new();
        for index in last_kept + 1..=last_kept + append.entries {
            // The data depends on index and term, so that an entry in the wrong place shows.
            let data = Bytes::from(vec![(index * 31 + term * 7) as u8; append.entry_bytes]);
            let entry = Entry { index, term, kind: EntryKind::Normal, data };
            state.entries.retain(|held, _| *held < index);
            state.entries.insert(index, entry.clone());
            records.push(Record::Entry(entry));
        }

        if append.writes_hard_state || term != state.hard_state.term {
            state.hard_state = HardState { term, vote: 1, commit: last_kept };
            records.push(Record::HardState(state.hard_state));
        }
        self.states.push(state);
        records
    }

    /// Estimates whether an append goes into the open segment, a reused one or a new one.
    fn activity_of_append(&self, wal: &Wal<SimDisk>, records: &[Record]) -> &'static str {
        const BATCH_HEADER_BYTES: usize = 80;
        const ENTRY_HEADER_BYTES: usize = 24;
        const OTHER_RECORD_BYTES: usize = 32;

        let record_sizes = records.iter().map(|record| match record {
            Record::Entry(entry) => ENTRY_HEADER_BYTES + entry.data.len(),
            _ => OTHER_RECORD_BYTES,
        });
        let batch_bytes = (BATCH_HEADER_BYTES + record_sizes.sum::<usize>()).next_multiple_of(SECTOR_BYTES);
        if wal.end().offset + (batch_bytes + SECTOR_BYTES) as u64 <= OPTIONS.segment_bytes {
            return "append";
        }

        // A file of the reserve that is not all zeros was a segment before.
        let mut reserve = self.disk.files().into_iter().filter(|(path, _)| path.ends_with(".free"));
        if reserve.any(|(_, bytes)| bytes.iter().any(|byte| *byte != 0)) { "recycle" } else { "rotate" }
    }

    fn snapshot(&mut self, wal: &mut Wal<SimDisk>) -> Result<(), Error> {
        self.activity = "snapshot";
        let acknowledged = self.acknowledged();
        let index = acknowledged.last_index().min(acknowledged.hard_state.commit);
        if index <= files::snapshot_index(&self.disk) {
            return Ok(());
        }
        let Some(&Entry { term, .. }) = acknowledged.entries.get(&index) else { return Ok(()) };

        self.write_snapshot_file(wal, index, term)?;

        self.states.push(LogState { clean: None, ..self.written().clone() });
        wal.append(&[Record::Snapshot { index, term }])?;
        self.sync(wal)
    }

    fn write_snapshot_file(&self, wal: &mut Wal<SimDisk>, index: Index, term: Term) -> Result<(), Error> {
        let to_fatal = |error| Error::Fatal(disk::fatal("snapshot")(error));
        let path = files::snapshot_path(index);
        let temporary = format!("{path}.tmp");

        // An interrupted snapshot may have left this file.
        let _ = self.disk.unlink(&temporary);
        let file = self.disk.create(&temporary).map_err(to_fatal)?;
        file.write_at(&files::encode_snapshot(index, term), 0).map_err(to_fatal)?;

        // This trim comes too early on purpose: the WAL must keep its entries until the snapshot is durable.
        wal.trim(index + 1)?;

        file.sync().map_err(to_fatal)?;
        self.disk.rename(&temporary, &path).map_err(to_fatal)?;
        self.disk.sync_dir("snap").map_err(to_fatal)
    }

    pub(super) fn acknowledged(&self) -> &LogState {
        &self.states[0]
    }

    pub(super) fn written(&self) -> &LogState {
        self.states.last().expect("the acknowledged state stays")
    }

    pub(super) fn promise(&self) -> Promise {
        Promise { boot: self.boot, index: self.acknowledged().last_index(), term: self.acknowledged().hard_state.term }
    }

    /// Finds the recovered content among the acknowledged state and the later ones.
    pub(super) fn find_state(&self, recovered: &Recovered) -> Option<&LogState> {
        self.states.iter().find(|state| {
            let has_entries = recovered.entries.iter().all(|entry| state.entries.get(&entry.index) == Some(entry));
            let has_end = recovered.last_index == state.last_index() && recovered.hard_state == state.hard_state;
            let has_shutdown = recovered.clean == state.clean || (self.is_opening && recovered.clean.is_none());
            has_entries && has_end && has_shutdown
        })
    }
}
