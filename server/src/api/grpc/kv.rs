//! The KV service. Each handler checks its request, passes it to the member, and completes the response's header.
//!
//! A *list* is a range with a `range_end`, as opposed to the read of a single key. A list can be far larger than the
//! member's memory. So reads wait for their turn in the fair queues, and their responses are *charged* to the budget of
//! unsent responses: their memory is reserved there until they are sent.

use crate::admission::fair_queue::{Class, Overload, Queues, Seats};
use crate::api::grpc::limits::{CHUNK_BYTES, STREAM_FIRST_CHUNK_KEYS};
use crate::api::grpc::range_body::{self, Chunks, Reply};
use crate::api::grpc::response::{self, End, Outflow, Pieces, Prepared};
use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use crate::api::grpc::windowed_range;
use crate::config::limits::SEND_BUFFER_BYTES;
use crate::member::handle::{Delivery, Kvs, RangeReply, TxnReply};
use crate::traffic::{Cost, Folders};
use bytes::{Bytes, BytesMut};
use futures_util::{TryStreamExt, stream};
use mechi_core::command;
use mechi_core::outcome::Response;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mechi_proto::mechipb::command::Request;
use prost::Message;
use std::collections::VecDeque;
use std::time::Instant;

/// The memory that a list takes while it is streamed from the store as one message.
const STREAMING_BYTES: usize = CHUNK_BYTES + SEND_BUFFER_BYTES;

/// `KV.Range`. The caller encodes a charged reply with `range_body`, and any other with `windowed_range`.
pub async fn range(session: Session, request: pb::RangeRequest) -> Result<Prepared<RangeReply>, Status> {
    charged_range(&session, &request, STREAMING_BYTES).await
}

/// Reads a range, and charges it if the connection has room. If there is no room, the reply leaves the values in the
/// store, to be read as they are sent.
///
/// `streaming_bytes` is the memory to reserve for a list that is streamed from the store.
async fn charged_range(
    session: &Session,
    request: &pb::RangeRequest,
    streaming_bytes: usize,
) -> Result<Prepared<RangeReply>, Status> {
    command::check_range(request)?;
    let member = &session.server.member;

    let is_list = !request.range_end.is_empty();
    let queues = session.queues();
    let _seat = admit_read(&queues, is_list).await?;
    let list_queues = is_list.then_some(&queues);

    if let Some(prepared) = charge(session, member.range(&session.caller, request, list_queues).await?, streaming_bytes)
    {
        return Ok(prepared);
    }

    // Read again, and leave the values in the store. This read need not wait for a read index, because the first read
    // has done so.
    let reply = Box::pin(member.reads().list(&session.caller, request, list_queues, Delivery::Lazy)).await?;
    Ok(Prepared { response: reply, charge: None })
}

/// `KV.Txn`, for a txn that only reads. It needs no log entry, and is served like a range.
pub async fn read_txn(session: Session, request: pb::TxnRequest) -> Result<Prepared<TxnReply>, Status> {
    command::check_txn(&request, session.server.options.max_txn_ops)?;
    let member = &session.server.member;

    let is_list = command::reads_list(&request);
    let queues = session.queues();
    let _seat = admit_read(&queues, is_list).await?;
    let list_queues = is_list.then_some(&queues);

    let reply = member.read_txn(&session.caller, &request, list_queues);
    if let Some(prepared) = charge(&session, reply.await?, STREAMING_BYTES) {
        return Ok(prepared);
    }
    let reply = member.reads().txn(&session.caller, &request, list_queues, Delivery::Lazy).await?;
    Ok(Prepared { response: reply, charge: None })
}

/// Charges a reply if the connection has room. Otherwise it drops a reply that holds values, and returns `None`.
fn charge<R: Reply>(session: &Session, reply: R, streaming_bytes: usize) -> Option<Prepared<R>> {
    let mut ready_bytes = 0;
    // The lists of a txn are streamed one after the other.
    let mut lazy_bytes = 0;
    for range in reply.ranges() {
        match &range.kvs {
            Kvs::Ready(kvs) => ready_bytes += range_body::framed_bytes(kvs) as usize,
            Kvs::Lazy(reader) => {
                let held_bytes = streaming_bytes.max(reader.mean_bytes()).min(reader.framed_bytes() as usize);
                lazy_bytes = lazy_bytes.max(held_bytes);
            }
        }
    }

    let charge = session.origin.outbox.try_charge_range(ready_bytes + lazy_bytes);
    (charge.is_some() || ready_bytes == 0).then_some(Prepared { response: reply, charge })
}

/// Admits a read to the fair queues. The read of a single key gets its *seat*, the permit to run, right away. A list
/// takes seats later, one for each slice that it reads.
async fn admit_read(queues: &Queues, is_list: bool) -> Result<Option<Seats<'_>>, Overload> {
    if is_list {
        queues.check_room(Class::List)?;
        return Ok(None);
    }
    queues.admit(Class::PointRead, 1).await.map(Some)
}

/// `KV.Put`.
pub async fn put(session: Session, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
    match session.propose(Request::Put(request)).await? {
        Response::Put(mut response) => {
            session.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(Status::unexpected_response("put", &other)),
    }
}

/// `KV.DeleteRange`.
pub async fn delete_range(
    session: Session,
    request: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    match session.propose(Request::DeleteRange(request)).await? {
        Response::DeleteRange(mut response) => {
            session.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(Status::unexpected_response("delete", &other)),
    }
}

/// `KV.Txn`, with the whole response in memory.
pub async fn txn(session: Session, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
    let mut response = if command::is_read_only(&request) {
        let reply = Box::pin(read_txn(session.clone(), request)).await?.response;
        Box::pin(reply.into_response()).await?
    } else {
        match session.propose(Request::Txn(request)).await? {
            Response::Txn(response) => response,
            other => return Err(Status::unexpected_response("txn", &other)),
        }
    };

    session.fill_header(&mut response.header);
    Ok(response)
}

/// `KV.Compact`.
pub async fn compact(session: Session, request: pb::CompactionRequest) -> Result<pb::CompactionResponse, Status> {
    let mut response = session.server.member.compact(&session.caller, request).await?;
    session.fill_header(&mut response.header);
    Ok(response)
}

/// `KV.RangeStream`: sends the key-values in several messages. Only the last one has `header`, `more` and `count`.
pub async fn range_stream(session: Session, request: pb::RangeRequest) -> Result<Outflow, Status> {
    command::check_range(&request)?;
    check_streamable(&request)?;
    let server = &session.server;

    // Up to two messages are in memory at once: one in the HTTP/2 library, and the next one waiting to be passed to it.
    let streaming_bytes = server.options.message_bytes_max().saturating_mul(2);
    let began = Instant::now();
    let Prepared { response: reply, charge } = charged_range(&session, &request, streaming_bytes).await?;

    let kvs_bytes = range_body::kvs_bytes(&reply);
    let cost = Cost { requests: 1, bytes: kvs_bytes, micros: began.elapsed().as_micros() as u64 };
    session.record_traffic(&session.caller, &Folders::of(&request), cost);

    let last_fields = pb::RangeResponse {
        header: Some(server.member.header(reply.revision)),
        more: reply.more,
        count: reply.count,
        kvs: Vec::new(),
    };
    let chunks: Chunks = match reply.kvs {
        Kvs::Ready(kvs) => Box::pin(stream::iter([Ok(kvs)])),
        Kvs::Lazy(reader) if charge.is_none() => {
            return Ok(windowed_range::range_stream(reader, &last_fields, session.origin.outbox.clone()));
        }
        Kvs::Lazy(reader) => range_body::chunks(reader),
    };
    let messages = cut_into_messages(chunks, kvs_bytes, &last_fields, server.options.max_request_bytes);
    Ok(response::charged(messages, charge.unwrap_or_default()).into())
}

/// Refuses options that would need the whole result in memory, with etcd's order of checks and error texts.
fn check_streamable(request: &pb::RangeRequest) -> Result<(), Status> {
    let is_unsorted = request.sort_order == SortOrder::None as i32;
    let ascends_by_key =
        request.sort_order == SortOrder::Ascend as i32 && request.sort_target == SortTarget::Key as i32;
    if !is_unsorted && !ascends_by_key {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }

    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if filters.iter().any(|revision| *revision != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// Cuts a list into `RangeStreamResponse`s of about `target_bytes` each. `kvs_bytes` is the total size of its
/// key-values, including their protobuf tags and lengths.
fn cut_into_messages(chunks: Chunks, kvs_bytes: u64, last_fields: &pb::RangeResponse, target_bytes: usize) -> Pieces {
    let cutter = MessageCutter {
        chunks,
        buffered: VecDeque::new(),
        remaining_bytes: kvs_bytes,
        keys_max: STREAM_FIRST_CHUNK_KEYS,
        target_bytes,
        last_fields: Some(Bytes::from(last_fields.encode_to_vec())),
    };
    Box::pin(stream::try_unfold(cutter, async |mut cutter| {
        let message = cutter.next_message().await?;
        Ok(message.map(|message| (message, cutter)))
    }))
}

/// Cuts a list into the messages of a RangeStream, which grow or shrink towards a target size.
struct MessageCutter {
    chunks: Chunks,
    /// The key-values of the last chunk that have not been put into a message yet.
    buffered: VecDeque<Bytes>,
    /// The size of all framed key-values that have not been put into a message yet. The message that brings it to 0 is
    /// the last.
    remaining_bytes: u64,
    /// The most key-values that the next message may have.
    keys_max: usize,
    target_bytes: usize,
    /// The fields `header`, `more` and `count` in wire form; `None` after the last message.
    last_fields: Option<Bytes>,
}

impl MessageCutter {
    async fn next_message(&mut self) -> Result<Option<Bytes>, End> {
        if self.last_fields.is_none() {
            return Ok(None);
        }

        let mut kvs = BytesMut::new();
        for _ in 0..self.keys_max {
            if self.remaining_bytes == 0 || kvs.len() >= self.target_bytes {
                break;
            }
            let kv = self.next_kv().await?;
            range_body::put_kv(&mut kvs, &kv);
        }
        self.keys_max = next_keys_max(self.keys_max, kvs.len(), self.target_bytes);

        let last_fields = if self.remaining_bytes == 0 { self.last_fields.take() } else { None };
        Ok(Some(stream_message(&kvs, &last_fields.unwrap_or_default())?))
    }

    /// Takes the next key-value, which must exist.
    async fn next_kv(&mut self) -> Result<Bytes, End> {
        loop {
            if let Some(kv) = self.buffered.pop_front() {
                let remaining_bytes = self.remaining_bytes.checked_sub(range_body::framed_len(kv.len()) as u64);
                self.remaining_bytes = remaining_bytes.ok_or_else(|| Status::bug("a list went on past its length"))?;
                return Ok(kv);
            }

            let chunk = self.chunks.try_next().await?;
            self.buffered = chunk.ok_or_else(|| Status::bug("a list ended before its length"))?.into();
        }
    }
}

/// Adjusts the limit of key-values after a message of `bytes`.
///
/// As in etcd 3.7, it doubles below half of the target size, and halves above twice that size.
fn next_keys_max(keys_max: usize, bytes: usize, target_bytes: usize) -> usize {
    if bytes < target_bytes / 2 {
        keys_max.saturating_mul(2)
    } else if bytes > target_bytes.saturating_mul(2) {
        (keys_max / 2).max(1)
    } else {
        keys_max
    }
}

/// Encodes a `RangeStreamResponse` with its gRPC prefix. Protobuf accepts fields in any order, so the header may follow
/// the key-values.
fn stream_message(kvs: &[u8], last_fields: &[u8]) -> Result<Bytes, Status> {
    let bytes = kvs.len() + last_fields.len();
    let mut message = range_body::stream_head(bytes as u64)?;
    message.reserve(bytes);
    message.extend_from_slice(kvs);
    message.extend_from_slice(last_fields);
    Ok(message.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use mechi_core::outcome::Error;
    use mechi_proto::mvccpb::KeyValue;

    fn kvs(number: usize, value_bytes: usize) -> Vec<Bytes> {
        let kv = |i| KeyValue {
            key: format!("{i:06}").into(),
            value: vec![b'v'; value_bytes].into(),
            mod_revision: 2,
            ..Default::default()
        };
        (0..number).map(|i| kv(i).encode_to_vec().into()).collect()
    }

    fn run(number: usize, value_bytes: usize, target_bytes: usize) -> Vec<pb::RangeResponse> {
        let kvs = kvs(number, value_bytes);
        let left = kvs.iter().map(|kv| range_body::framed_len(kv.len()) as u64).sum();
        let chunks: Vec<Result<_, Error>> = kvs.chunks(7).map(|chunk| Ok(chunk.to_vec())).collect();
        let last = pb::RangeResponse {
            header: Some(pb::ResponseHeader { revision: 5, ..Default::default() }),
            more: true,
            count: 12_345,
            kvs: Vec::new(),
        };
        let pieces = cut_into_messages(Box::pin(stream::iter(chunks)), left, &last, target_bytes);
        let messages: Vec<Bytes> = pieces.try_collect().now_or_never().expect("nothing is waited for").unwrap();
        messages
            .into_iter()
            .map(|mut message| {
                let prefix = message.split_to(mechi_proto::PREFIX_BYTES);
                assert_eq!(&prefix[1..], (message.len() as u32).to_be_bytes());
                pb::RangeStreamResponse::decode(message).unwrap().range_response.expect("every chunk has one")
            })
            .collect()
    }

    #[test]
    fn chunks_hold_every_key_once_and_in_order() {
        for number in [0, 1, 9, 10, 11, 30, 31, 1000] {
            let responses = run(number, 10, 2000);
            let keys: Vec<Bytes> =
                responses.iter().flat_map(|response| &response.kvs).map(|kv| kv.key.clone()).collect();
            let wanted: Vec<Bytes> = (0..number).map(|i| format!("{i:06}").into()).collect();
            assert_eq!(keys, wanted);
        }
    }

    #[test]
    fn header_more_and_count_come_with_the_last_chunk_only() {
        let responses = run(31, 10, 1 << 20);
        assert_eq!(responses.iter().map(|response| response.kvs.len()).collect::<Vec<_>>(), [10, 20, 1]);
        let (last, others) = responses.split_last().unwrap();
        assert!(others.iter().all(|chunk| chunk.header.is_none() && !chunk.more && chunk.count == 0));
        assert_eq!(last.header.as_ref().unwrap().revision, 5);
        assert_eq!((last.more, last.count), (true, 12_345));
    }

    #[test]
    fn an_empty_list_is_one_chunk_with_a_header() {
        let responses = run(0, 0, 1000);
        assert_eq!(responses.len(), 1);
        assert!(responses[0].header.is_some());
    }

    #[test]
    fn chunks_stay_near_the_target() {
        let responses = run(300, 1000, 5000);
        for response in &responses {
            assert!(response.encoded_len() < 5000 + 1100, "{} bytes", response.encoded_len());
        }
        assert_eq!(next_keys_max(10, 4, 10), 20);
        assert_eq!(next_keys_max(10, 5, 10), 10);
        assert_eq!(next_keys_max(10, 20, 10), 10);
        assert_eq!(next_keys_max(10, 21, 10), 5);
        assert_eq!(next_keys_max(1, 21, 10), 1);
    }

    #[test]
    fn a_list_that_fails_midway_ends_with_its_status() {
        let chunks: Vec<Result<_, Error>> = vec![Ok(kvs(10, 1)), Err(Error::Compacted)];
        let pieces = cut_into_messages(Box::pin(stream::iter(chunks)), 1 << 20, &pb::RangeResponse::default(), 1000);
        let end = pieces.try_collect::<Vec<_>>().now_or_never().expect("nothing is waited for").unwrap_err();
        assert!(matches!(end, End::Status(status) if status.text().ends_with("has been compacted")));
    }

    #[test]
    fn sorts_and_filters_do_not_stream() {
        let refused = |request: pb::RangeRequest| check_streamable(&request).map_err(|status| status.text().to_owned());
        let sort = "RangeStream does not support custom sort orders".to_owned();
        let filter = "RangeStream does not support revision filters".to_owned();
        let order = |sort_order: SortOrder, sort_target: SortTarget| pb::RangeRequest {
            sort_order: sort_order as i32,
            sort_target: sort_target as i32,
            ..Default::default()
        };
        assert_eq!(refused(order(SortOrder::None, SortTarget::Key)), Ok(()));
        assert_eq!(refused(order(SortOrder::None, SortTarget::Value)), Ok(()));
        assert_eq!(refused(order(SortOrder::Ascend, SortTarget::Key)), Ok(()));
        assert_eq!(refused(order(SortOrder::Ascend, SortTarget::Mod)), Err(sort.clone()));
        assert_eq!(refused(order(SortOrder::Descend, SortTarget::Key)), Err(sort.clone()));
        let filtered = pb::RangeRequest { max_create_revision: -1, ..Default::default() };
        assert_eq!(refused(filtered.clone()), Err(filter));
        assert_eq!(refused(pb::RangeRequest { sort_order: 2, ..filtered }), Err(sort));
    }
}
