//! The stage that owns the write-ahead log: it writes all waiting records at once and makes them durable by one fsync.

use crate::failpoint::failpoint;
use crate::fatal::end_process;
use crate::limits::{FAST_PATH_BYTES_MAX, FAST_PATH_DISK_TIME};
use crate::pipeline::driver::DriverHandle;
use crate::pipeline::stage::{Next, Stage, Worker};
use crate::storage::damage::is_evidence;
use crate::storage::disk::RealDisk;
use crate::storage::health::DiskHealth;
use crate::storage::space::Space;
use crate::telemetry::metrics::Metrics;
use mechi_core::input::{Input, Ticket};
use mechi_core::limits::DISK_FULL_RETRY_MS;
use mechi_core::outcome::Fatal;
use mechi_core::types::{Index, Term};
use mechi_core::wal::record::Record;
use mechi_core::wal::{self, SegmentCheck, Wal};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Whether the process is stopping.
static PROCESS_ENDS: AtomicBool = AtomicBool::new(false);

/// Lets a stopping WAL exit on a full disk without its last records, which are not acknowledged. Only for process
/// shutdown: a member that is being reopened waits for space instead of failing to open.
pub fn allow_exit_on_full_disk() {
    PROCESS_ENDS.store(true, Ordering::Relaxed);
}

/// What the thread is asked for.
#[derive(Debug)]
pub(crate) enum Request {
    /// Write records, and tell [`Input::Persisted`] once they are durable; without `sync` nothing waits for them.
    Persist { ticket: Ticket, records: Vec<Record>, sync: bool },
    /// Note how far the WAL is durable. The driver asks for it when writes pause.
    Mark,
    /// Note durably that a verified snapshot ends with this entry.
    Snapshot { index: Index, term: Term },
    /// Free the WAL below this index, as far as a noted snapshot covers it.
    Trim(Index),
    /// Check and repair the file `vouched`, and list the segments for the scrubber.
    Survey(SyncSender<Survey>),
    /// Take a segment that has failed a check out of the WAL.
    Retire(u64, SyncSender<Retired>),
    /// Note an orderly stop with the store's applied index, then end.
    CloseClean { applied: Index, done: oneshot::Sender<()> },
    /// End.
    Stop,
}

/// The WAL's files, for the scrubber.
#[derive(Debug)]
pub struct Survey {
    /// A check for each segment, oldest first.
    pub segments: Vec<SegmentCheck>,
    /// The damage of the file `vouched`, and the result of writing it again.
    pub vouched: Option<(Fatal, io::Result<()>)>,
}

/// What has become of a segment that failed a check.
#[derive(Debug)]
pub enum Retired {
    /// It was trimmed before, so the check says nothing.
    Trimmed,
    /// It can be trimmed once a snapshot reaches this index.
    NeedsSnapshot(Index),
    /// The disk has no room for a new segment.
    Full(io::Error),
}

/// A handle to the thread; cheap to clone.
#[derive(Clone)]
pub struct WalHandle {
    pub(super) requests: Stage<Request>,
    gauges: Arc<Gauges>,
}

/// The thread's end.
pub struct WalQueue {
    pub(crate) requests: Stage<Request>,
    gauges: Arc<Gauges>,
}

#[derive(Default)]
struct Gauges {
    bytes: AtomicU64,
    since_snapshot: AtomicU64,
    /// The snapshot that `since_snapshot` counts from.
    snapshot: AtomicU64,
    full: AtomicBool,
    /// The thread is asked to end.
    ends: AtomicBool,
    syncs: AtomicU64,
}

/// Makes the thread's queue. It needs no bound: the member bounds what it proposes.
pub fn wal_queue() -> (WalHandle, WalQueue) {
    let requests = Stage::new("wal");
    let gauges = Arc::new(Gauges::default());
    (WalHandle { requests: requests.clone(), gauges: gauges.clone() }, WalQueue { requests, gauges })
}

impl WalQueue {
    /// Shows the handles how many bytes the WAL has, and how many since its newest snapshot.
    pub(crate) fn publish_gauges(&self, bytes: u64, snapshot: Index, since_snapshot: u64) {
        self.gauges.bytes.store(bytes, Ordering::Relaxed);
        self.gauges.since_snapshot.store(since_snapshot, Ordering::Relaxed);
        self.gauges.snapshot.store(snapshot, Ordering::Release);
    }
}

impl WalHandle {
    /// Notes durably that a verified snapshot ends with this entry; the WAL up to there may be trimmed.
    pub fn snapshot(&self, index: Index, term: Term) {
        self.requests.send(Request::Snapshot { index, term });
    }

    /// Frees the WAL below `index`, as far as [`WalHandle::snapshot`] noted that it is covered.
    pub fn trim(&self, index: Index) {
        self.requests.send(Request::Trim(index));
    }

    /// Asks for the WAL's files, without waiting: on a full disk the thread may wait for the caller.
    pub fn survey(&self) -> Receiver<Survey> {
        let (done, response) = sync_channel(1);
        self.requests.send(Request::Survey(done));
        response
    }

    /// Asks to take a segment that has failed a check out of the WAL, without waiting.
    pub fn retire(&self, segment: u64) -> Receiver<Retired> {
        let (done, response) = sync_channel(1);
        self.requests.send(Request::Retire(segment, done));
        response
    }

    /// Notes an orderly stop with the store's applied index; returns once that is durable. The thread then ends.
    pub async fn close_clean(&self, applied: Index) {
        let (done, wait) = oneshot::channel();
        self.gauges.ends.store(true, Ordering::Relaxed);
        self.requests.send(Request::CloseClean { applied, done });
        // An error says that the thread has ended already: then the stop was not orderly, and the next open sees that.
        let _ = wait.await;
    }

    /// Ends the thread without noting an orderly stop.
    pub fn stop(&self) {
        self.gauges.ends.store(true, Ordering::Relaxed);
        self.requests.send(Request::Stop);
    }

    /// Bytes that the WAL holds on disk, as of its last write.
    pub fn bytes(&self) -> u64 {
        self.gauges.bytes.load(Ordering::Relaxed)
    }

    /// Bytes logged since the snapshot at `index`, the newest one, as of the last write. Returns 0 until the WAL has
    /// noted that snapshot: it still counts from an older one, which would make the next snapshot due at once.
    pub fn bytes_since_snapshot(&self, index: Index) -> u64 {
        let counted_from = self.gauges.snapshot.load(Ordering::Acquire);
        if counted_from < index { 0 } else { self.gauges.since_snapshot.load(Ordering::Relaxed) }
    }

    /// Counts the fsyncs since the start.
    pub fn syncs(&self) -> u64 {
        self.gauges.syncs.load(Ordering::Relaxed)
    }
}

/// What the thread works with.
pub struct WalThread {
    /// The open WAL.
    pub wal: Wal<RealDisk>,
    /// The snapshot that this start began with; 0 if there was none.
    pub snapshot: Index,
    /// The requests.
    pub queue: WalQueue,
    /// The driver, which waits for writes to be durable.
    pub driver: DriverHandle,
    /// The disk's free space; deletes spare files when the disk is full.
    pub space: Arc<Space>,
    /// Notices a slow or hung disk.
    pub health: Arc<DiskHealth>,
    /// Times and bytes of writes.
    pub metrics: Arc<Metrics>,
}

/// What one drained queue asks for.
#[derive(Default)]
struct Round {
    records: Vec<Record>,
    durable: Option<Ticket>,
    snapshot: Option<Index>,
    trim: Option<Index>,
    /// The scrubber has one request open at a time.
    survey: Option<SyncSender<Survey>>,
    retire: Option<(u64, SyncSender<Retired>)>,
    close: Option<(Index, oneshot::Sender<()>)>,
    mark: bool,
    stop: bool,
}

impl Round {
    fn syncs(&self) -> bool {
        self.durable.is_some() || self.snapshot.is_some()
    }
}

/// The stage's worker.
struct Running {
    log: WalThread,
    /// How long the last turn with an fsync took.
    disk_time: Duration,
}

impl Worker<Request> for Running {
    fn turn(&mut self, requests: &mut Vec<Request>) -> Next {
        let next = self.serve(requests).unwrap_or_else(|error| end_process(&error));
        let WalThread { queue, wal, snapshot, .. } = &self.log;
        queue.publish_gauges(wal.bytes(), *snapshot, wal.bytes_since(*snapshot));
        next
    }

    fn is_brief(&self, requests: &[Request]) -> bool {
        let bytes = |request: &Request| match request {
            Request::Persist { records, .. } => Some(records.iter().map(Record::encoded_bytes).sum::<usize>()),
            _ => None,
        };
        self.disk_time <= FAST_PATH_DISK_TIME
            && requests.iter().map(bytes).sum::<Option<usize>>().is_some_and(|bytes| bytes <= FAST_PATH_BYTES_MAX)
    }
}

impl Running {
    fn serve(&mut self, requests: &mut Vec<Request>) -> Result<Next, Fatal> {
        let (began, round) = (Instant::now(), collect(requests.drain(..)));
        let (syncs, stops) = (round.syncs(), round.stop);
        let marks = round.mark || round.snapshot.is_some() || stops;
        if !self.log.write(round)? {
            return Ok(Next::Never);
        }
        if syncs {
            self.disk_time = began.elapsed();
        }
        if marks {
            self.log.mark()?;
        }
        Ok(if stops { Next::Never } else { Next::Message })
    }
}

impl WalThread {
    /// Starts the thread. An error of the WAL ends the process.
    ///
    /// - Errors: the operating system gives no thread.
    pub fn spawn(self) -> std::io::Result<JoinHandle<()>> {
        self.queue.requests.clone().spawn(Running { log: self, disk_time: Duration::MAX })
    }

    /// Does what a round asks for; returns whether the WAL is still open.
    fn write(&mut self, round: Round) -> Result<bool, Fatal> {
        if !round.records.is_empty() {
            failpoint!("wal_before_append");
            failpoint!(if saves_hard_state(&round), "hs_before_save");
            if !self.append(&round.records)? {
                // As after a crash at this moment. A caller that waits in `close_clean` sees its sender dropped.
                return Ok(false);
            }
        }
        if round.syncs() {
            failpoint!("wal_after_append_before_sync", |why| Err(unsynced(why)));
            self.sync()?;
            failpoint!("wal_after_sync");
            failpoint!(if saves_hard_state(&round), "hs_after_save");
        }
        if let Some(ticket) = round.durable {
            self.driver.feed(Input::Persisted(ticket));
        }
        self.snapshot = round.snapshot.unwrap_or(self.snapshot);
        if let Some(index) = round.trim {
            failpoint!("wal_before_truncate");
            self.trim(index)?;
            failpoint!("wal_after_truncate");
        }
        // An error of these two says that the keeper has stopped.
        if let Some(done) = round.survey {
            let damage = self.wal.check_vouched().err().filter(is_evidence);
            let vouched = damage.map(|error| (error, self.wal.rewrite_vouched()));
            let _ = done.send(Survey { segments: self.wal.checks(), vouched });
        }
        if let Some((segment, done)) = round.retire {
            let _ = done.send(match self.wal.retire(segment) {
                Ok(index) => index.map_or(Retired::Trimmed, Retired::NeedsSnapshot),
                Err(wal::Error::Full(error)) => Retired::Full(error),
                Err(wal::Error::Fatal(error)) => return Err(error),
            });
        }
        if let Some((applied, done)) = round.close {
            self.close_clean(applied)?;
            // An error says that the caller has given up.
            let _ = done.send(());
            return Ok(false);
        }
        Ok(true)
    }

    /// Writes records, and waits for room while the disk is full: the records are not acknowledged, and the deletes and
    /// compactions that would free space need the WAL as well. Returns false if there is no room and the process stops
    /// ([`allow_exit_on_full_disk`]).
    fn append(&mut self, records: &[Record]) -> Result<bool, Fatal> {
        let gauges = self.queue.gauges.clone();
        while !self.try_append(records)? {
            if gauges.ends.load(Ordering::Relaxed) && PROCESS_ENDS.load(Ordering::Relaxed) {
                tracing::warn!("the disk is full: the WAL ends without its last records, which are not acknowledged");
                return Ok(false);
            }
            if !gauges.full.swap(true, Ordering::Relaxed) {
                tracing::error!("the disk is full: the WAL waits for space");
            }
            self.space.give_up();
            std::thread::sleep(Duration::from_millis(DISK_FULL_RETRY_MS));
        }
        if gauges.full.swap(false, Ordering::Relaxed) {
            tracing::info!("the disk has space again");
        }
        Ok(true)
    }

    /// Returns false if the disk is full; the WAL is then as before.
    fn try_append(&mut self, records: &[Record]) -> Result<bool, Fatal> {
        let before = self.wal.bytes_since(0);
        let (written, took) = self.health.measure(|| self.wal.append(records));
        let disk = &self.metrics.disk;
        disk.wal_write_duration_seconds.observe(took.as_secs_f64());
        disk.wal_write_bytes_total.add(i64::try_from(self.wal.bytes_since(0) - before).unwrap_or(i64::MAX));
        match written {
            Ok(()) => Ok(true),
            Err(wal::Error::Full(_)) => Ok(false),
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        let (synced, took) = self.health.measure(|| self.wal.sync());
        self.metrics.disk.wal_fsync_duration_seconds.observe(took.as_secs_f64());
        if synced.is_ok() {
            self.queue.gauges.syncs.fetch_add(1, Ordering::Relaxed);
        }
        synced
    }

    /// Trims the WAL. The last close of a removed file frees its blocks, which is slow, so another thread does that.
    fn trim(&mut self, index: Index) -> Result<(), Fatal> {
        let files = self.wal.open_trimmable(index);
        self.health.measure(|| self.wal.trim(index)).0?;
        if !files.is_empty() {
            // Without a thread, the files are closed here.
            let _ = std::thread::Builder::new().name("wal-trim".to_owned()).spawn(|| drop(files));
        }
        Ok(())
    }

    /// Notes how far the WAL is durable.
    fn mark(&mut self) -> Result<(), Fatal> {
        match self.health.measure(|| self.wal.mark()).0 {
            // A mark only helps recovery to tell damage from a torn tail; the next write says the same.
            Ok(()) | Err(wal::Error::Full(_)) => Ok(()),
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }

    fn close_clean(&mut self, applied: Index) -> Result<(), Fatal> {
        match self.wal.close_clean(applied) {
            Ok(()) => Ok(()),
            Err(wal::Error::Full(error)) => {
                // Without the note the next start rebuilds the store: slower, and as safe.
                tracing::warn!(%error, "no disk space to record the clean shutdown");
                Ok(())
            }
            Err(wal::Error::Fatal(error)) => Err(error),
        }
    }
}

fn collect(requests: impl Iterator<Item = Request>) -> Round {
    let mut round = Round::default();
    for request in requests {
        match request {
            Request::Persist { ticket, records, sync } => {
                round.records.extend(records);
                if sync {
                    round.durable = Some(ticket);
                }
            }
            Request::Snapshot { index, term } => {
                round.records.push(Record::Snapshot { index, term });
                round.snapshot = Some(index);
            }
            Request::Trim(index) => round.trim = round.trim.max(Some(index)),
            Request::CloseClean { applied, done } => round.close = Some((applied, done)),
            Request::Survey(done) => round.survey = Some(done),
            Request::Retire(segment, done) => round.retire = Some((segment, done)),
            Request::Mark => round.mark = true,
            Request::Stop => round.stop = true,
        }
    }
    // Of several hard states only the last one counts.
    let last = round.records.iter().rposition(|record| matches!(record, Record::HardState(_)));
    let mut place = 0;
    round.records.retain(|record| {
        place += 1;
        !matches!(record, Record::HardState(_)) || Some(place - 1) == last
    });
    round
}

#[cfg(feature = "failpoints")]
fn saves_hard_state(round: &Round) -> bool {
    round.records.iter().any(|record| matches!(record, Record::HardState(_)))
}

/// A failed fsync.
#[cfg(feature = "failpoints")]
fn unsynced(why: String) -> Fatal {
    Fatal::Io { context: "sync WAL".to_owned(), source: std::io::Error::other(why) }
}
