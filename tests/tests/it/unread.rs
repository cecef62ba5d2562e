//! Clients that do not read their responses hold a bounded amount of memory, and stall no other client.

use bytes::{Buf, Bytes};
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
    let (send, connection) = h2::client::handshake(socket).await.expect("speaks HTTP/2");
    tokio::spawn(connection);
    let mut responses = Vec::new();
    for _ in 0..STREAMS {
        responses.push(call(&send, path, request).await);
    }
    Unread { send, responses }
}

async fn call(send: &SendRequest<Bytes>, path: &str, request: &impl Message) -> ResponseFuture {
    let head = http::Request::post(format!("http://localhost/etcdserverpb.{path}"));
    let head = head.header("content-type", "application/grpc").body(()).expect("well formed");
    let mut send = send.clone().ready().await.expect("takes a call");
    let (response, mut stream) = send.send_request(head, false).expect("takes a call");
    stream.send_data(wire::frame(&request.encode_to_vec(), false), true).expect("takes its message");
    response
}

/// Connects as gRPC's libraries do: an unread stream fills its own window, and not that of the connection.
async fn connect(server: &Server, stream_window: u32) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(server.endpoint()).await.expect("connects");
    socket.set_nodelay(true).expect("it is TCP");
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(stream_window).initial_connection_window_size(1 << 30);
    let (send, connection) = builder.handshake(socket).await.expect("speaks HTTP/2");
    tokio::spawn(connection);
    send
}

/// The messages of a call that succeeds.
async fn read_messages<M: Message + Default>(response: ResponseFuture) -> Vec<M> {
    let read = async {
        let mut body = response.await.expect("responds").into_body();
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await {
            let data = data.expect("is not reset");
            body.flow_control().release_capacity(data.len()).expect("it was received");
            bytes.extend_from_slice(&data);
        }
        assert_eq!(body.trailers().await.expect("ends").expect("has trailers")["grpc-status"], "0");
        Bytes::from(bytes)
    };
    let mut bytes = tokio::time::timeout(SOON, read).await.expect("arrives in time");

    let mut messages = Vec::new();
    while !bytes.is_empty() {
        bytes.advance(1);
        let length = bytes.get_u32() as usize;
        messages.push(M::decode(bytes.split_to(length)).expect("decodes"));
    }
    messages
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

/// Ranges that take every path of a read: one key, pages, many small values, no values, and other orders.
fn ranges() -> Vec<pb::RangeRequest> {
    let list = |key: &'static str, range_end: &'static str| pb::RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    };
    vec![
        get(),
        list("large/18", "small0"),
        pb::RangeRequest { limit: 2, ..list("large/", "large0") },
        pb::RangeRequest { limit: 900, ..list("small/", "small0") },
        pb::RangeRequest { keys_only: true, ..list("large/", "small0") },
        pb::RangeRequest { sort_order: 2, ..list("large/18", "small/0100") },
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_gets_the_same_responses_beside_its_own_unread_streams() {
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    fill_large(&server).await;
    let mut client = server.client().await;
    let small = (0..3_000).map(|n| (format!("small/{n:04}"), Bytes::from(vec![b'v'; n % 200])));
    wire::put_all(&mut client, small).await.expect("puts");

    for stream_window in [65_535, 9_000] {
        let send = connect(&server, stream_window).await;
        let large = pb::RangeRequest { range_end: "large0".into(), ..get() };
        let mut unread = Vec::new();
        for (path, request) in [("KV/RangeStream", &large), ("KV/Range", &large), ("KV/Range", &get())] {
            for _ in 0..10 {
                unread.push(call(&send, path, request).await.await.expect("each one begins"));
            }
        }

        for request in ranges() {
            let wanted = client.kv.clone().max_decoding_message_size(usize::MAX).range(request.clone()).await;
            let wanted = wanted.expect("reads").into_inner();
            let whole: Vec<pb::RangeResponse> = read_messages(call(&send, "KV/Range", &request).await).await;
            assert!(whole == [wanted.clone()], "{request:?}");
            if request.sort_order != 0 {
                continue;
            }

            let chunks = read_messages::<pb::RangeStreamResponse>(call(&send, "KV/RangeStream", &request).await).await;
            let mut joined = pb::RangeResponse::default();
            for chunk in chunks.into_iter().filter_map(|chunk| chunk.range_response) {
                assert_eq!(joined.header, None, "only the last chunk has a header");
                joined.merge(&chunk.encode_to_vec()[..]).expect("decodes");
            }
            assert!(joined == wanted, "{request:?}");
        }

        // A txn with all of them, between two ranges without a key.
        let none = || [pb::RangeRequest { key: "none".into(), ..Default::default() }];
        let requests = [&none()[..], &ranges(), &none()].concat();
        let read = |range| pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) };
        let txn = pb::TxnRequest { success: requests.iter().cloned().map(read).collect(), ..Default::default() };
        let done = client.kv.txn(txn.clone()).await.expect("reads").into_inner();
        assert!(read_messages::<pb::TxnResponse>(call(&send, "KV/Txn", &txn).await).await == [done.clone()]);

        assert_eq!(done.responses.len(), requests.len());
        for (request, op) in requests.into_iter().zip(done.responses) {
            let mut wanted = client.kv.range(request.clone()).await.expect("reads").into_inner();
            wanted.header = Some(pb::ResponseHeader { revision: revision(wanted.header), ..Default::default() });
            assert!(op.response == Some(pb::response_op::Response::ResponseRange(wanted)), "{request:?}");
        }
        assert!(unsent_mib(&server) < BUDGET_MIB / 2, "the unread streams keep to their connection's share");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_that_fills_its_window_exactly_gets_its_trailers() {
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    fill_large(&server).await;
    let bytes = wire::frame(&server.client().await.get("large/00").await.expect("reads").encode_to_vec(), false).len();

    // Unread lists take the connection's share of the budget, so the range is sent as its window allows.
    let send = connect(&server, bytes as u32).await;
    let large = pb::RangeRequest { range_end: "large0".into(), ..get() };
    let mut unread = Vec::new();
    for _ in 0..10 {
        unread.push(call(&send, "KV/Range", &large).await.await.expect("each one begins"));
    }

    let mut body = call(&send, "KV/Range", &get()).await.await.expect("responds").into_body();
    let read = async {
        let mut received = 0;
        while let Some(data) = body.data().await {
            received += data.expect("is not reset").len();
        }
        received
    };
    assert_eq!(tokio::time::timeout(SOON, read).await.expect("it ends without more room"), bytes);
    assert_eq!(body.trailers().await.expect("is not reset").expect("has trailers")["grpc-status"], "0");
}

/// Watches `prefix` on a connection with large windows, which nothing polls afterwards. Returns the client's port, and
/// what keeps the connection open.
async fn frozen_watcher(server: &Server, prefix: &'static str) -> (u16, impl Sized + use<>) {
    let socket = TcpStream::connect(server.endpoint()).await.expect("connects");
    let port = socket.local_addr().expect("it is bound").port();
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(1 << 30).initial_connection_window_size(1 << 30);
    let (send, mut connection) = builder.handshake::<_, Bytes>(socket).await.expect("speaks HTTP/2");

    let watch = async { call(&send, "Watch/Watch", &wire::create(wire::prefix(prefix))).await.await };
    let watch = tokio::select! {
        watch = watch => watch.expect("begins"),
        ended = &mut connection => panic!("{ended:?}"),
    };
    (port, (send, connection, watch))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_kernel_holds_little_for_a_frozen_watcher() {
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    let (port, _connection) = frozen_watcher(&server, "large/").await;
    wire::counts(&server.endpoint(), "etcd_debugging_mvcc_watcher_total", 1.0).await;

    fill_large(&server).await;
    wire::counts(&server.endpoint(), "etcd_debugging_mvcc_slow_watcher_total", 1.0).await;
    let sockets = std::fs::read_to_string("/proc/net/tcp").expect("the kernel lists its sockets");
    let mut rows = sockets.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let row = rows.find(|row| row[2].ends_with(&format!(":{port:04X}")) && row[3] == "01").expect("it is open");
    let queued = u64::from_str_radix(&row[4][..8], 16).expect("a number");
    assert!((1..256 << 10).contains(&queued), "{queued} bytes wait in the member's socket");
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
async fn a_watch_with_fragments_gets_a_delete_that_is_larger_than_the_memory() {
    const KEYS: u64 = 2_000;
    const VALUE_BYTES: usize = 100_000;
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    fill(&server.endpoint(), 4, KEYS, VALUE_BYTES, |n| format!("gone/{n:04}")).await;

    let mut client = server.client().await;
    let create = pb::WatchCreateRequest { prev_kv: true, fragment: true, ..wire::prefix("gone/") };
    let mut live = Watching::on(&mut client, create.clone()).await;
    let delete = pb::DeleteRangeRequest { key: "gone/".into(), range_end: "gone0".into(), prev_kv: false };
    let deleted_at = revision(client.kv.delete_range(delete).await.expect("deletes").into_inner().header);
    let mut late = Watching::on(&mut client, pb::WatchCreateRequest { start_revision: deleted_at, ..create }).await;
    let after = client.put("gone/after", "").await.expect("puts");

    // Neither client reads on while the previous values are compacted.
    let firsts = [live.next().await, late.next().await];
    client.kv.compact(pb::CompactionRequest { revision: after, physical: true }).await.expect("compacts");

    for (watching, mut response) in [live, late].iter_mut().zip(firsts) {
        let mut count = 0;
        loop {
            for event in &response.events {
                let previous = event.prev_kv.as_ref().expect("it was asked for");
                assert!(previous.key == format!("gone/{count:04}") && previous.value.len() == VALUE_BYTES);
                count += 1;
            }
            if !response.fragment {
                break;
            }
            response = watching.next().await;
        }
        assert_eq!(count, KEYS);
        assert_eq!(watching.next().await.events[0].kv.as_ref().expect("has a key").mod_revision, after);
    }
    let peak = server.memory_mib("VmHWM");
    assert!(peak < 192, "the member has taken {peak} MiB");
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
        const FROZEN_WATCHERS: usize = 500;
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
            let _frozen = join_all((0..FROZEN_WATCHERS).map(|_| frozen_watcher(&server, "key/"))).await;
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
