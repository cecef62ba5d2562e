//! Bounds of lookups and connections, each with the behaviour at the bound.

use std::time::Duration;

/// The default time to wait for a DNS lookup. On a timeout, the lookup continues in the background. The value is high
/// because the system resolver waits 5 s per search domain for a dead name server.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of concurrent lookups, each of which uses a thread. Further lookups fail.
pub const LOOKUPS_MAX: usize = 256;

/// An answer is cached for `lookup duration * ANSWER_REUSE_FACTOR`, since the system resolver does not report the TTL.
/// Consecutive connections thus share a slow lookup, while a fast name server is asked every time.
pub const ANSWER_REUSE_FACTOR: u32 = 2;

/// The longest time for which an answer is cached.
pub const ANSWER_REUSE_MAX: Duration = Duration::from_secs(30);

/// The maximum number of addresses to try for one name.
pub const ADDRESSES_MAX: usize = 64;

/// How long to wait for a connection attempt before trying the next address in parallel (RFC 8305, section 5).
pub const FALLBACK_DELAY: Duration = Duration::from_millis(250);
