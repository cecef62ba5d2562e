//! The bounds of reading etcd's files, for an import or a takeover.
//!
//! A *preparation* is the data that a takeover converts in advance.

/// The total size of all buckets other than `key`, which are held in memory. A database that exceeds it is refused.
pub(super) const SMALL_BUCKETS_BYTES_MAX: usize = 1 << 30;

/// Bytes by which the entries of a WAL may grow the state in memory; more are refused.
pub(super) const REPLAY_BYTES_MAX: u64 = 2 * mechi_etcd::limits::TAIL_BYTES_MAX;

/// Batches of records that an import has read and not yet written; its reader then waits.
pub(super) const QUEUED_BATCHES_MAX: usize = 2;

/// The total size of the keys that WAL entries name after a preparation. Above it, a takeover reads the whole database
/// instead of only the changes.
pub(super) const TOUCHED_BYTES_MAX: usize = 256 << 20;

/// How many prepared records a takeover looks up in etcd's database, to check that the database was not replaced.
pub(super) const SAMPLES_MAX: usize = 32;

/// How many items (users, roles and leases) a member reports as possibly changed by its uncommitted entries. A change
/// to a further item looks like divergence, so the takeover then waits for one more member.
pub(super) const UNCOMMITTED_ITEMS_MAX: usize = 1_024;

/// The maximum length of a reported item's name. Items with longer names are not reported.
pub(super) const UNCOMMITTED_NAME_BYTES_MAX: usize = 128;
