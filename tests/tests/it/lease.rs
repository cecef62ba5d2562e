//! Leases: they expire through the log together with their keys, and never early.

use bytes::Bytes;
use mechi_harness::client::{Client, revision};
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::{SOON, until};
use mechi_harness::wire::{Watching, counts, metric, prefix};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::event::EventType;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tonic::Streaming;

async fn grant(client: &mut Client, id: i64, ttl: i64) {
    let granted = client.lease.lease_grant(pb::LeaseGrantRequest { ttl, id }).await.expect("grants").into_inner();
    assert_eq!((granted.id, granted.ttl), (id, ttl));
}

async fn put(client: &mut Client, key: String, lease: i64) {
    let request = pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() };
    client.kv.put(request).await.expect("puts");
}

fn put_op(key: String, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

async fn time_to_live(client: &mut Client, id: i64) -> pb::LeaseTimeToLiveResponse {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    client.lease.lease_time_to_live(request).await.expect("answers").into_inner()
}

async fn leases(client: &mut Client) -> Vec<i64> {
    let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("lists").into_inner().leases;
    leases.into_iter().map(|lease| lease.id).collect()
}

/// A keep-alive stream.
struct Keeping {
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    answers: Streaming<pb::LeaseKeepAliveResponse>,
}

impl Keeping {
    /// Opens the stream with a first renewal, which must succeed.
    async fn open(client: &mut Client, id: i64) -> Self {
        let (requests, stream) = mpsc::channel(100);
        requests.send(pb::LeaseKeepAliveRequest { id }).await.expect("open");
        let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
        let answers = client.lease.lease_keep_alive(stream).await.expect("opens").into_inner();
        let mut keeping = Self { requests, answers };
        assert!(keeping.answer().await.ttl > 0);
        keeping
    }

    async fn ask(&self, id: i64) {
        self.requests.send(pb::LeaseKeepAliveRequest { id }).await.expect("open");
    }

    async fn answer(&mut self) -> pb::LeaseKeepAliveResponse {
        let answer = tokio::time::timeout(SOON, self.answers.message()).await.expect("soon");
        answer.expect("the stream is well").expect("the stream goes on")
    }

    /// Renews leases, which must still live.
    async fn renew(&mut self, ids: &[i64]) {
        for id in ids {
            self.ask(*id).await;
            assert!(self.answer().await.ttl > 0, "lease {id} has ended");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_ends_with_all_its_keys_in_one_revision() {
    const KEYS: usize = 300;
    // Longer than the requests that use these leases take on a busy machine.
    const TTL: i64 = 8;
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let (mut other, mut owner) = (server.client().await, server.client().await);
    grant(&mut client, 7, 1_000).await;
    grant(&mut client, 5, TTL).await;
    grant(&mut client, 6, TTL).await;
    let mut keeping = Keeping::open(&mut other, 6).await;
    // On a busy machine, these writes together could outlast the leases.
    let keys: Vec<usize> = (0..KEYS).collect();
    for keys in keys.chunks(100) {
        keeping.renew(&[5, 6]).await;
        let success = keys.iter().map(|n| put_op(format!("l/{n:03}"), 5)).collect();
        client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("puts");
    }
    keeping.renew(&[5, 6]).await;
    put(&mut client, "l/000".into(), 7).await;
    put(&mut client, "l/001".into(), 0).await;
    put(&mut client, "kept".into(), 6).await;
    keeping.renew(&[5, 6]).await;
    let watched = pb::WatchCreateRequest { prev_kv: true, ..prefix("l/") };
    let mut watching = Watching::on(&mut client, watched).await;
    let renewed = Instant::now();
    drop(Keeping::open(&mut owner, 5).await);
    let ended = until("the lease ends", async || {
        let next = tokio::time::timeout(Duration::from_millis(500), watching.next()).await;
        keeping.ask(6).await;
        assert_eq!(keeping.answer().await.ttl, TTL, "a lease that is kept alive lives");
        next
    })
    .await;
    let after = renewed.elapsed();
    assert!(after >= Duration::from_secs(TTL.unsigned_abs()), "it ended {after:?} after its renewal");
    println!("lease: TTL {TTL} s ended {after:?} after its renewal");
    assert_eq!(ended.events.len(), KEYS - 2, "those that were put anew without it stay");
    let revisions: Vec<i64> = ended.events.iter().map(|event| event.kv.as_ref().expect("a kv").mod_revision).collect();
    assert!(revisions.iter().all(|at| *at == revision(ended.header)), "{revisions:?}");
    assert!(ended.events.iter().all(|event| event.r#type() == EventType::Delete && event.prev_kv.is_some()));
    assert_eq!(leases(&mut client).await, [6, 7], "soonest to end first");
    let gone = time_to_live(&mut client, 5).await;
    assert_eq!((gone.ttl, gone.granted_ttl, gone.keys.len()), (-1, 0, 0));
    assert_eq!(time_to_live(&mut client, 7).await.keys, [Bytes::from("l/000")]);
    keeping.ask(5).await;
    assert_eq!(keeping.answer().await.ttl, 0, "an ended lease is answered, not refused");
    keeping.renew(&[6]).await;
    let endpoint = server.endpoint();
    counts(&endpoint, "etcd_debugging_server_lease_expired_total", 1.0).await;
    counts(&endpoint, "etcd_debugging_lease_granted_total", 3.0).await;
    counts(&endpoint, "etcd_debugging_lease_revoked_total", 1.0).await;
    assert!(metric(&endpoint, "etcd_debugging_lease_renewed_total") >= Some(3.0));
}

/// Many leases with the same deadline expire without delay, and renewed ones do not.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_leases_can_end_at_once() {
    const LEASES: i64 = 3_000;
    // The renewed lease must outlast the grants of all others on a busy machine.
    const KEPT_TTL: i64 = 600;
    // The other leases must outlast the time between their grant and their put.
    const LEFT_TTL: i64 = 8;
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut granting = tokio::task::JoinSet::new();
    for part in 0..50 {
        let mut client = client.clone();
        granting.spawn(async move {
            for id in (1..=LEASES).filter(|id| id % 50 == part) {
                grant(&mut client, id, if id == 1 { KEPT_TTL } else { LEFT_TTL }).await;
                put(&mut client, format!("many/{id}"), id).await;
            }
        });
    }
    granting.join_all().await;
    let mut keeping = Keeping::open(&mut client, 1).await;
    let mut other = server.client().await;
    let kept = until("all but one have ended", async || {
        keeping.ask(1).await;
        assert_eq!(keeping.answer().await.ttl, KEPT_TTL);
        let left = leases(&mut other).await;
        (left.len() <= 1).then_some(left)
    })
    .await;
    assert_eq!(kept, [1]);
    let left = client.all().await.expect("reads");
    assert_eq!((left.count, &left.kvs[0].key[..]), (1, &b"many/1"[..]));
    counts(&server.endpoint(), "etcd_debugging_server_lease_expired_total", (LEASES - 1) as f64).await;
}

/// Keep-alives that arrived while the process was paused are processed before leases expire.
#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_leader_reads_keep_alives_before_it_ends_leases() {
    // Longer than the requests before the pause take on a busy machine.
    const TTL: i64 = 8;
    let (server, mut client) = Server::mechi(&[]).connected().await;
    grant(&mut client, 1, TTL).await;
    grant(&mut client, 2, TTL).await;
    put(&mut client, "kept".into(), 1).await;
    put(&mut client, "lost".into(), 2).await;
    let mut keeping = Keeping::open(&mut client, 1).await;
    server.freeze().expect("stops");
    keeping.ask(1).await;
    tokio::time::sleep(Duration::from_secs(TTL.unsigned_abs() + 2)).await;
    server.thaw().expect("goes on");
    assert_eq!(keeping.answer().await.ttl, TTL, "its renewal was on its way when the deadline passed");
    let mut other = server.client().await;
    until("the lease that nobody renewed ends", async || {
        keeping.ask(1).await;
        assert_eq!(keeping.answer().await.ttl, TTL);
        other.value("lost").await.is_none()
    })
    .await;
    assert_eq!(client.get("kept").await.expect("reads").count, 1);
}

/// Leases, their keys and their remaining times survive SIGKILL; a renewal replaces the stored remaining time.
#[tokio::test(flavor = "multi_thread")]
async fn leases_keep_their_remaining_time_over_a_kill() {
    let (server, mut client) = Server::mechi(&["--lease-checkpoint-interval=100ms"]).connected().await;
    grant(&mut client, 1, 1_000).await;
    grant(&mut client, 2, 1_000).await;
    put(&mut client, "a".into(), 1).await;
    put(&mut client, "b".into(), 1).await;
    until("some of their time has passed", async || time_to_live(&mut client, 1).await.ttl <= 995).await;
    let mut keeping = Keeping::open(&mut client, 2).await;
    keeping.ask(2).await;
    assert_eq!(keeping.answer().await.ttl, 1_000);
    // Its next checkpoint is soon, and a kill before that changes nothing here.
    server.restart();
    let mut client = server.client().await;
    assert_eq!(leases(&mut client).await, [1, 2]);
    // Queried first, since the other lease's remaining time decreases.
    let renewed = time_to_live(&mut client, 2).await;
    let noted = time_to_live(&mut client, 1).await;
    // A new leader adds an election timeout to every lease.
    assert!(noted.ttl <= 997, "{} seconds left: the note was lost", noted.ttl);
    assert_eq!((noted.granted_ttl, &noted.keys[..]), (1_000, &[Bytes::from("a"), Bytes::from("b")][..]));
    assert!(renewed.ttl > noted.ttl, "{} seconds left: an old note outlived the renewal", renewed.ttl);
    let before = client.all().await.expect("reads");
    let revoked = client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("revokes").into_inner();
    assert_eq!(revision(revoked.header), revision(before.header) + 1, "one revision for both keys");
    assert_eq!(client.all().await.expect("reads").count, 0);
    server.restart();
    let mut client = server.client().await;
    assert_eq!(leases(&mut client).await, [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_with_the_same_ttl_are_listed_in_the_order_of_grants() {
    let ids = [50, 10, 40, 20, 30];
    for kind in [Kind::Mechi, Kind::Etcd] {
        let server = Server::start(kind, &[]).expect("starts");
        let mut client = server.client().await;
        for id in ids {
            grant(&mut client, id, 600).await;
        }
        assert_eq!(leases(&mut client).await, ids, "{kind:?}");
        grant(&mut client, 5, 300).await;
        assert_eq!(leases(&mut client).await, [5, 50, 10, 40, 20, 30], "{kind:?} lists what ends first before them");
    }
}
