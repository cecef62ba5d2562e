//! The result of a run: its counts, and its failure if it had one.

use crate::clients::operation::{ClientRequest, Outcome};
use crate::config::options::Options;
use crate::recording::trace::Trace;
use crate::world::World;
use crate::world::faults::Fault;
use mechi_checker::watch::Stream;
use mechi_proto::mechipb::command::Request;
use std::collections::BTreeMap;
use std::fmt;

/// A failure message starts with this if the run had too few operations or faults to prove anything.
pub(crate) const TOO_QUIET: &str = "statistics";

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The options of the run.
    pub options: Options,
    /// The counts up to the end or the failure.
    pub stats: Stats,
    /// Why the run failed, if it did.
    pub failure: Option<Failure>,
    /// The text of the last events, if it was kept.
    pub last_events: Vec<String>,
    /// The description of each member at the end of the run.
    pub members: Vec<String>,
    /// The faults that began, in order.
    pub faults: Vec<Fault>,
    /// The data for visualizing the run, if it was traced.
    pub trace: Option<Box<Trace>>,
}

impl Report {
    /// The message of the failure, unless the run only had too few operations or faults.
    pub fn finding(&self) -> Option<&str> {
        let message = self.failure.as_ref().map(|failure| failure.message.as_str());
        message.filter(|message| !message.starts_with(TOO_QUIET))
    }
}

/// The violation or panic that ended a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The simulated time of the failure.
    pub at_us: u64,
    /// The description, which usually begins with the name of the violated rule.
    pub message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {}.{:06}: {}", self.at_us / 1_000_000, self.at_us % 1_000_000, self.message)
    }
}

/// Counts of a run.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The hash of all events, which identifies the run.
    pub hash: u64,
    /// Events in the event log.
    pub events: u64,
    /// Microseconds of simulated time.
    pub time_us: u64,
    /// Client operations.
    pub operations: u64,
    /// Successful operations.
    pub ok: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// The number of effective faults: the faults that actually affected a member.
    pub faults: u64,
    /// Effective faults by kind, as text.
    pub faults_summary: String,
    /// Effective faults by the name of their kind.
    pub faults_by_kind: BTreeMap<&'static str, u64>,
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
    pub watch_events: u64,
    /// Leases that were granted.
    pub leases: u64,
    /// Membership changes that were committed; leaving a joint configuration counts as a change.
    pub membership_changes: u64,
    /// Microseconds from the end of all faults until all members agreed.
    pub healing_us: u64,
}

impl Stats {
    /// The counts of a run so far.
    pub(crate) fn collect(world: &World) -> Self {
        let successful = || world.operations.iter().filter(|operation| operation.is_ok());
        let grants =
            successful().filter(|operation| matches!(operation.request, ClientRequest::Write(Request::LeaseGrant(_))));
        let unknown = world.operations.iter().filter(|operation| operation.outcome == Some(Outcome::Unknown));
        let streams = world.watchers.iter().flat_map(|watcher| &watcher.streams);
        let faults_summary: Vec<_> =
            world.faults.effective_by_kind().map(|(kind, count)| format!("{kind}:{count}")).collect();

        Self {
            hash: world.log.hash(),
            events: world.log.event_count(),
            time_us: world.now,
            operations: world.operations.len() as u64,
            ok: successful().count() as u64,
            unknown: unknown.count() as u64,
            faults: world.faults.effective_count(),
            faults_summary: faults_summary.join(" "),
            faults_by_kind: world.faults.effective_by_kind().collect(),
            leaders: world.raft.leader_count(),
            entries: world.raft.commit_index(),
            installs: world.counters.installs,
            rebuilds: world.counters.rebuilds,
            repairs: world.counters.repairs,
            watch_events: streams.flat_map(Stream::events).count() as u64,
            leases: grants.count() as u64,
            membership_changes: world.raft.membership_change_count(),
            healing_us: world.counters.healing_us,
        }
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "hash={:016x} events={} time={}ms operations={} ok={} unknown={} faults={} [{}] leaders={} entries={} \
             installs={} rebuilds={} repairs={} watched={} leases={} moves={} healed={}ms",
            self.hash,
            self.events,
            self.time_us / 1_000,
            self.operations,
            self.ok,
            self.unknown,
            self.faults,
            self.faults_summary,
            self.leaders,
            self.entries,
            self.installs,
            self.rebuilds,
            self.repairs,
            self.watch_events,
            self.leases,
            self.membership_changes,
            self.healing_us / 1_000,
        )
    }
}
