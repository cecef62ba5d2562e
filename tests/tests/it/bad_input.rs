//! Invalid requests, each on Mechi and on a real etcd 3.7.5; for invalid flags see `bad_flags.rs`.

use bytes::Bytes;
use mechi_harness::client::Client;
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::process::{Kind, Server};
use mechi_proto::etcdserverpb as pb;
use mechi_tests::raw;
use pb::request_op::Request as Op;
use prost::Message;
use std::time::Duration;

/// How Mechi's answer compares with etcd's.
enum Expect {
    /// Code, text and message are equal, except for ids and the raft term.
    Same,
    /// Code and text are equal; the message contains addresses, sizes or versions.
    Alike,
    /// Not sent to etcd, which would crash; Mechi refuses it as an invalid argument, with this text.
    Ours(&'static str),
}
use Expect::{Alike, Ours, Same};

/// Path, message, metadata and expectation of a request.
struct Row(String, Bytes, Vec<(&'static str, &'static [u8])>, Expect);

fn row(method: &str, message: impl Message, expect: Expect) -> Row {
    Row(format!("/etcdserverpb.{method}"), message.encode_to_vec().into(), Vec::new(), expect)
}

fn asked_with(name: &'static str, value: &'static [u8], expect: Expect) -> Row {
    let Row(path, message, _, expect) = row("KV/Range", range("a"), expect);
    Row(path, message, vec![(name, value)], expect)
}

fn range_op(range: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Op::RequestRange(range)) }
}

fn alarm(action: i32, member_id: u64, alarm: i32, expect: Expect) -> Row {
    row("Maintenance/Alarm", pb::AlarmRequest { action, member_id, alarm }, expect)
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes("v"), ..Default::default() }
}

fn put_op(key: &'static str) -> pb::RequestOp {
    pb::RequestOp { request: Some(Op::RequestPut(put(key))) }
}

fn delete_op(key: &'static str, range_end: &'static str) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false };
    pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) }
}

fn txn(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

fn nested(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
    let txn = pb::TxnRequest { success, failure, ..Default::default() };
    pb::RequestOp { request: Some(Op::RequestTxn(txn)) }
}

fn range(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), ..Default::default() }
}

fn requests() -> Vec<Row> {
    let many = |n: usize| {
        (0..n)
            .map(|n| pb::RequestOp {
                request: Some(Op::RequestPut(pb::PutRequest { key: format!("many{n}").into(), ..Default::default() })),
            })
            .collect::<Vec<_>>()
    };
    let big = |len: usize| pb::PutRequest { key: bytes("big"), value: vec![b'x'; len].into(), ..Default::default() };
    let mut rows = vec![
        row("KV/Range", range(""), Same),
        row("KV/Range", pb::RangeRequest { range_end: bytes("z"), ..range("") }, Same),
        row("KV/Range", pb::RangeRequest { range_end: bytes("a"), ..range("b") }, Same),
        row("KV/Range", pb::RangeRequest { sort_order: 7, ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { sort_target: 9, ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { sort_order: -1, ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { limit: -5, ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { limit: i64::MAX, range_end: bytes("\0"), ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { revision: -9, ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { revision: 1 << 40, ..range("a") }, Same),
        row("KV/Range", pb::RangeRequest { revision: 1, ..range("a") }, Same),
        row(
            "KV/Range",
            pb::RangeRequest { min_mod_revision: 9, max_mod_revision: 3, range_end: bytes("\0"), ..range("a") },
            Same,
        ),
        row("KV/Put", put(""), Same),
        row("KV/Put", pb::PutRequest { ignore_value: true, ..put("a") }, Same),
        row("KV/Put", pb::PutRequest { ignore_value: true, value: Bytes::new(), ..put("missing") }, Same),
        row("KV/Put", pb::PutRequest { ignore_lease: true, lease: 5, ..put("a") }, Same),
        row("KV/Put", pb::PutRequest { ignore_lease: true, ..put("missing") }, Same),
        row("KV/Put", pb::PutRequest { lease: 404, ..put("a") }, Same),
        row("KV/Put", pb::PutRequest { lease: -1, ..put("a") }, Same),
        row("KV/Put", big(1_572_864 - 100), Same),
        row("KV/Put", big(1_572_864), Same),
        row("KV/Put", big(2 << 20), Same),
        row("KV/Put", big(4 << 20), Same),
        row("KV/DeleteRange", pb::DeleteRangeRequest::default(), Same),
        row("KV/DeleteRange", pb::DeleteRangeRequest { key: bytes("b"), range_end: bytes("a"), prev_kv: true }, Same),
        row("KV/Txn", txn(many(128)), Same),
        row("KV/Txn", txn(many(129)), Same),
        row("KV/Txn", pb::TxnRequest { failure: many(129), ..Default::default() }, Same),
        row("KV/Txn", txn(vec![put_op("k"), put_op("k")]), Same),
        row(
            "KV/Txn",
            pb::TxnRequest { success: vec![put_op("k")], failure: vec![put_op("k")], ..Default::default() },
            Same,
        ),
        row("KV/Txn", txn(vec![put_op("k"), delete_op("j", "l")]), Same),
        row("KV/Txn", txn(vec![delete_op("j", "l"), put_op("k")]), Same),
        row("KV/Txn", txn(vec![delete_op("j", "l"), delete_op("j", "l")]), Same),
        row("KV/Txn", txn(vec![put_op("k"), delete_op("k", "")]), Same),
        row("KV/Txn", txn(vec![put_op("k"), nested(vec![put_op("k")], vec![])]), Same),
        row("KV/Txn", txn(vec![nested(vec![put_op("k")], vec![put_op("k")])]), Same),
        row("KV/Txn", txn(vec![nested(vec![put_op("k")], vec![]), nested(vec![put_op("k")], vec![])]), Same),
        row("KV/Txn", txn(vec![delete_op("a", "z"), nested(vec![put_op("k")], vec![])]), Same),
        row("KV/Txn", txn(vec![pb::RequestOp { request: None }]), Same),
        row("KV/Txn", txn(vec![put_op("")]), Same),
        row("KV/Txn", txn(vec![delete_op("", "")]), Same),
        row("KV/Txn", pb::TxnRequest { compare: vec![pb::Compare::default()], ..Default::default() }, Same),
        row("KV/Txn", pb::TxnRequest::default(), Same),
        row("KV/Txn", txn(vec![range_op(range(""))]), Same),
        row("KV/Txn", txn(vec![range_op(pb::RangeRequest { sort_order: 5, ..range("a") })]), Same),
        row("KV/Txn", txn(vec![range_op(pb::RangeRequest { revision: 1 << 40, ..range("a") })]), Same),
        row(
            "KV/Txn",
            txn(vec![
                put_op("k9"),
                pb::RequestOp { request: Some(Op::RequestPut(pb::PutRequest { lease: 404, ..put("k8") })) },
            ]),
            Same,
        ),
        row("KV/Compact", pb::CompactionRequest { revision: 0, physical: false }, Same),
        row("KV/Compact", pb::CompactionRequest { revision: -1, physical: true }, Same),
        row("KV/Compact", pb::CompactionRequest { revision: 1 << 40, physical: false }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 77, ttl: 0 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 77, ttl: 10 }, Same),
        // Short leases are revoked at once, since they might expire on one server first.
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 77 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 78, ttl: -3 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 78 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 78, ttl: 1 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 78 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 78, ttl: 9_000_000_000 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 78 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 77, ttl: 600 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 79, ttl: 9_000_000_001 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: -80, ttl: 600 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 404 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 0 }, Same),
        row("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: 404, keys: true }, Same),
        row("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 404 }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 0, ttl: i64::MAX }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: -80 }, Same),
        row("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: 0, keys: false }, Same),
        row("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 0 }, Same),
        row("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 77 }, Same),
        row("Lease/LeaseLeases", pb::LeaseLeasesRequest {}, Same),
        row("Maintenance/HashKV", pb::HashKvRequest { revision: 1 << 40 }, Same),
        row("Maintenance/HashKV", pb::HashKvRequest { revision: 2 }, Same),
        row("Maintenance/HashKV", pb::HashKvRequest { revision: -1 }, Alike),
        row("Maintenance/Hash", pb::HashRequest {}, Alike),
        row("Maintenance/Status", pb::StatusRequest {}, Alike),
        row("Maintenance/Defragment", pb::DefragmentRequest {}, Same),
        row("Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id: 404 }, Same),
        row("Maintenance/Downgrade", pb::DowngradeRequest { action: 0, version: "3.4.0".into() }, Same),
        row("Cluster/MemberList", pb::MemberListRequest { linearizable: false }, Alike),
        row("Cluster/MemberList", pb::MemberListRequest { linearizable: true }, Alike),
        row("KV/RangeStream", range(""), Same),
        row("KV/RangeStream", pb::RangeRequest { sort_order: 1, sort_target: 3, ..range("a") }, Same),
        row("KV/RangeStream", pb::RangeRequest { sort_target: 9, ..range("a") }, Same),
        row("KV/RangeStream", pb::RangeRequest { sort_order: 2, ..range("a") }, Same),
        row("KV/RangeStream", pb::RangeRequest { min_mod_revision: 1, ..range("a") }, Same),
        row("KV/RangeStream", pb::RangeRequest { revision: 1 << 40, ..range("a") }, Same),
        row("KV/RangeStream", pb::RangeRequest { revision: 1, ..range("a") }, Same),
        row("Auth/AuthStatus", pb::AuthStatusRequest {}, Same),
        row("Auth/Authenticate", pb::AuthenticateRequest { name: "a".into(), password: "b".into() }, Same),
        row("KV/Nothing", pb::HashRequest {}, Same),
        row("Nothing/Range", pb::HashRequest {}, Same),
        Row("/nothing".into(), Bytes::new(), Vec::new(), Same),
        Row("/etcdserverpb.KV/".into(), Bytes::new(), Vec::new(), Same),
        Row("/grpc.health.v1.Health/Check".into(), Bytes::new(), Vec::new(), Same),
        Row("/grpc.health.v1.Health/Check".into(), Bytes::from_static(b"\x0a\x04etcd"), Vec::new(), Same),
        Row("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".into(), Bytes::new(), Vec::new(), Same),
    ];
    rows.extend(alarms());
    let url = || vec!["http://127.0.0.1:1".to_owned()];
    rows.extend([
        row("Cluster/MemberAdd", pb::MemberAddRequest::default(), Same),
        row("Cluster/MemberAdd", pb::MemberAddRequest { peer_ur_ls: vec!["a:1".into()], is_learner: true }, Same),
        row("Cluster/MemberRemove", pb::MemberRemoveRequest { id: 404 }, Same),
        row("Cluster/MemberUpdate", pb::MemberUpdateRequest::default(), Same),
        row("Cluster/MemberUpdate", pb::MemberUpdateRequest { id: 404, peer_ur_ls: url() }, Same),
        row("Cluster/MemberPromote", pb::MemberPromoteRequest { id: 404 }, Same),
    ]);
    rows.extend([
        row("Auth/UserAdd", pb::AuthUserAddRequest::default(), Same),
        row("Auth/UserGet", pb::AuthUserGetRequest { name: "none".into() }, Same),
        row("Auth/AuthEnable", pb::AuthEnableRequest {}, Same),
        row("Auth/RoleAdd", pb::AuthRoleAddRequest::default(), Same),
        row("Auth/RoleGet", pb::AuthRoleGetRequest { role: "none".into() }, Same),
        row("Auth/RoleGrantPermission", pb::AuthRoleGrantPermissionRequest::default(), Same),
        row("Auth/RoleRevokePermission", pb::AuthRoleRevokePermissionRequest::default(), Same),
    ]);
    rows.extend([
        asked_with("hasleader", b"true", Same),
        asked_with("hasleader", b"perhaps", Same),
        asked_with("client-api-version", b"3.5", Same),
        asked_with("client-api-version", b"no version at all", Same),
        asked_with("client-api-version", b"\xff\xfe", Same),
        asked_with("token", b"none", Same),
        asked_with("authorization", b"Bearer none", Same),
    ]);
    for broken in [&b"\xff"[..], b"\x0a\x05ab", b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f"] {
        rows.push(Row("/etcdserverpb.KV/Range".into(), Bytes::from_static(broken), Vec::new(), Same));
    }
    rows.extend([alarm(1, 404, 1, Same), row("KV/Put", put("a"), Same), alarm(2, 404, 1, Same)]);
    rows
}

/// Raises and disarms alarms of every kind, with requests that are refused meanwhile. None remains.
#[rustfmt::skip]
fn alarms() -> Vec<Row> {
    let write = || txn(vec![put_op("k")]);
    vec![
        alarm(0, 0, 0, Same),
        alarm(2, 404, 1, Same),
        alarm(1, 404, 0, Same),
        // etcd makes no response, and dies of using it.
        alarm(9, 0, 0, Ours("etcdserver: unknown alarm action 9")),
        alarm(0, 0, 9, Same),
        alarm(2, 404, 9, Same),
        // etcd panics on every member, and again at each start.
        alarm(1, 404, 9, Ours("etcdserver: unknown alarm type 9")),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 91, ttl: 600 }, Same),
        alarm(1, 404, 1, Same),
        alarm(1, 404, 1, Same),
        alarm(0, 404, 0, Same),
        row("KV/DeleteRange", pb::DeleteRangeRequest { key: bytes("none"), ..Default::default() }, Same),
        row("KV/Range", range("none"), Same),
        row("KV/Put", put("a"), Same),
        row("KV/Txn", write(), Same),
        row("KV/Txn", txn(vec![delete_op("k", "")]), Same),
        row("KV/Compact", pb::CompactionRequest { revision: 4, physical: true }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 90, ttl: 600 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 91 }, Same),
        alarm(2, 404, 1, Same),
        row("KV/Put", put("a"), Same),
        alarm(1, 404, 2, Same),
        alarm(0, 0, 2, Same),
        alarm(0, 0, 1, Same),
        row("KV/Put", put("a"), Same),
        row("KV/DeleteRange", pb::DeleteRangeRequest { key: bytes("a"), ..Default::default() }, Same),
        row("KV/Txn", write(), Same),
        row("KV/Txn", txn(vec![range_op(range("none"))]), Same),
        row("KV/Range", range("none"), Same),
        row("KV/Compact", pb::CompactionRequest { revision: 5, physical: false }, Same),
        row("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 90, ttl: 600 }, Same),
        row("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 77 }, Same),
        row("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: 404, keys: false }, Same),
        row("Maintenance/Status", pb::StatusRequest {}, Alike),
        alarm(2, 404, 2, Same),
        alarm(2, 404, 2, Same),
        row("KV/Txn", write(), Same),
        alarm(0, 0, 0, Same),
    ]
}

/// The time limit of a response. Each run in which etcd does not answer takes that long: sometimes it loses a
/// call that changes an unknown member.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// A comparable answer: code, text, and the message without ids and term.
type Answer = (i32, String, Vec<u8>);

/// Removes the ids and the term from the header, the first field of most responses.
fn masked(path: &str, message: &Bytes) -> Vec<u8> {
    let has_header = path.starts_with("/etcdserverpb.") && message.first() == Some(&0x0a);
    let Some(&len) = message.get(1).filter(|_| has_header) else { return message.to_vec() };
    // A header has less than 128 bytes, so its length takes one byte.
    let (header, rest) = message[2..].split_at(usize::from(len));
    let header = pb::ResponseHeader::decode(header).expect("the first field is a header");
    let header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
    let mut masked = header.encode_length_delimited_to_vec();
    masked.extend_from_slice(rest);
    masked
}

async fn ask(client: &Client, Row(path, message, metadata, _): &Row) -> Answer {
    let call = raw::call(client.channel.clone(), path, message.clone(), metadata);
    let late = || Err(tonic::Status::deadline_exceeded("timed out"));
    match tokio::time::timeout(ANSWER_MAX, call).await.unwrap_or_else(|_| late()) {
        Ok(message) => (0, String::new(), masked(path, &message)),
        // Some builds of protobuf-go put a no-break space into their errors, so that no program relies on them.
        Err(status) => (status.code() as i32, status.message().replace('\u{a0}', " "), Vec::new()),
    }
}

async fn start(kind: Kind) -> (Server, Client) {
    // The smallest TTL is 1.5 election timeouts.
    let (server, mut client) = Server::newest(kind, &NO_ELECTIONS).connected().await;
    for key in ["a", "b", "c"] {
        client.put(key, "1").await.expect("puts");
    }
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.expect("compacts");
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_are_answered_like_by_etcd() {
    let ((_mechi, mut ours), (_etcd, mut theirs)) = (start(Kind::Mechi).await, start(Kind::Etcd).await);
    let mut wrong = Vec::new();
    for row in requests() {
        let Row(path, message, metadata, expect) = &row;
        let mine = ask(&ours, &row).await;
        let mut wanted = match expect {
            Ours(text) => (tonic::Code::InvalidArgument as i32, (*text).to_owned(), Vec::new()),
            Same | Alike => ask(&theirs, &row).await,
        };
        // etcd's raft drops a change of the members without an answer while it takes the previous one for pending.
        if wanted.0 == tonic::Code::DeadlineExceeded as i32 && path.contains(".Cluster/") {
            wanted = ask(&theirs, &row).await;
        }
        if matches!(expect, Alike) {
            wanted.2.clone_from(&mine.2);
        }
        if mine != wanted {
            let shown = &message[..message.len().min(64)];
            wrong.push(format!("{path} {shown:?} {metadata:?}\n  mechi  {mine:?}\n  wanted {wanted:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // Refused requests changed nothing, and both stores are still equal.
    let (mine, real) = (ours.all().await.expect("reads"), theirs.all().await.expect("reads"));
    assert!(mine.count > 0 && mine.kvs == real.kvs, "the stores differ");
}
