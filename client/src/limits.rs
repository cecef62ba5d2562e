//! Every bound of the client.

use std::time::Duration;

/// The maximum number of endpoints of a client. Clusters have at most seven members, but a member may have several
/// endpoints.
pub const ENDPOINTS_MAX: usize = 64;

/// The default timeout for establishing a connection (etcdctl: 2 s).
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a call waits for a dial before it also dials the next endpoint.
pub const ENDPOINT_FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// How long a request on a broken connection waits for the connection's task to report why it broke.
pub const REASON_TIMEOUT: Duration = Duration::from_millis(100);

/// The default timeout of a call with all its retries (etcdctl: 5 s).
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long, by default, a connection in use may be silent before the client pings it.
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

/// The maximum number of attempts for one call, including attempts that reach no server (clientv3: 100).
pub const ATTEMPTS_MAX: u32 = 100;

/// How many times one call may fetch a new token: once because its token has expired, and once more because users or
/// roles changed concurrently.
pub const TOKEN_RENEWALS_MAX: u32 = 2;

/// An endpoint's back-off after the first failure; doubled by each further one.
pub const BACKOFF_MIN: Duration = Duration::from_millis(25);

/// The longest back-off.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The fraction by which a back-off is randomly lengthened or shortened, so that clients do not all retry at once.
pub const BACKOFF_JITTER: f64 = 0.2;

/// The flow-control window of a connection: enough for a large list over 1 Gbit/s with a latency of some milliseconds.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The flow-control window of a stream.
pub const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The default number of keys in a page (kube-apiserver: 500).
pub const PAGE_KEYS: i64 = 500;

/// The maximum number of batches queued for a watch's reader. Beyond it the watch is paused, see
/// [`Watch`](crate::Watch).
pub const WATCH_BATCHES_MAX: usize = 64;

/// The maximum size of the batches queued for a watch's reader. Beyond it the watch is paused. An empty queue accepts
/// one batch of any size.
pub const WATCH_BYTES_MAX: usize = 8 << 20;

/// The maximum number of requests (for new watches or for progress) queued for the task of the watch stream.
pub const WATCH_ASKS_MAX: usize = 256;

/// The timeout for opening a watch stream, after which another endpoint is tried.
pub const WATCH_OPEN_MAX: Duration = Duration::from_secs(10);

/// The maximum number of messages queued for sending on a stream.
pub const STREAM_QUEUE: usize = 64;

/// The timeout of a lease's renewal, after which another endpoint is tried.
pub const KEEP_ALIVE_ANSWER_MAX: Duration = Duration::from_secs(5);

/// The shortest time between two renewals of a lease (clientv3: 500 ms).
pub const KEEP_ALIVE_PAUSE_MIN: Duration = Duration::from_millis(500);
