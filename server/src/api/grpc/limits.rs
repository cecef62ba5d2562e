//! The bounds of the gRPC layer and the behaviour at each; the store's are in `mechi_core::limits`.

/// Bytes of one answer. grpc-go's clients and servers count a message's length in an int32; above:
/// `grpc: trying to send message larger than max`.
pub const ANSWER_BYTES_MAX: u64 = i32::MAX as u64;

/// Bytes that a large response reads per step. A slow client holds this much besides its flow-control window.
pub const CHUNK_BYTES: usize = 256 * 1024;

/// Bytes of an answer that the connection's own task encodes, between its other calls; a longer one gets a task.
pub const SHARED_TASK_BYTES_MAX: usize = 64 * 1024;

/// Key-values of a RangeStream's first chunk (etcd's number); later ones double or halve towards `--max-request-bytes`.
pub const STREAM_FIRST_CHUNK_KEYS: usize = 10;

/// Keep-alives of one stream that are under way at once; beyond, the stream's next request is read later.
pub const KEEP_ALIVES_IN_FLIGHT: usize = 64;

/// Calls of one connection that may be given up while little of their message has come; then it is closed. The HTTP/2
/// library keeps the memory of a connection's streams until the connection ends.
pub const ABANDONED_CALLS_MAX: usize = 64;

/// Digits of a `grpc-timeout` (gRPC over HTTP/2, "Requests"); a longer one is malformed.
pub const TIMEOUT_DIGITS_MAX: usize = 8;

/// Bytes of a request's header list, each field with its name and 32 more: grpc-go's bound. It is advertised to
/// clients; a longer list ends the connection.
pub const HEADER_BYTES_MAX: u32 = 16 << 20;

/// Bytes of a request message that is kept until its answer, for the slow-request log. A longer one is described on
/// arrival.
pub const KEPT_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Bytes of a slow request's description in the log; a longer one is cut and ends with `...`.
pub const DESCRIPTION_BYTES_MAX: usize = 4 << 10;

/// Bytes of a snapshot in one message. etcd's have an eighth; clients' libraries take up to 4 MiB by default.
pub const SNAPSHOT_PART_BYTES: usize = 256 << 10;
