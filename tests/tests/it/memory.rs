//! A store larger than its memory limit serves many large lists at once; the process survives, and keep-alives are
//! answered.
//!
//! CI runs 20 lists of 72 MiB on one member with a limit of 64. The long tier runs 20 of 1 GiB on three members, whose
//! leader has default flags and a cgroup of half that size. `MECHI_MEMORY_MIB=2048` runs 100 of 2 GiB there.

use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::fill::fill;
use mechi_harness::memory_group::MemoryGroup;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wire::{self, put_op};
use mechi_harness::writers::p99;
use mechi_harness::{oracle, size};
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;

/// The process may need this much memory beside twice its limit: for the store, the allocator, connections and code.
/// Lists in memory would need several times as much.
const FIXED_MIB: u64 = 320;

const VALUE_BYTES: usize = 64 * 1024;

/// The window of a client. With the default, the test would spend most of its time on updates of it.
const WINDOW_BYTES: u32 = 1 << 20;

/// The largest size of a key-value's key, revisions and lengths in a response.
const RECORD_OVERHEAD_BYTES: u64 = 48;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_full_lists_need_little_memory() {
    let mib = from_env("MECHI_MEMORY_MIB", size::fixed(72, 1_024));
    let group = match (mib > 128).then(|| MemoryGroup::make("lists", mib << 19)).transpose() {
        Ok(group) => group,
        Err(error) => return oracle::skip(&format!("no memory cgroup can be created: {error:#}")),
    };
    let (members, flag) = if group.is_some() { (3, "--quota-backend-bytes=-1") } else { (1, "--memory-limit=64MiB") };
    let count = if mib > 1_024 { 100 } else { 20 };
    let mut cluster = Cluster::direct(Kind::Mechi, None, members, &[flag]).expect("mechi starts");
    if let Some(group) = &group {
        cluster.stop(0).expect("it runs");
        cluster.members[0].wrapper = group.enter();
        cluster.spawn(0).expect("it starts in its cgroup");
        cluster.make_leader(0).await.expect("it leads");
    }
    let server = &cluster.members[0];
    let keys = (mib << 20) / VALUE_BYTES as u64;
    fill(&server.endpoint(), 0, keys, VALUE_BYTES, |n| format!("big/{n:08}")).await;
    if listed(keys) < keys {
        let mut client = server.client().await;
        let refused = client.all().await.expect_err("longer than any client could take");
        assert!(refused.message().contains("trying to send message larger than max"), "{refused}");
    }
    let term = cluster.status(0).await.expect("answers").raft_term;
    let stop = Arc::new(AtomicBool::new(false));
    let keeper = tokio::spawn(keep_alive(server.endpoint(), stop.clone()));
    let began = Instant::now();
    let lists: Vec<_> = (0..count).map(|_| tokio::spawn(list(server.endpoint(), listed(keys)))).collect();
    let all_lists = async {
        for list in lists {
            let got = list.await.expect("no panic").expect("a full list");
            assert!(got > listed(keys) * VALUE_BYTES as u64, "a list of {got} bytes is not whole");
        }
    };
    let puts = p99(&server.endpoint(), all_lists).await;
    stop.store(true, Ordering::Relaxed);
    let renewals = keeper.await.expect("no panic").expect("the lease lives");
    let peak = server.memory_mib("VmHWM");
    println!(
        "memory: {count} lists of {mib} MiB in {:.1?}, peak {peak} MiB; p99 of keep-alives {renewals:.1?}, of puts {puts:.1?}",
        began.elapsed()
    );
    assert_eq!(cluster.status(0).await.expect("answers").raft_term, term, "the leader changed");
    match &group {
        Some(group) => assert_eq!(group.kills(), 0),
        None => assert!(peak < 2 * 64 + FIXED_MIB, "the peak was {peak} MiB: the limit has no effect"),
    }
}

/// Renews a lease until `stop`; returns the p99 of the renewals.
async fn keep_alive(endpoint: String, stop: Arc<AtomicBool>) -> anyhow::Result<Duration> {
    let mut client = Client::connect(&endpoint).await?;
    let id = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 10, id: 0 }).await?.into_inner().id;
    let (tx, rx) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(rx);
    tx.send(pb::LeaseKeepAliveRequest { id }).await?;
    let mut answers = client.lease.lease_keep_alive(requests).await?.into_inner();
    answers.message().await?;
    let mut took = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        tx.send(pb::LeaseKeepAliveRequest { id }).await?;
        let answer = answers.message().await?;
        anyhow::ensure!(answer.is_some_and(|answer| answer.ttl > 0), "the lease was lost");
        took.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    took.sort_unstable();
    Ok(took[took.len() * 99 / 100])
}

/// The number of keys in the longest list: gRPC clients count a message's bytes in an int32.
fn listed(keys: u64) -> u64 {
    keys.min(i32::MAX as u64 / (VALUE_BYTES as u64 + RECORD_OVERHEAD_BYTES))
}

/// Lists everything over plain HTTP/2 and discards it; returns the number of bytes.
async fn list(endpoint: String, keys: u64) -> anyhow::Result<u64> {
    let tcp = TcpStream::connect(&endpoint).await?;
    let (send, connection) = h2::client::Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(WINDOW_BYTES)
        .handshake::<_, bytes::Bytes>(tcp)
        .await?;
    tokio::spawn(connection);
    let mut send = send.ready().await?;
    let request = http::Request::post(format!("http://{endpoint}/etcdserverpb.KV/Range"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let (response, mut body) = send.send_request(request, false)?;
    let range_end = format!("big/{keys:08}").into();
    let range = pb::RangeRequest { key: "big/".into(), range_end, ..Default::default() }.encode_to_vec();
    body.send_data(wire::frame(&range, false), true)?;
    let mut body = response.await?.into_body();
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let data = data?;
        bytes += data.len() as u64;
        body.flow_control().release_capacity(data.len())?;
    }
    let trailers = body.trailers().await?;
    let status = trailers.as_ref().and_then(|trailers| trailers.get("grpc-status")).map(|status| status.as_bytes());
    anyhow::ensure!(status == Some(b"0"), "trailers {trailers:?}");
    Ok(bytes)
}

/// The keys alone exceed the memory limit, so no value can be evicted; this must not cost CPU time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_index_above_the_memory_budget_slows_nothing_down() {
    const TXNS: u64 = 1_600;
    const OPS: u64 = 128;
    let server = Server::mechi(&["--memory-limit=64MiB"]).started();
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let endpoint = server.endpoint();
            tokio::spawn(async move {
                let mut client = Client::connect(&endpoint).await.expect("answers");
                for txn in (writer..TXNS).step_by(8) {
                    let put = |op| put_op(format!("small/{txn:06}/{op:03}"), "");
                    let txn = pb::TxnRequest { success: (0..OPS).map(put).collect(), ..Default::default() };
                    client.kv.txn(txn).await.expect("puts");
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.expect("no panic");
    }

    // The first flush of old data may still run; after that there is nothing to do.
    let pid = server.pid().expect("runs");
    let mut ticks = Vec::new();
    while ticks.last().is_none_or(|ticks| *ticks > IDLE_TICKS_MAX) {
        assert!(ticks.len() < 24, "hundredths of a second of CPU in each 5 idle seconds: {ticks:?}");
        let before = cpu_ticks(pid);
        tokio::time::sleep(Duration::from_secs(5)).await;
        ticks.push(cpu_ticks(pid) - before);
    }
    // Compared with a member that has enough memory, on the same disk and by turns. A wait for eviction would delay
    // every put; a busy machine delays some, on either member.
    let (_roomy, free) = Server::mechi(&[]).connected().await;
    let (mut clients, mut delayed) = ([server.client().await, free], 0);
    for n in 0..200 {
        let mut took = [Duration::ZERO; 2];
        for (client, took) in clients.iter_mut().zip(&mut took) {
            let began = Instant::now();
            client.put("one", n.to_string()).await.expect("puts");
            *took = began.elapsed();
        }
        delayed += usize::from(took[0] > took[1] * 5 + Duration::from_millis(10));
    }
    assert!(delayed < 100, "{delayed} of 200 puts were delayed: the keeper is slow");
}

/// The CPU time that five idle seconds may cost, in hundredths of a second.
const IDLE_TICKS_MAX: u64 = 50;

/// User and system time of a process, in hundredths of a second.
fn cpu_ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    let (_, fields) = stat.rsplit_once(") ").expect("the name ends");
    fields.split(' ').skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum()
}
