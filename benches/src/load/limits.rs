//! Bounds of the load generator.

use std::time::Duration;

/// The flow-control window of a stream, large enough that it never slows a list.
pub const STREAM_WINDOW_BYTES: u32 = 16 << 20;

/// The flow-control window of a connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// Operations in flight in an open loop. With more, the server does not keep up with the rate, and the run fails.
pub const IN_FLIGHT_MAX: usize = 50_000;

/// The highest value of a latency histogram. Longer latencies count as this one.
pub const LATENCY_NS_MAX: u64 = 120_000_000_000;

/// Significant digits of a histogram.
pub const LATENCY_DIGITS: u8 = 3;

/// Time for the operations in flight to finish at the end of a run.
pub const DRAIN_MAX: Duration = Duration::from_secs(60);

/// The largest response to a unary call. Lists are read in pieces and have no limit.
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Puts by which the writer of a fan-out may be ahead of the slowest watcher: enough to keep the server busy, and too
/// few for it to save work by sending a backlog in one message.
pub const FANOUT_AHEAD: usize = 16;

/// Keys of a load. The generator remembers the revision of each.
pub const KEYS_MAX: u64 = 100_000_000;

/// The smallest value in bytes. A shorter one could also occur elsewhere in the prepared request.
pub const VALUE_BYTES_MIN: u64 = 8;

/// The largest value in bytes. Each request must fit into one HTTP/2 frame of 16 KiB.
pub const VALUE_BYTES_MAX: u64 = 16_000;

/// The lowest rate of an open loop, in operations per second.
pub const RATE_MIN: f64 = 0.1;

/// The highest rate of an open loop, in operations per second: more than two cores can start.
pub const RATE_MAX: f64 = 1_000_000.0;

/// Pods of a generated cluster. More would exceed the servers' quota.
pub const PODS_MAX: u64 = 200_000;
