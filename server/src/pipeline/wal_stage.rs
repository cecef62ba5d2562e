//! The stage that owns the write-ahead log.
//!
//! An fsync costs about the same for one record as for many. So each turn merges all waiting requests into one batch,
//! writes its records with one call, and makes them durable with one fsync. The driver gets [`Input::Persisted`] only
//! after that fsync.
//!
//! On a full disk, the stage waits for space. Any other error of the WAL ends the process.

pub(crate) use super::wal_handle::Request;
pub use super::wal_handle::{Retired, Survey, WalHandle, WalQueue, wal_queue};

use super::wal_handle::Retire;
use crate::failpoint::failpoint;
use crate::fatal::end_process;
use crate::limits::{FAST_PATH_BYTES_MAX, FAST_PATH_DISK_TIME};
use crate::pipeline::driver::DriverHandle;
use crate::pipeline::stage::{Next, Worker};
use crate::storage::damage::is_evidence;
use crate::storage::disk::RealDisk;
use crate::storage::health::DiskHealth;
use crate::storage::space::Space;
use crate::telemetry::metrics::Metrics;
use mechi_core::input::{Input, Ticket};
use mechi_core::limits::DISK_FULL_RETRY_MS;
use mechi_core::outcome::Fatal;
use mechi_core::types::{Index, MemberId};
use mechi_core::wal::record::Record;
use mechi_core::wal::{self, Wal, Wanted};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

static MAY_EXIT_ON_FULL_DISK: AtomicBool = AtomicBool::new(false);

/// Allows the WAL stage to stop on a full disk without writing its last records. That is safe, because they were not
/// acknowledged.
///
/// Call it only when the process shuts down. A member that is being reopened must wait for space, or it would fail to
/// open.
pub fn allow_exit_on_full_disk() {
    MAY_EXIT_ON_FULL_DISK.store(true, Ordering::Relaxed);
}

/// The parts that the WAL stage works with.
pub struct WalThread {
    /// The open WAL.
    pub wal: Wal<RealDisk>,
    /// The folders without which no start would find what is written: the member's and the WAL's.
    pub folders: [PathBuf; 2],
    /// The index of the newest snapshot; 0 if there is none.
    pub snapshot: Index,
    /// The requests.
    pub queue: WalQueue,
    /// The driver, which waits for writes to be durable.
    pub driver: DriverHandle,
    /// Tracks the free space, and deletes spare files when the disk is full.
    pub space: Arc<Space>,
    /// Detects a slow or hung disk.
    pub health: Arc<DiskHealth>,
    /// Times and bytes of writes.
    pub metrics: Arc<Metrics>,
}

/// The stage's worker.
struct WalWorker {
    log: WalThread,
    /// How long the last turn with an fsync took.
    last_sync_time: Duration,
}

impl Worker<Request> for WalWorker {
    fn turn(&mut self, requests: &mut Vec<Request>) -> Next {
        let next = self.serve(requests).unwrap_or_else(|error| end_process(&error));

        let WalThread { queue, wal, snapshot, .. } = &self.log;
        queue.publish_gauges(wal.bytes(), *snapshot, wal.bytes_since(*snapshot));
        next
    }

    /// A turn is brief if it only appends a few records, and the disk has been fast.
    fn is_brief(&self, requests: &[Request]) -> bool {
        if self.last_sync_time > FAST_PATH_DISK_TIME {
            return false;
        }

        let mut bytes = 0;
        for request in requests {
            let Request::Persist { records, .. } = request else { return false };
            bytes += records.iter().map(Record::encoded_bytes).sum::<usize>();
        }
        bytes <= FAST_PATH_BYTES_MAX
    }
}

impl WalWorker {
    fn serve(&mut self, requests: &mut Vec<Request>) -> Result<Next, Fatal> {
        let began = Instant::now();
        let batch = Batch::merge(requests.drain(..));
        let needs_sync = batch.needs_sync();
        let needs_mark = batch.needs_mark();

        if self.log.persist(&batch)? == Append::DiskFull {
            // The stage ends as if the process had crashed. A caller of `close_clean` sees its sender dropped.
            return Ok(Next::Never);
        }

        if let Some(index) = batch.trim_index {
            self.log.trim(index)?;
        }
        for (to, wanted) in batch.reads {
            self.log.begin_read(to, wanted);
        }
        // Sending fails only if the receiver no longer waits.
        if let Some(done) = batch.survey {
            let _ = done.send(self.log.survey());
        }
        if let Some(Retire { segment, done }) = batch.retire {
            let _ = done.send(self.log.retire(segment)?);
        }
        if let Some(CloseClean { applied, done }) = batch.close_clean {
            self.log.close_clean(applied)?;
            let _ = done.send(());
            return Ok(Next::Never);
        }

        if needs_sync {
            self.last_sync_time = began.elapsed();
        }
        if needs_mark {
            self.log.mark()?;
        }
        Ok(if batch.has_stop { Next::Never } else { Next::Message })
    }
}

/// The outcome of an append.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Append {
    Written,
    /// Nothing was written, and the WAL is as before.
    DiskFull,
}

impl WalThread {
    /// Starts the stage's thread.
    ///
    /// # Errors
    ///
    /// The operating system cannot start a thread.
    pub fn spawn(self) -> std::io::Result<JoinHandle<()>> {
        let stage = self.queue.requests.clone();
        // The disk counts as slow until its first fsync has been timed.
        stage.spawn(WalWorker { log: self, last_sync_time: Duration::MAX })
    }

    /// Writes the batch's records, syncs them if a request asks for that, and then tells the driver.
    fn persist(&mut self, batch: &Batch) -> Result<Append, Fatal> {
        if !batch.records.is_empty() {
            failpoint!("wal_before_append");
            failpoint!(if batch.records.iter().any(is_hard_state), "hs_before_save");
            if self.append(&batch.records)? == Append::DiskFull {
                return Ok(Append::DiskFull);
            }
        }

        if batch.needs_sync() {
            failpoint!("wal_after_append_before_sync", |why| Err(sync_failure(why)));
            self.sync()?;
            self.check_folders()?;
            failpoint!("wal_after_sync");
            failpoint!(if batch.records.iter().any(is_hard_state), "hs_after_save");
        }

        if let Some(ticket) = batch.ticket {
            self.driver.feed(Input::Persisted(ticket));
        }
        if let Some(index) = batch.snapshot_index {
            self.snapshot = index;
        }
        Ok(Append::Written)
    }

    /// Writes records, and waits for space while the disk is full.
    ///
    /// Waiting loses nothing, because the records are not acknowledged yet. The stage gives up only when the process
    /// shuts down (see [`allow_exit_on_full_disk`]).
    fn append(&mut self, records: &[Record]) -> Result<Append, Fatal> {
        let mut has_waited = false;
        while let Some(refusal) = self.try_append(records)? {
            if self.queue.is_asked_to_end() && MAY_EXIT_ON_FULL_DISK.load(Ordering::Relaxed) {
                tracing::warn!("the disk is full: the WAL ends without its last records, which are not acknowledged");
                return Ok(Append::DiskFull);
            }

            // The first refusal costs no ballast, since a trial of the free space may have caused it.
            let cause = self.space.note_wal_refusal(&refusal);
            if !std::mem::replace(&mut has_waited, true) {
                tracing::error!(error = %refusal, "{cause}: the WAL waits for space");
            } else if !self.space.free_for_wal() {
                std::thread::sleep(Duration::from_millis(DISK_FULL_RETRY_MS));
            }
        }

        if has_waited {
            tracing::info!("the disk has space again");
        }
        Ok(Append::Written)
    }

    /// Returns the disk's error if that is full.
    fn try_append(&mut self, records: &[Record]) -> Result<Option<std::io::Error>, Fatal> {
        let bytes_before = self.wal.bytes_since(0);
        let (appended, took) = self.health.measure(|| self.wal.append(records));
        let written_bytes = self.wal.bytes_since(0) - bytes_before;

        self.metrics.disk.wal_write_duration_seconds.observe(took.as_secs_f64());
        self.metrics.disk.wal_write_bytes_total.add(i64::try_from(written_bytes).unwrap_or(i64::MAX));

        match appended {
            Ok(()) => Ok(None),
            Err(wal::Error::Full(refusal)) => Ok(Some(refusal)),
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        let (synced, took) = self.health.measure(|| self.wal.sync());
        self.metrics.disk.wal_fsync_duration_seconds.observe(took.as_secs_f64());
        if synced.is_ok() {
            self.queue.count_sync();
        }
        synced
    }

    /// Fails if a folder was deleted or moved. Writes to its open files would go on succeeding.
    fn check_folders(&self) -> Result<(), Fatal> {
        for folder in &self.folders {
            if let Err(source) = folder.metadata()
                && source.kind() == ErrorKind::NotFound
            {
                return Err(Fatal::Io { context: format!("keep writes in {}", folder.display()), source });
            }
        }
        Ok(())
    }

    /// Removes the segments below `index`.
    ///
    /// The last close of a removed file frees its blocks, which is slow. So the files are opened before they are
    /// removed, and another thread closes them.
    fn trim(&mut self, index: Index) -> Result<(), Fatal> {
        failpoint!("wal_before_truncate");
        let files = self.wal.open_trimmable(index);
        let (trimmed, _) = self.health.measure(|| self.wal.trim(index));
        trimmed?;

        if !files.is_empty() {
            // If no thread can be started, the files are closed here.
            let _ = std::thread::Builder::new().name("wal-trim".to_owned()).spawn(|| drop(files));
        }
        failpoint!("wal_after_truncate");
        Ok(())
    }

    /// Reads entries on another thread, so that no write waits for the disk meanwhile. The core asks for one read for
    /// each member at a time, which bounds these threads.
    fn begin_read(&self, to: MemberId, wanted: Wanted) {
        let (reader, driver, first) = (self.wal.reader(wanted), self.driver.clone(), wanted.first);
        let read = move || driver.feed(Input::LogRead { to, first, entries: reader.read() });
        if let Err(error) = std::thread::Builder::new().name("wal-read".to_owned()).spawn(read) {
            tracing::warn!(%error, %to, "no thread can read the WAL: the member gets a snapshot");
            self.driver.feed(Input::LogRead { to, first, entries: Vec::new() });
        }
    }

    /// Rewrites the file `vouched` if it is damaged, and lists the segments for the scrubber.
    fn survey(&mut self) -> Survey {
        let vouched = match self.wal.check_vouched() {
            Err(damage) if is_evidence(&damage) => Some((damage, self.wal.rewrite_vouched())),
            _ => None,
        };
        Survey { segments: self.wal.checks(), vouched }
    }

    fn retire(&mut self, segment: u64) -> Result<Retired, Fatal> {
        match self.wal.retire(segment) {
            Ok(Some(index)) => Ok(Retired::NeedsCheckpoint(index)),
            Ok(None) => Ok(Retired::Trimmed),
            Err(wal::Error::Full(error)) => Ok(Retired::Full(error)),
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }

    /// Records how far the WAL is durable, so that recovery can tell damage from a torn write.
    fn mark(&mut self) -> Result<(), Fatal> {
        let (marked, _) = self.health.measure(|| self.wal.mark());
        match marked {
            // On a full disk the mark can be skipped, because the next write also records how far the WAL is durable.
            Ok(()) | Err(wal::Error::Full(_)) => Ok(()),
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }

    fn close_clean(&mut self, applied: Index) -> Result<(), Fatal> {
        match self.wal.close_clean(applied) {
            Ok(()) => Ok(()),
            Err(wal::Error::Full(error)) => {
                // Without the record, the next start recovers as after a crash. That is slower, and equally safe.
                tracing::warn!(%error, "no disk space to record the clean shutdown");
                Ok(())
            }
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }
}

/// The requests of one turn, merged.
#[derive(Default)]
struct Batch {
    records: Vec<Record>,
    /// The ticket of the last write that must be durable. Reporting it also confirms all earlier tickets.
    ticket: Option<Ticket>,
    snapshot_index: Option<Index>,
    trim_index: Option<Index>,
    reads: Vec<(MemberId, Wanted)>,
    // The scrubber sends one request at a time, so a batch contains at most one survey or retirement.
    survey: Option<SyncSender<Survey>>,
    retire: Option<Retire>,
    close_clean: Option<CloseClean>,
    has_mark: bool,
    has_stop: bool,
}

struct CloseClean {
    applied: Index,
    done: oneshot::Sender<()>,
}

impl Batch {
    fn merge(requests: impl Iterator<Item = Request>) -> Self {
        let mut batch = Self::default();
        for request in requests {
            match request {
                Request::Persist { ticket, records, sync } => {
                    batch.records.extend(records);
                    if sync {
                        batch.ticket = Some(ticket);
                    }
                }
                Request::Snapshot { index, term } => {
                    batch.records.push(Record::Snapshot { index, term });
                    batch.snapshot_index = Some(index);
                }
                Request::Trim(index) => batch.trim_index = batch.trim_index.max(Some(index)),
                Request::Read { to, wanted } => batch.reads.push((to, wanted)),
                Request::Survey(done) => batch.survey = Some(done),
                Request::Retire(retire) => batch.retire = Some(retire),
                Request::CloseClean { applied, done } => batch.close_clean = Some(CloseClean { applied, done }),
                Request::Mark => batch.has_mark = true,
                Request::Stop => batch.has_stop = true,
            }
        }

        keep_last_hard_state(&mut batch.records);
        batch
    }

    fn needs_sync(&self) -> bool {
        self.ticket.is_some() || self.snapshot_index.is_some()
    }

    /// Whether to write a mark after this batch. The driver requests marks only for its own writes, so the stage also
    /// adds one after a snapshot record, and before it stops.
    fn needs_mark(&self) -> bool {
        self.has_mark || self.snapshot_index.is_some() || self.has_stop
    }
}

/// Removes all hard states except the last, which supersedes the others.
fn keep_last_hard_state(records: &mut Vec<Record>) {
    let mut hard_states_left = records.iter().filter(|record| is_hard_state(record)).count();
    records.retain(|record| {
        if !is_hard_state(record) {
            return true;
        }
        hard_states_left -= 1;
        hard_states_left == 0
    });
}

fn is_hard_state(record: &Record) -> bool {
    matches!(record, Record::HardState(_))
}

/// The error that a failpoint injects in place of an fsync.
#[cfg(feature = "failpoints")]
fn sync_failure(why: String) -> Fatal {
    Fatal::Io { context: "sync WAL".to_owned(), source: std::io::Error::other(why) }
}
