//! Serves watches: one thread runs the core's [`WatchHub`] for all streams.
//!
//! Apply must not wait for watchers, and a slow client must not delay the watchers of other clients. So other threads
//! only put messages into an inbox or update the applied revision, and then wake the watch thread. The hub reads the
//! changes directly from the state. A watcher that has received all changes so far is called *synced*.
//!
//! Both directions of a stream are bounded:
//!
//! - **Responses** wait in a channel for each stream. Each has a cost, which returns to the hub as *credit* when the
//!   client has taken it. A stream without room gets nothing, and later catches up from the history.
//! - **Requests** each take a permit. The thread returns the permits only while the stream has room for responses.
//!
//! This file contains the handle. The client's end of a stream is in `stream.rs`, and the thread is in `worker.rs`.

mod progress_filter;
mod stream;
#[cfg(test)]
mod tests;
mod expansion;
mod worker;

pub use expansion::Expansion;
pub use mechi_core::watch::{Config, Header};
pub use stream::{CreditGuard, Queued, Requests, Stopped, WatchMessage, WatchStream};

use crate::admission::pool::Outbox;
use crate::limits::{HUB_READS_MAX, IDLE_HUB_REVISIONS_MAX};
use crate::read::Views;
use crate::traffic::Address;
use bytes::Bytes;
use mechi_core::auth::users::Auth;
use mechi_core::limits::{WATCH_MESSAGE_OVERHEAD_BYTES, WATCH_MESSAGES_SPARE, WATCH_STREAM_BYTES_MAX};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::store::Values;
use mechi_core::watch::{Load, StreamId, WatchHub, prompting_key};
use mechi_proto::mechi::v1::LaggingWatcher;
use parking_lot::{Condvar, Mutex};
use progress_filter::FolderFilter;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::thread::JoinHandle;
use stream::{Link, StreamInput};
use tokio::sync::{mpsc, oneshot};
use worker::Worker;

/// Locks the state, and calls the given function with the keys, the users and the member's current term.
pub type Source = Box<dyn Fn(&mut dyn FnMut(&Mvcc, &Auth, u64)) + Send + Sync>;

/// Loads the values that were evicted from memory.
pub type SharedValues = Arc<dyn Values + Send + Sync>;

/// Sends responses, each into its reserved slot of a stream's channel.
pub type Deliver = Box<dyn Fn(Vec<(mpsc::OwnedPermit<Queued>, Queued)>) + Send>;

/// A [`Deliver`] that sends on the caller's thread.
#[cfg(test)]
pub(crate) fn deliver_inline(batch: Vec<(mpsc::OwnedPermit<Queued>, Queued)>) {
    for (slot, message) in batch {
        slot.send(message);
    }
}

/// Numbers for the metrics, updated after each round of the thread.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Open streams.
    pub streams: AtomicUsize,
    /// Watchers on them.
    pub watchers: AtomicUsize,
    /// Watchers that catch up from history.
    pub slow_watchers: AtomicUsize,
    /// Events that are queued in a stream, and that its client has not taken yet.
    pub pending_events: AtomicUsize,
    /// Events sent since the start, each counted once per watcher.
    pub events_sent: AtomicU64,
}

/// A handle to the hub's thread; cheap to clone.
#[derive(Clone, Debug)]
pub struct Watches(Arc<Shared>);

/// What the thread shares with the handles and the streams.
#[derive(Debug, Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    /// Wakes the thread when the inbox has news.
    wake: Condvar,

    /// The newest applied revision.
    advanced: AtomicI64,
    /// The revision up to which the hub has sent changes to its synced watchers.
    dispatched: AtomicI64,

    has_streams: AtomicBool,
    next_stream_id: AtomicU64,
    folders: FolderFilter,
    metrics: Metrics,
}

/// What has happened since the thread's last round.
#[derive(Debug, Default)]
struct Inbox {
    /// New streams, each with the sender of its responses.
    opened: Vec<(Arc<Link>, mpsc::Sender<Queued>)>,
    requests: Vec<(StreamId, StreamInput)>,
    /// Streams that were full, and whose clients have since taken a message.
    credited: Vec<Arc<Link>>,
    /// The keys of recent reads, each with the revision that was returned (see [`Watches::note_read`]).
    reads: Vec<(Bytes, i64)>,
    closed: Vec<StreamId>,
    /// Calls of [`Watches::lagging`].
    inspections: Vec<oneshot::Sender<Vec<LaggingWatcher>>>,
    /// The historical values that a `watch-load` thread has finished reading.
    loaded: Option<Result<Load, Fatal>>,

    /// Whether the thread has been woken for its next round.
    has_news: bool,
    /// Stays true once it is set.
    is_stopping: bool,
}

impl Shared {
    /// Wakes the thread, unless that was done since its last round.
    fn notify(&self, inbox: &mut Inbox) {
        if !inbox.has_news {
            inbox.has_news = true;
            self.wake.notify_one();
        }
    }
}

impl Watches {
    /// Starts the thread. `revision` is the state's current revision, and `header` is the template for response
    /// headers.
    ///
    /// Responses leave through `deliver`. `on_fatal` is called if the hub fails: the member must stop.
    pub fn spawn(
        config: Config,
        header: Header,
        revision: i64,
        source: Source,
        (values, views): (SharedValues, Arc<Views>),
        deliver: Deliver,
        on_fatal: Box<dyn FnOnce(Fatal) + Send>,
    ) -> std::io::Result<(Self, JoinHandle<()>)> {
        let shared = Arc::new(Shared::default());
        shared.advanced.store(revision, SeqCst);
        shared.dispatched.store(revision, SeqCst);

        let hub = WatchHub::new(config, header, revision);
        let worker = Worker::new(Arc::clone(&shared), hub, header, source, values, views, deliver);
        let run = move || worker.run(on_fatal);
        let thread = std::thread::Builder::new().name("watch".to_owned()).spawn(run)?;
        Ok((Self(shared), thread))
    }

    /// Opens a stream. After [`Watches::stop`] its responses end at once.
    pub fn open(&self, address: Arc<Address>, outbox: Arc<Outbox>) -> WatchStream {
        let shared = &self.0;
        let id = StreamId(shared.next_stream_id.fetch_add(1, Relaxed));
        let link = Arc::new(Link::new(id, address, outbox));

        let messages_max = WATCH_STREAM_BYTES_MAX / WATCH_MESSAGE_OVERHEAD_BYTES + WATCH_MESSAGES_SPARE;
        let (sender, responses) = mpsc::channel(messages_max);
        let requests = Requests::new(Arc::clone(&link), Arc::clone(shared));

        let mut inbox = shared.inbox.lock();
        if inbox.is_stopping {
            link.close();
        } else {
            inbox.opened.push((link, sender));
            shared.notify(&mut inbox);
        }
        drop(inbox);

        WatchStream { requests, responses }
    }

    /// Reports that all changes up to `revision` are applied, and visible through the source.
    pub fn advance(&self, revision: i64) {
        let is_new = self.0.advanced.fetch_max(revision, SeqCst) < revision;
        if !is_new {
            return;
        }

        // While there are no streams, wake the thread only occasionally, so that most writes avoid the cost of a
        // wake-up.
        if self.0.has_streams.load(SeqCst) || revision - self.dispatched() > IDLE_HUB_REVISIONS_MAX {
            self.wake();
        }
    }

    /// Reports that a linearizable read of the single key `key` has returned `revision`.
    ///
    /// A client that watches a folder such as `/a/` may read `/a` or `/a/` to learn the current revision, and then wait
    /// for its watch to reach that revision. So the hub may respond to the read with a progress notification.
    pub fn note_read(&self, key: &[u8], revision: i64) {
        // The hub knows each folder by its name without the trailing slash.
        let key = prompting_key(key).unwrap_or(key);
        if !self.0.folders.may_have(key) {
            return;
        }

        let mut inbox = self.0.inbox.lock();
        if inbox.reads.len() < HUB_READS_MAX {
            inbox.reads.push((Bytes::copy_from_slice(key), revision));
            self.0.notify(&mut inbox);
        }
    }

    /// Wakes the hub. It then ends the watches that are no longer permitted, and dispatches pending changes so that a
    /// sweep can proceed.
    pub fn wake(&self) {
        self.0.notify(&mut self.0.inbox.lock());
    }

    /// The revision up to which changes were sent to synced watchers; a sweep must keep later ones.
    pub fn dispatched(&self) -> i64 {
        self.0.dispatched.load(SeqCst)
    }

    /// Like [`Watches::dispatched`], but also wakes the hub if it lags and has no streams. Such a hub might otherwise
    /// not be woken for a long time.
    pub fn dispatched_and_wake(&self) -> i64 {
        let dispatched = self.dispatched();
        if dispatched < self.0.advanced.load(SeqCst) && !self.0.has_streams.load(SeqCst) {
            self.wake();
        }
        dispatched
    }

    /// The watchers that are furthest behind.
    ///
    /// # Errors
    ///
    /// [`Stopped`] if the member stops.
    pub async fn lagging(&self) -> Result<Vec<LaggingWatcher>, Stopped> {
        let (sender, lagging) = oneshot::channel();
        {
            let mut inbox = self.0.inbox.lock();
            if inbox.is_stopping {
                return Err(Stopped);
            }
            inbox.inspections.push(sender);
            self.0.notify(&mut inbox);
        }
        lagging.await.map_err(|_| Stopped)
    }

    /// The numbers for the metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Ends all streams and the thread; join it afterwards.
    pub fn stop(&self) {
        let mut inbox = self.0.inbox.lock();
        inbox.is_stopping = true;
        self.0.notify(&mut inbox);
    }
}
