//! Watches. All watches of a client share one gRPC stream, and continue on another one when it breaks.
//!
//! One task owns the stream (`stream`). Its `registry` knows at which revision each watch continues, and sorts the
//! responses into one bounded `queue` for each watch. A [`Watch`] is the reading end of such a queue.

mod options;
mod queue;
mod registry;
mod stream;

pub use options::WatchOptions;
pub(crate) use stream::StreamHandle;

use crate::client::Client;
use crate::error::Error;
use futures_util::Stream;
use mechi_proto::{etcdserverpb as pb, mvccpb};
use queue::Queue;
use registry::{NewWatch, WatchKey};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// A watch: a stream of batches that ends after the first error.
///
/// When its connection breaks, it continues from another endpoint after the last delivered revision, so every change is
/// delivered once. If that revision is compacted by then, the watch ends with [`Error::WatchCompacted`].
///
/// Up to 64 batches or 8 MiB wait for a slow reader. Beyond that the watch is canceled on the server, and registered
/// again when the reader has caught up. So memory is bounded and other watches of the client are not delayed, but the
/// history may be compacted in the meantime.
///
/// Dropping it cancels the watch.
///
/// # Examples
///
/// ```
/// use mechi_client::WatchOptions;
/// use mechi_client::proto::mvccpb::event::EventType;
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// let mut watch = client.watch(WatchOptions::prefix("jobs/")).await?;
/// client.put("jobs/1", "new").await?;
/// client.delete("jobs/1").await?;
///
/// // The server chooses how many revisions share a batch.
/// let mut changes = Vec::new();
/// while changes.len() < 2 {
///     let batch = watch.next().await.expect("a watch ends only after an error")?;
///     for event in batch.events() {
///         changes.push(event.r#type());
///     }
/// }
/// assert_eq!(changes, [EventType::Put, EventType::Delete]);
/// # Ok(()) });
/// ```
#[derive(Debug)]
#[must_use = "is canceled when it is dropped"]
pub struct Watch {
    key: WatchKey,
    queue: Queue,
    /// Keeps the client alive, because the stream's task ends when the client is dropped.
    client: Client,
}

/// What a [`Watch`] delivers at once: the events of one or more revisions, or a notification without events.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch(pub pb::WatchResponse);

impl Batch {
    /// The events in order. A revision is never split between batches.
    pub fn events(&self) -> &[mvccpb::Event] {
        &self.0.events
    }

    /// The store's revision when the server sent the batch.
    pub fn revision(&self) -> i64 {
        self.0.header.as_ref().map_or(0, |header| header.revision)
    }

    /// Whether this is a progress notification: all changes up to [`Batch::revision`] have been delivered.
    pub fn is_progress(&self) -> bool {
        self.0.events.is_empty() && !self.0.created && !self.0.canceled && self.revision() != 0
    }
}

impl Watch {
    /// Waits for the next batch; `None` after an error.
    ///
    /// It may be cancelled, as in `tokio::select!`: a batch leaves the watch only when this call returns it.
    pub async fn next(&mut self) -> Option<Result<Batch, Error>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for Watch {
    type Item = Result<Batch, Error>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.queue.poll(cx, || self.client.stream_handle().report_drained(self.key))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.client.stream_handle().report_dropped(self.key);
    }
}

impl Client {
    /// Starts a watch. Returns when the server has confirmed it, so it receives every later change.
    ///
    /// # Errors
    ///
    /// - [`Error::WatchCanceled`] if the server refuses the watch.
    /// - [`Error::Deadline`] or [`Error::Unavailable`] if no server confirms it within the call's timeout.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::{Get, WatchOptions};
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// let listed = client.get_with(Get::prefix("jobs/")).await?.header.unwrap().revision;
    /// client.put("jobs/1", "new").await?;
    ///
    /// // A watch from the revision after a list misses no change in between.
    /// let mut watch = client.watch(WatchOptions::prefix("jobs/").from_revision(listed + 1)).await?;
    /// let batch = watch.next().await.unwrap()?;
    /// assert_eq!(batch.events()[0].kv.as_ref().unwrap().key, "jobs/1");
    /// # Ok(()) });
    /// ```
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, Error> {
        let stream_handle = self.stream_handle();
        let key = stream_handle.new_key();
        let queue = Queue::default();
        // The handle is made before the first await, so that dropping this future cancels the watch.
        let watch = Watch { key, queue: queue.clone(), client: self.clone() };

        let WatchOptions { request, created_notify } = options;
        let (confirm, confirmed) = oneshot::channel();
        let adding = async {
            stream_handle.add(key, NewWatch { request, created_notify, queue, confirm }).await?;
            confirmed.await.unwrap_or(Err(Error::Closed))
        };
        let added = match self.timeout {
            Some(timeout) => tokio::time::timeout(timeout, adding).await,
            None => Ok(adding.await),
        };

        match added {
            Ok(confirmation) => confirmation.map(|()| watch),
            Err(_elapsed) => match stream_handle.last_error() {
                Some(error @ Error::Unavailable { .. }) => Err(error),
                last => Err(Error::Deadline { last: last.map(Box::new) }),
            },
        }
    }

    /// Requests a progress notification for all watches of this client. The server sends it when all of them are up to
    /// date, and otherwise not at all. Every watch receives it as a batch, see [`Batch::is_progress`].
    pub async fn watch_progress(&self) -> Result<(), Error> {
        self.stream_handle().request_progress().await
    }

    fn stream_handle(&self) -> &StreamHandle {
        self.inner.stream_handle.get_or_init(|| StreamHandle::start(Arc::downgrade(&self.inner)))
    }
}
