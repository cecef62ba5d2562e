//! A minimal SPDY/3.1 server, just enough to send the output of a finished command to client-go.
//!
//! The client opens its streams in a known order, so their compressed headers need not be read.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

// A frame starts with two 32-bit words. In a data frame, the first word is the stream id. In a control frame, it holds
// the protocol version and the frame type. We need only the two frame types below.
const SYN_STREAM: u32 = 0x8003_0001;
const SYN_REPLY: u32 = 0x8003_0002;

// The second word contains the flags in its top byte, and the length in the rest.
const NO_FLAGS: u32 = 0;
const FIN: u32 = 1 << 24;
const LENGTH_MASK: u32 = 0x00ff_ffff;

/// All header blocks of a connection form a single zlib stream, so only the first block starts with this header.
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];

/// An empty header list: an uncompressed deflate block containing the count 0, then an empty block as a flush.
const NO_HEADERS: [u8; 14] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// Accepts one stream per item of `contents`, sends each item on its stream, and reads until the client closes. Each
/// item must be smaller than 16 MiB, to fit into one frame.
pub(super) async fn send(mut client: impl AsyncRead + AsyncWrite + Unpin, contents: &[Vec<u8>]) -> io::Result<()> {
    let mut stream_ids = Vec::new();
    while stream_ids.len() < contents.len() {
        let Some(id) = read_opened_stream(&mut client).await? else { continue };

        let zlib_start = if stream_ids.is_empty() { &ZLIB_HEADER[..] } else { &[] };
        let reply = [&id.to_be_bytes()[..], zlib_start, &NO_HEADERS].concat();
        write_frame(&mut client, SYN_REPLY, NO_FLAGS, &reply).await?;
        stream_ids.push(id);
    }

    // Send in reverse order: the first stream carries the exit code, which the client expects last.
    for (id, content) in stream_ids.into_iter().zip(contents).rev() {
        if !content.is_empty() {
            write_frame(&mut client, id, NO_FLAGS, content).await?;
        }
        write_frame(&mut client, id, FIN, &[]).await?;
    }

    tokio::io::copy(&mut client, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Reads one frame, and returns the id of the stream that it opens, if it opens one.
async fn read_opened_stream(client: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<u32>> {
    let kind = client.read_u32().await?;
    let length = client.read_u32().await? & LENGTH_MASK;

    let mut body = client.take(length.into());
    let opened = if kind == SYN_STREAM { Some(body.read_u32().await?) } else { None };
    tokio::io::copy(&mut body, &mut tokio::io::sink()).await?;
    Ok(opened)
}

async fn write_frame(client: &mut (impl AsyncWrite + Unpin), kind: u32, flags: u32, body: &[u8]) -> io::Result<()> {
    let flags_and_length = flags | body.len() as u32;
    let frame = [&kind.to_be_bytes()[..], &flags_and_length.to_be_bytes(), body].concat();

    client.write_all(&frame).await?;
    client.flush().await
}
