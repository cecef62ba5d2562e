//! Bounds of lookups and connections, each with the behaviour at the bound.

use std::time::Duration;

/// The default time that a caller waits for a lookup, which then goes on without it. A dead name server costs the
/// system's resolver 5 s for each search domain.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Names that are looked up at once, each on a thread; the lookup of a further name fails.
pub const LOOKUPS_MAX: usize = 256;

/// An answer is used again for this many times the duration of its lookup. The system's resolver does not tell the
/// TTL; this way the connections of one task share a slow lookup, and a fast name server is asked each time.
pub const ANSWER_REUSE_FACTOR: u32 = 2;

/// The longest time for which an answer is used again.
pub const ANSWER_REUSE_MAX: Duration = Duration::from_secs(30);

/// Addresses of one name that are tried; further ones are not.
pub const ADDRESSES_MAX: usize = 64;

/// How long an address is tried alone; then the next one is tried beside it (RFC 8305, 5).
pub const FALLBACK_DELAY: Duration = Duration::from_millis(250);
