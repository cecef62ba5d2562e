//! Encodes the response of a range without building a `RangeResponse`.
//!
//! The store keeps key-values in wire form, and the other fields are known before the first key-value is read. So a
//! response is written as a *head* (the field `header`), the key-values, and a *tail* (the fields `more` and `count`).
//! A *framed* key-value is a key-value preceded by its protobuf tag and length.
//!
//! Key-values that are in memory become one buffer. A longer list is read chunk by chunk while it is sent, so a list of
//! a gigabyte costs one chunk of memory, and goes as fast as its client reads.
//!
//! gRPC's prefix announces the exact length before the first chunk is read. If the chunks then fail, or add up to a
//! different length, the stream is reset.

use crate::api::grpc::frame;
use crate::api::grpc::limits::CHUNK_BYTES;
use crate::api::grpc::response::{End, Pieces};
use crate::api::grpc::status::Status;
use crate::limits::COPY_BYTES_MAX;
use crate::member::handle::{Kvs, RangeReply, Reader};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use std::pin::Pin;

/// The tag of `RangeResponse.kvs` (field 2, length-delimited).
pub const KVS_TAG: u8 = 0x12;

/// The tag of `RangeStreamResponse.range_response` (field 1, length-delimited).
const RANGE_RESPONSE_TAG: u8 = 0x0a;

/// A `RangeResponse` in wire form, with its gRPC prefix.
pub enum Encoded {
    /// One buffer.
    Whole(Bytes),
    /// Pieces, which are made as the client reads.
    Streamed(Pieces),
}

/// The key-values of a list, chunk by chunk.
pub type Chunks = Pin<Box<dyn Stream<Item = Result<Vec<Bytes>, Error>> + Send>>;

/// Encodes a reply as a `RangeResponse`.
///
/// # Errors
///
/// The response is longer than gRPC allows.
pub fn encode(header: pb::ResponseHeader, reply: RangeReply) -> Result<Encoded, Status> {
    let head = pb::RangeResponse { header: Some(header), ..Default::default() };
    let tail = pb::RangeResponse { more: reply.more, count: reply.count, ..Default::default() };

    match reply.kvs {
        Kvs::Ready(kvs) => encode_whole(&head, &kvs, &tail).map(Encoded::Whole),
        Kvs::Lazy(reader) => {
            let remaining_bytes = reader.framed_bytes();
            let rest = Rest { chunks: chunks(reader), remaining_bytes, tail: Some(tail.encode_to_vec().into()) };
            encode_streamed(&head.encode_to_vec(), rest).map(Encoded::Streamed)
        }
    }
}

fn encode_whole(head: &pb::RangeResponse, kvs: &[Bytes], tail: &pb::RangeResponse) -> Result<Bytes, Status> {
    let head_bytes = head.encoded_len();
    let tail_bytes = tail.encoded_len();
    let message_bytes = head_bytes + framed_bytes(kvs) as usize + tail_bytes;
    let mut buffer = Vec::with_capacity(mechi_proto::PREFIX_BYTES + message_bytes);
    frame::put_prefix(&mut buffer, message_bytes as u64)?;

    frame::put_message(&mut buffer, head, head_bytes);
    for kv in kvs {
        put_kv(&mut buffer, kv);
    }
    frame::put_message(&mut buffer, tail, tail_bytes);

    debug_assert_eq!(buffer.len(), mechi_proto::PREFIX_BYTES + message_bytes, "the prefix has the message's length");
    Ok(buffer.into())
}

/// Returns a first piece with gRPC's prefix and `head`, followed by the pieces of `rest`.
fn encode_streamed(head: &[u8], rest: Rest) -> Result<Pieces, Status> {
    let tail_bytes = rest.tail.as_ref().map_or(0, Bytes::len);
    let message_bytes = head.len() as u64 + rest.remaining_bytes + tail_bytes as u64;

    let mut first_piece = BytesMut::with_capacity(mechi_proto::PREFIX_BYTES + head.len());
    frame::put_prefix(&mut first_piece, message_bytes)?;
    first_piece.extend_from_slice(head);

    let pieces_by_chunk = stream::try_unfold(rest, async |mut rest| {
        let pieces = rest.next().await?;
        Ok::<_, End>(pieces.map(|pieces| (pieces, rest)))
    });
    let later_pieces = pieces_by_chunk.map_ok(|pieces| stream::iter(pieces.into_iter().map(Ok))).try_flatten();
    Ok(Box::pin(stream::iter([Ok(first_piece.freeze())]).chain(later_pieces)))
}

/// The part of a streamed message that follows its head.
struct Rest {
    chunks: Chunks,
    /// The bytes of framed key-values that the prefix has announced and that are still to come.
    remaining_bytes: u64,
    /// `None` once it has been returned.
    tail: Option<Bytes>,
}

impl Rest {
    /// Returns the pieces of the next chunk. After the last chunk it returns the tail once, and then `None`.
    async fn next(&mut self) -> Result<Option<Vec<Bytes>>, End> {
        let chunk = self.chunks.try_next().await.map_err(|error| End::Reset(error.to_string()))?;
        let Some(kvs) = chunk else {
            if self.remaining_bytes > 0 {
                return Err(End::Reset(format!("the list ended with {} bytes left", self.remaining_bytes)));
            }
            return Ok(self.tail.take().map(|tail| vec![tail]));
        };

        // Never send more than the prefix has announced: the client would parse the excess as its next message.
        let bytes = framed_bytes(&kvs);
        if bytes > self.remaining_bytes {
            return Err(End::Reset(format!("{bytes} bytes came with {} left", self.remaining_bytes)));
        }
        self.remaining_bytes -= bytes;
        Ok(Some(pieces(kvs)))
    }
}

/// The chunks of `reader`, until it ends or fails.
pub fn chunks(reader: Reader) -> Chunks {
    Box::pin(stream::try_unfold(reader, async |mut reader| {
        let chunk = reader.next(CHUNK_BYTES).await?;
        Ok(chunk.map(|chunk| (chunk.kvs, reader)))
    }))
}

/// Frames key-values. Small ones are joined into one piece, and a large one is a piece of its own, without a copy.
pub fn pieces(kvs: Vec<Bytes>) -> Vec<Bytes> {
    let shared_bytes: usize = kvs.iter().map(Bytes::len).filter(|&bytes| bytes > COPY_BYTES_MAX).sum();
    let mut buffer = BytesMut::with_capacity(framed_bytes(&kvs) as usize - shared_bytes);

    let mut pieces = Vec::new();
    for kv in kvs {
        put_kv_prefix(&mut buffer, kv.len());
        if kv.len() <= COPY_BYTES_MAX {
            buffer.extend_from_slice(&kv);
        } else {
            pieces.push(buffer.split().freeze());
            pieces.push(kv);
        }
    }

    if !buffer.is_empty() {
        pieces.push(buffer.freeze());
    }
    pieces
}

/// The start of a `RangeStreamResponse` that wraps a `RangeResponse` of `bytes`: gRPC's prefix, a tag and a length.
pub fn stream_head(bytes: u64) -> Result<BytesMut, Status> {
    let mut head = BytesMut::new();
    frame::put_prefix(&mut head, framed_len(bytes as usize) as u64)?;
    head.put_u8(RANGE_RESPONSE_TAG);
    encode_varint(bytes, &mut head);
    Ok(head)
}

/// Appends a framed key-value.
pub fn put_kv(buffer: &mut impl BufMut, kv: &[u8]) {
    put_kv_prefix(buffer, kv.len());
    buffer.put_slice(kv);
}

/// Appends the tag and the length of a key-value.
fn put_kv_prefix(buffer: &mut impl BufMut, bytes: usize) {
    buffer.put_u8(KVS_TAG);
    encode_varint(bytes as u64, buffer);
}

/// The size of a reply's key-values when they are framed.
pub fn kvs_bytes(reply: &RangeReply) -> u64 {
    match &reply.kvs {
        Kvs::Ready(kvs) => framed_bytes(kvs),
        Kvs::Lazy(reader) => reader.framed_bytes(),
    }
}

/// The size of `kvs` when they are framed.
pub fn framed_bytes(kvs: &[Bytes]) -> u64 {
    kvs.iter().map(|kv| framed_len(kv.len()) as u64).sum()
}

/// The encoded size of a protobuf field with a payload of `bytes`: a one-byte tag, the length, and the payload.
pub fn framed_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use mechi_proto::mvccpb::KeyValue;
    use proptest::prelude::*;

    fn wire(key: &[u8], value_bytes: usize) -> Bytes {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let kv = KeyValue { key: Bytes::copy_from_slice(key), mod_revision: 9, value, ..Default::default() };
        kv.encode_to_vec().into()
    }

    fn header() -> pb::ResponseHeader {
        pb::ResponseHeader { cluster_id: 1, member_id: u64::MAX, revision: 300, raft_term: 2 }
    }

    fn expected(kvs: &[Bytes], more: bool, count: i64) -> pb::RangeResponse {
        let kvs = kvs.iter().map(|kv| KeyValue::decode(kv.clone()).unwrap()).collect();
        pb::RangeResponse { header: Some(header()), kvs, more, count }
    }

    fn decode(mut message: Bytes) -> pb::RangeResponse {
        let prefix = message.split_to(mechi_proto::PREFIX_BYTES);
        assert_eq!(&prefix[1..], (message.len() as u32).to_be_bytes());
        pb::RangeResponse::decode(message).unwrap()
    }

    /// Streams `chunks` under the announced length `left`; the bytes so far and how it ended.
    fn stream(chunks: Vec<Result<Vec<Bytes>, Error>>, left: u64, more: bool, count: i64) -> (Bytes, Option<End>) {
        let head = pb::RangeResponse { header: Some(header()), ..Default::default() }.encode_to_vec();
        let tail = pb::RangeResponse { more, count, ..Default::default() }.encode_to_vec();
        let rest = Rest { chunks: Box::pin(stream::iter(chunks)), remaining_bytes: left, tail: Some(tail.into()) };
        let mut pieces = encode_streamed(&head, rest).unwrap();
        let mut sent = BytesMut::new();
        loop {
            match pieces.try_next().now_or_never().expect("nothing is waited for") {
                Ok(Some(piece)) => sent.extend_from_slice(&piece),
                Ok(None) => return (sent.freeze(), None),
                Err(end) => return (sent.freeze(), Some(end)),
            }
        }
    }

    proptest! {
        #[test]
        fn a_list_has_the_same_bytes_gathered_and_streamed(
            values in prop::collection::vec(prop_oneof![0_usize..300, COPY_BYTES_MAX - 50..COPY_BYTES_MAX + 50], 0..20),
            chunk_keys in 1_usize..7,
            more: bool,
            count in 0_i64..1000,
        ) {
            let kvs: Vec<Bytes> =
                values.iter().enumerate().map(|(i, bytes)| wire(format!("key{i}").as_bytes(), *bytes)).collect();
            let reply = RangeReply { revision: 300, count, more, kvs: Kvs::Ready(kvs.clone()) };
            let Ok(Encoded::Whole(gathered)) = encode(header(), reply) else { panic!("gathered lists are one buffer") };
            prop_assert_eq!(decode(gathered.clone()), expected(&kvs, more, count));

            let chunks = kvs.chunks(chunk_keys).map(|chunk| Ok(chunk.to_vec())).collect();
            let (streamed, end) = stream(chunks, framed_bytes(&kvs), more, count);
            prop_assert!(end.is_none());
            prop_assert_eq!(streamed, gathered);
        }
    }

    #[test]
    fn big_values_are_not_copied() {
        let kv = wire(b"k", COPY_BYTES_MAX + 1);
        let pieces = pieces(vec![wire(b"a", 1), kv.clone(), wire(b"z", 1)]);
        assert_eq!(pieces.len(), 3);
        assert_eq!(pieces[1].as_ptr(), kv.as_ptr());
    }

    #[test]
    fn a_reader_that_fails_midway_resets_the_stream() {
        let kvs = vec![wire(b"a", 10), wire(b"b", 10)];
        let chunks = vec![Ok(vec![kvs[0].clone()]), Err(Error::Compacted)];
        let (_, end) = stream(chunks, framed_bytes(&kvs), false, 2);
        assert!(matches!(end, Some(End::Reset(_))), "{end:?}");
    }

    #[test]
    fn a_list_shorter_than_announced_resets_the_stream() {
        let kvs = vec![wire(b"a", 10)];
        let (_, end) = stream(vec![Ok(kvs.clone())], framed_bytes(&kvs) + 1, false, 1);
        assert!(matches!(end, Some(End::Reset(_))), "{end:?}");
    }

    #[test]
    fn a_list_longer_than_announced_resets_the_stream_before_its_excess() {
        let kvs = vec![wire(b"a", 10), wire(b"b", 10)];
        let chunks = vec![Ok(vec![kvs[0].clone()]), Ok(vec![kvs[1].clone()])];
        let (sent, end) = stream(chunks, framed_bytes(&kvs) - 1, false, 2);
        assert!(matches!(end, Some(End::Reset(_))), "{end:?}");
        assert!(sent.ends_with(&kvs[0]));
    }

    #[test]
    fn an_answer_above_two_gibibytes_is_refused_before_its_first_byte() {
        let rest = Rest { chunks: Box::pin(stream::empty()), remaining_bytes: 1 << 31, tail: Some(Bytes::new()) };
        let refused = encode_streamed(&[], rest).err().expect("no client could take it");
        assert_eq!(refused.text(), "grpc: trying to send message larger than max (2147483648 vs. 2147483647)");
    }
}
