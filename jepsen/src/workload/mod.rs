//! The workloads: what the clients do during a run.
//!
//! Every workload has eight clients, which run one operation after the other. Six of them stay with one member, so that
//! a member which is cut off keeps getting requests. Two choose a random member for each request. Some workloads add
//! watchers and a client that compacts.

mod requests;
mod compactor;
mod register;
mod set;
mod txn;
mod watch;
mod compact;
mod kube;
mod lease;
mod ownership;
mod lock;
mod election;
mod idle;
mod final_state;

pub(crate) use final_state::CATCH_UP_TIMEOUT;
pub use final_state::read_final_state;
pub(crate) use register::PREFIX as REGISTER_PREFIX;
pub(crate) use requests::parse_numbers;

use crate::client::{Client, threads};
use crate::recorder::Recorder;
use anyhow::Result;
use mechi_checker::history::store::Response;
use mechi_checker::history::value::{Election, Lock, Set, Value};
use mechi_harness::cluster::Address;
use mechi_harness::rng::Rng;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// The keys that contain a set.
pub(crate) const SET_KEYS: [&str; 2] = [set::KEY, lock::SET_KEY];

/// The extra pause after a failure. A member that is down refuses at once, and would otherwise flood the history.
const BACKOFF: Duration = Duration::from_millis(40);

/// What clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Workload {
    /// Reads, writes and compare-and-sets of many registers, with versions.
    Register,
    /// A set in one key, which only grows.
    Set,
    /// Writers, and watchers that start and end at random.
    Watch,
    /// Kubernetes' requests: guarded changes of objects, lists in pages, list and watch.
    Kube,
    /// Leases that are renewed, used, revoked, or expire.
    Lease,
    /// Writes under a lease-based lock, without fencing. Some updates may be lost.
    Lock,
    /// Like `Lock`, but each write checks that the holder's key still exists.
    LockFenced,
    /// Elections with observers.
    Election,
    /// Compactions at random revisions, with reads and watches near them.
    Compact,
    /// Random nested transactions.
    Txn,
    /// Very few requests.
    None,
}

impl Workload {
    /// All of them.
    pub const ALL: [Self; 11] = [
        Self::Register,
        Self::Set,
        Self::Watch,
        Self::Kube,
        Self::Lease,
        Self::Lock,
        Self::LockFenced,
        Self::Election,
        Self::Compact,
        Self::Txn,
        Self::None,
    ];

    /// Its name on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Set => "set",
            Self::Watch => "watch",
            Self::Kube => "kube",
            Self::Lease => "lease",
            Self::Lock => "lock",
            Self::LockFenced => "lock-fenced",
            Self::Election => "election",
            Self::Compact => "compact",
            Self::Txn => "txn",
            Self::None => "none",
        }
    }

    /// Successful requests per second that a run needs before the first fault.
    pub fn ok_per_second(self) -> u64 {
        if self == Self::None { 1 } else { 100 }
    }

    /// The workload's main checker. A run is inconclusive without a verdict from it.
    pub fn checker(self) -> &'static str {
        match self {
            Self::Register | Self::Txn => "revision",
            Self::Set => "set",
            Self::Watch | Self::Kube | Self::Compact => "watch",
            Self::Lease => "lease",
            Self::Lock | Self::LockFenced | Self::Election => "lock",
            Self::None => "hash",
        }
    }

    /// Whether an operation is of the kind that this workload tests. At least one such operation must succeed in a run.
    pub(crate) fn is_main_operation(self, value: &Value) -> bool {
        match self {
            Self::Set => matches!(value, Value::Set(Set::Add(_))),
            Self::Lock | Self::LockFenced => matches!(value, Value::Lock(Lock::Acquire { .. })),
            Self::Election => matches!(value, Value::Election(Election::Campaign { .. })),
            Self::Lease => matches!(value, Value::Response(Response::LeaseGrant(_))),
            Self::Compact => matches!(value, Value::Response(Response::Compaction(_))),
            _ => matches!(value, Value::Response(Response::Put(_) | Response::Txn(_))),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|workload| workload.name() == name);
        found.ok_or_else(|| format!("it must be one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// The options of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// Seed of the clients' random choices.
    pub seed: u64,
    /// Planned length of the workload.
    pub seconds: u64,
    /// The pause between two operations of a client.
    pub pause: Duration,
}

/// Default milliseconds between two operations of a client, for a machine with two cores that also runs the members.
pub const PAUSE_MS: u64 = 12;

impl WorkloadOptions {
    /// Options from a command line.
    pub fn new(seed: u64, seconds: u64, pause_ms: u64) -> Self {
        Self { seed, seconds, pause: Duration::from_millis(pause_ms) }
    }
}

/// Runs a workload until the recorder ends the load.
///
/// # Errors
///
/// Fails if an address is invalid. Failed requests are only recorded.
pub async fn run(
    workload: Workload,
    members: Vec<Address>,
    options: WorkloadOptions,
    recorder: Arc<Recorder>,
) -> Result<()> {
    let clients = Clients { members, options, recorder };
    match workload {
        Workload::Register => clients.run(register::Registers::default()).await,
        Workload::Set => clients.run(set::GrowingSet::new(clients.options.seconds)).await,
        Workload::Watch => watch::run(&clients).await,
        Workload::Kube => kube::run(&clients).await,
        Workload::Lease => clients.run(lease::Leases::default()).await,
        Workload::Lock => clients.run(lock::LockedSet::unfenced()).await,
        Workload::LockFenced => clients.run(lock::LockedSet::fenced()).await,
        Workload::Election => clients.run(election::Candidates::default()).await,
        Workload::Compact => compact::run(&clients).await,
        Workload::Txn => clients.run(txn::RandomRequests::default()).await,
        Workload::None => clients.run(idle::Idle::default()).await,
    }
}

/// The operations of one workload, and the state that its clients share.
trait Work: Send + Sync + 'static {
    /// Runs one random operation. Returns false if it failed, so that the client should back off.
    fn step(&self, client: &mut Client) -> impl Future<Output = bool> + Send;
}

/// Creates and runs the clients of one run.
struct Clients {
    members: Vec<Address>,
    options: WorkloadOptions,
    recorder: Arc<Recorder>,
}

impl Clients {
    /// Runs the eight clients until the load is over.
    async fn run(&self, work: impl Work) -> Result<()> {
        let work = Arc::new(work);

        let mut tasks = JoinSet::new();
        for thread in threads::PINNED {
            let member = thread as usize % self.members.len();
            tasks.spawn(run_client(self.client(thread, Some(member))?, work.clone(), self.options.pause));
        }
        for thread in threads::UNPINNED {
            tasks.spawn(run_client(self.client(thread, None)?, work.clone(), self.options.pause));
        }

        while let Some(result) = tasks.join_next().await {
            result?;
        }
        Ok(())
    }

    /// Creates a client that talks to `pinned_member`, or to all members if that is `None`.
    fn client(&self, thread: u64, pinned_member: Option<usize>) -> Result<Client> {
        Client::new(thread, &self.members, pinned_member, &self.recorder, self.seed(thread))
    }

    /// Derives the seed of one actor, such as a client or a watcher, from the run's seed.
    ///
    /// Each actor has its own generator, so an extra random draw by one actor does not affect the others.
    fn seed(&self, actor: u64) -> u64 {
        Rng::new(self.options.seed ^ actor.wrapping_mul(0xd134_2543_de82_ef95)).next_u64()
    }
}

async fn run_client(mut client: Client, work: Arc<impl Work>, pause: Duration) {
    while !client.recorder().is_load_over() {
        let succeeded = work.step(&mut client).await;
        tokio::time::sleep(if succeeded { pause } else { pause + BACKOFF }).await;
    }
}

/// Hands out each number once. A value with such a number identifies the operation that wrote it.
#[derive(Default)]
struct Counter {
    next: AtomicI64,
}

impl Counter {
    fn starting_at(first: i64) -> Self {
        Self { next: AtomicI64::new(first) }
    }

    fn next(&self) -> i64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// The next number, if it is below `limit`.
    fn next_below(&self, limit: i64) -> Option<i64> {
        let increment = |next| if next < limit { Some(next + 1) } else { None };
        self.next.try_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok()
    }

    fn has_reached(&self, limit: i64) -> bool {
        self.next.load(Ordering::Relaxed) >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_workload_is_found_by_its_name() {
        for workload in Workload::ALL {
            assert_eq!(workload.name().parse(), Ok(workload));
        }
        assert!("registers".parse::<Workload>().unwrap_err().contains("lock-fenced"));
    }
}
