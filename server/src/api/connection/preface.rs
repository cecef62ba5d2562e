//! Tells TLS, HTTP/2 and HTTP/1 apart by a connection's first bytes, and replays those bytes to the next reader.

use super::http2::frames::PREFACE;
use bytes::{Buf, Bytes};
use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The first byte of TLS: the type of a handshake's record (RFC 8446, 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// The client closed without sending a byte, as TCP health checks do.
    Nothing,
    Tls,
    Http1,
    Http2,
}

/// Reads until the protocol is known. The returned connection replays the bytes that were read.
///
/// # Errors
///
/// An I/O error of the connection, or [`io::ErrorKind::InvalidData`] if too few bytes have arrived within `timeout`.
pub(super) async fn sniff<I: AsyncRead + Unpin>(io: I, timeout: Duration) -> io::Result<(Protocol, Rewound<I>)> {
    let timed_out = |_| io::Error::new(io::ErrorKind::InvalidData, format!("no request began within {timeout:?}"));
    tokio::time::timeout(timeout, read_protocol(io)).await.map_err(timed_out)?
}

async fn read_protocol<I: AsyncRead + Unpin>(mut io: I) -> io::Result<(Protocol, Rewound<I>)> {
    let mut buffer = [0; PREFACE.len()];
    let mut filled = 0;
    loop {
        let new_bytes = io.read(&mut buffer[filled..]).await?;
        filled += new_bytes;

        let received = &buffer[..filled];
        let has_closed = new_bytes == 0;
        let protocol = match received.first() {
            None => Protocol::Nothing,
            Some(&TLS_HANDSHAKE) => Protocol::Tls,
            Some(_) if has_closed || !PREFACE.starts_with(received) => Protocol::Http1,
            Some(_) if filled == PREFACE.len() => Protocol::Http2,
            // The bytes so far match the start of HTTP/2's preface, so more are needed to decide.
            Some(_) => continue,
        };
        return Ok((protocol, Rewound { unread: Bytes::copy_from_slice(received), io }));
    }
}

/// Implements the methods of `AsyncWrite` by passing them on to the field `io`.
macro_rules! forward_writes {
    () => {
        fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.io).poll_write(cx, data)
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            slices: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.io).poll_write_vectored(cx, slices)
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
    };
}
pub(super) use forward_writes;

/// A connection that replays its first bytes, which were read already.
#[derive(Debug)]
pub(super) struct Rewound<I> {
    unread: Bytes,
    io: I,
}

impl<I: AsyncRead + Unpin> AsyncRead for Rewound<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        }

        let bytes = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..bytes]);
        self.unread.advance(bytes);
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Rewound<I> {
    forward_writes!();
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    /// Detects the protocol of `sent`, delivered in pieces of `cut` bytes, and checks that no byte is lost.
    async fn sniffed(sent: &[u8], cut: usize) -> Protocol {
        let (mut client, server) = tokio::io::duplex(cut);
        let text = sent.to_vec();
        let sending = tokio::spawn(async move {
            for piece in text.chunks(cut) {
                client.write_all(piece).await.unwrap();
            }
        });
        let (protocol, mut io) = sniff(server, Duration::from_secs(60)).await.unwrap();
        let mut read = Vec::new();
        io.read_to_end(&mut read).await.unwrap();
        sending.await.unwrap();
        assert_eq!(read, sent);
        protocol
    }

    #[tokio::test]
    async fn the_first_bytes_tell_the_protocol_and_are_kept() {
        for cut in [1, 5, 24, 100] {
            assert_eq!(sniffed(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nand frames", cut).await, Protocol::Http2);
            assert_eq!(sniffed(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n", cut).await, Protocol::Http1);
            assert_eq!(sniffed(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r?", cut).await, Protocol::Http1);
            assert_eq!(sniffed(b"PUT", cut).await, Protocol::Http1);
            assert_eq!(sniffed(b"\x16\x03\x01\x02\0\x01", cut).await, Protocol::Tls);
            assert_eq!(sniffed(b"", cut).await, Protocol::Nothing);
        }
    }

    #[tokio::test]
    async fn half_a_preface_does_not_hold_a_connection() {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(&PREFACE[..11]).await.unwrap();
        let error = sniff(server, Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0, "closed");
    }
}
