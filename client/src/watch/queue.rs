//! The queue between the stream's task and a watch's reader, bounded by batches and bytes.
//!
//! The task never waits for room. When the queue is full, the task pauses the watch, and the reader signals once it has
//! emptied the queue.

use crate::error::Error;
use crate::limits::{WATCH_BATCHES_MAX, WATCH_BYTES_MAX};
use crate::watch::Batch;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The queue of a watch, shared by its reader and the stream's task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    batches: VecDeque<Queued>,
    /// The size of all `batches`.
    bytes: usize,
    /// The error that follows the last batch, until the reader takes it.
    error: Option<Error>,
    /// Whether the reader has taken the error.
    has_ended: bool,
    /// Whether the watch is paused until the queue is empty.
    is_paused: bool,
    /// The reader, while it waits.
    reader: Option<Waker>,
}

/// A batch with its encoded size.
#[derive(Debug)]
struct Queued {
    batch: Batch,
    bytes: usize,
}

/// The queue has no room for a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Full;

impl Queue {
    /// Adds a batch. An empty queue accepts a batch of any size, since a large one could otherwise never be delivered.
    pub(crate) fn push(&self, batch: Batch) -> Result<(), Full> {
        let bytes = prost::Message::encoded_len(&batch.0);
        let mut inner = self.0.lock();

        let fits = inner.batches.len() < WATCH_BATCHES_MAX && inner.bytes + bytes <= WATCH_BYTES_MAX;
        if !fits && !inner.batches.is_empty() {
            return Err(Full);
        }

        inner.bytes += bytes;
        inner.batches.push_back(Queued { batch, bytes });
        inner.wake_reader();
        Ok(())
    }

    /// Asks the reader to signal when it has emptied the queue. Returns `false` if the queue is empty already; no
    /// signal follows then.
    pub(crate) fn signal_when_drained(&self) -> bool {
        let mut inner = self.0.lock();
        inner.is_paused = !inner.batches.is_empty();
        inner.is_paused
    }

    /// Ends the watch with an error, which the reader gets after the waiting batches.
    pub(crate) fn end(&self, error: Error) {
        let mut inner = self.0.lock();
        inner.error = Some(error);
        inner.wake_reader();
    }

    /// Takes the next batch, then the error, and then returns `None`. Calls `on_drained` when a paused watch can
    /// continue.
    pub(crate) fn poll(&self, cx: &mut Context<'_>, on_drained: impl FnOnce()) -> Poll<Option<Result<Batch, Error>>> {
        let mut inner = self.0.lock();

        if let Some(Queued { batch, bytes }) = inner.batches.pop_front() {
            inner.bytes -= bytes;
            if inner.is_paused && inner.batches.is_empty() {
                inner.is_paused = false;
                drop(inner);
                on_drained();
            }
            return Poll::Ready(Some(Ok(batch)));
        }

        if let Some(error) = inner.error.take() {
            inner.has_ended = true;
            return Poll::Ready(Some(Err(error)));
        }
        if inner.has_ended {
            return Poll::Ready(None);
        }

        inner.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Inner {
    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}
