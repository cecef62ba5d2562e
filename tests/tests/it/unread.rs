//! Clients that do not read their responses hold a bounded amount of memory, and stall no other client.

use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::{ResponseFuture, SendRequest};
use mechi_harness::client::revision;
use mechi_harness::fill::fill;
use mechi_harness::memory_group::MemoryGroup;
use mechi_harness::process::Server;
use mechi_harness::rng::Rng;
use mechi_harness::wait::{SOON, until};
use mechi_harness::wire::{self, Watching, metric, put_op};
use mechi_harness::{oracle, size};
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;

const LARGE_BYTES: usize = 500_000;
const LARGE_KEYS: u64 = 20;
const CONNECTIONS: usize = 20;
const STREAMS: usize = 100;

/// The budget of unsent responses with the smallest `--memory-limit`.
const BUDGET_MIB: u64 = 16;

/// What a flood of calls, or of watch streams, may take outside that budget: its state, reads in progress, and the
/// allocator's partly used pages.
const CALLS_MIB: u64 = 64;
const STREAMS_MIB: u64 = 96;

/// A connection whose responses nobody reads yet.
struct Unread {
    send: SendRequest<Bytes>,
    responses: Vec<ResponseFuture>,
}

async fn unread(server: &Server, path: &str, request: &impl Message) -> Unread {
    let socket = TcpStream::connect(server.endpoint()).await.expect("connects");
    let (mut send, connection) = h2::client::handshake(socket).await.expect("speaks HTTP/2");
    tokio::spawn(connection);
    let mut responses = Vec::new();
    for _ in 0..STREAMS {
        let head = http::Request::post(format!("http://localhost/etcdserverpb.{path}"));
        let head = head.header("content-type", "application/grpc").body(()).expect("well formed");
        send = send.ready().await.expect("takes a call");
        let (response, mut stream) = send.send_request(head, false).expect("takes a call");
        stream.send_data(wire::frame(&request.encode_to_vec(), false), true).expect("takes its message");
        responses.push(response);
    }
    Unread { send, responses }
}

async fn flood(server: &Server, path: &str, request: &impl Message) -> Vec<Unread> {
    join_all((0..CONNECTIONS).map(|_| unread(server, path, request))).await
}

async fn read_whole(response: ResponseFuture) -> Bytes {
    let read = async { wire::finish(response.await.expect("responds").into_body()).await };
    tokio::time::timeout(SOON, read).await.expect("arrives in time").expect("is whole")
}

async fn fill_large(server: &Server) {
    fill(&server.endpoint(), 1, LARGE_KEYS, LARGE_BYTES, |n| format!("large/{n:02}")).await;
}

fn get() -> pb::RangeRequest {
    pb::RangeRequest { key: "large/00".into(), ..Default::default() }
}

fn unsent_mib(server: &Server) -> u64 {
    metric(&server.endpoint(), r#"mechi_memory_bytes{part="responses"}"#).expect("it is exported") as u64 >> 20
}

/// Floods a member with 2,000 calls that would take a gigabyte, and checks its memory and another client.
async fn stays_bounded(path: &str, request: &impl Message) {
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    fill_large(&server).await;
    let before = server.memory_mib("VmHWM");
    let flood = flood(&server, path, request).await;
    until("the responses wait", async || unsent_mib(&server) >= BUDGET_MIB / 2).await;
    let mut client = server.client().await;
    for _ in 0..20 {
        assert_eq!(client.get("large/01").await.expect("is served").kvs[0].value.len(), LARGE_BYTES);
        client.put("small", "x").await.expect("is served");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let grown = server.memory_mib("VmHWM") - before;
    assert!(grown < BUDGET_MIB + CALLS_MIB, "the member has grown by {grown} MiB");
    drop(flood);
    until("their memory is free", async || unsent_mib(&server) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_gets_stay_within_the_budget() {
    stays_bounded("KV/Range", &get()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_lists_stay_within_the_budget() {
    let list = pb::RangeRequest { range_end: "large0".into(), ..get() };
    stays_bounded("KV/Range", &list).await;
    stays_bounded("KV/RangeStream", &list).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_transactions_stay_within_the_budget_whether_they_write_or_not() {
    let read = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(get())) };
    for success in [vec![read.clone()], vec![read, put_op("small", "y")]] {
        stays_bounded("KV/Txn", &pb::TxnRequest { success, ..Default::default() }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_read_only_transactions_do_not_get_a_thread_each() {
    let server = Server::mechi(&[]).started();
    let threads = || std::fs::read_dir(format!("/proc/{}/task", server.pid().expect("it runs"))).unwrap().count();
    let before = threads();
    let read = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(get())) };
    let flood = flood(&server, "KV/Txn", &pb::TxnRequest { success: vec![read; 100], ..Default::default() }).await;
    let (_senders, responses): (Vec<_>, Vec<_>) = flood.into_iter().map(|one| (one.send, one.responses)).unzip();
    join_all(responses.into_iter().flatten().map(read_whole)).await;
    assert!(threads() < before + 32, "{before} threads have become {}", threads());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_client_that_reads_again_gets_every_response() {
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    fill_large(&server).await;
    let stalled = unread(&server, "KV/Range", &get()).await;
    until("it holds its share", async || unsent_mib(&server) >= BUDGET_MIB / 4 - 1).await;
    for message in join_all(stalled.responses.into_iter().map(read_whole)).await {
        let response = pb::RangeResponse::decode(message).expect("decodes");
        assert_eq!(response.kvs[0].value.len(), LARGE_BYTES);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watches_that_use_up_the_budget_are_closed_and_a_reading_one_misses_nothing() {
    const PUTS: u64 = 100;
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    let before = server.memory_mib("VmHWM");
    let _flood = flood(&server, "Watch/Watch", &wire::create(wire::prefix("event/"))).await;
    let mut watching = Watching::on(&mut server.client().await, wire::prefix("event/")).await;
    wire::counts(&server.endpoint(), "etcd_debugging_mvcc_watcher_total", (CONNECTIONS * STREAMS + 1) as f64).await;
    fill(&server.endpoint(), 1, PUTS, 8 << 10, |n| format!("event/{n}")).await;
    assert_eq!(watching.events(PUTS as usize).await.len() as u64, PUTS);
    until("a connection is closed", async || server.log().contains("the client does not read")).await;
    let grown = server.memory_mib("VmHWM") - before;
    assert!(grown < BUDGET_MIB + STREAMS_MIB, "the member has grown by {grown} MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_parts_of_memory_add_up_to_the_process_and_unread_values_leave_it() {
    let server = Server::mechi(&[]).started();
    fill_large(&server).await;
    let records = || metric(&server.endpoint(), r#"mechi_memory_bytes{part="records"}"#).expect("it is exported");
    until("the values have left", async || records() < LARGE_BYTES as f64).await;
    server.client().await.get("large/00").await.expect("reads");
    assert!(records() > LARGE_BYTES as f64, "a value that was read is cached");
    let (_, text) = mechi_harness::process::http_get(&server.endpoint(), "/metrics").expect("responds");
    let sum = |name: &str| -> f64 {
        let lines = text.lines().filter(|line| line.starts_with(name));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    assert_eq!(sum("mechi_memory_bytes{"), sum("process_resident_memory_bytes "));
}

mod long {
    use super::*;

    /// The load of the benchmark `steady` for 3 minutes; `--scale 20` makes it an hour.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_in_192_mib_serves_a_steady_load_beside_unread_responses_and_watches() {
        const KEYS: u64 = 30_000;
        const WRITERS: u64 = 10;
        let group = match MemoryGroup::make("unread", 192 << 20) {
            Ok(group) => group,
            Err(error) => return oracle::skip(&format!("no memory cgroup can be created: {error:#}")),
        };
        let mut server = Server::mechi(&[]);
        server.wrapper = group.enter();
        let server = server.started();
        fill(&server.endpoint(), 0, KEYS, 2 << 10, |n| format!("key/{n:033}")).await;
        fill_large(&server).await;
        let mut client = server.client().await;
        let mut kept = revision(client.get("none").await.expect("reads").header);
        for minute in 0..size::scaled(1, 3) {
            // The member closes some of them, so each minute has new ones.
            let watch = wire::create(wire::prefix("key/"));
            let _floods = (flood(&server, "KV/Range", &get()).await, flood(&server, "Watch/Watch", &watch).await);
            let write = async |writer: u64| {
                let (mut client, mut rng) = (server.client().await, Rng::new(minute * WRITERS + writer));
                let (began, mut ticks) = (Instant::now(), tokio::time::interval(Duration::from_millis(WRITERS)));
                while began.elapsed() < Duration::from_secs(60) {
                    ticks.tick().await;
                    client.put(format!("key/{:033}", rng.below(KEYS)), rng.bytes(2 << 10)).await.expect("is served");
                }
            };
            join_all((0..WRITERS).map(write)).await;
            let now = revision(client.get("large/01").await.expect("is served").header);
            let revision = std::mem::replace(&mut kept, now);
            client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.expect("compacts");
            println!("minute {minute}: {} puts, peak {} MiB", now - revision, server.memory_mib("VmHWM"));
        }
        assert_eq!(group.kills(), 0);
    }
}
