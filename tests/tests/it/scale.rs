//! Many leases, watchers and connections take bounded memory. CI runs 2 % of each; the long tier all.
//! `MECHI_SCALE_PERCENT` sets another part.

use futures_util::{StreamExt, stream};
use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::process::Server;
use mechi_harness::size;
use mechi_harness::wait::until;
use mechi_harness::writers::p99;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The memory of a member under load, without its data.
const FIXED_MIB: u64 = 96;

fn scaled(count: u64) -> i64 {
    (count * from_env("MECHI_SCALE_PERCENT", size::fixed(2, 100)) / 100) as i64
}

/// Runs `work` for each number from 1 to `count`, many at once.
async fn each<T>(count: i64, work: impl AsyncFn(i64) -> T) -> Vec<T> {
    stream::iter(1..=count).map(|n| work(n)).buffer_unordered(128).collect().await
}

fn check_memory(server: &Server, count: i64, what: &str, bytes_each_max: u64) {
    let peak = server.memory_mib("VmHWM");
    println!("scale: {count} {what}: the peak was {peak} MiB");
    assert!(peak <= FIXED_MIB + ((count as u64 * bytes_each_max) >> 20), "{count} {what} took {peak} MiB");
}

async fn grant(client: &Client, id: i64, ttl: i64) {
    client.lease.clone().lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("grants");
}

async fn attach(client: &Client, key: i64, lease: i64) {
    let put = pb::PutRequest { key: format!("leased/{key}").into(), lease, ..Default::default() };
    client.kv.clone().put(put).await.expect("puts");
}

async fn leased_keys(client: &Client) -> i64 {
    let all =
        pb::RangeRequest { key: "leased/".into(), range_end: "leased0".into(), count_only: true, ..Default::default() };
    client.kv.clone().range(all).await.expect("counts").into_inner().count
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_takes_less_than_a_kilobyte() {
    let ((server, client), count) = (Server::mechi(&[]).connected().await, scaled(1_000_000));
    each(count, async |id| grant(&client, id, 3_600).await).await;
    check_memory(&server, count, "leases", 1_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_lease_with_many_keys_deletes_all_in_bounded_memory() {
    let ((server, mut client), count) = (Server::mechi(&[]).connected().await, scaled(100_000));
    grant(&client, 1, 3_600).await;
    each(count, async |key| attach(&client, key, 1).await).await;
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("revokes");
    assert_eq!(leased_keys(&client).await, 0);
    check_memory(&server, count, "keys of one lease", 1_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_many_watchers_gets_its_event_in_bounded_memory() {
    let ((server, mut client), count) = (Server::mechi(&[]).connected().await, scaled(1_000));
    let create = pb::WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
    let requests = vec![pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }; 10];
    let streams = each(count, async |_| client.watch.clone().watch(stream::iter(requests.clone())).await).await;
    client.put("a", "1").await.expect("puts");
    for responses in streams {
        let responses = responses.expect("watches").into_inner().take(2 * requests.len());
        let events = responses.fold(0, async |sum, response| sum + response.expect("a response").events.len()).await;
        assert_eq!(events, requests.len());
    }
    check_memory(&server, count, "streams of ten watchers", 50_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_many_connections_is_served_in_bounded_memory() {
    let ((server, _), count) = (Server::mechi(&[]).connected().await, scaled(10_000));
    let connect = async |_| {
        let mut client = server.client().await;
        client.put("a", "1").await.expect("puts");
        client
    };
    let _open = each(count, connect).await;
    check_memory(&server, count, "connections", 64_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_while_many_leases_expire_at_once() {
    let ((server, client), count) = (Server::mechi(&[]).connected().await, scaled(100_000));
    let lease = async |id| {
        grant(&client, id, 15 + count / 4_000).await;
        attach(&client, id, id).await;
    };
    each(count, lease).await;
    // A start renews all leases at the same moment.
    server.stop().expect("it runs");
    server.spawn().expect("it starts");
    let client = server.client().await;
    let fewer_than = async |keys| {
        until("the leases expire", async || leased_keys(&client).await < keys).await;
        sleep(Duration::from_millis(200)).await;
    };
    let before = p99(&server.endpoint(), fewer_than(count)).await;
    let began = Instant::now();
    let meanwhile = p99(&server.endpoint(), fewer_than(1)).await;
    println!(
        "scale: {count} leases expired in {:.1?}; p99 of puts {before:.1?} before, {meanwhile:.1?} meanwhile",
        began.elapsed()
    );
}
