//! The program's bounds: timeouts, concurrency, sizes of requests.

use std::time::Duration;

/// Wait before another read from a store that did not answer.
pub(crate) const READ_RETRY: Duration = Duration::from_millis(200);

/// Interval at which a start or a migration checks whether an older replica still leads.
pub(crate) const OLD_LEADER_LOOK: Duration = Duration::from_millis(500);

/// How long a migration waits for a leader to stop. A killed leader's lease lasts another 3 s.
pub(crate) const MIGRATE_WAIT_MAX: Duration = Duration::from_secs(9);

/// Unparsable objects that the controllers log by name at once; of the others they log the number.
pub(crate) const UNREADABLE_NAMED_MAX: usize = 10;

/// A watcher that received nothing for so long checks the cluster's id.
pub(crate) const QUIET_MAX: Duration = Duration::from_secs(10);

/// Batches of a watch that are processed in a row.
pub(crate) const BATCHES_MAX: usize = 64;

/// An election's lease. etcd grants no shorter one.
pub(crate) const LEASE_SECONDS: std::ops::RangeInclusive<u64> = 2..=3_600;

/// Timeout of a request for the nodes' heartbeat.
pub(crate) const HEARTBEAT_ANSWER_MAX: Duration = Duration::from_secs(1);

/// Timeout for reading the objects that a role asked for.
pub(crate) const READ_MAX: Duration = Duration::from_secs(2);

/// Timeout for revoking the leader's lease at the end.
pub(crate) const REVOKE_MAX: Duration = Duration::from_secs(2);

/// Wait before a transaction with an unknown outcome is sent again; doubled each time.
pub(crate) const UNKNOWN_RETRY_MIN: Duration = Duration::from_millis(50);

/// The longest of these waits.
pub(crate) const UNKNOWN_RETRY_MAX: Duration = Duration::from_secs(2);

/// Pause in milliseconds after a transaction that the store did not execute.
pub(crate) const FAILURE_REST_MS: u64 = 200;

/// After so many milliseconds behind the newest known revision, a cache is helped: see `replica.rs`.
pub(crate) const BEHIND_MS_MAX: u64 = 1_000;

/// Interval at which a role updates its gauges, in milliseconds.
pub(crate) const MEASURE_MS: u64 = 1_000;

/// The controllers' plans in flight.
pub(crate) const PLANS_MAX: usize = 32;

/// Keys that the controllers reconcile in a row; then the lease may need its renewal.
pub(crate) const KEYS_MAX: usize = 1_000;

/// Open connections for metrics.
pub(crate) const SCRAPES_MAX: usize = 16;

/// Bytes of a request for metrics.
pub(crate) const REQUEST_BYTES_MAX: usize = 8 << 10;

/// Timeout of a request for metrics.
pub(crate) const SCRAPE_MAX: Duration = Duration::from_secs(5);

/// Simulated nodes of one process.
pub(crate) const NODES_MAX: usize = 100_000;

/// An audit without `--follow` fails if the store sends nothing for so long.
pub(crate) const AUDIT_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Bytes of a value that an audit shows.
pub(crate) const SHOWN_BYTES_MAX: usize = 4 << 10;

/// How long a process that this program started may take to stop.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(10);

/// How long the demonstration's store may take to start.
pub(crate) const STORE_START_MAX: Duration = Duration::from_secs(60);

// The API server, and the control plane in one process.

/// Open connections of the API; further ones wait to be accepted.
pub(crate) const CONNECTIONS_MAX: usize = 1_000;

/// Timeout of a TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Bytes of a request's body, as in Kubernetes; a larger one is refused.
pub(crate) const BODY_BYTES_MAX: usize = 3 << 20;

/// Timeout for a request's body.
pub(crate) const BODY_WAIT_MAX: Duration = Duration::from_secs(60);

/// Bytes of an object on which no built-in controller acts: a transaction's limit, less its guards.
pub(crate) const STORED_BYTES_MAX: usize = 1_390_000;

/// Lists and objects within each other; the parser of JSON reads 128.
pub(crate) const JSON_DEPTH_MAX: usize = 100;

/// Operations of a JSON patch, as in Kubernetes.
pub(crate) const PATCH_OPERATIONS_MAX: usize = 10_000;

/// Stored bytes of one answer to a list; a longer list needs pages.
pub(crate) const LIST_BYTES_MAX: usize = 256 << 20;

/// Attempts of a write that other writes overtake; then it fails with 409.
pub(crate) const WRITE_TRIES_MAX: usize = 64;

/// Invalid or unknown fields that an error names.
pub(crate) const FIELD_ERRORS_MAX: usize = 100;

/// Warnings of one answer; further ones are dropped.
pub(crate) const WARNINGS_MAX: usize = 50;

/// Bytes of an expression in CEL.
pub(crate) const RULE_BYTES_MAX: usize = 16 << 10;

/// Compiled expressions, and also patterns; beyond, their cache is cleared.
pub(crate) const COMPILED_CACHED_MAX: usize = 10_000;

/// Parsed definitions of custom resources; beyond, their cache is cleared.
pub(crate) const DEFINITIONS_CACHED_MAX: usize = 2_000;

/// Open watches; further ones get 429.
pub(crate) const WATCHES_MAX: usize = 10_000;

/// Events that wait for a watch's client; then the watch reads no more from the store.
pub(crate) const WATCH_LINES_MAX: usize = 16;

/// After so long a watch ends, and its client starts another.
pub(crate) const WATCH_SECONDS_MAX: u64 = 3_600;

/// Interval of a watch's bookmarks, and of its check of a custom resource's definition.
pub(crate) const BOOKMARK_EVERY: Duration = Duration::from_secs(5);

/// The longest timeout of a webhook, as in Kubernetes.
pub(crate) const WEBHOOK_SECONDS_MAX: u64 = 30;

/// Bytes of an answer from a webhook or a control plane.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Timeout of a command that asks a running control plane.
pub(crate) const REMOTE_ANSWER_MAX: Duration = Duration::from_secs(60);

/// The shortest pause between two passes of the garbage collector.
pub(crate) const COLLECT_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The garbage collector's pause after a step that was refused.
pub(crate) const COLLECT_RETRY: Duration = Duration::from_secs(1);

/// How long a fault delays an event or a write.
pub(crate) const FAULT_DELAY: Duration = Duration::from_millis(300);

/// A seed has faults only for an object's first events and writes, so that a correct program can finish.
pub(crate) const FAULT_STEPS_MAX: u64 = 20;

/// Objects whose steps are counted; further ones get no faults.
pub(crate) const FAULT_OBJECTS_MAX: usize = 100_000;

/// How far one request moves the clock: ten years.
pub(crate) const CLOCK_STEP_SECONDS_MAX: i64 = 10 * 365 * 86_400;

/// Nodes that wait to be killed; further orders are dropped and logged.
pub(crate) const KILLS_MAX: usize = 1_000;

/// Reports of events that wait for the recorder; further ones are dropped.
pub(crate) const EVENT_REPORTS_MAX: usize = 1_000;

/// Interval at which a start checks whether the simulated nodes have registered.
pub(crate) const NODES_START_LOOK: Duration = Duration::from_millis(2);

/// Interval at which the auditor checks the new revisions of the store in memory.
pub(crate) const AUDIT_EVERY: Duration = Duration::from_millis(200);

/// The store in memory keeps between so many revisions and twice as many.
pub(crate) const REVISIONS_KEPT: i64 = 10_000;

/// The stack of a thread: the parser of CEL recurses deeply.
pub(crate) const STACK_BYTES: usize = 32 << 20;
