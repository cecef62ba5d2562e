//! A client that sends too much waits, and is refused in the end; other clients are served.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Kind;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;
use tonic_types::StatusExt;

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_names_the_limit_and_a_retry_time_and_spares_other_clients() {
    let cluster = Cluster::direct(Kind::Mechi, None, 2, &["--election-timeout=5000"]).expect("it starts");
    let (noisy, mut other) = (cluster.members[0].client().await, cluster.members[0].client().await);
    // Without a quorum, linearizable reads keep their seats.
    cluster.freeze(1).expect("it runs");
    let mut reads: FuturesUnordered<_> = (0..600).map(|_| async { noisy.clone().get("a").await }).collect();
    let refusal = reads.next().await.expect("one ends").expect_err("there is no quorum");
    assert_eq!((refusal.code(), refusal.message()), (tonic::Code::ResourceExhausted, "etcdserver: too many requests"));
    let limit = &refusal.get_details_quota_failure().expect("a limit").violations[0].description;
    assert_eq!(limit, "a client has 512 seats of the class point-read, and a request waits for at most 5s");
    assert_eq!(refusal.get_details_retry_info().and_then(|info| info.retry_delay), Some(Duration::from_secs(1)));
    assert!(cluster.members[0].log_with(limit).contains(limit));
    let local = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    other.kv.range(local).await.expect("another client has its own seats");
}
