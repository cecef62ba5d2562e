//! The soak test: a long run at half load with samples of memory, disk and latency, and a verdict.

pub(crate) mod load;
mod page;
mod verdict;

pub use page::write;
pub use verdict::{Verdict, judge};

use crate::load::drive::{Extent, Shape, closed, open};
use crate::process::Memory;
use crate::servers::{Programs, Servers};
use anyhow::{Context, Result, ensure};
use load::{BackgroundLoad, SpreadTxns};
use mechi_harness::process::Kind;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Connections of the guarded writes.
const CONNECTIONS: usize = 16;

/// Time for which the maximum is measured. It includes compactions and snapshots; a shorter measurement would give a
/// rate that cannot be sustained.
const MAXIMUM: Duration = Duration::from_secs(60);

/// How long a short soak goes on until it has two samples, and each kind of background work has begun.
const OVERTIME_MAX: Duration = Duration::from_secs(60);

/// The servers, the load and the duration.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The kind of server.
    pub kind: Kind,
    /// The number of members.
    pub members: usize,
    /// The number of keys in the store.
    pub keys: u64,
    /// Time with the same load before memory is judged. The servers then return what they needed to fill the store and
    /// to reach the maximum.
    pub settling: Duration,
    /// Time for which memory is judged.
    pub time: Duration,
    /// Time between two samples.
    pub interval: Duration,
    /// Guarded writes per second; `None` for half of the measured maximum.
    pub rate: Option<f64>,
    /// Further flags of the servers, for auto-compaction.
    pub flags: Vec<String>,
}

/// The servers and the load between two samples.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Seconds since the start.
    pub at: f64,
    /// Anonymous memory of all members in bytes.
    pub anonymous: u64,
    /// Mapped files of all members in bytes.
    pub file: u64,
    /// Memory of each member in bytes, both kinds.
    pub members: Vec<u64>,
    /// Disk space of all members in bytes.
    pub disk: u64,
    /// Disk space by subfolder of `member`.
    pub disk_parts: BTreeMap<String, u64>,
    /// Guarded writes per second.
    pub writes: f64,
    /// Median latency of the writes in milliseconds, from the time at which each was due.
    pub p50: f64,
    /// The 99th percentile of that latency.
    pub p99: f64,
    /// The highest of these latencies.
    pub most: f64,
    /// CPU time of all members per second: 1 is one core.
    pub cores: f64,
    /// The machine's load average.
    pub load_average: f64,
}

/// The record of a soak.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The command line.
    pub command: String,
    /// Its start in UTC.
    pub date: String,
    /// The machine.
    pub machine: String,
    /// The server's version.
    pub server: String,
    /// The number of members.
    pub members: usize,
    /// The rate of the open loop, in guarded writes per second.
    pub rate: f64,
    /// The measured maximum, in guarded writes per second.
    pub maximum: Option<f64>,
    /// The size of the live keys and values of one member, in bytes.
    pub live_bytes: u64,
    /// Seconds before memory is judged.
    pub settling: f64,
    /// The samples, sorted by time.
    pub samples: Vec<Sample>,
    /// The number of operations of each kind of background work.
    #[serde(rename = "sides")]
    pub background: Vec<(String, u64)>,
    /// The first error, which ended the soak.
    pub error: Option<String>,
}

/// Runs a plan, and calls `each` with the record after every sample.
///
/// - Errors: a failed start. The record has a later error.
pub fn run(programs: &Programs, plan: &Plan, mut each: impl FnMut(&Record) -> Result<()>) -> Result<Record> {
    let flags: Vec<&str> = plan.flags.iter().map(String::as_str).collect();
    let servers = Servers::start(programs, plan.kind, plan.members, &flags)?;
    let to = servers.leader();
    let work = Rc::new(RefCell::new(SpreadTxns::new(plan.keys)));
    closed(&to, Shape::MANY, Extent::Count(plan.keys), work.clone(), &|| servers.cpu()).context("write the keys")?;
    work.borrow_mut().spread();
    // Measure the maximum with the background work, since the soak also runs with it.
    let background = BackgroundLoad::start(&servers.endpoints(), plan.keys)?;
    let mut maximum = None;
    let rate = match plan.rate {
        Some(rate) => rate,
        None => {
            let extent = Extent::Time(Duration::from_secs(5), MAXIMUM);
            let report =
                closed(&to, Shape::MANY, extent, work.clone(), &|| servers.cpu()).context("measure the maximum")?;
            maximum = Some(report.per_second());
            report.per_second() / 2.0
        }
    };
    let mut record = Record {
        command: std::env::args().collect::<Vec<_>>().join(" "),
        date: crate::machine::date(),
        machine: crate::machine::describe(),
        server: match plan.kind {
            Kind::Etcd => programs.etcd_version.clone(),
            Kind::Mechi => programs.mechi_version.clone(),
        },
        members: plan.members,
        rate,
        maximum,
        live_bytes: SpreadTxns::live_bytes(plan.keys),
        settling: plan.settling.as_secs_f64(),
        samples: Vec::new(),
        background: Vec::new(),
        error: None,
    };
    let (begun, planned) = (Instant::now(), plan.settling + plan.time);
    let goes_on = |record: &Record| {
        let lacks_evidence = record.samples.len() < 2 || background.has_idle_task();
        let overtime = if lacks_evidence { OVERTIME_MAX } else { Duration::ZERO };
        begun.elapsed() < planned + overtime
    };
    while goes_on(&record) && record.error.is_none() {
        let time = (Duration::ZERO, plan.interval);
        match open(&to, CONNECTIONS, rate, time, work.clone(), &|| servers.cpu()) {
            Ok(report) => {
                let memory = servers.memory_of_each();
                record.error = memory.as_ref().err().map(|error| format!("{error:#}"));
                let members = memory.unwrap_or_default();
                let memory = members.iter().copied().fold(Memory::default(), Memory::sum);
                record.samples.push(Sample {
                    at: begun.elapsed().as_secs_f64(),
                    anonymous: memory.anonymous,
                    file: memory.file,
                    members: members.iter().map(|member| member.anonymous + member.file).collect(),
                    disk: servers.disk(),
                    disk_parts: servers.disk_parts(),
                    writes: report.per_second(),
                    p50: report.ms(0.5),
                    p99: report.ms(0.99),
                    most: report.ms(1.0),
                    cores: report.server_cpu.as_secs_f64() / report.elapsed.as_secs_f64(),
                    load_average: crate::process::load_average()[0],
                });
            }
            Err(error) => record.error = Some(format!("{error:#}")),
        }
        record.error = record.error.or_else(|| background.failed());
        each(&record)?;
    }
    record.background = background.stop(&mut record.error);
    each(&record)?;
    ensure!(record.samples.len() > 1, "too short for a verdict: {:?}", record.error);
    Ok(record)
}
