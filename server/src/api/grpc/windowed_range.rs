//! Sends a range, or a txn that only reads, for which the pool has no room.
//!
//! Such a range must not wait for room, because that could deadlock: the room may be held by other streams of the same
//! client, which will read them only after this range. Instead, the range is read step by step at its pinned revision,
//! and each step reads only what the client's HTTP/2 flow-control window accepts. While the window is closed, no value
//! is held in memory.
//!
//! A key-value that is larger than the window is sent in slices, and is read from the store again for each slice. As
//! soon as the pool has room for the remainder, the remainder is sent at once.

use crate::admission::pool::Outbox;
use crate::api::grpc::range_body::{self, Body};
use crate::api::grpc::response::{End, Outflow, Window};
use crate::api::grpc::status::Status;
use crate::member::handle::Reader;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use std::sync::Arc;

/// The maximum size of what precedes the key-values in a `RangeStreamResponse`: gRPC's prefix, a tag and a length.
const STREAM_HEAD_BYTES: usize = 16;

/// Sends a response that has a list as one message.
pub(super) fn message(body: Body, outbox: Arc<Outbox>) -> Outflow {
    let framing = |(at, (head, reader))| (Framing::OneMessage { head, has_begun: at > 0 }, reader);
    outflow(body.lists.into_iter().enumerate().map(framing).collect(), body.rest.into(), outbox)
}

/// Sends the key-values of `reader` as `RangeStreamResponse`s. The last message also contains `other_fields`.
pub(super) fn range_stream(reader: Reader, other_fields: &pb::RangeResponse, outbox: Arc<Outbox>) -> Outflow {
    outflow(vec![(Framing::MessagePerChunk, reader)], other_fields.encode_to_vec().into(), outbox)
}

/// Sends the lists one after the other, and then `tail`.
fn outflow(lists: Vec<(Framing, Reader)>, tail: Bytes, outbox: Arc<Outbox>) -> Outflow {
    let window = Window::default();
    let sender = |(framing, reader): (Framing, Reader)| {
        let remaining_bytes = reader.framed_bytes();
        let (outbox, window) = (outbox.clone(), window.clone());
        Sender { reader, outbox, window, framing, tail: None, remaining_bytes, chunk_offset: 0 }
    };
    let mut senders: Vec<Sender> = lists.into_iter().map(sender).collect();
    senders.last_mut().expect("the response has a list").tail = Some(tail);

    let steps = stream::iter(senders).flat_map(|sender| {
        stream::try_unfold(sender, async |mut sender| {
            let Some(pieces) = sender.next().await? else { return Ok::<_, End>(None) };
            Ok(Some((stream::iter(pieces.into_iter().map(Ok)), sender)))
        })
    });
    Outflow { pieces: Box::pin(steps.try_flatten()), window: Some(window) }
}

/// How the key-values are divided into gRPC messages.
enum Framing {
    /// All key-values go into one message. `head` precedes the first key-value, and is cleared once it has been sent.
    OneMessage {
        head: Bytes,
        /// Whether a part of the message has been sent.
        has_begun: bool,
    },
    MessagePerChunk,
}

/// A range that is being sent.
struct Sender {
    reader: Reader,
    outbox: Arc<Outbox>,
    window: Window,
    framing: Framing,
    /// The encoded fields that follow the last key-value, if this list ends the response.
    tail: Option<Bytes>,
    /// The size of the key-values that have not been sent completely, including their tags and lengths.
    remaining_bytes: u64,
    /// How many bytes of the current chunk, including its framing, have been sent. A chunk is only ever sent in part if
    /// it consists of a single key-value.
    chunk_offset: usize,
}

impl Sender {
    /// Returns the next pieces. The client's flow-control window must have room.
    async fn next(&mut self) -> Result<Option<Vec<Bytes>>, End> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }

        let turn = self.outbox.piece_turn().await;
        let window = self.window.bytes();

        // A target of 0 reads a single key-value: the one that was sent in part.
        let target = if self.chunk_offset > 0 { 0 } else { window.saturating_sub(self.framing_bytes_max()) };
        let chunk = self.reader.next(target).await.map_err(|error| self.fail(error.into()))?;
        let chunk = chunk.ok_or_else(|| self.fail(Status::bug("a list ended before its length")))?;

        let kvs_bytes = chunk.kvs.iter().map(|kv| range_body::framed_len(kv.len()) as u64).sum();
        let Some(remaining_bytes) = self.remaining_bytes.checked_sub(kvs_bytes) else {
            return Err(self.fail(Status::bug("a list went on past its length")));
        };
        let parts = self.frame(chunk.kvs.clone(), kvs_bytes, remaining_bytes == 0)?;
        let unsent = parts.iter().map(Bytes::len).sum::<usize>() - self.chunk_offset;

        let pieces = if unsent <= window {
            vec![turn.attach(copy_range(&parts, self.chunk_offset, unsent))]
        } else if let Some(charge) = self.outbox.try_charge_range(unsent) {
            charge.attach(copy_range(&parts, self.chunk_offset, unsent)).collect()
        } else {
            // Neither the window nor the pool has room, so only one slice is sent, and the chunk is read again later.
            assert_eq!(chunk.kvs.len(), 1, "a chunk of several key-values fits its target");
            let slice = copy_range(&parts, self.chunk_offset, window);
            self.chunk_offset += window;
            self.reader.put_back(chunk);
            return Ok(Some(vec![turn.attach(slice)]));
        };

        self.remaining_bytes = remaining_bytes;
        self.chunk_offset = 0;
        if let Framing::OneMessage { head, has_begun } = &mut self.framing {
            head.clear();
            *has_begun = true;
        }
        if remaining_bytes == 0 && self.tail.is_some() {
            self.window.finish();
        }
        Ok(Some(pieces))
    }

    fn framing_bytes_max(&self) -> usize {
        let tail_bytes = self.tail.as_ref().map_or(0, Bytes::len);
        match &self.framing {
            Framing::OneMessage { head, .. } => head.len() + tail_bytes,
            Framing::MessagePerChunk => STREAM_HEAD_BYTES + tail_bytes,
        }
    }

    /// Returns a chunk's key-values in wire form, between the head and the tail that belong to this chunk.
    fn frame(&self, kvs: Vec<Bytes>, kvs_bytes: u64, is_last: bool) -> Result<Vec<Bytes>, Status> {
        let tail = self.tail.clone().filter(|_| is_last).unwrap_or_default();
        let head = match &self.framing {
            Framing::OneMessage { head, .. } => head.clone(),
            Framing::MessagePerChunk => range_body::stream_head(kvs_bytes + tail.len() as u64)?.freeze(),
        };
        Ok([vec![head], range_body::pieces(kvs), vec![tail]].concat())
    }

    /// Chooses how to end the call after the error `status`. Within a message, only a reset tells the client that the
    /// rest will not come.
    fn fail(&self, status: Status) -> End {
        let is_within_message =
            matches!(self.framing, Framing::OneMessage { has_begun: true, .. }) || self.chunk_offset > 0;
        if is_within_message { End::Reset(status.to_string()) } else { End::Status(status) }
    }
}

/// Copies `bytes` bytes, starting at `offset`, from the concatenation of `parts`. Slicing instead of copying would keep
/// the whole value in memory.
fn copy_range(parts: &[Bytes], mut offset: usize, bytes: usize) -> Bytes {
    let mut copied = Vec::with_capacity(bytes);
    for part in parts {
        let skipped = offset.min(part.len());
        offset -= skipped;
        let taken = (part.len() - skipped).min(bytes - copied.len());
        copied.extend_from_slice(&part[skipped..skipped + taken]);
    }
    copied.into()
}
