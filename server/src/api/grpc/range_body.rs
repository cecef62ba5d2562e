//! Encodes the response of a range, or of a txn that only reads, without building its message.
//!
//! The store keeps key-values in wire form, and the other fields are known before the first key-value is read. So a
//! range is written as a *head* (the field `header`), the key-values, and a *tail* (the fields `more` and `count`).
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
use crate::member::handle::{Kvs, RangeReply, ReadAhead, Reader, TxnReply};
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

/// The tags of `TxnResponse.responses` (field 3) and of `ResponseOp.response_range` (field 1).
const RESPONSES_TAG: u8 = 0x1a;
const RESPONSE_RANGE_TAG: u8 = 0x0a;

/// The key-values of a list, chunk by chunk.
pub type Chunks = Pin<Box<dyn Stream<Item = Result<Vec<Bytes>, Error>> + Send>>;

/// A response that consists of ranges.
pub trait Reply {
    /// The store's revision, for the header.
    fn revision(&self) -> i64;

    /// The ranges.
    fn ranges(&self) -> &[RangeReply];

    /// The number of keys for the log. As in etcd, it is 0 for a txn.
    fn count(&self) -> i64;

    /// Whether no compare has failed.
    fn succeeded(&self) -> bool;

    /// Encodes the response.
    ///
    /// # Errors
    ///
    /// It is longer than gRPC allows.
    fn encode(self, header: pb::ResponseHeader) -> Result<Body, Status>;
}

impl Reply for RangeReply {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn ranges(&self) -> &[RangeReply] {
        std::slice::from_ref(self)
    }

    fn count(&self) -> i64 {
        self.count
    }

    fn succeeded(&self) -> bool {
        true
    }

    fn encode(self, header: pb::ResponseHeader) -> Result<Body, Status> {
        let range = Range::new(header, self);
        let mut body = Body::begin(range.bytes(), range.lazy_bytes())?;
        body.push(range);
        Ok(body)
    }
}

impl Reply for TxnReply {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn ranges(&self) -> &[RangeReply] {
        &self.ranges
    }

    fn count(&self) -> i64 {
        0
    }

    fn succeeded(&self) -> bool {
        self.succeeded
    }

    fn encode(self, header: pb::ResponseHeader) -> Result<Body, Status> {
        let head = pb::TxnResponse { header: Some(header), succeeded: self.succeeded, responses: Vec::new() };
        // As in etcd, the header of an operation has only the revision.
        let range_header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
        let ranges: Vec<Range> = self.ranges.into_iter().map(|reply| Range::new(range_header, reply)).collect();

        let ops_bytes: usize = ranges.iter().map(|range| framed_len(framed_len(range.bytes()))).sum();
        let mut body = Body::begin(head.encoded_len() + ops_bytes, ranges.iter().map(Range::lazy_bytes).sum())?;
        frame::put_message(&mut body.rest, &head, head.encoded_len());
        for range in ranges {
            put_field_prefix(&mut body.rest, RESPONSES_TAG, framed_len(range.bytes()));
            put_field_prefix(&mut body.rest, RESPONSE_RANGE_TAG, range.bytes());
            body.push(range);
        }
        Ok(body)
    }
}

/// The parts of a `RangeResponse`, with their sizes.
struct Range {
    head: pb::RangeResponse,
    head_bytes: usize,
    kvs: Kvs,
    kvs_bytes: usize,
    tail: pb::RangeResponse,
    tail_bytes: usize,
}

impl Range {
    fn new(header: pb::ResponseHeader, reply: RangeReply) -> Self {
        let head = pb::RangeResponse { header: Some(header), ..Default::default() };
        let tail = pb::RangeResponse { more: reply.more, count: reply.count, ..Default::default() };
        let (head_bytes, kvs_bytes, tail_bytes) = (head.encoded_len(), kvs_bytes(&reply) as usize, tail.encoded_len());
        Self { head, head_bytes, kvs: reply.kvs, kvs_bytes, tail, tail_bytes }
    }

    fn bytes(&self) -> usize {
        self.head_bytes + self.kvs_bytes + self.tail_bytes
    }

    fn lazy_bytes(&self) -> usize {
        if matches!(self.kvs, Kvs::Lazy(_)) { self.kvs_bytes } else { 0 }
    }
}

/// A response in wire form, with its gRPC prefix.
pub struct Body {
    /// The lists that are still to be read, each with the bytes that precede it.
    pub lists: Vec<(Bytes, Reader)>,
    /// The bytes after the last list. Without a list, they are the whole response.
    pub rest: Vec<u8>,
}

impl Body {
    /// Begins a message of `bytes`, of which `lazy_bytes` are read later.
    fn begin(bytes: usize, lazy_bytes: usize) -> Result<Self, Status> {
        let mut rest = Vec::with_capacity(mechi_proto::PREFIX_BYTES + bytes - lazy_bytes);
        frame::put_prefix(&mut rest, bytes as u64)?;
        Ok(Self { lists: Vec::new(), rest })
    }

    fn push(&mut self, range: Range) {
        frame::put_message(&mut self.rest, &range.head, range.head_bytes);
        match range.kvs {
            Kvs::Ready(kvs) => kvs.iter().for_each(|kv| put_kv(&mut self.rest, kv)),
            Kvs::Lazy(reader) => self.lists.push((std::mem::take(&mut self.rest).into(), reader)),
        }
        frame::put_message(&mut self.rest, &range.tail, range.tail_bytes);
    }

    /// The pieces of the response, which are made as the client reads.
    pub fn into_pieces(self) -> Pieces {
        let lists = stream::iter(self.lists).flat_map(|(head, reader)| {
            let bytes = reader.framed_bytes();
            stream::iter([Ok(head)]).chain(list_pieces(chunks(reader), bytes))
        });
        Box::pin(lists.chain(stream::iter([Ok(self.rest.into())])))
    }
}

/// Frames the key-values of `chunks`, for which the prefix has announced `bytes`.
fn list_pieces(chunks: Chunks, bytes: u64) -> Pieces {
    let pieces_by_chunk = stream::try_unfold((chunks, bytes), async |(mut chunks, bytes_left)| {
        let kvs = match chunks.try_next().await.map_err(|error| End::Reset(error.to_string()))? {
            Some(kvs) => kvs,
            None if bytes_left == 0 => return Ok(None),
            None => return Err(End::Reset(format!("the list ended with {bytes_left} bytes left"))),
        };

        // Never send more than the prefix has announced: the client would parse the excess as its next message.
        let bytes = framed_bytes(&kvs);
        if bytes > bytes_left {
            return Err(End::Reset(format!("{bytes} bytes came with {bytes_left} left")));
        }
        Ok(Some((pieces(kvs), (chunks, bytes_left - bytes))))
    });
    Box::pin(pieces_by_chunk.map_ok(|pieces| stream::iter(pieces.into_iter().map(Ok))).try_flatten())
}

/// The chunks of `reader`, until it ends or fails.
pub fn chunks(reader: Reader) -> Chunks {
    Box::pin(stream::try_unfold(ReadAhead::new(reader, CHUNK_BYTES), async |mut list| {
        let kvs = list.next().await?;
        Ok(kvs.map(|kvs| (kvs, list)))
    }))
}

/// Frames key-values. Small ones are joined into one piece, and a large one is a piece of its own, without a copy.
pub fn pieces(kvs: Vec<Bytes>) -> Vec<Bytes> {
    let shared_bytes: usize = kvs.iter().map(Bytes::len).filter(|&bytes| bytes > COPY_BYTES_MAX).sum();
    let mut buffer = BytesMut::with_capacity(framed_bytes(&kvs) as usize - shared_bytes);

    let mut pieces = Vec::new();
    for kv in kvs {
        put_field_prefix(&mut buffer, KVS_TAG, kv.len());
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
    put_field_prefix(buffer, KVS_TAG, kv.len());
    buffer.put_slice(kv);
}

/// Appends the tag and the length of a field.
fn put_field_prefix(buffer: &mut impl BufMut, tag: u8, bytes: usize) {
    buffer.put_u8(tag);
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
    fn stream(chunks: Vec<Result<Vec<Bytes>, Error>>, left: u64) -> (Bytes, Option<End>) {
        let mut pieces = list_pieces(Box::pin(stream::iter(chunks)), left);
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
            let gathered = reply.encode(header()).unwrap().rest;
            prop_assert_eq!(decode(gathered.into()), expected(&kvs, more, count));

            let chunks = kvs.chunks(chunk_keys).map(|chunk| Ok(chunk.to_vec())).collect();
            let (streamed, end) = stream(chunks, framed_bytes(&kvs));
            prop_assert!(end.is_none());
            prop_assert_eq!(pb::RangeResponse::decode(streamed).unwrap().kvs, expected(&kvs, more, count).kvs);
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
        let (_, end) = stream(chunks, framed_bytes(&kvs));
        assert!(matches!(end, Some(End::Reset(_))), "{end:?}");
    }

    #[test]
    fn a_list_shorter_than_announced_resets_the_stream() {
        let kvs = vec![wire(b"a", 10)];
        let (_, end) = stream(vec![Ok(kvs.clone())], framed_bytes(&kvs) + 1);
        assert!(matches!(end, Some(End::Reset(_))), "{end:?}");
    }

    #[test]
    fn a_list_longer_than_announced_resets_the_stream_before_its_excess() {
        let kvs = vec![wire(b"a", 10), wire(b"b", 10)];
        let chunks = vec![Ok(vec![kvs[0].clone()]), Ok(vec![kvs[1].clone()])];
        let (sent, end) = stream(chunks, framed_bytes(&kvs) - 1);
        assert!(matches!(end, Some(End::Reset(_))), "{end:?}");
        assert!(sent.ends_with(&kvs[0]));
    }

    #[test]
    fn an_answer_above_two_gibibytes_is_refused_before_its_first_byte() {
        let refused = Body::begin(1 << 31, 1 << 31).err().expect("no client could take it");
        assert_eq!(refused.text(), "grpc: trying to send message larger than max (2147483648 vs. 2147483647)");
    }
}
