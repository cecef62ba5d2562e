//! The bounds of a run.

use std::time::Duration;

/// How long a start, an election or catching up may take on a busy machine.
pub const CONVERGE_MAX: Duration = Duration::from_secs(60);

/// Members of a cluster.
pub const MEMBERS_MAX: u64 = 7;

/// Seconds of load of one cell.
pub const SECONDS_MAX: u64 = 3_600;

/// The size of the largest file that a fault may damage. A WAL segment has 64 MiB.
pub const DAMAGED_BYTES_MAX: u64 = 1 << 30;

/// The number of cells of the matrix that continuous integration runs for each commit.
pub const CELLS_PER_COMMIT: usize = 2;

/// Milliseconds between two operations of a client.
pub const PAUSE_MS_MAX: u64 = 10_000;

/// Minutes of load of one run of the control plane.
pub const CONTROL_MINUTES_MAX: f64 = 24.0 * 60.0;

/// Simulated nodes in a run of the control plane.
pub const CONTROL_NODES_MAX: u64 = 5_000;

/// With fewer nodes, the Deployments of [`CONTROL_USERS_MAX`] users would not fit.
pub const CONTROL_NODES_MIN: u64 = 20;

/// Users in a run of the control plane.
pub const CONTROL_USERS_MAX: u64 = 8;

/// How long the control plane may take to reach the desired state after healing. It evicts the pods of only one silent
/// node every six seconds, and some pods fail twenty seconds after their start.
pub const SETTLE_MAX: Duration = Duration::from_secs(300);

/// How long the store must go without a write before the state counts as final.
pub const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// The timeout of one request, including the client's retries.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause between two tries to watch the store again.
pub const WATCH_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The number of findings that are kept in memory. Further findings are only counted.
pub const CONTROL_FINDINGS_MAX: usize = 200;

/// Bytes of a value that a finding shows.
pub const SHOWN_BYTES_MAX: usize = 2 << 10;

/// Deployments that one user has at once.
pub const DEPLOYMENTS_PER_USER_MAX: usize = 3;

/// Pods of one Deployment.
pub const REPLICAS_MAX: u64 = 40;

/// The number of users that also have a Deployment of urgent pods, each of which needs a whole node.
pub const URGENT_USERS_MAX: usize = 2;

/// A user may have one urgent pod per this many nodes, so that all other pods still fit.
pub const NODES_PER_URGENT_POD: u64 = 20;

/// Nodes that are cordoned at once.
pub const CORDONED_MAX: usize = 6;

/// A run may delete one node per this many nodes, so that all pods still fit.
pub const NODES_PER_DELETION: u64 = 20;

/// For a verdict, the faults must have had an effect once per this many seconds, on average.
pub const SECONDS_PER_EFFECT_MAX: u64 = 15;

/// For a verdict, the store must have created this many revisions per second, on average.
pub const REVISIONS_PER_SECOND_MIN: u64 = 5;

/// In a run of the example `jobs`, users create no batch while there are this many.
pub const BATCHES_MAX: usize = 5;

/// Jobs of a batch. They are more than one transaction creates.
pub const BATCH_JOBS_MAX: usize = 80;

/// Jobs by which a batch grows at once. Most batches also begin with no more.
pub const BATCH_GROWTH_MAX: u64 = 10;

/// CPUs of a job.
pub const JOB_CPUS_MAX: u64 = 2;

/// For a verdict, this many jobs must have finished per second of faults, on average.
pub const JOBS_PER_SECOND_MIN: u64 = 1;

/// For a verdict on a long run of `jobs`, each kind of event must have happened once per this many seconds, on average.
pub const SECONDS_PER_RARE_EVENT_MAX: u64 = 60;
