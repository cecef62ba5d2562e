//! Reports a connection's unfinished input, such as a partly received request, to the request budget.
//!
//! An HTTP library buffers a request's head or a frame until it is complete, and does not say how much it holds. So a
//! [`Gauge`] estimates that from the bytes that the library reads. Whenever a read has to wait, [`Metered`] reports the
//! estimate to the budget. If the budget gives up on the input, because it has stalled or there is no room for it, the
//! read fails, which ends the connection.

use crate::admission::request_budget::{Abandoned, Budget, Unfinished};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Estimates how much of a connection's input the library still holds.
pub(super) trait Gauge: Unpin {
    /// The most bytes that one read may return, if there is a bound.
    const READ_BYTES: Option<usize> = None;

    /// Accounts for the next bytes that the library reads.
    fn record(&mut self, bytes: &[u8]);

    /// Whether the deadline must start over, because an input has ended or begun since the last call.
    fn take_needs_new_deadline(&mut self) -> bool;

    /// The memory of the unfinished input, if there is one.
    fn unfinished_bytes(&self) -> Option<usize>;

    /// Whether no input is under way. The library may still hold the buffer of an earlier input. Such a buffer counts
    /// against the budget, but has no deadline.
    fn is_idle(&self) -> bool {
        false
    }
}

/// A connection with its gauge.
pub(super) struct Metered<I, G> {
    io: I,
    gauge: G,
    unfinished: Unfinished,
    /// Whether a read has found the end of the client's input.
    has_seen_eof: bool,
}

impl<I, G> Metered<I, G> {
    pub(super) fn new(io: I, gauge: G, budget: &'static Budget) -> Self {
        Self { io, gauge, unfinished: Unfinished::within(budget), has_seen_eof: false }
    }
}

impl<I: AsyncRead + Unpin, G: Gauge> AsyncRead for Metered<I, G> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { io, gauge, unfinished, has_seen_eof } = self.get_mut();

        let filled_before = buffer.filled().len();
        let read = match G::READ_BYTES {
            Some(bytes_max) => poll_read_at_most(io, cx, buffer, bytes_max),
            None => Pin::new(io).poll_read(cx, buffer),
        };
        let received = &buffer.filled()[filled_before..];

        // hyper drops a request when its client half-closes. Reporting the end one poll later lets hyper first send a
        // response that is ready, as Go does.
        let is_eof = matches!(read, Poll::Ready(Ok(()))) && received.is_empty();
        if is_eof && !*has_seen_eof {
            *has_seen_eof = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        gauge.record(received);
        if gauge.take_needs_new_deadline() {
            unfinished.finish();
        }
        if read.is_ready() {
            return read;
        }

        let Some(bytes) = gauge.unfinished_bytes() else { return Poll::Pending };
        match ready!(unfinished.poll_abandoned(cx, bytes)) {
            Abandoned::Stalled if gauge.is_idle() => Poll::Pending,
            why => Poll::Ready(Err(io::Error::other(why))),
        }
    }
}

impl<I: AsyncWrite + Unpin, G: Gauge> AsyncWrite for Metered<I, G> {
    super::preface::forward_writes!();
}

fn poll_read_at_most<I: AsyncRead + Unpin>(
    io: &mut I,
    cx: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
    bytes_max: usize,
) -> Poll<io::Result<()>> {
    let mut part = ReadBuf::new(buffer.initialize_unfilled_to(bytes_max.min(buffer.remaining())));
    let read = Pin::new(io).poll_read(cx, &mut part);

    let filled = part.filled().len();
    buffer.advance(filled);
    read
}
