//! Lets the pool see a connection's socket.
//!
//! The budget counts the bytes that wait in the kernel's send queue, and reads that queue through the socket's file
//! descriptor. So it must learn when the socket was written to, and when the descriptor becomes invalid.

use crate::admission::pool::Socket;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Reports each write to `socket`. When dropped, it releases `socket` before `io` closes the descriptor.
pub(super) struct Watched<I> {
    pub(super) io: I,
    /// The budget's view of the socket; `None` for a unix socket.
    pub(super) socket: Option<Arc<Socket>>,
}

impl<I> Watched<I> {
    fn note_write(&self) {
        if let Some(socket) = &self.socket {
            socket.note_write();
        }
    }
}

impl<I> Drop for Watched<I> {
    fn drop(&mut self) {
        if let Some(socket) = &self.socket {
            socket.release();
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Watched<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Watched<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, data);
        self.note_write();
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.note_write();
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
