//! Requests that are only in etcd's WAL have the outcome that etcd gave them.

use super::rig::*;
use super::*;
use mechi_server::storage::recovery::wal_tag;

#[tokio::test(flavor = "multi_thread")]
async fn guarded_transactions_in_the_wal_run_before_the_bump() {
    let etcd = start_etcd(&[]).await;
    let (old, mut client, mut revision) = (database(&etcd), etcd.client().await, 0);
    for count in 1..=300 {
        let done = client.kv.txn(guarded("k", revision, &count.to_string())).await.expect("runs").into_inner();
        revision = mechi_harness::client::revision(done.header);
    }
    kill_with(&etcd, &old);
    let import = Import::of(&etcd.data_dir(), &["--bump-revision=1000"]);
    let found = import.serve().await.get("k").await.expect("reads");
    assert_eq!((&found.kvs[0].value[..], found.kvs[0].mod_revision), (&b"300"[..], 301));
    assert_eq!(mechi_harness::client::revision(found.header), 1_301);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_nospace_refused_stay_refused() {
    let etcd = start_etcd(&[]).await;
    let (old, mut client) = (database(&etcd), etcd.client().await);
    client.put("k", "good").await.expect("puts");
    client.put("gone", "").await.expect("puts");
    set_alarm(&mut client, pb::AlarmType::Nospace, true).await;
    client.put("k", "refused").await.expect_err("no space");
    client.kv.txn(guarded("k", 2, "refused")).await.expect_err("no space");
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1_000 }).await.expect_err("no space");
    client.delete("gone").await.expect("deletes");
    kill_with(&etcd, &old);
    let import = Import::of(&etcd.data_dir(), &[]);
    let mut client = import.serve().await;
    assert_eq!((client.value("k").await, client.value("gone").await), (Some("good".into()), None));
    assert_eq!((import.state().leases.len(), import.state().alarms.len()), (0, 1));
}

/// etcd 3.5.1 checks no permission for these requests, and logs them without a user.
#[tokio::test(flavor = "multi_thread")]
async fn leases_that_etcd_granted_and_revoked_without_a_user_are_granted_and_revoked() {
    let etcd = start_etcd_3_5();
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        command::ctl(oracle::etcdctl_3_5(), &etcd.endpoint(), &format!("--command-timeout=60s {line}")).ok();
    }
    let (old, mut client) = (database(&etcd), etcd.client().await);
    for id in [7, 8] {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 1_000 }).await.expect("grants");
    }
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.expect("revokes");
    client.put("k", "v").await.expect_err("no user");
    kill_with(&etcd, &old);
    let state = Import::of(&etcd.data_dir(), &[]).state();
    assert_eq!((state.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), state.revision), (vec![8], 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_outcome_differs_between_old_releases_refuses_the_import_until_etcd_has_applied_it() {
    let etcd = start_etcd_3_5();
    let (old, mut client) = (database(&etcd), etcd.client().await);
    set_alarm(&mut client, pb::AlarmType::Nospace, true).await;
    let nested = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(guarded("k", 0, "nested"))) };
    client.kv.txn(pb::TxnRequest { success: vec![nested], ..Default::default() }).await.expect("3.5.1 lets it pass");
    set_alarm(&mut client, pb::AlarmType::Nospace, false).await;
    kill_with(&etcd, &old);
    Import::of(&etcd.data_dir(), &[]).assert_refused("its releases differ").assert_refused("stop them with SIGTERM");
    etcd.spawn().expect("it starts");
    etcd.stop().expect("it runs");
    assert_eq!(Import::of(&etcd.data_dir(), &[]).serve().await.value("k").await.as_deref(), Some("nested"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_data_in_the_wal_or_in_the_database_gives_the_same_directory() {
    // It writes its database after every request.
    let etcd = start_etcd(&["--backend-batch-limit=1"]).await;
    let mut client = etcd.client().await;
    client.put("kept", vec![7; 10_000]).await.expect("puts");
    let old = database(&etcd);
    let keep = pb::PutRequest { key: "kept".into(), ignore_value: true, ..Default::default() };
    client.kv.put(keep).await.expect("puts");
    client.auth.user_add(new_user("alice", "secret")).await.expect("adds");
    let malformed = pb::AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: String::new(),
        hashed_password: "?".into(),
    };
    client.auth.user_change_password(malformed).await.expect_err("no hash");
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.expect("compacts");
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1 }).await.expect("grants");
    etcd.stop().expect("it runs");
    let from_database = Import::of(&etcd.data_dir(), &[]);
    fs::write(etcd.data_dir().join("member/snap/db"), old).expect("written");
    let from_wal = Import::of(&etcd.data_dir(), &[]);
    assert_eq!(from_wal.assert_done("later requests").state(), from_database.state());

    // Each directory's WAL has a random tag of its own.
    let untagged = |import: &Import| {
        let mut files = import.files();
        files.retain(|path, _| !path.ends_with(wal_tag::FILE) && !path.iter().any(|part| part == "wal"));
        files
    };
    assert!(untagged(&from_wal) == untagged(&from_database), "the files differ");
}
