//! The bounds of logging, each with the behaviour at the bound.

use std::time::Duration;

/// Bytes of lines that wait for one output; beyond, lines are dropped and counted, and only the newest one is kept. The
/// lines that the output's thread has already taken come on top, and are at most as many.
pub const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long the end of the process waits for its last lines to be written.
pub const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The delay before retrying a write to a non-blocking stream that is full.
pub const WRITE_RETRY: Duration = Duration::from_millis(10);
