//! The scenarios of a comparison. Each starts fresh servers, runs one kind of work, and returns its figures.

mod lists;
mod neighbour;
mod objects;
mod quiet;
mod threads;
mod throughput;
mod single;
mod storage;
mod tls;
mod watching;

use crate::load::report::Report;
use crate::operations::{self, Size};
use crate::outage::{FAILOVER, Fault, measure};
use crate::results::median;
use crate::servers::Programs;
use anyhow::{Context, Result};
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Kind;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The sizes of all scenarios.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Scale {
    /// Warm-up before a throughput is measured.
    pub warm: Duration,
    /// Time for which a throughput is measured.
    pub measure: Duration,
    /// Keys for random overwrites and gets.
    pub spread: u64,
    /// Keys of the scenarios whose name has `300k`, and writes of the scenario `threads`.
    pub some_keys: u64,
    /// Keys of the scenario `million`.
    pub many_keys: u64,
    /// Idle time before a server's memory is read.
    pub settle: Duration,
    /// Keys of the steady load, and the length of one of its minutes.
    pub objects: u64,
    pub minute: Duration,
    /// Pods of the scenario `objects`.
    pub pods: u64,
    /// Values of 4 KiB in the scenario `gibibyte`.
    pub large_values: u64,
    /// Keys of the scenario `huge`, and the memory of its cgroup.
    pub huge_keys: u64,
    pub huge_memory: Option<u64>,
    pub watchers: usize,
    pub idle_streams: usize,
    pub idle_watches: usize,
    /// The writers of a noisy neighbour that uses its share of seats.
    pub write_seats: usize,
    /// Leaders to kill for one figure.
    pub failovers: usize,
    /// The data of the scenario `operations`: the seed of its keys and values, and its sizes.
    pub seed: u64,
    pub sizes: &'static [Size],
}

impl Scale {
    /// The sizes of a comparison.
    pub const FULL: Scale = Scale {
        warm: Duration::from_secs(1),
        measure: Duration::from_secs(4),
        spread: 100_000,
        some_keys: 300_000,
        many_keys: 1_000_000,
        settle: Duration::from_secs(15),
        objects: 30_000,
        minute: Duration::from_secs(60),
        pods: 100_000,
        large_values: 1 << 18,
        huge_keys: 5_000_000,
        huge_memory: Some(2 << 30),
        watchers: 1_000,
        idle_streams: 10_000,
        idle_watches: 100_000,
        write_seats: 512,
        failovers: 5,
        seed: 0,
        sizes: &[
            Size { keys: 2_000, value_bytes: 100 },
            Size { keys: 2_000, value_bytes: 4_000 },
            Size { keys: 200_000, value_bytes: 100 },
            Size { keys: 200_000, value_bytes: 4_000 },
        ],
    };

    /// The smallest sizes that give every figure, for a smoke test.
    pub const SMOKE: Scale = Scale {
        warm: Duration::from_millis(100),
        measure: Duration::from_millis(200),
        spread: 200,
        some_keys: 1_200,
        many_keys: 3_000,
        settle: Duration::ZERO,
        objects: 100,
        minute: Duration::from_millis(200),
        pods: 12,
        large_values: 300,
        huge_keys: 2_000,
        huge_memory: None,
        watchers: 20,
        idle_streams: 100,
        idle_watches: 100,
        write_seats: 4,
        failovers: 1,
        seed: 0,
        sizes: &[Size { keys: 200, value_bytes: 600 }],
    };
}

/// The programs and sizes.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The programs of both servers.
    pub programs: Programs,
    /// The sizes.
    pub scale: Scale,
    /// The rate of the open loop in puts per second: half of etcd's maximum with three members, after that was
    /// measured.
    pub half_rate: Option<f64>,
}

/// One figure of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The name of a figure in [`crate::metrics::METRICS`].
    pub metric: String,
    /// The value in the figure's unit.
    pub value: f64,
    /// For a throughput, the servers' CPU time per operation in microseconds.
    pub server_us: Option<f64>,
    /// For a throughput, the load generator's CPU time per operation in microseconds.
    pub client_us: Option<f64>,
}

impl Sample {
    fn new(metric: &str, value: f64) -> Self {
        Self { metric: metric.to_owned(), value, server_us: None, client_us: None }
    }

    fn rate(metric: &str, report: &Report) -> Self {
        Self {
            server_us: Some(report.server_us()),
            client_us: Some(report.client_us()),
            ..Self::new(metric, report.per_second())
        }
    }
}

/// A scenario.
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// Measures one server.
    pub run: fn(&Setting, Kind) -> Result<Vec<Sample>>,
}

/// All scenarios, in the order of a round.
pub const SCENARIOS: &[Scenario] = &[
    Scenario { name: "put_1", run: throughput::put_1 },
    Scenario { name: "put_one_key_1", run: throughput::put_one_key_1 },
    Scenario { name: "put_random_1", run: throughput::put_random_1 },
    Scenario { name: "put_3", run: throughput::put_3 },
    Scenario { name: "put_3_all", run: throughput::put_3_all },
    Scenario { name: "txn_1", run: throughput::txn_1 },
    Scenario { name: "txn_3", run: throughput::txn_3 },
    Scenario { name: "threads", run: threads::threads },
    Scenario { name: "tail", run: throughput::tail },
    Scenario { name: "lone_put_1", run: single::lone_put_1 },
    Scenario { name: "lone_put_3", run: single::lone_put_3 },
    Scenario { name: "busy", run: single::busy },
    Scenario { name: "neighbour", run: neighbour::neighbour },
    Scenario { name: "apiserver", run: throughput::apiserver },
    Scenario { name: "tls", run: tls::tls },
    Scenario { name: "half_load", run: throughput::half_load },
    Scenario { name: "get_1", run: throughput::get_1 },
    Scenario { name: "get_3", run: throughput::get_3 },
    Scenario { name: "sget_1", run: throughput::sget_1 },
    Scenario { name: "sget_3", run: throughput::sget_3 },
    Scenario { name: "list_300k", run: lists::list_300k },
    Scenario { name: "million", run: lists::million },
    Scenario { name: "watch", run: watching::watch },
    Scenario { name: "watch_shared", run: watching::watch_shared },
    Scenario { name: "keep_alive", run: watching::keep_alive },
    Scenario { name: "streams", run: watching::streams },
    Scenario { name: "watches", run: watching::watches },
    Scenario { name: "failover", run: failover },
    Scenario { name: "empty", run: storage::empty },
    Scenario { name: "gibibyte", run: storage::gibibyte },
    Scenario { name: "quiet", run: quiet::quiet },
    Scenario { name: "steady", run: storage::steady },
    Scenario { name: "steady_5", run: storage::steady_5 },
    Scenario { name: "objects", run: objects::objects },
    Scenario { name: "operations", run: every_operation },
    Scenario { name: "huge", run: storage::huge },
];

/// The scenarios that take many minutes, and run only if they are named.
pub const LONG: [&str; 6] = ["quiet", "steady", "steady_5", "objects", "operations", "huge"];

/// Times every operation, at each size on a fresh server.
fn every_operation(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let Scale { seed, sizes, settle, .. } = setting.scale;
    let mut samples = Vec::new();
    for &size in sizes {
        let timings = operations::measure(&setting.programs, kind, size, seed, settle / 2).context(size)?;
        samples.extend(timings.iter().map(|timing| operations::table::sample(size, timing)));
    }
    Ok(samples)
}

/// Measures the time from the death of a leader to the next acknowledged write, with three members.
fn failover(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut cluster = Cluster::direct(kind, Some(setting.programs.of(kind)), 3, &[])?;
    let round =
        |_| Ok(runtime.block_on(measure(&mut cluster, Fault::LeaderKilled, FAILOVER))?.failover.as_secs_f64() * 1e3);
    let middle =
        median((0..setting.scale.failovers).map(round).collect::<Result<Vec<_>>>()?).context("there are samples")?;
    Ok(vec![Sample::new("failover", middle)])
}
