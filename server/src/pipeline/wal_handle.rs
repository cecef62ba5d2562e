//! The queue of the WAL stage: the requests that other threads send to it, and the gauges that they read.

use crate::pipeline::stage::Stage;
use mechi_core::input::Ticket;
use mechi_core::outcome::Fatal;
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::record::Record;
use mechi_core::wal::{SegmentCheck, Wanted};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use tokio::sync::oneshot;

/// A request to the WAL stage.
#[derive(Debug)]
pub(crate) enum Request {
    /// Write records. With `sync`, also make them durable, and then send the ticket to the driver.
    Persist { ticket: Ticket, records: Vec<Record>, sync: bool },
    /// Record how far the WAL is durable. The driver asks for this when writes pause.
    Mark,
    /// Record durably that a verified snapshot ends with this entry.
    Snapshot { index: Index, term: Term },
    /// Free the WAL below this index, as far as a recorded snapshot covers it.
    Trim(Index),
    /// Have entries read for a lagging member, and sent to the driver.
    Read { to: MemberId, wanted: Wanted },
    /// Check and repair the file `vouched`, and list the segments for the scrubber.
    Survey(SyncSender<Survey>),
    /// Take a segment that has failed a check out of the WAL.
    Retire(Retire),
    /// Record an orderly stop with the store's applied index, and end.
    CloseClean { applied: Index, done: oneshot::Sender<()> },
    /// End without recording an orderly stop.
    Stop,
}

/// A request to retire a segment.
#[derive(Debug)]
pub(crate) struct Retire {
    pub(super) segment: u64,
    pub(super) done: SyncSender<Retired>,
}

/// The WAL's files, for the scrubber.
#[derive(Debug)]
pub struct Survey {
    /// A check for each segment, oldest first.
    pub segments: Vec<SegmentCheck>,
    /// If the file `vouched` was damaged: the damage, and the result of writing the file again.
    pub vouched: Option<(Fatal, io::Result<()>)>,
}

/// What has become of a segment that failed a check.
#[derive(Debug)]
pub enum Retired {
    /// The segment had already been trimmed, which explains the failed check. It was not damaged.
    Trimmed,
    /// The segment can be trimmed once a snapshot reaches this index.
    NeedsCheckpoint(Index),
    /// The disk has no room for a new segment.
    Full(io::Error),
}

/// The sending end of the queue. It is cheap to clone.
#[derive(Clone)]
pub struct WalHandle {
    pub(super) requests: Stage<Request>,
    shared: Arc<Shared>,
}

/// The stage's end of the queue.
pub struct WalQueue {
    pub(crate) requests: Stage<Request>,
    shared: Arc<Shared>,
}

/// The values that both ends of the queue access directly, without sending a request.
#[derive(Default)]
struct Shared {
    bytes: AtomicU64,
    bytes_since_snapshot: AtomicU64,
    /// The index of the snapshot from which `bytes_since_snapshot` is measured.
    snapshot_index: AtomicU64,
    sync_count: AtomicU64,
    /// Whether a request to end is in the queue. The flag is needed because the stage does not read its queue while it
    /// waits for disk space.
    is_asked_to_end: AtomicBool,
}

/// Makes the queue. It needs no bound, because the member bounds what it proposes.
pub fn wal_queue() -> (WalHandle, WalQueue) {
    let requests = Stage::new("wal");
    let shared = Arc::new(Shared::default());
    (WalHandle { requests: requests.clone(), shared: shared.clone() }, WalQueue { requests, shared })
}

impl WalQueue {
    /// Publishes how many bytes the WAL has in all, and how many since its newest snapshot.
    pub(crate) fn publish_gauges(&self, bytes: u64, snapshot_index: Index, bytes_since_snapshot: u64) {
        self.shared.bytes.store(bytes, Ordering::Relaxed);
        self.shared.bytes_since_snapshot.store(bytes_since_snapshot, Ordering::Relaxed);
        // Store the index last, so that a reader that sees it also sees the matching `bytes_since_snapshot`.
        self.shared.snapshot_index.store(snapshot_index, Ordering::Release);
    }

    pub(super) fn count_sync(&self) {
        self.shared.sync_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn is_asked_to_end(&self) -> bool {
        self.shared.is_asked_to_end.load(Ordering::Relaxed)
    }
}

impl WalHandle {
    /// Records durably that a verified snapshot ends with this entry. The WAL up to there may then be trimmed.
    pub fn snapshot(&self, index: Index, term: Term) {
        self.requests.send(Request::Snapshot { index, term });
    }

    /// Frees the WAL below `index`, as far as a snapshot recorded by [`WalHandle::snapshot`] covers it.
    pub fn trim(&self, index: Index) {
        self.requests.send(Request::Trim(index));
    }

    /// Asks for a list of the WAL's files, and returns the channel for the response. Blocking here could deadlock,
    /// because on a full disk the stage may be waiting for the caller to free space.
    pub fn survey(&self) -> Receiver<Survey> {
        let (done, response) = sync_channel(1);
        self.requests.send(Request::Survey(done));
        response
    }

    /// Asks the stage to retire a segment that has failed a check, and returns the channel for the response.
    pub fn retire(&self, segment: u64) -> Receiver<Retired> {
        let (done, response) = sync_channel(1);
        self.requests.send(Request::Retire(Retire { segment, done }));
        response
    }

    /// Records an orderly stop with the store's applied index, and waits until that is durable. The stage then ends.
    pub async fn close_clean(&self, applied: Index) {
        let (done, closed) = oneshot::channel();
        self.shared.is_asked_to_end.store(true, Ordering::Relaxed);
        self.requests.send(Request::CloseClean { applied, done });

        // An error means that the stage has ended without the record. The next start then sees an unclean stop.
        let _ = closed.await;
    }

    /// Ends the stage without recording an orderly stop.
    pub fn stop(&self) {
        self.shared.is_asked_to_end.store(true, Ordering::Relaxed);
        self.requests.send(Request::Stop);
    }

    /// Bytes that the WAL holds on disk, as of its last write.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Bytes that were logged since the newest snapshot, which is at `index`.
    ///
    /// It returns 0 until the stage has recorded that snapshot. The gauge still counts from an older one until then,
    /// which would make the next snapshot due at once.
    pub fn bytes_since_snapshot(&self, index: Index) -> u64 {
        let counted_from = self.shared.snapshot_index.load(Ordering::Acquire);
        if counted_from < index { 0 } else { self.shared.bytes_since_snapshot.load(Ordering::Relaxed) }
    }

    /// The number of fsyncs since the start.
    pub fn syncs(&self) -> u64 {
        self.shared.sync_count.load(Ordering::Relaxed)
    }
}
