//! The wire form of watch responses.
//!
//! Thousands of watchers may get the same event, so encoding a whole `WatchResponse` for each would be wasteful. In
//! protobuf, the concatenation of encoded fields is a valid message. A response is therefore a small *prefix* with the
//! header and the watch id, followed by events that are encoded once and shared. An event contains its records as they
//! are stored, which is their wire form already.

use super::fragments::Fragments;
use crate::limits::{WATCH_MESSAGE_OVERHEAD_BYTES, WATCH_STREAM_BYTES_MAX};
use crate::mvcc::{Change, Item, Mvcc};
use crate::types::record::{Fields, Record};
use bytes::{BufMut, Bytes, BytesMut};
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use prost::encoding::encode_varint;

/// One whole `WatchResponse` in wire form, as pieces to be concatenated.
#[derive(Clone, Debug, Default)]
pub struct WatchMessage {
    /// The pieces, in order: a prefix, then events that watchers share.
    pub pieces: Vec<Bytes>,
    /// The responses that the server must make and send in place of this one, which then has no pieces.
    pub fragments: Option<Box<Fragments>>,
    /// Whether it cancels a watch whose next revision is compacted.
    pub is_compacted: bool,
}

impl WatchMessage {
    /// Returns the length of the concatenated pieces in bytes.
    pub fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// Whether the message has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the size that flow control charges for the message until its client takes it: its length plus a fixed
    /// overhead. [`super::Input::Credit`] later refunds this amount.
    pub fn cost(&self) -> usize {
        // Fragments fill their stream, so that no further revisions pile up behind them.
        let bytes = if self.fragments.is_some() { WATCH_STREAM_BYTES_MAX } else { self.len() };
        bytes + WATCH_MESSAGE_OVERHEAD_BYTES
    }
}

/// The header of every response, without the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The cluster's id.
    pub cluster_id: u64,
    /// This member's id.
    pub member_id: u64,
    /// The newest term that this member has seen.
    pub raft_term: u64,
}

impl Header {
    /// Makes the whole header at `revision`.
    pub(super) fn at(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            raft_term: self.raft_term,
        }
    }

    /// The length of the prefix that `response` has with this header at `revision`.
    pub(super) fn prefix_len(&self, revision: i64, response: &pb::WatchResponse) -> usize {
        field_len(self.at(revision).encoded_len()) + response.encoded_len()
    }
}

/// Encodes prefixes into a shared buffer, so that many responses need only one allocation.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    buffer: BytesMut,
}

impl Prefixes {
    /// Bytes of one allocation of the buffer.
    const CHUNK_BYTES: usize = 16 * 1024;

    /// Encodes `response`, which must not contain events. The caller appends the events as separate pieces.
    pub(super) fn encode(&mut self, response: &pb::WatchResponse) -> Bytes {
        let len = response.encoded_len();
        if self.buffer.capacity() < len {
            self.buffer = BytesMut::with_capacity(len.max(Self::CHUNK_BYTES));
        }

        // Encode into a slice, because a `BytesMut` calls `memcpy` for each byte of a varint.
        self.buffer.resize(len, 0);
        response.encode_raw(&mut &mut self.buffer[..]);
        self.buffer.split().freeze()
    }
}

/// The tag of `WatchResponse.events`, a length-delimited field.
const EVENTS: u8 = 11 << 3 | 2;
/// The whole field `Event.type` with the value `DELETE`. A put has the default value, and so no such field.
const EVENT_TYPE_DELETE: &[u8] = &[1 << 3, 1];
/// The tag of `Event.kv`, a length-delimited field.
const EVENT_KV: u8 = 2 << 3 | 2;
/// The tag of `Event.prev_kv`, a length-delimited field.
const EVENT_PREV_KV: u8 = 3 << 3 | 2;

/// The version of the key before `change`; `None` if the change has created the key. The revision before `change` must
/// not be swept.
pub(super) fn previous(change: &Change, mvcc: &Mvcc) -> Option<Item> {
    let main = change.revision.main;
    let is_creation = !change.tombstone && change.head.fields().is_some_and(|fields| fields.create_revision == main);
    if is_creation { None } else { mvcc.get(change.head.key(), main - 1) }
}

/// Encodes `change` as one element of `WatchResponse.events`, with its tag and length. `record` is its whole record.
///
/// The result equals that of `sendLoop` in etcd's `server/etcdserver/api/v3rpc/watch.go`.
pub(super) fn event(change: &Change, record: &Record, previous: Option<&Record>) -> Bytes {
    if change.tombstone {
        // A stored tombstone has only the key, but its event also has the revision.
        let fields = Fields { key: change.key(), mod_revision: change.revision.main, ..Default::default() };
        encode_event(EVENT_TYPE_DELETE, &Record::encode(&fields), previous)
    } else {
        encode_event(&[], record, previous)
    }
}

fn encode_event(type_field: &[u8], record: &Record, previous: Option<&Record>) -> Bytes {
    let previous_len = previous.map_or(0, |previous| field_len(previous.wire().len()));
    let event_len = type_field.len() + field_len(record.wire().len()) + previous_len;

    let mut out = BytesMut::with_capacity(field_len(event_len));
    out.put_u8(EVENTS);
    encode_varint(event_len as u64, &mut out);
    if !type_field.is_empty() {
        out.put_slice(type_field);
    }
    put_field(&mut out, EVENT_KV, record.wire());
    if let Some(previous) = previous {
        put_field(&mut out, EVENT_PREV_KV, previous.wire());
    }
    out.freeze()
}

/// The length of a length-delimited field with a tag of one byte.
fn field_len(content_len: usize) -> usize {
    1 + prost::length_delimiter_len(content_len) + content_len
}

fn put_field(out: &mut BytesMut, tag: u8, content: &[u8]) {
    out.put_u8(tag);
    encode_varint(content.len() as u64, out);
    out.put_slice(content);
}
