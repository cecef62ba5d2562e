//! Maintenance calls to one member: status, hashes, and unsupported calls.

use bytes::Bytes;
use mechi_harness::client::revision;
use mechi_harness::process::Server;
use mechi_proto::etcdserverpb as pb;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn status_has_the_fields_that_tools_read() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let empty = client.status().await.expect("answers");
    assert!(empty.db_size > 0 && empty.db_size < 53_248, "an empty store of {} bytes", empty.db_size);
    for n in 0..100 {
        client.put(format!("k{n}"), vec![b'v'; 1_000]).await.expect("puts");
    }
    let status = client.status().await.expect("answers");
    let header = status.header.expect("a header");
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.5", "3.7.0"));
    assert_eq!(header.revision, 101);
    assert_eq!((status.leader, status.raft_term), (header.member_id, header.raft_term));
    assert!(header.cluster_id != 0 && status.raft_term > 0);
    assert!(status.raft_applied_index >= empty.raft_applied_index + 100);
    assert!(status.raft_index >= status.raft_applied_index);
    assert!(status.db_size >= empty.db_size + 100_000 && status.db_size_in_use <= status.db_size);
    assert!(status.db_size_quota > 0 && !status.is_learner && status.errors.is_empty());
    assert_eq!(status.downgrade_info, Some(pb::DowngradeInfo::default()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_names_the_leader_in_hexadecimal() {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let status = client.status().await.expect("answers");
    let log = server.log_with(&format!("\"leader\":\"{:x}\"", status.leader));
    assert!(!log.contains("MemberId("), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_header_of_a_hash_under_load_has_the_hashed_revision() {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut writer = server.client().await;
    let write = async {
        for n in 0..u32::MAX {
            writer.put(format!("{}", n % 5_000), vec![b'v'; 100]).await.expect("puts");
        }
    };
    let hash = async {
        // Each round that finds a new revision ran beside writes.
        let mut revisions = std::collections::BTreeSet::new();
        while revisions.len() < 300 {
            let kv = client.hash_kv(0).await.expect("answers");
            assert_eq!(revision(kv.header), kv.hash_revision);
            revisions.insert(kv.hash_revision);
        }
    };
    tokio::select! { () = write => {}, () = hash => {} }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_answers_maintenance_calls() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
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
