//! Bounds of config files, listening and serving HTTP, each with the behaviour at the bound.

use std::time::Duration;

/// Connections that all listeners for clients serve at once, if the process has enough file descriptors; further ones
/// wait in the system's backlog until one ends.
pub const CONNECTIONS_MAX: usize = 20_000;

/// The share (1/n) of all connection slots that one client address may have; further connections from it are closed.
/// Loopback and unix sockets have no such bound, and IPv6 addresses are counted by their /64 network.
pub const CONNECTIONS_ADDRESS_SHARE: usize = 2;

/// Connections that may be in their *greeting*: the TLS handshake, and the wait for the first bytes of HTTP. Above this
/// number, the oldest silent or slow connection is closed.
pub const GREETINGS_MAX: usize = 1_024;

/// The share (1/n) of all connections that may be in a handshake, if that is less than [`GREETINGS_MAX`].
pub const GREETINGS_SHARE: usize = 4;

/// After this time a connection in a handshake counts as slow. If none is silent or slow at [`GREETINGS_MAX`], the new
/// connection is closed: otherwise many reconnecting clients would evict each other, and no handshake would end.
pub const GREETING_SLOW_AFTER: Duration = Duration::from_secs(1);

/// How long a TLS handshake may take; then the connection is closed.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a refused client may take to read the reason for its refusal; then the connection is closed.
pub const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

/// Refused connections that one listener logs within [`ACCEPT_LOG_PAUSE`]. The same limit applies separately to refused
/// streams. Further refusals are only counted.
pub const REFUSALS_LOGGED_MAX: u32 = 10;

/// Characters of a refusal's cause in the log; a longer one is cut.
pub const REFUSAL_CHARS_MAX: usize = 500;

/// Streams that one HTTP/2 connection may have open, whatever `--max-concurrent-streams` says; further calls wait in
/// the client.
pub const STREAMS_MAX: u32 = 1 << 16;

/// The minimum time between a listener's warnings that connections are waiting, or that accepting fails.
pub const ACCEPT_LOG_PAUSE: Duration = Duration::from_secs(60);

/// Connections that the system holds until they are accepted; further ones are refused by the system.
pub const BACKLOG: i32 = 1_024;

/// How long a client may take to send a connection's first bytes, and a request's HTTP/1 head; then it is closed.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of a request's HTTP/2 header list on a connection that hyper serves; hyper refuses a longer one. The lenient
/// HTTP/2 server for clients uses the gRPC layer's `HEADER_BYTES_MAX` instead.
pub const HEADER_LIST_BYTES_MAX: u32 = 16 * 1024;

/// Headers of an HTTP/1 request; one with more is refused with 431.
pub const HTTP1_HEADERS_MAX: usize = 1_000;

/// Bytes of the headers of a request that is not a gRPC call, as in Go; with more, it is refused.
pub const FIELDS_BYTES_MAX: usize = 1 << 20;

/// The decoded HTTP/2 headers of a non-gRPC request may take twice their size on the wire plus this many bytes;
/// otherwise the request is refused. The bound is needed because one byte of HPACK can expand to 4 KiB.
pub const FIELDS_EXPANSION_BYTES: usize = 16 << 10;

/// How many streams a peer may reset before this member has accepted them; with more, its connection is closed as a
/// defence against rapid reset (CVE-2023-44487).
pub const PENDING_RESETS_MAX: usize = 2_000;

/// A *rapid reset* cancels a call before it has begun. A connection is closed when its rapid resets outnumber its other
/// calls by this many. The bound is high because, after a pause of this process, all calls that have timed out arrive
/// already reset.
pub const RAPID_RESETS_MAX: usize = 20_000;

/// The maximum number of frames that a client's connection reads in a row. It then starts their calls, and yields to
/// other tasks.
pub const TURN_FRAMES_MAX: usize = 512;

/// Bytes of one read from a client's HTTP/2 connection. A read is always processed completely, so this also bounds how
/// far a connection can exceed [`TURN_FRAMES_MAX`].
pub const HTTP2_READ_BYTES_MAX: usize = 32 << 10;

/// The memory limit for one connection's unread small DATA frames (under 256 bytes); with more, the connection is
/// closed. It is enough for a stream's whole window of keep-alives, which pile up while there is no leader.
pub const SMALL_FRAMES_BYTES_MAX: usize = 20 << 20;

/// Bytes that a client may send on one HTTP/2 stream before it is read; the largest default request almost fits.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Bytes that a client may send on one HTTP/2 connection before they are read.
pub const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Bytes of one stream's response that wait for the client's window, in addition to the current chunk; with more, the
/// producer of the response waits. hyper's default of 400 KiB would take too much memory with a hundred lists at once.
pub const SEND_BUFFER_BYTES: usize = 64 << 10;

/// Bytes that one HTTP/2 connection gathers into one write to the system; beyond, it writes at once.
pub const GATHERED_BYTES_MAX: usize = 64 << 10;

/// Idle time after which the system probes a TCP connection, so that the connection of a vanished client is eventually
/// closed.
pub const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// How long open connections may take to end after the shutdown began; then they are dropped.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// The pause after a failed `accept`, for example when the process is out of file descriptors.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// How long a health check's read may take; then it counts as failed.
pub const HEALTH_READ_TIMEOUT: Duration = Duration::from_secs(7);

/// The maximum number of distinct client API versions in the metrics; further ones count as `other`, so that clients
/// cannot create an unbounded number of series.
pub const CLIENT_VERSIONS_MAX: usize = 64;

/// The fixed overhead for connections, requests in flight and code. The default memory limit is `(machine's or cgroup's
/// memory - MEMORY_OVERHEAD_BYTES) / MEMORY_OVERHEAD_FACTOR`.
pub const MEMORY_OVERHEAD_BYTES: u64 = 320 << 20;

/// The factor by which the process's memory may exceed `--memory-limit`, to allow for the overhead of the allocator and
/// the store.
pub const MEMORY_OVERHEAD_FACTOR: u64 = 2;

/// The least memory limit, in bytes; a smaller one is refused, since indexes and connections alone need as much.
pub const MEMORY_LIMIT_MIN: u64 = 64 << 20;

/// The minimum log size before a snapshot, in bytes; with less, a member would spend most of its time taking snapshots.
pub const SNAPSHOT_LOG_BYTES_LEAST: u64 = 1 << 20;

/// The shortest `--backup-interval`; a shorter one is refused.
pub const BACKUP_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The longest `--backup-interval`; a longer one is refused, because the changes wait in memory meanwhile.
pub const BACKUP_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The lowest `--backup-rate`; a lower one is refused.
pub const BACKUP_RATE_BYTES_MIN: u64 = 1 << 20;

/// Years for which a generated certificate may be valid; more are refused.
pub const CERTIFICATE_YEARS_MAX: u16 = 100;

/// The longest election timeout in milliseconds, as in etcd; a longer timeout is refused.
pub const ELECTION_MS_MAX: u64 = 50_000;

/// Bytes of a config file; a larger one is refused. etcd's sample has 6,000.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// The nesting depth of lists and mappings in a config file; deeper nesting is refused. A config file needs two levels.
pub const FILE_DEPTH_MAX: usize = 16;

/// Values in a config file, after YAML aliases are expanded. More are refused, since nested aliases could fill the
/// memory.
pub const FILE_VALUES_MAX: usize = 10_000;

/// How many bytes may be copied to expand a config file's YAML anchors and aliases; a file that needs more is refused.
pub const FILE_COPIED_BYTES_MAX: usize = 64 << 20;

/// How many lines before a syntax error are searched for its cause.
pub const CAUSE_LINES_MAX: usize = 10;

/// How long an unfinished input (a head, frame, body or message) may take to grow by [`UNFINISHED_STEP_BYTES`] or to
/// end; then it is given up.
pub const UNFINISHED_TIMEOUT: Duration = Duration::from_secs(30);

/// Each time an unfinished input has grown by this much, its [`UNFINISHED_TIMEOUT`] starts over.
pub const UNFINISHED_STEP_BYTES: usize = 64 << 10;

/// The size of the *tap*, the buffer of applied entries that a member keeps in memory for backups. It is also limited
/// to an eighth of `--memory-limit`. A full tap drops its oldest entries. A backup that still needs them cannot be
/// continued, unless they were saved in the *spool*, the overflow queue on disk.
pub const BACKUP_TAP_BYTES_MAX: u64 = 128 << 20;

/// The largest pool for the requests, responses and sockets of clients, however high `--memory-limit` is.
pub const POOL_BYTES_MAX: u64 = 512 << 20;

/// The pool always has room for this many requests of `--max-request-bytes`.
pub const POOL_REQUESTS_MIN: u64 = 8;

/// Bytes that are added to the size of each unfinished input, for the state of its call.
pub const UNFINISHED_OVERHEAD_BYTES: usize = 8 << 10;

/// When the budget is full, an input of up to this size evicts the oldest input, so that large inputs cannot starve
/// small ones.
pub const UNFINISHED_SMALL_BYTES: usize = 64 << 10;

/// After this time an unfinished input counts as slow, and any other input may evict it from a full budget.
pub const UNFINISHED_SLOW_AFTER: Duration = Duration::from_secs(1);

/// Bytes of one read from a connection of HTTP/1 or WebSocket. The libraries keep a buffer of that size for each
/// connection.
pub const HTTP1_READ_BYTES: usize = 8 << 10;

/// The largest message that the JSON gateway sends in a stream or a WebSocket, measured before its conversion to JSON.
/// A larger one is refused.
pub const GATEWAY_RESPONSE_BYTES_MAX: u64 = 128 << 20;

/// The share (1/n) of `--memory-limit` that one message of the JSON gateway may take.
pub const GATEWAY_MEMORY_SHARE: u64 = 8;

/// Large messages that the JSON gateway translates at once; more wait.
pub const GATEWAY_TRANSLATIONS_MAX: usize = 2;

/// Bytes of a frame's payload, as the server's settings of HTTP/2 say; a larger frame ends the connection.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// Bytes of HPACK's dynamic table, as the server's settings say; a larger table ends the connection.
pub const TABLE_BYTES_MAX: usize = 4_096;
