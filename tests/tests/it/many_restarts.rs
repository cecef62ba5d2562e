//! Disk use does not grow with the number of starts; after every second one, the member is killed. The time of a start is
//! printed.
//!
//! CI starts the member a few times with one key. `MECHI_RESTARTS=1000` sets the number of starts, `MECHI_DATA_MIB=1024` the
//! size of the data.

use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::fill::fill;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wire::until;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

const VALUE_BYTES: usize = 64 << 10;

/// The largest disk use of a member with one key: a short log, its reserve and the ballast.
const EMPTY_MIB: u64 = 12;

/// Disk use after a start, and how long the start took.
struct Start {
    bytes: u64,
    took: Duration,
}

/// The medians of some starts, of time and disk use separately.
fn median(starts: &[Start]) -> Start {
    let mut took: Vec<_> = starts.iter().map(|start| start.took).collect();
    let mut bytes: Vec<_> = starts.iter().map(|start| start.bytes).collect();
    took.sort_unstable();
    bytes.sort_unstable();
    Start { bytes: bytes[starts.len() / 2], took: took[starts.len() / 2] }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_use_stays_flat_over_many_restarts() {
    let (restarts, mib) = (from_env("MECHI_RESTARTS", 20), from_env("MECHI_DATA_MIB", 0));
    let server = Server::start(Kind::Mechi, &["--quota-backend-bytes=-1"]).expect("mechi starts");
    fill(&server.endpoint(), 0, mib * MIB / VALUE_BYTES as u64, VALUE_BYTES, |n| format!("data/{n:08}")).await;
    let mut starts = Vec::new();
    for n in 0..restarts {
        let mut client = Client::connect(&server.endpoint()).await.expect("answers");
        client.put("the only", n.to_string()).await.expect("puts");
        if n % 2 == 0 {
            server.kill().expect("runs");
        } else {
            assert!(server.stop().expect("stops").success(), "{}", server.log());
        }
        let began = Instant::now();
        server.spawn().expect("mechi starts again");
        let took = began.elapsed();
        starts.push(Start { bytes: server.disk_bytes(), took });
        let mut client = Client::connect(&server.endpoint()).await.expect("answers");
        assert_eq!(client.get("the only").await.expect("reads").kvs[0].value, n.to_string());
    }
    let part = starts.len().div_ceil(5);
    let (first, last) = (median(&starts[..part]), median(&starts[starts.len() - part..]));
    let most = starts.iter().map(|start| start.bytes).max().unwrap_or_default();
    println!(
        "restarts: {restarts} with {mib} MiB of data: median start {:.0?} in the first fifth, {:.0?} in the last; {} KiB on \
         disk and {} KiB, {} KiB at the most",
        first.took,
        last.took,
        first.bytes >> 10,
        last.bytes >> 10,
        most >> 10
    );
    // Each start adds a generation, and a kill may interrupt the merge that removes it.
    let is_flat = async || Some(server.disk_bytes()).filter(|bytes| *bytes <= first.bytes + MIB);
    let settled = until("the member takes no more room than after its first starts", is_flat).await;
    assert!(mib > 0 || settled <= EMPTY_MIB * MIB, "{} MiB with one key", settled / MIB);
}
