//! The WAL stage of a process: appends all waiting records at once, and makes them durable with one fsync.
//!
//! The append and the return of its fsync are separate steps, so that a crash can fall between them. On a full disk the
//! stage waits for space. D7: only another program may fill the disk, never the member's own files.

use super::Process;
use crate::invariants::wal::WalModel;
use crate::tested_core::input::{Input, Ticket};
use crate::tested_core::types::{Index, MemberId, MonoMillis, Term};
use crate::tested_core::wal::record::Record;
use crate::tested_core::wal::{Error, Wanted};
use crate::violation::{Checked, context};

/// The WAL writes that are queued or not yet durable.
#[derive(Default)]
pub(super) struct WalStage {
    pub(super) queue: Vec<WalRequest>,
    /// The batch for which the disk had no space.
    pub(super) blocked: Option<Batch>,
    /// The work that waits for the running fsync.
    syncing: Option<AfterSync>,
    /// The index of the newest snapshot that the WAL has recorded durably.
    pub(super) recorded_snapshot: Index,
}

impl WalStage {
    pub(super) fn new(recorded_snapshot: Index) -> Self {
        Self { recorded_snapshot, ..Self::default() }
    }

    fn has_unwritten(&self) -> bool {
        !self.queue.is_empty() || self.blocked.is_some()
    }

    /// Merges all waiting requests into one batch.
    fn take_batch(&mut self) -> Batch {
        let mut batch = self.blocked.take().unwrap_or_default();
        for request in self.queue.drain(..) {
            batch.add(request);
        }
        batch.drop_superseded_hard_states();
        batch
    }
}

pub(super) enum WalRequest {
    Persist { ticket: Ticket, records: Vec<Record>, sync: bool },
    RecordSnapshot { index: Index, term: Term },
    Trim(Index),
    Read { to: MemberId, wanted: Wanted },
}

/// The result of an attempt to append.
pub(crate) enum Append {
    Written { records: Vec<Record>, needs_sync: bool },
    DiskFull,
}

/// Records that are written together.
#[derive(Default)]
pub(super) struct Batch {
    records: Vec<Record>,
    /// `None` if no request of the batch needs an fsync.
    after_sync: Option<AfterSync>,
}

#[derive(Default)]
struct AfterSync {
    persisted: Option<Ticket>,
    snapshots: Vec<(Index, Term)>,
    trim: Option<Index>,
    /// They need no fsync, but take about as long as one.
    reads: Vec<(MemberId, Wanted)>,
}

impl Batch {
    fn add(&mut self, request: WalRequest) {
        match request {
            WalRequest::Persist { ticket, records, sync } => {
                self.records.extend(records);
                if sync {
                    self.require_sync().persisted = Some(ticket);
                }
            }
            WalRequest::RecordSnapshot { index, term } => {
                self.records.push(Record::Snapshot { index, term });
                self.require_sync().snapshots.push((index, term));
            }
            WalRequest::Read { to, wanted } => self.require_sync().reads.push((to, wanted)),
            WalRequest::Trim(index) => {
                let after_sync = self.require_sync();
                after_sync.trim = after_sync.trim.max(Some(index));
            }
        }
    }

    fn require_sync(&mut self) -> &mut AfterSync {
        self.after_sync.get_or_insert_default()
    }

    fn drop_superseded_hard_states(&mut self) {
        let is_hard_state = |record: &Record| matches!(record, Record::HardState(_));
        let Some(newest) = self.records.iter().rposition(is_hard_state) else { return };

        let from_newest = self.records.split_off(newest);
        self.records.retain(|record| !is_hard_state(record));
        self.records.extend(from_newest);
    }
}

impl Process {
    /// The index of the last entry in the WAL.
    pub(crate) fn last_index(&self) -> Index {
        self.wal.last_index()
    }

    /// Whether the disk has returned an injected error to this process.
    pub(crate) fn has_met_disk_error(&self) -> bool {
        self.disk.fault_count() != self.disk_errors_at_start
    }

    /// Whether there are requests to write, and no fsync is in progress.
    pub(crate) fn is_ready_to_append(&self) -> bool {
        self.wal_stage.syncing.is_none() && self.wal_stage.has_unwritten()
    }

    /// Appends all waiting records. On a full disk they stay queued, and the caller tries again later.
    pub(crate) fn append(&mut self) -> Checked<Append> {
        let batch = self.wal_stage.take_batch();

        let mut result = self.wal.append(&batch.records);
        let needs_ballast = matches!(result, Err(Error::Full(_)));
        if needs_ballast {
            self.space.resize_ballast(&self.disk, 0);
            result = self.wal.append(&batch.records);
        }

        if needs_ballast && !self.space.is_shared() {
            return Err(format!("D7: {} has filled its own disk, and its WAL waits", self.id));
        }

        match result {
            Ok(()) => {
                let needs_sync = batch.after_sync.is_some();
                if needs_sync {
                    self.wal_stage.syncing = batch.after_sync;
                }
                Ok(Append::Written { records: batch.records, needs_sync })
            }
            Err(Error::Full(_)) => {
                self.wal_stage.blocked = Some(batch);
                Ok(Append::DiskFull)
            }
            Err(Error::Fatal(fatal)) => Err(context("append")(fatal)),
        }
    }

    /// Completes the running fsync, and does the work that has waited for it.
    pub(crate) fn finish_sync(&mut self, now: MonoMillis) -> Checked {
        let after_sync = self.wal_stage.syncing.take().expect("an fsync was under way");
        self.wal.sync().map_err(context("sync"))?;

        if let Some(ticket) = after_sync.persisted {
            self.core.feed(now, Input::Persisted(ticket));
        }
        if let Some(index) = after_sync.trim {
            self.wal.trim(index).map_err(context("trim"))?;
            self.core.feed(now, Input::Trimmed(index));
        }
        for (to, wanted) in after_sync.reads {
            self.core.feed(now, Input::LogRead { to, first: wanted.first, entries: self.wal.reader(wanted).read() });
        }
        for (index, term) in after_sync.snapshots {
            self.wal_stage.recorded_snapshot = index;
            self.core.feed(now, Input::SnapshotMade { index, term });
        }

        // A mark lets recovery tell damage from a torn tail. The next append does that too, so write a mark only if no
        // request is waiting, and skip it on a full disk.
        if self.wal_stage.queue.is_empty() {
            ignore_full_disk(self.wal.mark(), "mark")?;
        }
        Ok(())
    }

    /// Shuts down cleanly: writes all waiting records, closes the database, and records that in the WAL. On a full disk
    /// it skips the steps for which there is no space.
    pub(crate) fn close(mut self, wal_model: &mut WalModel) -> Checked {
        if self.wal_stage.has_unwritten() {
            let Append::Written { records, .. } = self.append()? else { return Ok(()) };
            wal_model.on_append(&records);
        }
        self.wal.sync().map_err(context("sync"))?;
        wal_model.on_sync();

        let Some(applied) = self.close_keeper()? else { return Ok(()) };
        ignore_full_disk(self.wal.close_clean(applied), "close")
    }
}

fn ignore_full_disk(result: Result<(), Error>, action: &str) -> Checked {
    match result {
        Ok(()) | Err(Error::Full(_)) => Ok(()),
        Err(Error::Fatal(fatal)) => Err(context(action)(fatal)),
    }
}
