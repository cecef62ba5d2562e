//! The bounds of logging, each with the behaviour at the bound.

use std::time::Duration;

/// Bytes of lines that wait for one output. Further lines are dropped and counted, except the newest one. The output's
/// thread may hold as many bytes again, which it has already taken from the queue.
pub const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long the end of the process waits for its last lines to be written.
pub const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The delay before retrying a write to a non-blocking stream that is full.
pub const WRITE_RETRY: Duration = Duration::from_millis(10);
