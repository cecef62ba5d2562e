//! The workloads. Each has eight clients: six use one member, two use all. At the end, the final state is read.

mod compact;
mod election;
mod ending;
mod idle;
mod kube;
mod lease;
mod lock;
mod register;
mod requests;
mod set;
mod turn;
mod txn;
mod watch;

pub(crate) use ending::CATCH_UP;
pub use ending::{HASHES, last_reads};
pub(crate) use register::PREFIX as REGISTERS;

use crate::client::Client;
use crate::recorder::Recorder;
use anyhow::Result;
use mechi_checker::history::store::Response;
use mechi_checker::history::value::{Election, Lock, Set, Value};
use mechi_harness::cluster::Address;
use mechi_harness::rng::Rng;
use std::fmt;
use std::future::Future;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The keys that contain a set.
pub(crate) const SETS: [&str; 2] = [set::KEY, lock::KEY];

/// Clients that use one member.
const PINNED: u64 = 6;

/// Clients that use all members.
const FREE: u64 = 2;

/// The thread that compacts.
const COMPACTOR: u64 = PINNED + FREE;

/// The first thread of the last reads.
const LAST_READER: u64 = COMPACTOR + 1;

/// How long a client waits after a failure: a member that is down refuses at once.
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
    /// A lock with a lease around unguarded writes, which may lose some.
    Lock,
    /// The same with writes guarded by the lock's key.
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

    /// The checker that must judge a run of this workload. A checker is skipped if the run has recorded nothing for it.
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

    /// Whether a successful operation is the one that this workload is about.
    pub(crate) fn is_about(self, value: &Value) -> bool {
        match self {
            Self::Set => matches!(value, Value::Set(Set::Add(_))),
            Self::Lock | Self::LockFenced => matches!(value, Value::Lock(Lock::Acquire { .. })),
            Self::Election => matches!(value, Value::Election(Election::Campaign { .. })),
            Self::Lease => matches!(value, Value::Answer(Response::LeaseGrant(_))),
            Self::Compact => matches!(value, Value::Answer(Response::Compaction(_))),
            _ => matches!(value, Value::Answer(Response::Put(_) | Response::Txn(_))),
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
        found.ok_or_else(|| {
            let all: Vec<_> = Self::ALL.iter().map(|workload| workload.name()).collect();
            format!("it must be one of {}", all.join(", "))
        })
    }
}

/// The options of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// Seed of the clients' random choices.
    pub seed: u64,
    /// Planned length of the workload.
    pub seconds: u64,
    /// Between two operations of a client.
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
/// - Errors: an invalid address. Failed requests are no errors.
pub async fn run(
    workload: Workload,
    members: &[Address],
    options: &WorkloadOptions,
    recorder: &Arc<Recorder>,
) -> Result<()> {
    let crew = Crew::new(members, options, recorder);
    match workload {
        Workload::Register => crew.work(register::Registers::default()).await,
        Workload::Set => crew.work(set::Sets::new(&crew)).await,
        Workload::Watch => watch::run(&crew).await,
        Workload::Kube => kube::run(&crew).await,
        Workload::Lease => crew.work(lease::Leases::default()).await,
        Workload::Lock => crew.work(lock::Locks::new(false)).await,
        Workload::LockFenced => crew.work(lock::Locks::new(true)).await,
        Workload::Election => crew.work(election::Elections::default()).await,
        Workload::Compact => compact::run(&crew).await,
        Workload::Txn => crew.work(txn::Txns::default()).await,
        Workload::None => idle::run(&crew).await,
    }
}

/// The operations of one workload.
trait Work: Send + Sync + 'static {
    /// Runs one operation; returns whether it succeeded.
    fn step(&self, client: &mut Client) -> impl Future<Output = bool> + Send;
}

/// The clients of a run.
struct Crew {
    members: Vec<Address>,
    options: WorkloadOptions,
    recorder: Arc<Recorder>,
}

impl Crew {
    fn new(members: &[Address], options: &WorkloadOptions, recorder: &Arc<Recorder>) -> Self {
        Self { members: members.to_vec(), options: options.clone(), recorder: recorder.clone() }
    }

    /// Creates a client of one member or of all.
    fn client(&self, thread: u64, pinned: Option<usize>) -> Result<Client> {
        Client::new(thread, &self.members, pinned, &self.recorder, self.seed(thread))
    }

    /// A generator of its own for `what`.
    fn rng(&self, what: u64) -> Rng {
        Rng::new(self.seed(what))
    }

    fn seed(&self, what: u64) -> u64 {
        // With separate generators, one more request of a client does not change the others.
        Rng::new(self.options.seed ^ what.wrapping_mul(0xd134_2543_de82_ef95)).next_u64()
    }

    /// Runs all clients until the end.
    async fn work(&self, work: impl Work) -> Result<()> {
        let work = Arc::new(work);
        let mut tasks = tokio::task::JoinSet::new();
        for thread in 0..PINNED + FREE {
            let pinned = (thread < PINNED).then(|| thread as usize % self.members.len());
            let mut client = self.client(thread, pinned)?;
            let (work, pause) = (work.clone(), self.options.pause);
            tasks.spawn(async move {
                while !client.recorder().is_load_over() {
                    let succeeded = work.step(&mut client).await;
                    tokio::time::sleep(if succeeded { pause } else { pause + BACKOFF }).await;
                }
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended?;
        }
        Ok(())
    }

    /// Waits for a period; returns whether the end is not reached yet.
    async fn wait(&self, period: Duration) -> bool {
        tokio::time::sleep(period).await;
        !self.recorder.is_load_over()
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
