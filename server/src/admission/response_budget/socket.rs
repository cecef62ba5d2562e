//! What the kernel holds for a client. A cgroup of version 2 is charged for it, although the process does not see it.

use crate::limits::UNSENT_FREE_BYTES;
use crate::platform::{self, SendQueue};
use parking_lot::Mutex;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The TCP socket of one connection, for as long as it is open.
#[derive(Debug)]
pub struct Socket {
    /// `None` once the descriptor may belong to another file.
    open: Mutex<Option<Open>>,
    has_written: AtomicBool,
}

#[derive(Debug)]
struct Open {
    descriptor: RawFd,
    /// The queue at the last measurement.
    queue: SendQueue,
}

/// One measurement of a socket's queue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Queued {
    pub(super) bytes: usize,
    /// The client has taken none of them since the last measurement.
    pub(super) is_stuck: bool,
}

impl Socket {
    /// Follows an open socket. Its owner must call [`Socket::release`] before it closes the descriptor.
    pub fn new(descriptor: RawFd) -> Self {
        Self { open: Mutex::new(Some(Open { descriptor, queue: SendQueue::default() })), has_written: false.into() }
    }

    /// Notes that bytes were written to it.
    pub fn note_write(&self) {
        self.has_written.store(true, Relaxed);
    }

    /// Forgets the descriptor.
    pub fn release(&self) {
        *self.open.lock() = None;
    }

    /// Makes its close discard the queue, which the kernel would else keep for minutes.
    pub(super) fn discard_at_close(&self) {
        if let Some(open) = &*self.open.lock() {
            platform::reset_at_close(open.descriptor);
        }
    }

    /// Asks the kernel, unless the socket is idle.
    pub(super) fn measure(&self) -> Queued {
        let mut open = self.open.lock();
        let Some(open) = open.as_mut() else { return Queued::default() };
        if !self.has_written.swap(false, Relaxed) && open.queue.bytes <= UNSENT_FREE_BYTES {
            return Queued::default();
        }

        let queue = platform::send_queue(open.descriptor).unwrap_or_default();
        let before = std::mem::replace(&mut open.queue, queue);
        let has_waited = before.bytes.min(queue.bytes) > UNSENT_FREE_BYTES;
        Queued { bytes: queue.bytes, is_stuck: has_waited && queue.acknowledged_bytes == before.acknowledged_bytes }
    }
}
