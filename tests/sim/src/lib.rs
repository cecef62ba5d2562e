//! The simulator: a whole cluster with its disks, network, clocks, clients and faults in one thread, all drawn from one
//! seed.
//!
//! In a run's first part, faults happen, and no promise may be broken; this is checked after every step. In the second
//! part all faults end, and within time limits all members must agree, serve, and have all acknowledged data. The same
//! seed repeats the same run, byte for byte.
//!
//! In reading order: `world`, `process` and `chaos`; then the checks in `ledger`, `shadow` and `judge`. `campaign`
//! runs many seeds; `shrink` and `page` help with a failed one.

mod avoidance;
pub mod campaign;
mod chaos;
mod clock;
mod schedule;
mod damage;
mod judge;
mod ledger;
mod log;
mod machine;
pub mod model;
mod network;
mod options;
mod overflow;
pub mod page;
mod plan;
mod process;
mod raft_peek;
mod shadow;
pub mod shrink;
mod trace;
mod transfer;
mod volume;
mod watcher;
mod work;
mod world;

pub use chaos::Fault;
pub use log::Keep;
pub use options::Options;
pub use plan::{Numbers, Plan};
pub use trace::Trace;

/// The core that the simulator and the crash images run. With the feature `mutants` it is the copy whose known bugs can
/// be switched on.
#[cfg(not(feature = "mutants"))]
pub use mechi_core as tested_core;
#[cfg(feature = "mutants")]
pub use mechi_mutants as tested_core;

use log::EventLog;
use mechi_checker::watch::Stream;
use mechi_proto::mechipb::command::Request;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use work::{Ask, Outcome};
use world::World;

/// Counts of a run.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Equal for equal runs.
    pub hash: u64,
    /// Steps.
    pub events: u64,
    /// Microseconds of simulated time.
    pub time: u64,
    /// Client operations.
    pub operations: u64,
    /// Successful operations.
    pub ok: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Effective faults.
    pub faults: u64,
    /// The same by kind, as text.
    pub kinds: String,
    /// The same by kind.
    pub by_kind: BTreeMap<&'static str, u64>,
    /// Terms that had a leader.
    pub leaders: usize,
    /// Committed entries.
    pub entries: u64,
    /// Snapshots installed from another member.
    pub installs: u64,
    /// Stores rebuilt at open.
    pub rebuilds: u64,
    /// Members that were repaired from another one.
    pub repairs: u64,
    /// Events that watchers got.
    pub watched: u64,
    /// Leases that were granted.
    pub leases: u64,
    /// Membership changes that were committed; a joint configuration's end counts too.
    pub moves: u64,
    /// Microseconds from the end of all faults until all members agreed.
    pub healed: u64,
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "hash={:016x} events={} time={}ms operations={} ok={} unknown={} faults={} [{}] leaders={} entries={} \
             installs={} rebuilds={} repairs={} watched={} leases={} moves={} healed={}ms",
            self.hash,
            self.events,
            self.time / 1_000,
            self.operations,
            self.ok,
            self.unknown,
            self.faults,
            self.kinds,
            self.leaders,
            self.entries,
            self.installs,
            self.rebuilds,
            self.repairs,
            self.watched,
            self.leases,
            self.moves,
            self.healed / 1_000,
        )
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Its options.
    pub options: Options,
    /// Its counts up to the end or the failure.
    pub stats: Stats,
    /// The failure, and when it happened in microseconds.
    pub broken: Option<(u64, String)>,
    /// The last events before that, if they were kept.
    pub last: Vec<String>,
    /// The faults that began, in order.
    pub faults: Vec<Fault>,
    /// The data for a drawing, if one was requested.
    pub trace: Option<Box<Trace>>,
}

impl Report {
    /// The failure, unless the run only had too few operations or faults.
    pub fn finding(&self) -> Option<&str> {
        self.broken.as_ref().map(|(_, text)| text.as_str()).filter(|text| !text.starts_with(TOO_QUIET))
    }
}

/// The prefix of the message about too few operations or faults.
const TOO_QUIET: &str = "statistics";

/// Runs a seed.
pub fn run(seed: u64, keep: Keep) -> Report {
    run_by(seed, &Plan::default(), keep, false)
}

/// Runs the part of a seed that a plan leaves, with a trace for a drawing on request.
pub fn run_by(seed: u64, plan: &Plan, keep: Keep, traced: bool) -> Report {
    run_with(Options::new(seed), plan, keep, traced)
}

/// The same with other options than the seed's own.
pub fn run_with(options: Options, plan: &Plan, keep: Keep, traced: bool) -> Report {
    let mut world = World::new(options.clone(), plan, EventLog::new(keep), traced);
    // A panic in raft or in an assertion counts as a failure.
    let result = catch_unwind(AssertUnwindSafe(|| schedule::run(&mut world))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a word");
        Err(format!("panic: {text}"))
    });
    let broken = result.err().map(|error| (world.now, error));
    let mut trace = world.trace.take();
    if let Some(trace) = &mut trace {
        trace.ops = world.ops.iter().zip(1..).map(|(op, number)| op.drawn(number)).collect();
    }
    let (stats, faults) = (stats(&world), std::mem::take(&mut world.chaos.begun));
    Report { stats, broken, last: world.log.take_last(), options, faults, trace }
}

fn stats(world: &World) -> Stats {
    let count = |test: &dyn Fn(&Outcome) -> bool| {
        world.ops.iter().filter(|op| op.outcome.as_ref().is_some_and(test)).count() as u64
    };
    Stats {
        hash: world.log.hash(),
        events: world.log.events(),
        time: world.now,
        healed: world.healed,
        moves: world.ledger.moves(),
        operations: world.ops.len() as u64,
        ok: count(&Outcome::is_ok),
        unknown: count(&|outcome| *outcome == Outcome::Unknown),
        faults: world.chaos.effects(),
        kinds: world.chaos.to_string(),
        by_kind: world.chaos.counts.iter().map(|(kind, count)| (kind.name(), *count)).collect(),
        leaders: world.ledger.leaders(),
        entries: world.ledger.last(),
        installs: world.installs,
        rebuilds: world.rebuilds,
        repairs: world.repairs,
        watched: world.watchers.iter().flat_map(|watcher| &watcher.streams).flat_map(Stream::events).count() as u64,
        leases: world
            .ops
            .iter()
            .filter(|op| matches!(&op.ask, Ask::Write(Request::LeaseGrant(_))))
            .filter(|op| op.outcome.as_ref().is_some_and(Outcome::is_ok))
            .count() as u64,
    }
}
