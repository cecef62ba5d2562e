//! The server's bounds and the behaviour at each; the core's are in `mechi_core::limits`.

use std::time::Duration;

// The process.

/// How long the process may take to stop after SIGTERM or SIGINT. It then exits at once, and logs which part did not
/// stop. A container is killed after 10 s, which leaves time to flush that log line
/// ([`mechi_logging::limits::FLUSH_MAX`]).
pub const STOP_TIME_MAX: Duration = Duration::from_secs(8);

/// How long a stopping leader waits for another member to become leader, regardless of the election timeout.
pub const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// How long the service manager may take to receive a message; then the member goes on without it.
pub const NOTIFY_MAX: Duration = Duration::from_secs(1);

/// File descriptors that are reserved for connections between members, metrics, data files and log files. The reserve
/// is at most half of the process's limit.
pub const RESERVED_FDS: u64 = 1_024;

/// The lowest limit of file descriptors with which a member is known to work well; below it there is a warning.
pub const RECOMMENDED_FDS_MIN: u64 = 256;

// Memory.

/// The minimum memory that a record takes after its value is evicted: its index entry, its log entry and a short key.
pub const INDEX_RECORD_BYTES: u64 = 150;

/// With at least this memory limit, freed pages are kept for a moment. With less, they go back to the system at once.
pub const KEEPS_PAGES_BYTES_MIN: u64 = 1 << 30;

/// The share of one core at which a member counts as busy, and keeps freed pages for longer.
pub const KEEPS_PAGES_CPU_MIN: f64 = 0.75;

/// The revisions per second at which a member counts as busy, whatever its CPU time is.
pub const KEEPS_PAGES_WRITES_MIN: f64 = 2_000.0;

/// A thread frees its empty pages after being idle for this long. While the member is not busy, all threads are also
/// asked to free them at this interval.
pub const TIDY_INTERVAL: Duration = Duration::from_secs(3);

// Certificates.

/// Days that a certificate can be valid; more are refused.
pub const CERTIFICATE_DAYS_MAX: u32 = 36_500;

/// Characters of a common name in a certificate, by X.520; a longer name is refused.
pub const CERTIFICATE_NAME_CHARS_MAX: usize = 64;

/// Bytes of a file with certificates, a key or revocations; a larger one is refused.
pub const TLS_FILE_BYTES_MAX: u64 = 8 << 20;

/// Time between two polls of the TLS files. A changed file is loaded once two polls find the same contents.
pub const TLS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a CA stays trusted after it is removed from the CA file. A restart ends this period at once.
pub const FORMER_CA_TIME: Duration = Duration::from_secs(600);

/// This long before a certificate expires, the member begins to warn, and replaces the certificate if it is
/// auto-generated.
pub const CERTIFICATE_WARNING: Duration = Duration::from_secs(30 * 86_400);

/// Time between two warnings that a certificate expires.
pub const CERTIFICATE_WARNING_PAUSE: Duration = Duration::from_secs(86_400);

/// Host names of a member's certificate that are looked up; further names are ignored.
pub const CERTIFICATE_HOSTS_MAX: usize = 64;

/// Host names of a certificate that are looked up at once; the others wait.
pub const CERTIFICATE_LOOKUPS_MAX: usize = 8;

/// The length that DNS allows for a name. A longer one is refused.
pub const DNS_NAME_BYTES_MAX: usize = 253;

/// The length that DNS allows for one label of a name. A longer one is refused.
pub const DNS_LABEL_BYTES_MAX: usize = 63;

// Passwords and tokens.

/// Places in the queue of passwords that wait to be hashed or checked. A further request gets `too many requests`,
/// unless it is small and its connection has no other request in the queue.
pub const PASSWORDS_WAITING_MAX: usize = 4_096;

/// Places that one connection may take in the password queue; a further request gets `too many requests`.
pub const PASSWORDS_CONNECTION_WAITING_MAX: usize = 1_024;

/// A request with a password takes one more place in the queue for each multiple of this size.
pub const PASSWORD_PLACE_BYTES: usize = 4 << 10;

/// Bytes of a password; a longer one is refused, since bcrypt ignores all further bytes.
pub const PASSWORD_BYTES_MAX: usize = 72;

/// Attempts to get a token while the user's password is being changed; then the login is refused.
pub const LOGIN_ATTEMPTS_MAX: usize = 4;

/// Bytes of a token; a longer one is invalid.
pub const TOKEN_BYTES_MAX: usize = 16 << 10;

/// Tokens that a member remembers. Above this number, the least recently used tokens are forgotten, and their clients
/// must log in again.
pub const TOKENS_MAX: usize = 65_536;

// Fair queues. A request holds one or more *seats* while it runs. An *identity* is a user or an anonymous client.

/// Seats that one identity may hold in each of three classes: keep-alives, writes and point reads. Further requests
/// wait.
pub const IDENTITY_SEATS_MAX: u32 = 512;

/// Seats that all identities together may hold in each class except lists; further requests wait.
pub const CLASS_SEATS_MAX: u32 = 8_192;

/// A write takes one more seat for each multiple of this size.
pub const SEAT_BYTES: usize = 16 << 10;

/// Seats that one identity may wait for in one class; a further request is refused with `too many requests`.
pub const WAITING_SEATS_MAX: u32 = 16_384;

/// Seats that all identities together may wait for in one class. Above this number, a request is refused if its
/// identity already has a request waiting.
pub const CLASS_WAITING_SEATS_MAX: i64 = 32_768;

/// How long a request may wait for its seats; then it is refused with `too many requests`.
pub const SEAT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Bytes per second that the lists of one identity may read while other identities are active; further slices wait.
pub const LIST_BYTES_PER_SECOND: u64 = 128 << 20;

/// The burst allowance of [`LIST_BYTES_PER_SECOND`], as a time at that rate. It keeps short lists from waiting.
pub const LIST_BURST: Duration = Duration::from_millis(250);

// The pool of clients' requests and responses.

/// The part (1/n) of the pool that requests leave free for the first large write of each connection.
pub const POOL_MARGIN_FRACTION: usize = 8;

/// A response of up to this many bytes is normally not charged to the pool, since the state of its call takes as
/// much memory anyway.
pub const UNSENT_TINY_BYTES: usize = 4 << 10;

/// A response of up to this many bytes does not wait behind the larger ones of its connection.
pub const UNSENT_SMALL_BYTES: usize = 64 << 10;

/// Responses are sent in pieces of this size. Each piece that a connection sends counts as progress.
pub const UNSENT_PIECE_BYTES: usize = 128 << 10;

/// When the pool has no room for a range response, the response is sent in pieces of this size.
pub const WINDOWED_PIECE_BYTES: usize = 64 << 10;

/// Pieces of [`WINDOWED_PIECE_BYTES`] that one connection may hold; further ones wait for its socket.
pub const WINDOWED_PIECES_MAX: usize = 2;

/// Unsent bytes in one client's socket, as a part (1/n) of the pool; then writes to the socket wait.
pub const SOCKET_UNSENT_SHARE: usize = 512;

/// Unsent bytes in one client's socket, however large the pool is.
pub const SOCKET_UNSENT_BYTES_MAX: usize = 128 << 10;

/// The largest field that the JSON gateway translates in one step. It translates a larger one in parts.
pub const JSON_STEP_BYTES_MAX: usize = 16 << 10;

// Closing connections for lack of memory.

/// After this time without progress, a connection counts as stalled, and may be closed.
pub const STALL_TIME_MAX: Duration = Duration::from_secs(3);

/// Above this percentage of its cgroup's or machine's memory, a member closes stalled connections.
pub const MEMORY_SHORT_PERCENT: u64 = 75;

/// Above this percentage, memory is critical: the rest is needed for the program's code and the page cache.
/// The member then also closes connections that are not stalled.
pub const MEMORY_CRITICAL_PERCENT: u64 = 85;

/// The part (1/n) of the cgroup's or machine's memory that connections may take while memory is short. Within it they
/// are not the cause of the shortage, and closing them would only add an outage.
pub const CONNECTIONS_MEMORY_SHARE: u64 = 8;

/// The estimated memory of an open call or a watch stream.
pub const CALL_BYTES: u64 = 12 << 10;

/// The estimated bytes of a connection without calls.
pub const CONNECTION_BYTES: u64 = 48 << 10;

/// The time between two checks of the memory.
pub const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two checks while memory is short, or the pool is used up.
pub const MEMORY_CHECK_TIGHT_INTERVAL: Duration = Duration::from_millis(250);

/// Memory is checked early when the number of connections, or of open calls on one connection, has grown by this much.
pub const MEMORY_CHECK_GROWTH: usize = 32;

/// The least time between two checks.
pub const MEMORY_CHECK_PAUSE_MIN: Duration = Duration::from_millis(20);

// Reads and watches.

/// Revisions that one call of `Audit.Revisions` looks at; the client asks again for older ones.
pub const HISTORY_REVISIONS_MAX: i64 = 10_000;

/// Bytes of a key in the response of `Audit.Revisions`; the rest is cut.
pub const HISTORY_KEY_BYTES_MAX: usize = 256;

/// Bytes of an answer that is gathered in memory; a longer one streams out under flow control.
pub const READY_BYTES_MAX: u64 = 1 << 20;

/// Bytes that one list loads ahead of its client; later values are loaded when these are sent.
pub const READ_AHEAD_BYTES_MAX: u64 = 256 << 20;

/// Keys that are counted under one lock on the state. Counting a key is much quicker than reading it.
pub const COUNT_SLICE_KEYS: usize = 8 * mechi_core::limits::SLICE_KEYS_MAX;

/// Pieces of a response of up to this many bytes are copied into a common buffer; longer ones travel as they are,
/// uncopied.
pub const COPY_BYTES_MAX: usize = 16 * 1024;

/// The estimated memory per key while a range is being sorted or filtered.
pub const ARRANGED_KEY_BYTES: u64 = 128;

/// Entries in the cache that remembers how many keys remain after a page of a list. Above this number the oldest count
/// is dropped, and the next page of that list has to count its keys again.
pub const CACHED_PAGE_COUNTS_MAX: usize = 4_096;

/// A watch hub without streams is woken only when it lags by more than this many revisions.
pub const IDLE_HUB_REVISIONS_MAX: i64 = 256;

/// Reads that may be queued for the watch hub in order to trigger progress notifications. Further reads trigger none.
pub const HUB_READS_MAX: usize = 1_024;

/// Calls that require a leader end after this many election timeouts without a leader, as in etcd.
pub const LEADERLESS_TIMEOUTS_MAX: u32 = 3;

/// The largest budget for the values that reads load. A larger setting is lowered to this.
pub const READ_BUDGET_KIB_MAX: u32 = u32::MAX / 2;

// Exports.

/// Snapshots that are sent to clients at once; further ones are refused. Each takes 24 bytes of memory per version of a
/// key, and up to 32 MiB more.
pub const EXPORTS_MAX: usize = 4;

/// Bytes of values, and of the WAL, that `mechi export` keeps in memory; the others wait on disk.
pub const EXPORT_RESIDENT_BYTES_MAX: u64 = 64 << 20;

/// Time between two lines of progress of `mechi export`.
pub const EXPORT_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Bytes of records that an export turns into pages at once. A part includes the record that takes it over this size.
pub const EXPORT_PART_BYTES: usize = 1 << 20;

/// Records of such a part; more wait for the next part.
pub const EXPORT_PART_RECORDS: usize = 4_096;

// The fast path.

/// Bytes that one turn of the WAL stage or of apply handles on the fast path; a larger turn runs on the stage's own
/// thread.
pub const FAST_PATH_BYTES_MAX: usize = 16 << 10;

/// If a turn of the WAL stage takes longer than this, the next fsync runs on the WAL's thread instead of the fast path.
pub const FAST_PATH_DISK_TIME: Duration = Duration::from_millis(2);

/// How many times in a row the fast path polls woken connections to other members; the runtime does the rest.
pub const FAST_PATH_POLL_ROUNDS_MAX: usize = 4;

// The WAL and its disk.

/// Once writes have paused for this long, the next tick makes the WAL record its commit index and how far it is
/// durable.
pub const WAL_MARK_DELAY: Duration = Duration::from_millis(50);

/// The WAL's `vouched` file is fsynced after writes, but at most once in this interval.
pub const VOUCHED_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes of two WAL segments on a large disk.
pub const TWO_SEGMENTS_BYTES_MAX: u64 = 64 << 20;

/// With fewer free inodes, a disk counts as full. A generation takes five, and a checkpoint two.
pub const FREE_INODES_MIN: u64 = 16;

/// The time between two trials of how much space a file system grants, and between two starts on a full disk.
pub const SPACE_TRIAL_PAUSE: Duration = Duration::from_secs(1);

/// If such a trial does not get this many bytes, the free space counts as 0.
pub const SPACE_TRIAL_BYTES_MIN: u64 = 256 << 10;

/// Bytes of two WAL segments on the smallest disk.
pub const TWO_SEGMENTS_BYTES_MIN: u64 = 1 << 20;

/// A write or fsync of the WAL that takes this long is reported.
pub const DISK_SLOW_TIME: Duration = Duration::from_millis(250);

/// How long the disk counts as slow after a slow write or fsync. It is reported at most once in this time.
pub const DISK_SLOW_HOLD: Duration = Duration::from_secs(10);

/// A write or fsync of the WAL that takes this long fails `/livez`.
pub const DISK_HANG_TIME: Duration = Duration::from_secs(5);

// The database.

/// Chunks that are read from the database at once; more wait their turn. A hundred concurrent reads are no faster, and
/// hold ten times their size in the per-thread memory of the store and the allocator.
pub const STORE_READS_MAX: usize = 4;

/// Threads that call sled; more calls wait for their turn.
pub const STORE_WORKERS: usize = 6;

/// Calls that wait for one of the [`STORE_WORKERS`]; with more, the database counts as lost. Load alone cannot reach
/// this bound: each thread makes one call at a time, and the process has fewer threads.
pub const STORE_CALLS_WAITING_MAX: usize = 1_024;

/// A read or write of sled that takes longer, while the disk responds, counts as a hang.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Like [`STORE_TIMEOUT`], for opening, sealing or closing one generation.
pub const STORE_OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// While a call of sled is late, the disk is probed at this interval. A probe that takes a whole interval shows that
/// the disk hangs.
pub const STORE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Loaded records that are cached under one lock on the state. This bounds how long a write waits for that lock.
pub const CACHED_RECORDS_PER_LOCK: usize = 256;

/// Bytes of the buffers for frames that a thread keeps for its next read; larger ones are freed.
pub const KEPT_FRAME_BUFFER_BYTES_MAX: usize = 4 * mechi_core::limits::BLOCK_BYTES_MAX;

/// Bytes of changes that are not flushed; above this apply waits for the keeper.
pub const UNFLUSHED_BYTES_MAX: u64 = 16_000_000;

/// When the database fails, the process normally restarts itself. It exits instead if that happens within this
/// time after such a restart.
pub const STORE_LOST_SOON: Duration = Duration::from_secs(10);

/// The same for a state that differs from the majority's.
pub const DIVERGED_SOON: Duration = Duration::from_hours(1);

// sled's caches.

/// Bytes of blocks that sled's caches may always hold.
pub const STORE_CACHE_BYTES_MIN: u64 = 4 << 20;

/// Above [`STORE_CACHE_BYTES_MIN`], the fullest cache is emptied once in this time; that takes 9 ms.
pub const STORE_CACHE_TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// After this time without a read or a write, the caches are emptied altogether.
pub const STORE_CACHE_IDLE_TIME: Duration = Duration::from_secs(8);

/// When all caches together exceed this size, the fullest cache is emptied at once, provided that it holds at least
/// [`STORE_CACHE_TRIM_BYTES_MIN`]. This happens during merges and snapshots, which read one generation after another.
pub const STORE_CACHE_SCAN_BYTES_MAX: u64 = 12 << 20;

/// The smallest cache that is worth emptying early. Random reads are spread over all generations, so they do not fill
/// any single cache to this size.
pub const STORE_CACHE_TRIM_BYTES_MIN: u64 = 4 << 20;

/// When all caches together exceed this size, the fullest cache is emptied at once, however small it is.
pub const STORE_CACHE_BYTES_MAX: u64 = 64 << 20;

/// For a large database, the caches may exceed [`STORE_CACHE_BYTES_MAX`], up to this part (1/n) of its size. Their
/// bound is at most their share of `--memory-limit`.
pub const STORE_CACHE_FRACTION: u64 = 64;

// The keeper and its scrubber.

/// Bytes that the scrubber reads in a second.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;

/// After its first pass, the scrubber reads this many times faster while the member is at rest.
pub const SCRUB_REST_SPEEDUP: u32 = 8;

/// A step of the scrubber counts as at least this many bytes, which bounds its reads of small files.
pub const SCRUB_STEP_BYTES_MIN: u64 = 64 << 10;

/// The scrubber's read rate for a file that keeps growing. The larger such a file is, the less often it is reread.
pub const SCRUB_GROWING_BYTES_PER_SECOND: u64 = 128 << 10;

/// The pause before each pass of the scrubber.
pub const SCRUB_PAUSE: Duration = Duration::from_secs(5);

/// Requests in the keeper's queue; further callers wait.
pub const KEEPER_REQUESTS_MAX: usize = 64;

// Recovery and repair.

/// Disk space that a starting member leaves free during its trial replay of the WAL. With less free space, the trial
/// continues in memory.
pub const REHEARSAL_SPARE_BYTES: u64 = 16 << 20;

/// How long a damaged member looks for a healthy majority, in addition to two election timeouts; then it refuses to
/// start.
pub const REPAIR_MAJORITY_WAIT_MAX: Duration = Duration::from_secs(8);

/// How long a damaged member waits for the peer that repairs it to make a snapshot; then the attempt has failed.
pub const REPAIR_SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(30 * 60);

/// How often a damaged member tries to get a snapshot from its peers; then it refuses to start.
pub const REPAIR_ATTEMPTS_MAX: usize = 5;

// Founding, joining and replacing a cluster.

/// How long `mechi config` waits for the list of backups. It then warns that it could not check them.
pub const BACKUP_PREVIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member without data keeps querying a peer that accepts connections, but is still loading its data or does
/// not respond. After that, the member relies on the responses of the other peers.
pub const SLOW_PEER_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a starting member waits for incoming peer connections, which would show that a running cluster expects a
/// member at this address. It is longer than [`PEER_DIAL_PAUSE_MAX`], so that each peer dials at least once.
pub const INCOMING_PEER_WAIT: Duration = Duration::from_millis(400);

/// After a recovery, the new members keep calling the old cluster's addresses for this long, to stop any old member
/// there. Later the addresses may have been reassigned, so an old member is stopped only when it calls a new member.
pub const FENCE_CALLS_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// The longest pause between two calls to an address of a replaced cluster.
pub const FENCE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Bytes of a peer's response to an HTTP request; a longer one is an error.
pub const PEER_HTTP_BODY_BYTES_MAX: usize = 1 << 20;

/// How many bytes of an unexpected response are quoted in an error message; the rest is dropped.
pub const QUOTED_BODY_BYTES_MAX: usize = 256;

/// How long a request to join may take, from its connection to its answer; then the connection is closed.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of a request to join; a longer one is refused.
pub const JOIN_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Seconds that a join token can be valid; more are refused.
pub const JOIN_TOKEN_SECONDS_MAX: i64 = 24 * 60 * 60;

// Connections between members.

/// The maximum number of peers that a member tracks. This includes peers whose removal it has not heard of yet. Above
/// that, callers that are not on its list of members are refused.
pub const PEERS_KNOWN_MAX: usize = 2 * mechi_core::limits::MEMBERS_MAX;

/// Messages that wait on one connection to another member; above that, the oldest append is dropped, since raft sends
/// it again.
pub const PEER_QUEUE_MESSAGES_MAX: usize = 4_096;

/// The queue size of a peer's urgent lane (heartbeats, votes and reads); above that, the oldest message is dropped.
pub const PEER_URGENT_BYTES_MAX: usize = 4 << 20;

/// The queue size of a peer's bulk lane (entries and batches); above that, the oldest append is dropped, and a batch is
/// refused, since its author sends it again. One message always fits.
pub const PEER_BULK_BYTES_MAX: usize = 64 << 20;

/// Bytes that a message between members may have beyond its entries; a larger one is refused before it is decoded.
pub const PEER_OVERHEAD_BYTES: usize = 64 << 10;

/// The minimum timeout for connecting to one address of another member.
pub const PEER_CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The minimum timeout for asking a peer about its cluster. After a timeout, it is unknown whether the peer is running.
pub const PEER_RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// A connection between members is reopened after it has been silent for this time plus [`PEER_SILENCE_ELECTIONS`]
/// election timeouts.
pub const PEER_SILENCE_MIN: Duration = Duration::from_secs(1);

/// The election timeouts that are added to [`PEER_SILENCE_MIN`]. By default the sum is 5 s, as in etcd.
pub const PEER_SILENCE_ELECTIONS: u32 = 4;

/// The initial pause before an unreachable member is dialled again. It doubles with each failure.
pub const PEER_DIAL_PAUSE_MIN: Duration = Duration::from_millis(20);

/// The longest pause before a member is dialled again.
pub const PEER_DIAL_PAUSE_MAX: Duration = Duration::from_millis(320);

/// A connection that was up for this long is dialled again at once when it breaks. A connection that breaks sooner is
/// dialled after a pause, to avoid a busy loop against a member that breaks every connection.
pub const PEER_STABLE_TIME: Duration = Duration::from_secs(1);

/// The shortest time between two pings of a connection, however short the election timeout is.
pub const PEER_PING_MIN: Duration = Duration::from_millis(25);

/// How often the round trip to another member is measured (etcd: 4 s).
pub const PEER_PROBE_INTERVAL: Duration = Duration::from_secs(4);

/// How long queued messages may take to leave when the member stops.
pub const PEER_STOP_GRACE: Duration = Duration::from_millis(200);

/// The minimum time between two log lines about the same peer error.
pub const PEER_LOG_PAUSE: Duration = Duration::from_secs(60);

/// Recently logged error texts that are remembered, since one fault can alternate between several texts; above that,
/// the oldest is forgotten and may be logged again.
pub const PEER_LOG_TEXTS_MAX: usize = 4;

/// Calls that one connection of another member may have open; more wait. `--max-concurrent-streams` applies only to
/// clients: with a small value, the long-lived message stream would block all other calls on its connection.
pub const PEER_STREAMS_MAX: u32 = 1_024;

// Snapshots between members.

/// The offer of a snapshot is repeated whenever this much time passes without a request from its receiver.
pub const PEER_OFFER_REPEAT: Duration = Duration::from_millis(250);

/// How long a member declines a snapshot that did not fit on its disk, before it tries that snapshot again.
pub const PEER_FULL_DISK_PAUSE: Duration = Duration::from_secs(10);

/// Snapshot offers to one member that may wait for an earlier offer to end; further offers fail at once.
pub const PEER_OFFERS_MAX: usize = 4;

/// How long a member that was offered a snapshot may be silent; then the offer has failed, and its pin
/// ends.
pub const PEER_SNAPSHOT_SILENCE: Duration = Duration::from_secs(30);

/// [`PEER_SNAPSHOT_SILENCE`] is extended to at least this many election timeouts.
pub const PEER_SNAPSHOT_SILENCE_ELECTIONS: u32 = 30;

/// Files of snapshots that this member sends at once; more wait at the members that fetch them.
pub const PEER_FETCHES_MAX: usize = 4;

/// Bytes of one part of a snapshot's file.
pub const PEER_PART_BYTES: usize = 256 << 10;

/// Bytes of one HTTP/2 frame from a dialled member: a whole part fits into it.
pub const PEER_FRAME_BYTES: u32 = 2 * PEER_PART_BYTES as u32;

/// Bytes of a snapshot's manifest; a larger one is not fetched.
pub const PEER_MANIFEST_BYTES_MAX: u64 = 2 << 30;

/// The largest chunk that a member accepts from a peer: a full one, and a last record of the largest size.
pub const PEER_CHUNK_BYTES_MAX: u64 =
    2 * (mechi_core::limits::SNAPSHOT_CHUNK_BYTES + mechi_core::limits::PEER_MESSAGE_BYTES_MAX) as u64;

/// Attempts to fetch a snapshot that may end without receiving a new byte; then the offer has failed.
pub const PEER_FETCH_ATTEMPTS_MAX: u32 = 5;

/// The minimum timeout for receiving the next part of a file. After a timeout, the connection is reopened.
pub const PEER_PART_TIMEOUT_MIN: Duration = Duration::from_secs(5);

// Traces, and reports of load and quotas.

/// Spans that wait for the collector; further ones are dropped.
pub const SPANS_WAITING_MAX: usize = 4_096;

/// How long a member that stops waits for the collector; then the last spans are dropped.
pub const SPANS_FLUSH_MAX: Duration = Duration::from_millis(500);

/// Bytes of a header with a trace's context; a longer one is ignored.
pub const TRACE_HEADER_BYTES_MAX: usize = 512;

/// The time over which `Usage.Inspect` reports the load.
pub const LOAD_WINDOW: Duration = Duration::from_secs(2);

/// Names, such as clients or prefixes, that one table of load statistics holds. Names with more load displace those
/// with less.
pub const SKETCH_SLOTS_MAX: usize = 1_024;

/// Bytes of a user's name, a prefix or a key in a report of the load; the rest is cut off.
pub const LOAD_NAME_BYTES_MAX: usize = 256;

/// Bytes of a key among the most written ones; the rest is cut off.
pub const LOAD_KEY_BYTES_MAX: usize = 2 << 10;

/// Entries of each ranking in a report of the load; lighter ones are left out.
pub const LOAD_ROWS_MAX: usize = 50;

/// How many prefixes are listed in a log line about the quota.
pub const LOGGED_PREFIXES_MAX: usize = 5;

/// The shortest time between two warnings that the quota is almost used up.
pub const QUOTA_WARNING_PAUSE: Duration = Duration::from_secs(600);

/// The least time between two log lines about writes refused by quota rules.
pub const QUOTA_REFUSAL_LOG_PAUSE: Duration = Duration::from_secs(60);

/// The time between two measurements of the quota rules' use, for the metrics.
pub const QUOTA_METRICS_PAUSE: Duration = Duration::from_secs(5);

// `mechi local`.

/// Bytes of a local cluster's plan; a longer file is truncated and fails to parse.
pub const LOCAL_PLAN_BYTES_MAX: u64 = 64 << 10;

/// Only this many bytes of a local member's HTTP response are read. They include the part that is needed.
pub const LOCAL_ANSWER_BYTES_MAX: usize = 1 << 20;

/// The delay before an exited member of a local cluster is restarted; it doubles with each exit before serving.
pub const LOCAL_BACKOFF_MIN: Duration = Duration::from_secs(1);

/// The longest delay before an exited member of a local cluster is restarted.
pub const LOCAL_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A local cluster gives up when a member has exited this many times in a row before serving, unless a majority of the
/// members is left.
pub const LOCAL_FAILURES_MAX: u32 = 5;

/// How long the members of a local cluster may take to stop; then they are killed.
pub const LOCAL_STOP_MAX: Duration = Duration::from_secs(10);

// The member's report.

/// The series of troubles that a member remembers. A further one replaces the one with the fewest events.
pub const TROUBLES_MAX: usize = 256;

/// Characters of a trouble's subject or detail; the rest is cut off.
pub const TROUBLE_CHARS_MAX: usize = 300;

/// A request that takes this long counts as a trouble.
pub const TROUBLED_REQUEST_TIME: Duration = Duration::from_secs(1);

/// Watchers count as a trouble once some have been behind for this long without a break.
pub const TROUBLED_WATCHERS_TIME: Duration = Duration::from_secs(30);

/// The clients that a member remembers. A further one replaces the one that has been away for the longest time.
pub const REMEMBERED_CLIENTS_MAX: usize = 1_024;

/// For how long a member remembers a client without a connection.
pub const REMEMBERED_CLIENT_TIME: Duration = Duration::from_secs(24 * 3_600);

/// The runs of its process that a member remembers.
pub const RUNS_MAX: usize = 32;

/// The bytes that are read from `member/runs` for each run. The longest line has fewer.
pub const RUN_LINE_BYTES_MAX: u64 = 32;

/// How long the report waits for the driver, which may hang with the disk.
pub const REPORT_WAIT_MAX: Duration = Duration::from_millis(200);
