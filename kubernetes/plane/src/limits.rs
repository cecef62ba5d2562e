//! The program's bounds: timeouts, concurrency, sizes of requests.

pub(crate) use mechi_runtime::limits::{MEASURE_MS, READ_RETRY, REVOKE_MAX};
use std::time::Duration;

// Replicas and their roles.

/// Interval at which a migration checks whether a replica still leads.
pub(crate) const MIGRATE_LEADER_POLL: Duration = Duration::from_millis(500);

/// How long a migration waits for a leader to stop. A killed leader's lease lasts another 3 s.
pub(crate) const MIGRATE_WAIT_MAX: Duration = Duration::from_secs(9);

/// The allowed TTLs of an election's lease. The lower bound is etcd's minimum.
pub(crate) const LEASE_SECONDS: std::ops::RangeInclusive<u64> = 2..=3_600;

/// Timeout of a request for the nodes' heartbeat.
pub(crate) const HEARTBEAT_ANSWER_MAX: Duration = Duration::from_secs(1);

/// The wait before a component that panicked is restarted.
pub(crate) const PANIC_PAUSE: Duration = Duration::from_secs(1);

// Metrics, nodes, audits, and the control plane in memory.

/// Simulated nodes of one process.
pub const NODES_MAX: usize = 100_000;

/// Labels in `--node-labels`.
pub(crate) const NODE_LABELS_MAX: usize = 100;

/// An audit without `--follow` fails if the store sends nothing for this long.
pub(crate) const AUDIT_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Bytes of a value that an audit shows.
pub(crate) const SHOWN_BYTES_MAX: usize = 4 << 10;

/// How long a process that this program started may take to stop.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(10);

/// Nodes that wait to be killed; further orders are dropped and logged.
pub(crate) const KILLS_MAX: usize = 1_000;

/// Reports of events that wait for the recorder; further ones are dropped.
pub(crate) const EVENT_REPORTS_MAX: usize = 1_000;

/// Interval at which a start in memory checks whether its first objects exist.
pub(crate) const START_POLL: Duration = Duration::from_millis(2);

/// Interval at which the auditor checks the new revisions of the store in memory.
pub(crate) const AUDIT_EVERY: Duration = Duration::from_millis(200);

/// The minimum number of revisions that the in-memory store keeps. Between compactions it holds up to twice as many.
pub(crate) const REVISIONS_KEPT: i64 = 10_000;

/// The stack of a thread: the parser of CEL recurses deeply.
pub const STACK_BYTES: usize = 32 << 20;

// The search for bugs.

/// Runs of a command that shrink the faults of one seed.
pub(crate) const SHRINK_RUNS_MAX: u32 = 120;

/// Rounds in a row without progress that end the shrinking, if every replay has failed.
pub(crate) const SHRINK_ROUNDS_MAX: u32 = 2;

/// Replaces [`SHRINK_ROUNDS_MAX`] once a replay has passed, since an unreliable failure needs more attempts.
pub(crate) const SHRINK_UNSTEADY_ROUNDS_MAX: u32 = 8;

/// A run is stopped when it has taken this many times as long as the calibration run or the failed seed.
pub(crate) const RERUN_FACTOR_MAX: u32 = 10;

/// No rerun is stopped before this time.
pub(crate) const RERUN_MIN: Duration = Duration::from_secs(60);

/// The default of `--time`.
pub(crate) const EXPLORE_TIME: Duration = Duration::from_secs(600);

/// The default of `--settle`.
pub(crate) const SETTLE: Duration = Duration::from_secs(3);

/// The default of `--patience`.
pub(crate) const PATIENCE: Duration = Duration::from_secs(65);

/// `--explore` runs a fault or a pair up to this many times, until the program reaches its steps.
pub(crate) const INJECTION_TRIES_MAX: usize = 3;

/// The most runs at a time.
pub(crate) const JOBS_MAX: i64 = 64;

/// The most runs that wait out `--patience` without counting towards `--jobs`. Further waiting runs do count.
pub(crate) const WAITING_RUNS_MAX: usize = 16;

/// Runs that have started and are not judged yet. At this bound, a search starts no further one.
pub(crate) const TRIALS_MAX: usize = 256;

/// Runs without faults on a real cluster.
pub(crate) const REAL_CLEAN_RUNS: usize = 3;

/// The most runs with faults on a real cluster. The replay ends at the first run that goes wrong.
pub(crate) const REAL_REPLAYS_MAX: usize = 3;

/// Runs without faults that follow the first one, side by side if that is allowed.
pub(crate) const CALIBRATION_RUNS: usize = 3;

/// Runs without faults whose final objects differ are repeated with this multiple of `--settle`.
pub(crate) const CALIBRATION_SETTLE_FACTOR: u32 = 4;

/// The final states of this many runs without faults are always kept, to tell what is noise.
pub(crate) const SAMPLES_MIN: usize = 1 + CALIBRATION_RUNS;

/// The most final states that are kept. Beyond [`SAMPLES_MIN`], a state is kept only if it differs from the others.
pub(crate) const SAMPLES_MAX: usize = 16;

/// The most random values of a run that are compared with each other. With more, a search is incomplete.
pub(crate) const RELATED_VALUES_MAX: usize = 1_000;

/// A shorter random value may equal another one by chance.
pub(crate) const RELATED_VALUE_BYTES_MIN: usize = 8;

/// A longer value is neither decoded nor hashed, and is related only to its exact copies.
pub(crate) const RELATED_VALUE_BYTES_MAX: usize = 64 * 1024;

/// The most later faults with which a search pairs one fault.
pub(crate) const PARTNERS_MAX: usize = 200;

/// Reruns of a failure in one round.
pub(crate) const CONFIRM_RUNS: u32 = 3;

/// Rounds after which a failure that is still unclear counts as flaky or unconfirmed.
pub(crate) const CONFIRM_ROUNDS_MAX: u32 = 4;

/// Failures with one symptom that are rerun while its cause stays unclear. Further ones are only saved.
pub(crate) const INVESTIGATIONS_MAX: usize = 3;

/// A fault is blamed if chance would explain the failures of its reruns with at most this probability.
pub(crate) const CHANCE_MAX: f64 = 0.02;

/// A run whose objects are as expected ends when they have not changed for this long.
pub(crate) const EXPECTED_QUIET: Duration = Duration::from_millis(600);

/// Objects that never stop changing are compared after `--settle` and this time.
pub(crate) const SETTLE_EXTRA_MAX: Duration = Duration::from_secs(60);

/// Interval at which a run checks its final objects, and a search whether a run only waits.
pub(crate) const SETTLE_POLL: Duration = Duration::from_millis(100);

/// Interval at which a run checks its operator's requests, and the processes that are left.
pub(crate) const RUN_POLL: Duration = Duration::from_millis(50);

/// An operator has started when it watches, and has sent no request for this long.
pub(crate) const OPERATOR_QUIET: Duration = Duration::from_millis(300);

/// An operator that is never idle counts as started this long after its first request.
pub(crate) const OPERATOR_BUSY_MAX: Duration = Duration::from_secs(2);

/// An operator that sends no request within this time fails the run.
pub(crate) const OPERATOR_START_MAX: Duration = Duration::from_secs(120);

/// Wait before an operator that has exited by itself starts again.
pub(crate) const OPERATOR_RESTART_PAUSE: Duration = Duration::from_millis(500);

/// An operator that has exited so often fails its run.
pub(crate) const OPERATOR_EXITS_MAX: usize = 30;

/// Interval at which a search prints its progress.
pub(crate) const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// The number of bytes that are kept from the end of a worker's stdout, and of its stderr.
pub(crate) const OUTPUT_BYTES_MAX: u64 = 256 << 10;

/// The most output lines, and the most differences, that a finding shows. Its log contains the rest.
pub(crate) const LINES_SHOWN_MAX: usize = 8;

/// Characters that a finding shows of a line or a value.
pub(crate) const LINE_CHARS_MAX: usize = 200;

/// Steps that a finding shows before a fault.
pub(crate) const STEPS_SHOWN_BEFORE: usize = 3;

/// Steps that a finding shows after a fault.
pub(crate) const STEPS_SHOWN_AFTER: usize = 6;

/// Faults that a finding explains in sentences; the file has all.
pub(crate) const FAULTS_SHOWN_MAX: usize = 10;

// `up`, and the commands that talk to it.

/// Timeout of a command that asks a running control plane.
pub(crate) const REMOTE_ANSWER_MAX: Duration = Duration::from_secs(60);

/// The largest response that a command accepts from a running control plane.
pub(crate) const REMOTE_BYTES_MAX: usize = 64 << 20;

/// Members of the store in a `--data-dir`: as many as Mechi allows.
pub(crate) const MEMBERS_MAX: i64 = 7;

/// How long the members in a `--data-dir` may take to start.
pub(crate) const MEMBERS_START_MAX: Duration = Duration::from_secs(300);

/// How long the members in a `--data-dir` may take to stop.
pub(crate) const MEMBERS_STOP_MAX: Duration = Duration::from_secs(60);

/// Interval at which a start checks whether the members of an earlier start have stopped.
pub(crate) const MEMBERS_RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The default interval of compactions, as in Kubernetes.
pub(crate) const COMPACTION_SECONDS: u64 = 300;

/// Interval at which a start on a real store checks whether the simulated nodes have registered.
pub(crate) const DURABLE_NODES_POLL: Duration = Duration::from_millis(20);

/// Interval at which `up` checks that its store has not been replaced by another.
pub(crate) const DURABLE_STORE_POLL: Duration = Duration::from_secs(1);

/// How long a start on a real store waits for the simulated nodes.
pub(crate) const DURABLE_NODES_WAIT_MAX: Duration = Duration::from_secs(30);

/// The maximum width of the reason column of `mechi-control failing`. A longer reason does not widen the column.
pub(crate) const REASON_COLUMNS_MAX: usize = 80;
