//! Every bound of the client.

use std::time::Duration;

/// Endpoints of a client. Clusters have at most seven members, but a member may have several endpoints.
pub const ENDPOINTS_MAX: usize = 64;

/// The default timeout for establishing a connection (etcdctl: 2 s).
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a call waits for a dial before it also dials the next endpoint.
pub const ENDPOINT_FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// How long a request on a broken connection waits for the connection's task to report why it broke.
pub const REASON_TIMEOUT: Duration = Duration::from_millis(100);

/// The default timeout of a call with all its retries (etcdctl: 5 s).
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The default silence after which a connection in use is pinged.
pub const KEEP_ALIVE_TIME: Duration = Duration::from_secs(10);

/// The shortest silence before a ping. etcd closes connections that ping more often than every 5 s, and clientv3 has
/// the same minimum.
pub const KEEP_ALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// The default timeout for the response to a ping (etcdctl: 6 s).
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);

/// The default for the largest request: clientv3's 2 MiB. It is above servers' default of 1.5 MiB, so that the server's
/// own error is returned.
pub const SEND_BYTES_MAX: usize = 2 << 20;

/// The default for the largest response: gRPC's limit, as in clientv3.
pub const RECEIVE_BYTES_MAX: usize = i32::MAX as usize;

/// The attempts of one call, including those that reach no server (clientv3: 100).
pub const ATTEMPTS_MAX: u32 = 100;

/// New tokens within one call: one for an expired token, one for a concurrent change of users.
pub const TOKEN_RENEWALS_MAX: u32 = 2;

/// An endpoint's back-off after the first failure; doubled by each further one.
pub const BACKOFF_MIN: Duration = Duration::from_millis(25);

/// The longest back-off.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The jitter of a back-off, so that many clients do not return at once.
pub const BACKOFF_JITTER: f64 = 0.2;

/// The flow-control window of a connection: enough for a large list over 1 Gbit/s with a latency of some milliseconds.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The flow-control window of a stream.
pub const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The default number of keys in a page (kube-apiserver: 500).
pub const PAGE_KEYS: i64 = 500;

/// Batches that wait for a watch's reader. A watch with more is paused, see [`Watch`](crate::Watch).
pub const WATCH_BATCHES_MAX: usize = 64;

/// Bytes of events that wait for a watch's reader. A watch with more is paused; a single batch may be larger.
pub const WATCH_BYTES_MAX: usize = 8 << 20;

/// Requests (new watches, progress) that wait for the task of the watch stream.
pub const WATCH_ASKS_MAX: usize = 256;

/// The timeout for opening a watch stream, after which another endpoint is tried.
pub const WATCH_OPEN_MAX: Duration = Duration::from_secs(10);

/// Messages that wait to be sent on a stream.
pub const STREAM_QUEUE: usize = 64;

/// The timeout of a lease's renewal, after which another endpoint is tried.
pub const KEEP_ALIVE_ANSWER_MAX: Duration = Duration::from_secs(5);

/// The shortest time between two renewals of a lease (clientv3: 500 ms).
pub const KEEP_ALIVE_PAUSE_MIN: Duration = Duration::from_millis(500);
