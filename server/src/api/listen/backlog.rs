//! The gauge of HTTP/1 and WebSocket: the bytes that the library has read since it last handed something over.

use super::metered::Gauge;
use crate::config::limits::{HTTP1_READ_BYTES, UNFINISHED_SMALL_BYTES};
use parking_lot::Mutex;
use std::sync::Arc;

/// The memory that a byte takes: the libraries' buffers grow by doubling.
const WEIGHT: usize = 2;

/// Bytes of a client's control frame beside its payload (RFC 6455, 5.2 and 5.5).
const CONTROL_FRAME_BYTES: usize = 6;

/// The count of one connection; clones share it.
#[derive(Clone, Default)]
pub struct Backlog(Arc<Mutex<Count>>);

#[derive(Default)]
struct Count {
    bytes: usize,
    /// The largest input so far: the libraries' buffers never shrink.
    largest_bytes: usize,
    has_finished: bool,
    is_websocket: bool,
}

impl Count {
    /// In HTTP/1 a few bytes do not count: the end of a chunk is never handed over, and hyper has a deadline for heads.
    fn is_idle(&self) -> bool {
        self.bytes <= if self.is_websocket { 0 } else { HTTP1_READ_BYTES }
    }
}

impl Backlog {
    /// The library has handed over a head, a part of a body, or a message.
    pub fn clear(&self) {
        let mut count = self.0.lock();
        count.largest_bytes = count.largest_bytes.max(count.bytes);
        (count.bytes, count.has_finished) = (0, true);
    }

    /// The library has handed over a ping or a pong, which may stand between the fragments of a message.
    pub fn skip_control_frame(&self, payload_bytes: usize) {
        let mut count = self.0.lock();
        count.bytes = count.bytes.saturating_sub(CONTROL_FRAME_BYTES + payload_bytes);
        count.has_finished |= count.bytes == 0;
    }

    pub(super) fn begin_websocket(&self) {
        self.0.lock().is_websocket = true;
    }
}

impl Gauge for Backlog {
    const READ_BYTES: Option<usize> = Some(HTTP1_READ_BYTES);

    fn follow(&mut self, bytes: &[u8]) {
        let mut count = self.0.lock();
        let was_idle = count.is_idle();
        count.bytes += bytes.len();
        // The deadline must not count the idle time before.
        count.has_finished |= was_idle && !count.is_idle();
    }

    fn has_finished(&mut self) -> bool {
        std::mem::take(&mut self.0.lock().has_finished)
    }

    fn unfinished_bytes(&self) -> Option<usize> {
        let count = self.0.lock();
        let counts = !count.is_idle() || count.largest_bytes > UNFINISHED_SMALL_BYTES;
        counts.then_some(count.bytes.max(count.largest_bytes) * WEIGHT)
    }

    fn is_idle(&self) -> bool {
        self.0.lock().is_idle()
    }
}
