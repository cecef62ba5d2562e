//! Every bound of the runtime.

use std::time::Duration;

/// The maximum number of guards, and separately of writes, in a transaction. This is etcd's default limit.
pub const TXN_OPERATIONS_MAX: usize = 128;

/// Bytes of a transaction: etcd's default limit of a request, less its framing.
pub const TXN_BYTES_MAX: usize = 1_400_000;

/// Revisions in one batch of a watch on the store in memory.
pub const WATCH_BATCH_REVISIONS_MAX: usize = 1_000;

/// Keys per page when the API lists objects.
pub const API_PAGE: usize = 500;

/// The initial number of keys per page when a reflector lists the store to fill its cache.
pub const LIST_PAGE: usize = 1_000;

/// A reflector doubles its page size whenever a compaction interrupts its list, up to this many keys.
pub const LIST_PAGE_MAX: usize = 16_000;

/// Wait before another read from a store that did not answer.
pub const READ_RETRY: Duration = Duration::from_millis(200);

/// A watcher that received nothing for this long checks the cluster's id.
pub const QUIET_MAX: Duration = Duration::from_secs(10);

/// Batches of a watch that are processed in a row.
pub const BATCHES_MAX: usize = 64;

/// Timeout for reading the objects that a role asked for.
pub const READ_MAX: Duration = Duration::from_secs(2);

/// Timeout for revoking the leader's lease at the end.
pub const REVOKE_MAX: Duration = Duration::from_secs(2);

/// Wait before a transaction with an unknown outcome is sent again; doubled each time.
pub const UNKNOWN_RETRY_MIN: Duration = Duration::from_millis(50);

/// The longest wait before a transaction with an unknown outcome is sent again.
pub const UNKNOWN_RETRY_MAX: Duration = Duration::from_secs(2);

/// Pause in milliseconds after a transaction that the store did not execute.
pub const FAILURE_PAUSE_MS: u64 = 200;

/// How many milliseconds a leader's cache may lag behind the newest known revision. The leader then writes a key, to
/// force a watch event.
pub const BEHIND_MS_MAX: u64 = 1_000;

/// Interval at which a role updates its gauges, in milliseconds.
pub const MEASURE_MS: u64 = 1_000;

/// Open connections for metrics.
pub const SCRAPES_MAX: usize = 16;

/// Bytes of a request for metrics.
pub const REQUEST_BYTES_MAX: usize = 8 << 10;

/// Timeout of a request for metrics.
pub const SCRAPE_MAX: Duration = Duration::from_secs(5);

/// An effect that takes longer is dropped, and counts as failed.
pub const EFFECT_MAX: Duration = Duration::from_secs(300);

/// Bytes of the guard on a leader's fencing token.
pub const FENCE_BYTES_MAX: usize = 1_100;

/// Transactions of a leader that are in flight, or that its cache does not show yet.
pub const FLIGHTS_MAX: usize = 32;

/// Reconciles that wait for a transaction in flight. No others begin while there are so many.
pub const BLOCKED_MAX: usize = 256;

/// Reconciles in a row, so that the lease is renewed in time.
pub const RECONCILES_MAX: usize = 1_000;

/// Lines of a simulation's story. The last ones are kept.
pub const STORY_LINES_MAX: usize = 2_000;
