//! Estimates the memory that a partly received request or message (an *input*) takes on an HTTP/1 or WebSocket
//! connection, for the request budget.
//!
//! The estimate needs no parser. It counts the bytes that the HTTP or WebSocket library has read since it last
//! delivered a request's head, a part of a body, or a message. The code that receives such a delivery must call
//! [`Backlog::clear`].

use super::metered_io::Gauge;
use crate::config::limits::{HTTP1_READ_BYTES, UNFINISHED_SMALL_BYTES};
use parking_lot::Mutex;
use std::sync::Arc;

/// The memory that one byte of input may take, because the libraries' buffers grow by doubling.
const MEMORY_PER_BYTE: usize = 2;

/// The size of a client's WebSocket control frame without its payload (RFC 6455, 5.2 and 5.5).
const CONTROL_FRAME_BYTES: usize = 6;

/// The bytes of one connection that the library has read and not delivered. Clones share the count.
#[derive(Clone, Default)]
pub struct Backlog {
    count: Arc<Mutex<Count>>,
}

#[derive(Default)]
struct Count {
    /// Bytes since the last delivery.
    bytes: usize,
    /// The largest input so far. It still takes memory, because the libraries' buffers never shrink.
    largest_bytes: usize,
    /// Whether an input has ended or begun since the budget last asked.
    needs_new_deadline: bool,
    is_websocket: bool,
}

impl Count {
    /// Whether no input is under way.
    fn is_idle(&self) -> bool {
        if self.is_websocket {
            return self.bytes == 0;
        }

        // hyper never delivers the bytes that end a chunk, so a few bytes may remain after a complete request. If they
        // are the beginning of a head instead, hyper's own deadline applies.
        self.bytes <= HTTP1_READ_BYTES
    }
}

impl Backlog {
    /// Notes that the library has delivered a head, a part of a body, or a message.
    pub fn clear(&self) {
        let mut count = self.count.lock();
        count.largest_bytes = count.largest_bytes.max(count.bytes);
        count.bytes = 0;
        count.needs_new_deadline = true;
    }

    /// Notes that the library has delivered a ping or a pong, which may arrive between the fragments of a message.
    pub fn skip_control_frame(&self, payload_bytes: usize) {
        let mut count = self.count.lock();
        count.bytes = count.bytes.saturating_sub(CONTROL_FRAME_BYTES + payload_bytes);
        if count.bytes == 0 {
            count.needs_new_deadline = true;
        }
    }

    /// Notes that the connection is upgraded to WebSocket.
    pub(super) fn begin_websocket(&self) {
        self.count.lock().is_websocket = true;
    }
}

impl Gauge for Backlog {
    const READ_BYTES: Option<usize> = Some(HTTP1_READ_BYTES);

    fn record(&mut self, bytes: &[u8]) {
        let mut count = self.count.lock();
        let was_idle = count.is_idle();
        count.bytes += bytes.len();

        // A new input begins. Its deadline must not include the idle time before it.
        if was_idle && !count.is_idle() {
            count.needs_new_deadline = true;
        }
    }

    fn take_needs_new_deadline(&mut self) -> bool {
        std::mem::take(&mut self.count.lock().needs_new_deadline)
    }

    fn unfinished_bytes(&self) -> Option<usize> {
        let count = self.count.lock();
        let has_large_buffer = count.largest_bytes > UNFINISHED_SMALL_BYTES;
        if count.is_idle() && !has_large_buffer {
            return None;
        }
        Some(count.bytes.max(count.largest_bytes) * MEMORY_PER_BYTE)
    }

    fn is_idle(&self) -> bool {
        self.count.lock().is_idle()
    }
}
