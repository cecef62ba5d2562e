//! The bounds of the gRPC layer, and the behaviour at each. The store's bounds are in `mechi_core::limits`.

/// Bytes of one response message. grpc-go counts a message's length in an int32. A larger response fails with
/// `grpc: trying to send message larger than max`.
pub const RESPONSE_BYTES_MAX: u64 = i32::MAX as u64;

/// Bytes that a large response reads per step. A slow client holds this much in addition to its flow-control window.
pub const CHUNK_BYTES: usize = 256 * 1024;

/// The largest response that the connection's task encodes itself. A larger response is encoded in a separate task.
pub const SHARED_TASK_BYTES_MAX: usize = 64 * 1024;

/// Key-values in the first message of a RangeStream, as in etcd. For later messages the number doubles or halves, until
/// their size is near `--max-request-bytes`.
pub const STREAM_FIRST_CHUNK_KEYS: usize = 10;

/// Keep-alives of one stream that are handled at once. The stream's further requests are read afterwards.
pub const KEEP_ALIVES_IN_FLIGHT: usize = 64;

/// How many calls the server may abandon on one connection because their request never completed. Only calls that had
/// sent few bytes count. Exceeding this number closes the connection, because the HTTP/2 library keeps the memory of
/// streams until their connection ends.
pub const ABANDONED_CALLS_MAX: usize = 64;

/// Digits of a `grpc-timeout` (gRPC over HTTP/2, "Requests"). A longer one is malformed.
pub const TIMEOUT_DIGITS_MAX: usize = 8;

/// Bytes of a request's header list, as in grpc-go. Each field counts with its name, its value and 32 bytes more. The
/// bound is advertised to clients, and a longer list ends the connection.
pub const HEADER_BYTES_MAX: u32 = 16 << 20;

/// The largest request that is kept in memory until its response, in case it must be logged as slow. For a larger
/// request, only a description is kept.
pub const KEPT_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Bytes of a slow request's description in the log. A longer one is cut, and ends with `...`.
pub const DESCRIPTION_BYTES_MAX: usize = 4 << 10;

/// Bytes of a snapshot in one message. etcd sends an eighth of this, and client libraries accept 4 MiB by default.
pub const SNAPSHOT_PART_BYTES: usize = 256 << 10;
