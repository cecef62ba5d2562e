//! Bounds the memory of unfinished HTTP/2 header blocks over all connections.
//!
//! A call may have megabytes of metadata, and the HTTP/2 library bounds each connection on its own. Without this bound,
//! a thousand clients that never finish their headers would take gigabytes.

use crate::config::limits::{LARGE_HEADER_BYTES, LARGE_HEADERS_MAX};
use std::io;
use tokio::sync::{Semaphore, SemaphorePermit};

static LARGE_HEADERS: Semaphore = Semaphore::const_new(LARGE_HEADERS_MAX);

// RFC 9113, 3.4, 4.1 and 6.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// Follows the frames that one client sends.
pub(super) struct HeaderBlocks {
    /// Bytes until the next frame.
    skip: usize,
    /// The received part of a frame's header.
    header: [u8; FRAME_HEADER_BYTES],
    filled: usize,
    /// Bytes of the unfinished block.
    block_bytes: usize,
    /// Whether the current frame ends that block.
    ends_block: bool,
    permit: Option<SemaphorePermit<'static>>,
}

impl HeaderBlocks {
    pub(super) fn new() -> Self {
        Self {
            skip: PREFACE_BYTES,
            header: [0; FRAME_HEADER_BYTES],
            filled: 0,
            block_bytes: 0,
            ends_block: false,
            permit: None,
        }
    }

    /// Takes the next bytes of the connection.
    ///
    /// - Errors: a block is large, and too many other connections have such a block.
    pub(super) fn follow(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let skipped = self.skip.min(bytes.len());
            (self.skip, bytes) = (self.skip - skipped, &bytes[skipped..]);
            if self.skip == 0 && std::mem::take(&mut self.ends_block) {
                (self.block_bytes, self.permit) = (0, None);
            }
            let taken = bytes.len().min(FRAME_HEADER_BYTES - self.filled);
            self.header[self.filled..][..taken].copy_from_slice(&bytes[..taken]);
            (self.filled, bytes) = (self.filled + taken, &bytes[taken..]);
            if self.filled < FRAME_HEADER_BYTES {
                return Ok(());
            }
            let [high, middle, low, kind, flags, ..] = self.header;
            (self.filled, self.skip) = (0, u32::from_be_bytes([0, high, middle, low]) as usize);
            if matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) {
                self.block_bytes += self.skip;
                self.ends_block = flags & END_HEADERS != 0;
            }
            if self.block_bytes > LARGE_HEADER_BYTES && self.permit.is_none() {
                let full = |_| io::Error::other("too many clients send large headers");
                self.permit = Some(LARGE_HEADERS.try_acquire().map_err(full)?);
            }
        }
    }
}
