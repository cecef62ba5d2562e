//! The bounds of an import.

/// Bytes of all buckets but that of the keys, which stay in memory; a database with more is refused.
pub(super) const SMALL_BUCKETS_BYTES_MAX: usize = 1 << 30;

/// Bytes by which the entries of a WAL may grow the state in memory; more are refused.
pub(super) const REPLAY_BYTES_MAX: u64 = 2 * mechi_etcd::limits::TAIL_BYTES_MAX;
