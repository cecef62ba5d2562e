//! A member with default flags in a small cgroup, with twice as much data as memory. It is stopped and killed under load, and
//! starts again each time; the kernel never kills it.
//!
//! CI runs one restart in 256 MiB, the long tier more, and also with small values. `MECHI_GROUP_MIB` and
//! `MECHI_VALUE_BYTES` set other sizes.

use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::memory_group::MemoryGroup;
use mechi_harness::process::Server;
use mechi_harness::rng::Rng;
use mechi_harness::size;
use mechi_proto::etcdserverpb as pb;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const WRITERS: u64 = 16;

/// A value begins with the number of its write, so that an old value is noticed.
const STAMP_BYTES: usize = 8;

/// The time limit of the first fill: with little memory the member is slow.
const FILL_MAX: Duration = Duration::from_secs(1_200);

/// How long a start may take.
const START_MAX: Duration = Duration::from_secs(600);

/// The acknowledged writes: for each key, the number of the last one, or 0.
struct Written {
    keys: Vec<AtomicU64>,
    value_bytes: usize,
}

impl Written {
    /// Writes this writer's keys, in turn or at random, until the server is gone or `count` puts are done.
    async fn write(&self, endpoint: &str, writer: u64, count: u64, in_turn: bool) -> u64 {
        let Ok(mut client) = Client::connect(endpoint).await else { return 0 };
        let mut rng = Rng::new(writer);
        let own = self.keys.len() as u64 / WRITERS;
        for n in 0..count {
            let key = if in_turn { n % own } else { rng.below(own) } * WRITERS + writer;
            let next = self.keys[key as usize].load(Relaxed) + 1;
            // Random bytes, which a snapshot cannot compress.
            let mut value = rng.bytes(self.value_bytes);
            value[..STAMP_BYTES].copy_from_slice(&next.to_le_bytes());
            if client.put(name(key), value).await.is_err() {
                return n;
            }
            self.keys[key as usize].store(next, Relaxed);
        }
        count
    }

    /// Reads a few keys: each has its last acknowledged value, or a newer one.
    async fn check(&self, endpoint: &str, rng: &mut Rng) {
        let mut client = Client::connect(endpoint).await.expect("answers");
        for _ in 0..50 {
            let key = rng.below(self.keys.len() as u64);
            let kvs = client.get(name(key)).await.expect("reads").kvs;
            let stamp = kvs[0].value[..STAMP_BYTES].try_into().expect("a stamp");
            let (found, wanted) = (u64::from_le_bytes(stamp), self.keys[key as usize].load(Relaxed));
            // A write without an acknowledgement may have been applied.
            assert!(found >= wanted && found <= wanted + 1, "key {key} has write {found}, {wanted} was acknowledged");
            self.keys[key as usize].store(found, Relaxed);
        }
    }
}

fn name(key: u64) -> String {
    format!("small/memory/{key:08}")
}

/// Reads everything, page by page, until the server is gone.
async fn list(endpoint: String) {
    let Ok(mut client) = Client::connect(&endpoint).await else { return };
    loop {
        let mut key = b"small/".to_vec();
        loop {
            let range =
                pb::RangeRequest { key: key.into(), range_end: "small0".into(), limit: 100, ..Default::default() };
            let Ok(page) = client.kv.range(range).await else { return };
            let page = page.into_inner();
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            key = [&last.key[..], &[0]].concat();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_twice_as_much_data_as_its_cgroup_has_memory_is_never_killed_by_the_kernel() {
    run(from_env("MECHI_VALUE_BYTES", 50_000) as usize).await;
}

mod long {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_with_small_values_is_never_killed_by_the_kernel() {
        super::run(4_096).await;
    }
}

async fn run(value_bytes: usize) {
    let (mib, restarts) = (from_env("MECHI_GROUP_MIB", 256), size::scaled(1, 2));
    let group = match MemoryGroup::make(&format!("small-{value_bytes}"), mib << 20) {
        Ok(group) => group,
        Err(error) => return mechi_harness::oracle::skip(&format!("no memory cgroup can be created: {error:#}")),
    };
    let mut server = Server::mechi(&["--quota-backend-bytes=-1"]);
    server.wrapper = group.enter();
    server.spawn().expect("mechi starts");
    let per_writer = ((2 * mib) << 20) / value_bytes as u64 / WRITERS + 1;
    let keys = (0..per_writer * WRITERS).map(|_| AtomicU64::new(0)).collect();
    let written = Arc::new(Written { keys, value_bytes });
    let load = |endpoint: String, count, in_turn| {
        let writers = (0..WRITERS).map(|writer| {
            let (written, endpoint) = (written.clone(), endpoint.clone());
            tokio::spawn(async move { written.write(&endpoint, writer, count, in_turn).await })
        });
        writers.collect::<Vec<_>>()
    };
    let began = Instant::now();
    let mut puts = 0;
    for writer in load(server.endpoint(), per_writer, true) {
        puts += tokio::time::timeout(FILL_MAX, writer).await.expect("the fill ends").expect("no panic");
    }
    println!(
        "small memory: {mib} MiB, {puts} values of {value_bytes} bytes in {:.0?}, peak {} MiB, {} killed",
        began.elapsed(),
        group.peak() >> 20,
        group.kills(),
    );
    assert_eq!(group.kills(), 0, "the kernel killed the member while it was filled");
    assert_eq!(puts, per_writer * WRITERS, "the member went away");
    let mut rng = Rng::new(7);
    for round in 0..restarts {
        let writers = load(server.endpoint(), u64::MAX, false);
        let lister = tokio::spawn(list(server.endpoint()));
        tokio::time::sleep(Duration::from_millis(1_000 + rng.below(4_000))).await;
        let mut client = server.client().await;
        let revision = client.put("now", "now").await.expect("puts");
        client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.expect("compacts");
        tokio::time::sleep(Duration::from_millis(rng.below(2_000))).await;
        let (kills, by_signal) = (group.kills(), round % 2 == 1);
        let before = group.peak() >> 20;
        if by_signal {
            // With little memory, a stop may take so long that the member cuts it off.
            let ended = server.stop().expect("it runs");
            assert!(ended.success() || server.log().contains("is cut off"), "round {round}: {ended}");
        } else {
            server.must_kill();
        }
        let mut puts = 0;
        for writer in writers {
            puts += writer.await.expect("no panic");
        }
        lister.await.expect("no panic");
        let (began, stop) = (Instant::now(), group.peak() >> 20);
        let mut started = server.spawn();
        // With little memory, a start reads the same data from the disk repeatedly; on a busy machine that takes minutes.
        let is_slow = |started: &anyhow::Result<()>| {
            started.as_ref().is_err_and(|error| error.to_string().contains("does not serve"))
        };
        while is_slow(&started) && group.kills() == 0 && began.elapsed() < START_MAX {
            started = server.wait_ready();
        }
        println!(
            "small memory: round {round}, {puts} puts in {before} MiB, {} in {stop} MiB, started in {:.1?} and {} MiB",
            if by_signal { "stopped" } else { "killed" },
            began.elapsed(),
            group.peak() >> 20,
        );
        assert_eq!(group.kills(), 0, "round {round}: the kernel killed the member ({kills} before it was to end)");
        started.expect("mechi starts again");
        written.check(&server.endpoint(), &mut rng).await;
    }
}
