//! Every bound of the runtime.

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
