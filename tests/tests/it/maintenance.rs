//! Maintenance calls to one member: status, alarms, hashes, and unsupported calls.

use bytes::Bytes;
use mechi_harness::client::{Client, revision};
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::wire::put_op;
use mechi_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use tonic::{Code, Status};

async fn start(kind: Kind) -> (Server, Client) {
    let server = Server::start(kind, &[]).expect("starts");
    let client = Client::connect(&server.endpoint()).await.expect("answers");
    (server, client)
}

async fn alarm(client: &mut Client, action: AlarmAction, member_id: u64, alarm: pb::AlarmType) -> pb::AlarmResponse {
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm: alarm as i32 };
    client.maintenance.alarm(request).await.expect("answers").into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_has_the_fields_that_tools_read() {
    let (_server, mut client) = start(Kind::Mechi).await;
    let empty = client.maintenance.status(pb::StatusRequest {}).await.expect("answers").into_inner();
    assert!(empty.db_size > 0 && empty.db_size < 53_248, "an empty store of {} bytes", empty.db_size);
    for n in 0..100 {
        client.put(format!("k{n}"), vec![b'v'; 1_000]).await.expect("puts");
    }
    let status = client.maintenance.status(pb::StatusRequest {}).await.expect("answers").into_inner();
    let header = status.header.expect("a header");
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.1", "3.7.0"));
    assert_eq!(header.revision, 101);
    assert_eq!((status.leader, status.raft_term), (header.member_id, header.raft_term));
    assert!(header.cluster_id != 0 && status.raft_term > 0);
    assert!(status.raft_applied_index >= empty.raft_applied_index + 100);
    assert!(status.raft_index >= status.raft_applied_index);
    assert!(status.db_size >= empty.db_size + 100_000 && status.db_size_in_use <= status.db_size);
    assert!(status.db_size_quota > 0 && !status.is_learner && status.errors.is_empty());
    assert_eq!(status.downgrade_info, Some(pb::DowngradeInfo::default()));
}

/// The code and text of an error.
fn outcome<T>(answer: Result<T, Status>) -> String {
    match answer {
        Ok(_) => "passes".into(),
        Err(refused) => format!("{:?} {}", refused.code(), refused.message()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_corrupt_alarm_refuses_the_same_requests_as_etcd() {
    let mut said = Vec::new();
    for kind in [Kind::Mechi, Kind::Etcd] {
        let (server, mut client) = start(kind).await;
        client.put("a", "1").await.expect("puts");
        let member = client.all().await.expect("reads").header.expect("a header").member_id;
        client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 100, id: 7 }).await.expect("grants");
        let mut lines = Vec::new();
        let none = alarm(&mut client, AlarmAction::Deactivate, member, pb::AlarmType::Corrupt).await;
        lines.push(format!("{} to disarm", none.alarms.len()));
        let raised = alarm(&mut client, AlarmAction::Activate, member, pb::AlarmType::Corrupt).await;
        lines.push(format!("{:?}", raised.alarms.iter().map(|alarm| alarm.alarm()).collect::<Vec<_>>()));
        let listed = alarm(&mut client, AlarmAction::Get, 0, pb::AlarmType::None).await;
        assert_eq!(listed.alarms, raised.alarms);
        lines.push(outcome(client.put("a", "2").await));
        lines.push(outcome(
            client.kv.delete_range(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() }).await,
        ));
        let txn = pb::TxnRequest { success: vec![put_op("a", "2")], ..Default::default() };
        lines.push(outcome(client.kv.txn(txn).await));
        lines.push(outcome(client.kv.compact(pb::CompactionRequest { revision: 2, physical: false }).await));
        lines.push(outcome(client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 100, id: 8 }).await));
        lines.push(outcome(client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await));
        lines.push(outcome(client.get("a").await));
        lines.push(outcome(client.maintenance.status(pb::StatusRequest {}).await));
        lines.push(format!("{:?}", http_get(&server.endpoint(), "/health").expect("answers")));
        let disarmed = alarm(&mut client, AlarmAction::Deactivate, member, pb::AlarmType::Corrupt).await;
        assert_eq!(disarmed.alarms, raised.alarms);
        lines.push(outcome(client.put("a", "3").await));
        if kind == Kind::Mechi {
            assert_eq!(http_get(&server.endpoint(), "/readyz").expect("answers").0, 200);
        }
        said.push(lines);
    }
    assert_eq!(said[0], said[1]);
}

/// NOSPACE refuses writes that need space until it is disarmed, whichever member raised it.
#[tokio::test(flavor = "multi_thread")]
async fn the_nospace_alarm_refuses_the_same_requests_as_etcd() {
    let mut said = Vec::new();
    for kind in [Kind::Mechi, Kind::Etcd] {
        let (_server, mut client) = start(kind).await;
        client.put("a", "1").await.expect("puts");
        client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 100, id: 7 }).await.expect("grants");
        let txn = |op| pb::TxnRequest { success: vec![op], ..Default::default() };
        let delete = || pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
        let delete_op = pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete())) };
        // The alarm of another member.
        let raised = alarm(&mut client, AlarmAction::Activate, 4711, pb::AlarmType::Nospace).await;
        let mut lines = vec![format!("{:?}", raised.alarms)];
        lines.push(outcome(client.put("b", "1").await));
        lines.push(outcome(client.kv.txn(txn(put_op("b", "1"))).await));
        lines.push(outcome(client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 100, id: 8 }).await));
        lines.push(outcome(client.get("a").await));
        lines.push(outcome(client.kv.txn(txn(delete_op)).await));
        lines.push(outcome(client.kv.delete_range(delete()).await));
        lines.push(outcome(client.kv.compact(pb::CompactionRequest { revision: 2, physical: true }).await));
        lines.push(outcome(client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await));
        lines.push(outcome(client.put("b", "1").await));
        alarm(&mut client, AlarmAction::Deactivate, 4711, pb::AlarmType::Nospace).await;
        lines.push(outcome(client.put("b", "1").await));
        said.push(lines);
    }
    assert_eq!(said[0], said[1]);
    assert_eq!(said[0].iter().filter(|line| line.contains("database space exceeded")).count(), 4, "{said:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_names_the_leader_in_hexadecimal() {
    let (server, mut client) = start(Kind::Mechi).await;
    let status = client.maintenance.status(pb::StatusRequest {}).await.expect("answers").into_inner();
    let log = server.log_with(&format!("\"leader\":\"{:x}\"", status.leader));
    assert!(!log.contains("MemberId("), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_header_of_a_hash_under_load_has_the_hashed_revision() {
    let (server, mut client) = start(Kind::Mechi).await;
    let endpoint = server.endpoint();
    let writer = tokio::spawn(async move {
        let mut client = Client::connect(&endpoint).await.expect("answers");
        for n in 0.. {
            client.put(format!("{}", n % 5_000), Bytes::from(vec![b'v'; 100])).await.expect("puts");
        }
    });
    for _ in 0..300 {
        let kv = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("answers").into_inner();
        assert_eq!(revision(kv.header), kv.hash_revision);
    }
    writer.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_answers_maintenance_calls() {
    let (_server, mut client) = start(Kind::Mechi).await;
    client.put("a", Bytes::from(vec![b'v'; 1_000])).await.expect("puts");
    let maintenance = &mut client.maintenance;
    let defragmented = maintenance.defragment(pb::DefragmentRequest {}).await.expect("passes").into_inner();
    assert_eq!(defragmented.header, None, "etcd gives none");
    let hash = maintenance.hash(pb::HashRequest {}).await.expect("answers").into_inner();
    let again = maintenance.hash(pb::HashRequest {}).await.expect("answers").into_inner();
    assert_eq!(hash, again);
    assert_eq!(revision(hash.header), 2);
    let kv = maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("answers").into_inner();
    assert_eq!((kv.compact_revision, kv.hash_revision), (-1, 2));
    let future = maintenance.hash_kv(pb::HashKvRequest { revision: 9 }).await.expect_err("refused");
    assert_eq!(future.message(), "etcdserver: mvcc: required revision is a future revision");
    let own = hash.header.expect("a header").member_id;
    let moved =
        maintenance.move_leader(pb::MoveLeaderRequest { target_id: own }).await.expect("to itself").into_inner();
    assert_eq!(moved.header, None);
    let nobody = maintenance.move_leader(pb::MoveLeaderRequest { target_id: 1 }).await.expect_err("no member");
    assert_eq!((nobody.code(), nobody.message()), (Code::FailedPrecondition, "etcdserver: bad leader transferee"));
    let members = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await.expect("lists");
    let members = members.into_inner();
    assert_eq!(revision(members.header), 0, "cluster answers carry no revision");
    assert_eq!((members.members.len(), members.members[0].id), (1, own));
}
