//! Disk use does not grow with the number of starts; after every second one, the member is killed. The time of a start
//! is printed.
//!
//! CI starts the member with one key, the long tier with 1 GiB. `MECHI_DATA_MIB` sets another size.

use mechi_harness::arguments::from_env;
use mechi_harness::fill::fill;
use mechi_harness::process::{Server, disk_bytes};
use mechi_harness::size;
use mechi_harness::wait::until;
use mechi_server::storage::recovery::folder::STORE_DIR;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

const VALUE_BYTES: usize = 64 << 10;

/// The largest disk use of a member with one key: a short log, its reserve and the ballast.
const EMPTY_MIB: u64 = 12;

/// Each start adds a generation of 0.5 MB, which a merge removes a moment later unless a kill comes first. After so
/// many starts the test waits for the merges, so that at most this many generations and the open one are left over.
const UNMERGED_MAX: u64 = 4;

/// The largest size of the database, in percent of the data. Values of [`VALUE_BYTES`] take 113 %.
const DATABASE_PERCENT_MAX: u64 = 114;

/// Disk use after a start, and how long the start took.
struct Start {
    bytes: u64,
    /// [`DiskUse::rest`].
    rest: u64,
    took: Duration,
}

/// The bytes of a data directory.
#[derive(Debug)]
struct DiskUse {
    total: u64,
    database: u64,
}

impl DiskUse {
    fn of(server: &Server) -> Self {
        Self { total: server.disk_bytes(), database: disk_bytes(&server.data_dir().join(STORE_DIR)) }
    }

    /// Mainly the WAL and the ballast.
    fn rest(&self) -> u64 {
        self.total.saturating_sub(self.database)
    }
}

/// The median of each field of some starts.
fn median(starts: &[Start]) -> Start {
    fn of<T: Ord>(starts: &[Start], field: fn(&Start) -> T) -> T {
        let mut all: Vec<T> = starts.iter().map(field).collect();
        all.sort_unstable();
        all.swap_remove(starts.len() / 2)
    }
    Start { bytes: of(starts, |it| it.bytes), rest: of(starts, |it| it.rest), took: of(starts, |it| it.took) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_use_stays_flat_over_many_restarts() {
    let (restarts, mib) = (size::scaled(20, 30), from_env("MECHI_DATA_MIB", size::fixed(0, 1_024)));
    let server = Server::mechi(&["--quota-backend-bytes=-1"]).started();
    fill(&server.endpoint(), 0, mib * MIB / VALUE_BYTES as u64, VALUE_BYTES, |n| format!("data/{n:08}")).await;
    let mut starts = Vec::new();
    for n in 0..restarts {
        let mut client = server.client().await;
        client.put("the only", n.to_string()).await.expect("puts");
        if n % 2 == 0 {
            server.must_kill();
        } else {
            server.must_stop();
        }
        let began = Instant::now();
        server.spawn().expect("mechi starts again");
        let took = began.elapsed();
        let used = DiskUse::of(&server);
        starts.push(Start { bytes: used.total, rest: used.rest(), took });
        let mut client = server.client().await;
        assert_eq!(client.get("the only").await.expect("reads").kvs[0].value, n.to_string());
        if mib == 0 && n % UNMERGED_MAX == 0 {
            until("the merges end", async || server.disk_bytes() <= EMPTY_MIB * MIB).await;
        }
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
    let peak_max = if mib == 0 { EMPTY_MIB * MIB + (UNMERGED_MAX + 1) * MIB / 2 } else { (500 + 7 * mib) * MIB };
    assert!(most <= peak_max, "{} KiB after a start", most >> 10);
    if mib == 0 {
        let settled_max = (first.bytes + MIB).min(EMPTY_MIB * MIB);
        return until("disk use falls to that of the first starts", async || server.disk_bytes() <= settled_max).await;
    }

    let database_max = (mib * DATABASE_PERCENT_MAX / 100 + EMPTY_MIB) * MIB;
    until("the database holds the data once, and the other files have not grown", async || {
        let used = DiskUse::of(&server);
        let fits = used.database <= database_max && used.rest() <= first.rest + MIB;
        fits.then_some(()).ok_or(used)
    })
    .await;
}
