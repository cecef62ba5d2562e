//! The quota on live bytes: above it, writes that need space are refused until NOSPACE ends; those that free
//! space never are.

use bytes::Bytes;
use mechi_core::limits::NOSPACE_RELIEF_TIME;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::wait::until;
use mechi_harness::wire::{metric, put_op};
use mechi_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use pb::request_op::Request as Op;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const QUOTA: u64 = 2 << 20;
const VALUE: &[u8] = &[b'v'; 20_000];

fn assert_full<T: std::fmt::Debug>(refused: Result<T, Status>) {
    let refused = refused.expect_err("growth is refused");
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn growth_stops_at_the_quota_until_the_alarm_is_disarmed() {
    let (server, mut client) = Server::mechi(&[&format!("--quota-backend-bytes={QUOTA}")]).connected().await;
    let endpoint = server.endpoint();
    assert_eq!(metric(&endpoint, "etcd_server_quota_backend_bytes"), Some(QUOTA as f64));
    client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 1_000, id: 7 }).await.expect("grants");
    client.kv.put(pb::PutRequest { key: "leased".into(), lease: 7, ..Default::default() }).await.expect("puts");
    // Writes the same key repeatedly: all revisions that are not compacted count as live bytes.
    let (mut puts, mut warned) = (0, false);
    let refused = loop {
        match client.put("grow", VALUE).await {
            Ok(_) => puts += 1,
            Err(refused) => break refused,
        }
        let used = metric(&endpoint, "mechi_quota_used_ratio").expect("a number");
        assert!(used <= 1.05, "{used} of the quota is used");
        warned |= (0.8..1.0).contains(&used);
    };
    assert!(warned && puts > 90, "{puts} puts");
    assert_full::<()>(Err(refused));
    let raised = client.alarms().await.expect("lists");
    assert_eq!(raised.len(), 1);
    assert_eq!(raised[0].alarm(), pb::AlarmType::Nospace);
    assert_eq!(
        http_get(&endpoint, "/health").expect("answers"),
        (503, "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n".into())
    );
    assert_eq!(http_get(&endpoint, "/health?exclude=NOSPACE").expect("answers").0, 200);
    assert_eq!(http_get(&endpoint, "/readyz").expect("answers").0, 200, "NOSPACE is no reason not to be ready");
    let member = format!("{:x}", raised[0].member_id);
    let alarm = format!("etcd_debugging_server_alarms{{alarm_type=\"NOSPACE\",server_id=\"{member}\"}}");
    assert_eq!(metric(&endpoint, &alarm), Some(1.0));
    let status = client.status().await.expect("answers");
    assert_eq!(status.errors, [format!("memberID:{} alarm:NOSPACE", raised[0].member_id)]);
    assert_eq!(status.db_size_quota as u64, QUOTA);

    // Every kind of write that needs space is refused.
    assert_full(client.put("other", VALUE).await);
    let txn = |op| pb::TxnRequest { success: vec![op], ..Default::default() };
    assert_full(client.kv.txn(txn(put_op("t", VALUE))).await);
    let nested = pb::RequestOp { request: Some(Op::RequestTxn(txn(put_op("t", VALUE)))) };
    assert_full(client.kv.txn(txn(nested)).await);

    // Reads, deletes and compaction are not.
    assert_eq!(client.get("grow").await.expect("reads").count, 1);
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.expect("revokes");
    let delete = pb::DeleteRangeRequest { key: "nothing".into(), ..Default::default() };
    let delete_op = pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) };
    client.kv.txn(txn(delete_op)).await.expect("a txn that only deletes passes");
    let now = client.delete("grow").await.expect("deletes");
    client.kv.compact(pb::CompactionRequest { revision: now, physical: true }).await.expect("compacts");

    // There is space again, but the alarm remains for a minute, unless an operator disarms it.
    assert_full(client.put("grow", VALUE).await);
    assert_full(client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 1_000, id: 8 }).await);
    assert_eq!(client.alarms().await.expect("lists"), raised);
    assert_eq!(http_get(&endpoint, "/health").expect("answers").0, 503);
    let disarm = pb::AlarmRequest {
        action: AlarmAction::Deactivate as i32,
        member_id: raised[0].member_id,
        alarm: pb::AlarmType::Nospace as i32,
    };
    assert_eq!(client.maintenance.alarm(disarm).await.expect("disarms").into_inner().alarms, raised);
    assert_eq!(client.alarms().await.expect("lists"), []);
    assert_eq!(http_get(&endpoint, "/health").expect("answers"), (200, "{\"health\":\"true\",\"reason\":\"\"}".into()));
    assert_eq!(metric(&endpoint, &alarm), None);
    client.put("grow", VALUE).await.expect("puts");
    client.kv.txn(txn(put_op("t", VALUE))).await.expect("puts");
    client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 1_000, id: 8 }).await.expect("grants");

    // It is raised again when space runs out again, also by a lease grant.
    while client.put("grow", VALUE).await.is_ok() {}
    while client.put("grow", Bytes::new()).await.is_ok() {}
    assert_eq!(client.alarms().await.expect("lists"), raised);
}

/// A member that has raised NOSPACE.
async fn full() -> Server {
    let (server, mut client) = Server::mechi(&[&format!("--quota-backend-bytes={QUOTA}")]).connected().await;
    while client.put("grow", VALUE).await.is_ok() {}
    assert_eq!(client.alarms().await.expect("lists").len(), 1);
    server
}

async fn free(server: &Server) {
    let mut client = server.client().await;
    let revision = client.delete("grow").await.expect("deletes");
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacts");
}

#[tokio::test(flavor = "multi_thread")]
async fn nospace_ends_after_a_minute_with_room_unless_a_client_has_raised_it() {
    let (still_full, by_hand, freed, mut enlarged) = tokio::join!(full(), full(), full(), full());
    let mut client = by_hand.client().await;
    let pb::AlarmMember { member_id, alarm } = client.alarms().await.expect("lists")[0];
    let raise = pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm };
    client.maintenance.alarm(raise).await.expect("raises");
    free(&by_hand).await;

    let began = Instant::now();
    free(&freed).await;
    enlarged.must_stop();
    enlarged.flags.push(format!("--quota-backend-bytes={}", 2 * QUOTA));
    enlarged.spawn().expect("starts again");

    tokio::time::sleep(NOSPACE_RELIEF_TIME - Duration::from_secs(10)).await;
    for server in [&freed, &enlarged] {
        let mut client = server.client().await;
        until("puts are taken again", async || client.put("grow", VALUE).await).await;
        assert!(began.elapsed() >= NOSPACE_RELIEF_TIME);
        assert_eq!(client.alarms().await.expect("lists"), []);
        server.log_with("NOSPACE has ended");
    }

    // These have waited longer than the others.
    for server in [&still_full, &by_hand] {
        assert_full(server.client().await.put("small", "").await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_lease_counts_as_growth() {
    let (mut server, mut client) = Server::mechi(&["--quota-backend-bytes=100000"]).connected().await;
    client.put("k", vec![b'v'; 2_000]).await.expect("puts");
    server.stop().expect("stops");
    server.flags.push("--quota-backend-bytes=1000".into());
    server.spawn().expect("starts again");
    let mut client = server.client().await;
    assert_full(client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 1_000, id: 7 }).await);
    assert_eq!(client.alarms().await.expect("lists").len(), 1);
    let (negative, mut client) = Server::mechi(&["--quota-backend-bytes=-1"]).connected().await;
    client.put("k", "v").await.expect("no quota");
    assert_eq!(metric(&negative.endpoint(), "mechi_quota_used_ratio"), Some(0.0));
}

/// Each member checks its own quota. It applies what another member has accepted, and then raises the alarm.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_above_its_quota_raises_the_alarm() {
    let mut cluster = Cluster::start(Kind::Mechi, 2, &NO_ELECTIONS).expect("two members start");
    cluster.stop(0).expect("stops");
    cluster.members[0].flags.push("--quota-backend-bytes=65536".into());
    cluster.spawn(0).expect("starts again");
    let small = cluster.status(0).await.expect("tells").header.expect("a header").member_id;
    let mut client = cluster.members[1].client().await;
    client.put("k", vec![b'v'; 64 << 10]).await.expect("the write's own result is not touched");
    let raised = until("the member raises the alarm", async || client.alarms().await.expect("lists").pop()).await;
    assert_eq!((raised.member_id, raised.alarm()), (small, pb::AlarmType::Nospace));
    for member in &cluster.members {
        let mut client = member.client().await;
        // The list is linearizable, so this member has applied the alarm.
        assert_eq!(client.alarms().await.expect("lists").len(), 1);
        assert_full(client.put("k", "v").await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_quota_stays_the_same_over_restarts() {
    let mut server = Server::mechi(&[]);
    let _disk = server.on_small_disk(640);
    server.spawn().expect("mechi starts");
    let quota = metric(&server.endpoint(), "etcd_server_quota_backend_bytes").expect("a number");
    assert!((150e6..220e6).contains(&quota), "{quota} bytes of 640 MiB");
    let mut client = server.client().await;
    for n in 0..60 {
        client.put(format!("k{n}"), mechi_harness::rng::Rng::new(n).bytes(1 << 20)).await.expect("puts");
    }
    server.stop().expect("stops");
    server.spawn().expect("starts again");
    assert_eq!(metric(&server.endpoint(), "etcd_server_quota_backend_bytes"), Some(quota));
}
