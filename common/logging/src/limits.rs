//! The bounds of logging, each with the behaviour at the bound.

use std::time::Duration;

/// Bytes of lines queued for one output. Further lines are dropped and counted, except for the newest. The batch that
/// is currently being written is not included, so memory use can be twice as high.
pub const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long an exiting process waits for its last lines to be written.
pub const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The delay before retrying a write to a non-blocking stream that is full.
pub const WRITE_RETRY: Duration = Duration::from_millis(10);
