//! The layer between a client's socket and the crate `h2`: it coalesces small writes, and translates what is read.
//!
//! `h2` writes and flushes after every larger DATA frame, which would cost a system call for each response. So
//! [`CoalescingIo`] buffers the writes of `h2`, and ignores its flushes. The connection's loop has a second handle to
//! the buffer, the [`IoControl`], and flushes once it has no more work.
//!
//! The client's bytes pass through the [`Translator`] before `h2` reads them. It rewrites the HTTP/2 that gRPC clients
//! send and that `h2` would refuse. The translator also sees what `h2` writes, and adds frames of its own to the
//! buffer.
//!
//! Only the connection's task uses the two handles, so their lock is never contended.

use super::http2::Translator;
use crate::config::limits::{GATHERED_BYTES_MAX, HTTP2_READ_BYTES_MAX};
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The handle through which `h2` reads and writes.
pub(super) struct CoalescingIo<I> {
    shared: Arc<Mutex<Shared<I>>>,
}

/// The handle of the connection's loop.
pub(super) struct IoControl<I> {
    shared: Arc<Mutex<Shared<I>>>,
}

struct Shared<I> {
    io: I,
    translator: Translator,
    /// Translated bytes that `h2` has not read yet.
    unread: Bytes,
    /// Bytes for the client that the socket has not taken yet.
    unsent: BytesMut,
    /// Whether the socket was full at the last flush. `h2` must then wait, because `unsent` is not counted in the
    /// pool, and must not keep growing.
    is_blocked: bool,
    last_received: Instant,
    /// The connection's task. A readable socket wakes it directly, and not through the waker that `h2` passes.
    task: Option<Waker>,
}

/// Splits a connection into the handle for `h2` and the handle for the connection's loop.
pub(super) fn split<I>(io: I, translator: Translator) -> (CoalescingIo<I>, IoControl<I>) {
    let shared = Arc::new(Mutex::new(Shared {
        io,
        translator,
        unread: Bytes::new(),
        unsent: BytesMut::new(),
        is_blocked: false,
        last_received: Instant::now(),
        task: None,
    }));
    (CoalescingIo { shared: shared.clone() }, IoControl { shared })
}

impl<I: AsyncWrite + Unpin> IoControl<I> {
    /// Writes the buffered bytes to the socket, and lets reading resume if the translator has paused it.
    pub(super) fn flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.shared.lock();
        let mut is_drained = shared.drain(cx)?.is_ready();
        if shared.buffer_translator_frames() {
            is_drained = shared.drain(cx)?.is_ready();
        }

        // Reading resumes even while the socket is full.
        let has_resumed = shared.translator.resume();
        if has_resumed {
            cx.waker().wake_by_ref();
        }

        if !is_drained {
            return Poll::Pending;
        }
        Pin::new(&mut shared.io).poll_flush(cx)
    }
}

impl<I> IoControl<I> {
    /// When the client last sent a byte.
    pub(super) fn last_received(&self) -> Instant {
        self.shared.lock().last_received
    }

    /// Sets the task that is woken when the client has sent more.
    pub(super) fn wake_on_read(&self, task: &Waker) {
        match &mut self.shared.lock().task {
            Some(known) => known.clone_from(task),
            unset => *unset = Some(task.clone()),
        }
    }

    /// Why the translator has ended the connection, if it has.
    pub(super) fn fault(&self) -> Option<&'static str> {
        self.shared.lock().translator.fault()
    }
}

impl<I> Clone for IoControl<I> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<I: AsyncWrite + Unpin> Shared<I> {
    /// Writes until the buffer is empty.
    fn drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = Pin::new(&mut self.io).poll_write(cx, &self.unsent)?;
            self.is_blocked = written.is_pending();
            self.mark_sent(ready!(written))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Buffers the translator's own frames, if there is room. Returns whether it has buffered any.
    fn buffer_translator_frames(&mut self) -> bool {
        if self.unsent.len() >= GATHERED_BYTES_MAX {
            return false;
        }

        let Some(frames) = self.translator.take_frames() else { return false };
        self.unsent.extend_from_slice(&frames);
        true
    }

    /// Buffers `data` if it fits, and otherwise writes to the socket. Returns how many bytes of `data` were taken.
    fn write(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        while self.must_drain_before(data) {
            // One system call sends the buffer, and as much of `data` as the socket takes.
            let slices = [IoSlice::new(&self.unsent), IoSlice::new(data)];
            let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &slices))?;

            let written_of_data = written.saturating_sub(self.unsent.len());
            self.mark_sent(written - written_of_data)?;
            if written_of_data > 0 {
                return Poll::Ready(Ok(written_of_data));
            }
        }

        if data.len() > GATHERED_BYTES_MAX {
            debug_assert!(self.unsent.is_empty(), "a direct write must not overtake buffered bytes");
            return Pin::new(&mut self.io).poll_write(cx, data);
        }
        self.unsent.extend_from_slice(data);
        Poll::Ready(Ok(data.len()))
    }

    /// Whether buffered bytes have to leave before `data` can be taken.
    fn must_drain_before(&self, data: &[u8]) -> bool {
        let has_room = !self.is_blocked && self.unsent.len() + data.len() <= GATHERED_BYTES_MAX;
        !self.unsent.is_empty() && !has_room
    }

    /// Removes the bytes that the socket has taken from the buffer.
    fn mark_sent(&mut self, bytes: usize) -> io::Result<()> {
        if bytes == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }

        self.unsent.advance(bytes);
        if self.unsent.is_empty() {
            // This frees the buffer, since there may be many idle connections.
            self.unsent = BytesMut::new();
            self.is_blocked = false;
        }
        Ok(())
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for CoalescingIo<I> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let shared = &mut *self.shared.lock();
        let cx = &mut Context::from_waker(shared.task.as_ref().unwrap_or(cx.waker()));

        while shared.unread.is_empty() {
            if shared.translator.is_paused() {
                // `IoControl::flush` wakes the task when the pause ends.
                return Poll::Pending;
            }

            // The free part of `buffer` serves as scratch space for the client's bytes.
            let mut received = buffer.take(HTTP2_READ_BYTES_MAX);
            ready!(Pin::new(&mut shared.io).poll_read(cx, &mut received))?;
            let is_eof = received.filled().is_empty();
            if is_eof {
                return Poll::Ready(Ok(()));
            }
            shared.last_received = Instant::now();

            // Header blocks grow in translation, because they lose their compression.
            let mut translated = Vec::with_capacity(2 * received.filled().len() + 256);
            shared.translator.receive(received.filled(), &mut translated);
            if translated.is_empty() {
                continue;
            }
            if translated.len() <= buffer.remaining() {
                buffer.put_slice(&translated);
                return Poll::Ready(Ok(()));
            }
            shared.unread = translated.into();
        }

        let bytes = shared.unread.len().min(buffer.remaining());
        buffer.put_slice(&shared.unread.split_to(bytes));
        if shared.unread.is_empty() {
            // This frees the buffer, since there may be many idle connections.
            shared.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for CoalescingIo<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let shared = &mut *self.shared.lock();
        shared.buffer_translator_frames();

        let written = ready!(shared.write(cx, data))?;
        shared.translator.observe_sent(&data[..written]);
        Poll::Ready(Ok(written))
    }

    /// Returns false, so that `h2` copies small responses into one buffer, and writes larger ones piece by piece.
    fn is_write_vectored(&self) -> bool {
        false
    }

    /// Does nothing, because the connection's loop flushes.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.shared.lock();
        ready!(shared.drain(cx))?;
        Pin::new(&mut shared.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn short_socket_writes_neither_lose_nor_reorder_bytes() {
        for room in [1, 100, 1 << 20] {
            let (mut near, far) = tokio::io::duplex(room);
            let (mut library, control) = split(far, Translator::new(Default::default()));
            let reading = tokio::spawn(async move {
                let mut read = Vec::new();
                near.read_to_end(&mut read).await.unwrap();
                read
            });
            let mut sent = Vec::new();
            let sizes = [3, GATHERED_BYTES_MAX - 3, 1, GATHERED_BYTES_MAX + 1, 7, 9, GATHERED_BYTES_MAX, 2];
            for (number, size) in sizes.into_iter().enumerate() {
                let data = vec![number as u8; size];
                library.write_all(&data).await.unwrap();
                sent.extend_from_slice(&data);
                if number == 4 {
                    poll_fn(|cx| control.flush(cx)).await.unwrap();
                }
            }
            library.shutdown().await.unwrap();
            drop((library, control));
            assert_eq!(reading.await.unwrap(), sent, "room for {room}");
        }
    }

    #[tokio::test]
    async fn nothing_leaves_before_the_flush() {
        let (mut near, far) = tokio::io::duplex(1 << 10);
        let (mut library, control) = split(far, Translator::new(Default::default()));
        library.write_all(b"one").await.unwrap();
        library.flush().await.unwrap();
        library.write_all(b"two").await.unwrap();
        let mut read = [0; 16];
        assert!(futures_util::FutureExt::now_or_never(near.read(&mut read)).is_none());
        poll_fn(|cx| control.flush(cx)).await.unwrap();
        assert_eq!(near.read(&mut read).await.unwrap(), 6);
    }
}
