//! The bounds of reading etcd's files, for an import or a takeover.

/// Bytes of all buckets but that of the keys, which stay in memory; a database with more is refused.
pub(super) const SMALL_BUCKETS_BYTES_MAX: usize = 1 << 30;

/// Bytes by which the entries of a WAL may grow the state in memory; more are refused.
pub(super) const REPLAY_BYTES_MAX: u64 = 2 * mechi_etcd::limits::TAIL_BYTES_MAX;

/// Bytes of the keys that etcd's WAL names after a preparation; with more, a takeover reads the whole database.
pub(super) const TOUCHED_BYTES_MAX: usize = 256 << 20;

/// Records of a preparation that a takeover looks up in etcd's database, to see that it is still the same one.
pub(super) const SAMPLES_MAX: usize = 32;

/// Items that a member publishes as changed by its uncommitted entries. A change of any other counts as a difference,
/// so the switch waits for one more member.
pub(super) const OPEN_ITEMS_MAX: usize = 1_024;

/// Bytes of the name of such an item; one with a longer name is not published.
pub(super) const OPEN_NAME_BYTES_MAX: usize = 128;
