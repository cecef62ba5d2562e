//! The wire form of watch responses: a small prefix and shared events, each encoded once.

use crate::limits::WATCH_MESSAGE_OVERHEAD_BYTES;
use crate::mvcc::{Change, Item, Mvcc};
use crate::record::{Fields, Record};
use bytes::{BufMut, Bytes, BytesMut};
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use prost::encoding::encode_varint;

/// One whole `WatchResponse` in wire form, as pieces to be concatenated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchMessage {
    /// The pieces, in order: a prefix, then events that watchers share.
    pub pieces: Vec<Bytes>,
}

impl WatchMessage {
    /// Returns the length of the concatenated pieces in bytes.
    pub fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// Whether the message has no bytes; the hub makes no such message.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the cost of the message until its client takes it: its bytes and a fixed overhead.
    ///
    /// - Units: bytes; [`super::Input::Credit`] returns the same number.
    pub fn cost(&self) -> usize {
        self.len() + WATCH_MESSAGE_OVERHEAD_BYTES
    }
}

/// The header of every response, without the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The cluster's id.
    pub cluster_id: u64,
    /// The answering member's id.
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
}

/// Encodes prefixes into one growing buffer, so that many responses need few allocations.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    buffer: BytesMut,
}

impl Prefixes {
    /// Bytes of one allocation of the buffer.
    const CHUNK_BYTES: usize = 16 * 1024;

    /// Encodes `response`, which has no events; those are further pieces.
    pub(super) fn encode(&mut self, response: &pb::WatchResponse) -> Bytes {
        let len = response.encoded_len();
        if self.buffer.capacity() < len {
            self.buffer = BytesMut::with_capacity(len.max(Self::CHUNK_BYTES));
        }
        response.encode(&mut self.buffer).expect("the buffer grows as needed");
        self.buffer.split().freeze()
    }
}

/// Tag of `WatchResponse.events`, length-delimited.
const EVENTS: u8 = 11 << 3 | 2;
/// Tag of `Event.type`, a varint.
const EVENT_TYPE: u8 = 1 << 3;
/// Tag of `Event.kv`, length-delimited.
const EVENT_KV: u8 = 2 << 3 | 2;
/// Tag of `Event.prev_kv`, length-delimited.
const EVENT_PREV_KV: u8 = 3 << 3 | 2;

/// The version before `change`, unless the change created the key; that version must be retained.
pub(super) fn previous(change: &Change, mvcc: &Mvcc) -> Option<Item> {
    let main = change.revision.main;
    let is_creation = !change.tombstone && change.head.fields().is_some_and(|fields| fields.create_revision == main);
    if is_creation { None } else { mvcc.get(change.head.key(), main - 1) }
}

/// Encodes `change`, whose whole record is `record`, as one element of `WatchResponse.events`, tag and length included.
///
/// - Source: etcd `server/etcdserver/api/v3rpc/watch.go`, `sendLoop`.
pub(super) fn event(change: &Change, record: &Record, previous: Option<&Record>) -> Bytes {
    let main = change.revision.main;
    let tombstone = change
        .tombstone
        .then(|| Record::encode(&Fields { key: change.head.key(), mod_revision: main, ..Default::default() }));
    let (kv, previous) = (tombstone.as_ref().unwrap_or(record).wire(), previous.map(Record::wire));

    let framed = |bytes: &[u8]| 1 + prost::length_delimiter_len(bytes.len()) + bytes.len();
    let body = if change.tombstone { 2 } else { 0 } + framed(kv) + previous.map_or(0, framed);
    let mut out = BytesMut::with_capacity(1 + prost::length_delimiter_len(body) + body);
    out.put_u8(EVENTS);
    encode_varint(body as u64, &mut out);
    if change.tombstone {
        out.put_slice(&[EVENT_TYPE, 1]);
    }
    for (tag, bytes) in [(EVENT_KV, Some(kv)), (EVENT_PREV_KV, previous)] {
        let Some(bytes) = bytes else { continue };
        out.put_u8(tag);
        encode_varint(bytes.len() as u64, &mut out);
        out.put_slice(bytes);
    }
    out.freeze()
}
