//! Measures the bytes that wait in the kernel's send queue of a client's socket. They count towards the memory of a
//! version 2 cgroup, although they are not part of the process's own memory.

use crate::limits::UNSENT_TINY_BYTES;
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
    /// Whether bytes have been waiting since the last measurement, and the client has acknowledged none of them.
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

    /// Makes the kernel discard the send queue when the socket is closed. It would otherwise keep the queue for
    /// minutes.
    pub(super) fn discard_at_close(&self) {
        if let Some(open) = &*self.open.lock() {
            platform::reset_at_close(open.descriptor);
        }
    }

    /// Measures the send queue. Skips the system call if the queue was nearly empty last time, and nothing has been
    /// written since.
    pub(super) fn measure(&self) -> Queued {
        let mut open = self.open.lock();
        let Some(open) = open.as_mut() else { return Queued::default() };
        if !self.has_written.swap(false, Relaxed) && !has_backlog(open.queue) {
            return Queued::default();
        }

        let queue = platform::send_queue(open.descriptor).unwrap_or_default();
        let before = std::mem::replace(&mut open.queue, queue);
        let has_progressed = queue.acknowledged_bytes != before.acknowledged_bytes;
        Queued { bytes: queue.bytes, is_stuck: has_backlog(before) && has_backlog(queue) && !has_progressed }
    }
}

/// Whether the queue holds more than the few bytes that the pool ignores.
fn has_backlog(queue: SendQueue) -> bool {
    queue.bytes > UNSENT_TINY_BYTES
}
