//! All bounds of the core. Each comment says what is bounded, and what happens when the bound is exceeded.
//!
//! If a flag sets a bound, the constant here is only the flag's default, and the server passes in the actual value.

use std::time::Duration;

// Requests and the replicated state.

/// Bytes of one request in its log form (`--max-request-bytes`). Above this, requests fail with `request is too large`.
pub const REQUEST_BYTES_MAX: usize = 1_572_864;

/// Bytes that gRPC may add to a request; a message above `REQUEST_BYTES_MAX` + this is refused before decoding.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// Operations in one branch of a txn (`--max-txn-ops`). Above this, requests fail with `too many operations in txn
/// request`.
pub const TXN_OPS_MAX: usize = 128;

/// The nesting depth of txns, including the outermost. Deeper ones fail with `too many operations in txn request`.
pub const TXN_DEPTH_MAX: usize = 32;

/// Members of a cluster. A larger `--initial-cluster` is refused, and so is adding a member to a full cluster. Larger
/// clusters would be slow, since each write waits for more than half of the voters.
pub const MEMBERS_MAX: usize = 7;

/// How many predecessors (clusters that it has replaced) a cluster remembers. A further recovery forgets the oldest.
/// That cluster's members are then refused as strangers, but are no longer told to stop.
pub const PREDECESSORS_MAX: usize = 8;

/// Bytes of all users and roles. Further growth is refused, since each flush and each snapshot writes all of them.
pub const AUTH_BYTES_MAX: usize = 16 << 20;

/// Bytes of a user's or a role's name. Above this, requests fail with `request is too large`. Each command of a user
/// carries its name.
pub const AUTH_NAME_BYTES_MAX: usize = 4 << 10;

/// Bytes of the names of all users that have ever written. Beyond this, changes by new users are stored without an
/// author.
pub const AUTHOR_BYTES_MAX: usize = 4 << 20;

/// The limit on a request's bytes that applies however high `--max-request-bytes` is set. The request's entry must fit
/// into one raft message, together with the entries that precede it in that message.
pub const REPLICATED_REQUEST_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX - 2 * ENTRY_BYTES_MAX;

/// Bytes of the replicated state other than keys and values, enough for about 40 million leases. Beyond this, the
/// member stops.
pub const STATE_BYTES_MAX: usize = 1 << 30;

/// The most records that a start allocates room for in advance. The room for more grows as they are read.
pub const EXPECTED_RECORDS_MAX: u64 = 1 << 22;

/// Join tokens that have not expired; more are refused.
pub const JOIN_TOKENS_MAX: usize = 64;

// Proposals.

/// Requests that wait for their outcome on one member. Above this, requests fail with `too many requests`.
pub const PENDING_REQUESTS_MAX: usize = 16_384;

/// Bytes of the requests that wait to be proposed. Above this, requests fail with `too many requests`.
pub const PENDING_BYTES_MAX: usize = 256 << 20;

/// Bytes of one raft entry; more commands go into the next entry. A single command always fits.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;

/// Commands in one raft entry; more go into the next entry.
pub const ENTRY_COMMANDS_MAX: usize = 4_096;

/// To detect duplicates, apply remembers each member's applied batch numbers. This bounds how many it remembers above
/// the first missing number. Beyond it, the oldest missing batches are given up, and can no longer be applied.
pub const DEDUPE_WINDOW_MAX: usize = 1_024;

/// Bytes of committed entries that wait to be applied. Above this, new proposals are refused with `too many requests`.
pub const APPLY_BACKLOG_BYTES_MAX: usize = 64 << 20;

/// A leader usually gathers commands until its own fsync is done. If more than this many bytes are waiting, it makes
/// the next entry at once, since sending them takes longer than the fsync.
pub const GATHER_BYTES_MAX: usize = 256 << 10;

/// After appending an entry with at least this many commands, a leader gathers further commands until that entry is
/// committed.
pub const BUSY_ENTRY_COMMANDS: usize = 16;

/// How long a leader with followers delays an entry or a commit notice at most. Its clock counts whole milliseconds, so
/// a delay may end up to 1 ms earlier.
pub const LINGER_MS: u64 = 2;

/// With fewer concurrent commands than this, a leader delays an entry only until the previous entry is committed.
pub const LINGER_COMMANDS_MIN: usize = 2;

/// How far a member's batch numbers may run ahead of its oldest batch with an unknown outcome. Beyond this, commands
/// wait and form larger batches. It is well below `DEDUPE_WINDOW_MAX`, so that apply never gives up on a batch that may
/// still arrive.
pub const OPEN_BATCHES_MAX: usize = 512;

/// Bytes of batches on their way to the leader. Beyond this, commands wait. One batch may always be sent.
pub const FORWARD_BYTES_MAX: usize = 32 << 20;

/// Milliseconds after which a batch that is not known to be committed is sent to the same leader again.
pub const FORWARD_RESEND_MS: u64 = 500;

/// Bytes of forwarded batches that wait for a leader to append them. Beyond this, they are dropped, and their authors
/// send them again.
pub const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// A command times out after this many milliseconds plus two election timeouts (etcd: 5 s). It is refused if it has
/// found no leader, and reported as unknown if it has been proposed.
pub const REQUEST_TIMEOUT_MS: u64 = 5_000;

// Raft and the driver.

/// Bytes of entries in one raft message.
pub const RAFT_MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Raft messages in flight to one follower. Beyond this, the leader waits for its answers.
pub const RAFT_INFLIGHT_MAX: usize = 256;

/// Bytes proposed and not yet committed. Beyond this, proposals are refused with `too many requests`.
pub const RAFT_UNCOMMITTED_BYTES_MAX: u64 = 512 << 20;

/// Bytes of committed entries handed to apply at once.
pub const COMMITTED_BYTES_PER_READY_MAX: u64 = 16 << 20;

/// Bytes of applied entries that stay available for a member that lags or is away. Beyond this, it needs a snapshot.
pub const LOG_WINDOW_BYTES_MAX: usize = 64 << 20;

/// The part (1/n) of that window that stays in memory. Older entries are read from the WAL.
pub const LOG_MEMORY_FRACTION: usize = 16;

/// The part (1/n) of that window that stays in memory although all members have it.
pub const LOG_REPLICATED_FRACTION: usize = 64;

/// Messages with entries from the WAL that may be under way to one member. The next read waits for a response.
pub const LOG_READS_INFLIGHT_MAX: usize = 8;

/// The highest term, index, boot or batch number that is accepted from another member. A message with a higher number
/// is dropped, and such a batch is refused. No real cluster reaches this number.
pub const RAFT_NUMBER_MAX: u64 = 1 << 62;

/// Bytes of one raft message from a peer. Above this, it is dropped before it is decoded.
pub const PEER_MESSAGE_BYTES_MAX: usize = 512 << 20;

/// Events that wait for the driver. Above this, client requests get `too many requests`, and messages of other members
/// are dropped. Events of the member's own threads always fit: they answer effects of the driver.
pub const DRIVER_EVENTS_MAX: usize = 65_536;

/// The fewest milliseconds between two ticks of a member; raft's tick is the heartbeat interval.
pub const DRIVER_TICK_MS_MIN: u64 = 10;

/// The most milliseconds between two ticks, however long the heartbeat interval is.
pub const DRIVER_TICK_MS_MAX: u64 = 100;

/// For this many milliseconds after a change of role, members or connections, a member ticks at its highest rate.
pub const FAST_TICKS_MS: u64 = 1_000;

/// Entries between two digests that members compare.
pub const DIGEST_EVERY: u64 = 1_024;

/// Digests of each member that are kept for comparison; older ones are dropped. If the voters disagree on this many
/// digests and no majority forms, they are considered split.
pub const DIGESTS_KEPT_MAX: usize = 64;

/// Milliseconds after which a leader repeats its request for a snapshot that a follower needs.
pub const SNAPSHOT_REQUEST_RETRY_MS: u64 = 30_000;

/// When the leader's connections break, the members campaign in order of rank, this many milliseconds apart.
pub const FAILOVER_RANK_MS: u64 = 50;

/// Rounds of campaigns by rank after a leader is lost. After that, the members wait for the usual election timeout.
pub const FAILOVER_ROUNDS_MAX: u32 = 8;

/// The longest pause, in election timeouts, between two handover attempts of a leader that is set to avoid leadership.
pub const HANDOVER_PAUSE_TIMEOUTS_MAX: u64 = 16;

/// How many milliseconds a follower may be behind its leader before it steps out.
pub const LAG_MS: u64 = 3_000;

/// The same in election timeouts. The longer of the two holds.
pub const LAG_ELECTION_TIMEOUTS: u64 = 3;

/// A member that has stepped out returns if it hears no leader for so many times that long.
pub const UNJUDGED_PATIENCES: u64 = 5;

/// The threshold for a single write: a leader's write to its WAL is slow if it takes this many milliseconds or more.
pub const SLOW_WRITE_MS: u64 = 100;

/// How many times faster a quorum of the other members must be for a leader to hand over to one of them.
pub const SLOW_WRITE_RATIO: u64 = 4;

/// The number of slow writes in a row at which a leader hands over, provided that their total time has reached
/// [`SLOW_WRITES_TOTAL_MS`].
pub const SLOW_WRITES_MAX: u32 = 3;

/// The threshold for a series of writes: the total milliseconds of consecutive slow writes that a handover requires.
pub const SLOW_WRITES_TOTAL_MS: u64 = 1_000;

/// The assumed bound on how often a member starts per log entry. A repaired member has lost its boot counter, and
/// restarts it above `this * snapshot index`.
pub const BOOTS_PER_ENTRY_MAX: u64 = 1 << 20;

// Reads.

/// Keys that one slice of a long range visits under the index lock.
pub const SLICE_KEYS_MAX: usize = 1_000;

/// Folder levels that a report of space usage lists below its prefix. Deeper keys are included in their folders' sums.
pub const SPACE_DEPTH_MAX: usize = 16;

/// Folders and keys that a report of space usage lists. Smaller ones are only included in their folders' sums.
pub const SPACE_ROWS_MAX: usize = 10_000;

/// Bytes of a listed name; longer keys with the same beginning share one row.
pub const SPACE_NAME_BYTES_MAX: usize = 1_024;

/// The key count at an old revision is derived from the current count, by undoing at most this many changes. With more
/// changes, the keys are counted one by one.
pub const COUNT_CORRECTION_MAX: usize = 10_000;

/// Compaction hashes remembered for `HashKV` (etcd: 10).
pub const COMPACTION_HASHES_MAX: usize = 10;

/// Live bytes above which a compaction does not compute its hash. `HashKV` then hashes from the new compact revision.
pub const COMPACTION_HASH_BYTES_MAX: u64 = 256 << 20;

/// Reads that wait for a read point on one member. Above this, requests fail with `too many requests`.
pub const PENDING_READS_MAX: usize = 65_536;

/// Milliseconds after which an unanswered read index request is repeated with a fresh context (etcd: 500). The time
/// doubles with each consecutive request that stays unanswered.
pub const READ_ROUND_RETRY_MS: u64 = 500;

/// A read that gets no read point is refused after this many milliseconds plus two election timeouts (etcd: 5 s).
pub const READ_TIMEOUT_MS: u64 = 5_000;

/// Bytes of values that are loaded for the compares of txns before the state is locked. A compare of a range needs only
/// one value at a time, so further ones are loaded under the lock.
pub const PREFETCH_COMPARED_BYTES_MAX: u64 = 64 << 20;

/// Frames that one step of a read decodes; the run that crosses the bound is still read. This bounds how long the
/// keeper waits for the lock on the catalog.
pub const READ_STEP_FRAMES: usize = 256;

// Leases.

/// Seconds of a lease's TTL; a longer one is refused with `too large lease TTL`.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Leases that the leader ends, or checkpoints, with each tick; more wait, so that they do not delay clients' writes.
pub const LEASE_EXPIRE_BATCH_MAX: usize = 100;

/// The process is assumed to have been frozen if two ticks are at least this many milliseconds apart.
pub const LEASE_PAUSE_MS: u64 = 1_000;

/// Milliseconds after a pause of the process in which no lease ends: keep-alives that wait in the connections are read
/// first.
pub const LEASE_PAUSE_GRACE_MS: u64 = 1_000;

/// Milliseconds after which a lease's end is proposed again when its proposal was refused.
pub const LEASE_EXPIRE_RETRY_MS: u64 = 1_000;

// Watches.

/// Bytes sent to one watch stream that its client has not read yet. Beyond this, its watchers lag, and later catch up
/// from the history.
pub const WATCH_STREAM_BYTES_MAX: usize = 4 << 20;

/// Unread bytes of all watch streams together. Beyond this, each stream's bounds are divided by [`WATCH_TIGHT_SHARE`].
pub const WATCH_TOTAL_BYTES_MAX: usize = 64 << 20;

/// While [`WATCH_TOTAL_BYTES_MAX`] is exceeded, [`WATCH_STREAM_BYTES_MAX`] and [`WATCH_RESPONSE_BYTES_TARGET`] are
/// divided by this number. Clients that read thus still make progress, however many others have stopped reading.
pub const WATCH_TIGHT_SHARE: usize = 32;

/// Bytes charged for each watch message in addition to its size, so that the number of small messages is bounded too.
pub const WATCH_MESSAGE_OVERHEAD_BYTES: usize = 128;

/// Bytes of events that one response gathers from several revisions. A revision is never split to meet this target.
pub const WATCH_RESPONSE_BYTES_TARGET: usize = 1 << 20;

/// Changes that one slice of dispatch or catch-up reads; the revision that crosses the bound is still read whole.
pub const WATCH_SLICE_CHANGES_MAX: usize = 1_000;

/// Pairs of change and watcher that one slice gathers; the revision that crosses the bound is still gathered whole.
pub const WATCH_SLICE_MATCHES_MAX: usize = 65_536;

/// Bytes of encoded events that one slice gathers; the revision that crosses the bound is still gathered whole.
pub const WATCH_SLICE_BYTES_MAX: usize = 8 << 20;

/// Lagging watchers that share one catch-up slice.
pub const WATCH_GROUP_MAX: usize = 512;

/// Lagging watchers of one stream in one catch-up slice, so that a crowded stream leaves room for others.
pub const WATCH_GROUP_PER_STREAM_MAX: usize = 64;

/// Watchers whose permissions are rechecked in one slice. After permissions change, no event is sent until all watchers
/// have been rechecked.
pub const WATCH_CHECKS_PER_SLICE_MAX: usize = 16_384;

/// Requests handled between two slices; the others wait.
pub const WATCH_REQUESTS_PER_SLICE_MAX: usize = 1_024;

/// Watchers that get an unrequested progress notification at once. The bound applies to each linearizable read, and to
/// each *eager* stream. A stream becomes eager for a while when its client repeatedly requests progress.
pub const WATCH_PROMPTED_WATCHERS_MAX: usize = 16;

/// A stream becomes eager if a second progress request arrives within this many milliseconds. kube-apiserver repeats a
/// request after 100 ms.
pub const WATCH_EAGER_REPEAT_MS: u64 = 250;

/// Milliseconds for which a stream stays eager at first.
pub const WATCH_EAGER_MS_MIN: u64 = 250;

/// The most milliseconds for which a stream stays eager after one progress request.
pub const WATCH_EAGER_MS_MAX: u64 = 10_000;

/// The fewest milliseconds between two progress notifications of an eager stream. The gap grows with the number of
/// notified watchers.
pub const WATCH_EAGER_GAP_MS_MIN: u64 = 5;

/// Requests of one watch stream that the hub has not handled. Beyond this, the client waits.
pub const WATCH_STREAM_REQUESTS_MAX: usize = 64;

/// Extra messages that a watch stream may queue beyond its byte bound, for fragments and for answers to pending
/// requests.
pub const WATCH_MESSAGES_SPARE: usize = 4_096;

/// Bytes of values that are loaded at once for lagging watchers; the revision that crosses the bound is still loaded
/// whole.
pub const WATCH_LOAD_BYTES_MAX: usize = 1 << 20;

/// Bytes of further values that such a load may fetch for the later events of its watchers.
pub const WATCH_AHEAD_BYTES_MAX: usize = 16 << 20;

/// Changes that are searched for those values; later changes wait for the next load.
pub const WATCH_AHEAD_CHANGES_MAX: usize = 100_000;

// Quota rules.

/// A member lowers its NOSPACE once this part (1/n) of its quota has been free for [`NOSPACE_RELIEF_TIME`].
pub const NOSPACE_ROOM_FRACTION: u64 = 20;

/// How long that room must last.
pub const NOSPACE_RELIEF_TIME: Duration = Duration::from_secs(60);

/// Quota rules; a further one is refused.
pub const QUOTA_RULES_MAX: usize = 1_024;

/// Bytes of a quota rule's prefix; a longer one is refused.
pub const QUOTA_PREFIX_BYTES_MAX: usize = 256;

/// Levels of folders below a quota rule's prefix; more are refused.
pub const QUOTA_DEPTH_MAX: u32 = 4;

/// Bytes by which a rewrite may grow an existing key although a quota rule's byte limit is exceeded. In total, such
/// rewrites may exceed the limit by this many bytes times the number of keys under the limit.
pub const QUOTA_REWRITE_BYTES_MAX: u64 = 1_024;

/// The burst that a limit on the write rate allows: this many seconds' worth of writes.
pub const QUOTA_BURST_SECONDS: u64 = 60;

/// Each object that Kubernetes is deleting may get this many puts even if the write rate is exceeded. They cover the
/// put that marks the object for deletion, and updates that do not shrink it.
pub const QUOTA_DELETION_PUTS_MAX: u64 = 4;

/// Keys for which the use of a quota's reserve is tracked. At this bound, the counts of all keys are reset.
pub const QUOTA_RESERVE_KEYS_MAX: usize = 65_536;

/// Prefixes whose write rate is metered with a leaky bucket. At this bound, the emptier half of the buckets is dropped.
pub const QUOTA_BUCKETS_MAX: usize = 16_384;

/// For this many milliseconds after a refusal, writes are also checked against the quota rules before they are
/// proposed.
pub const QUOTA_PRECHECK_MS: i64 = 10_000;

/// Index seeks that one request to list the quota rules may make; further folders are left out, and the list says so.
pub const QUOTA_SURVEY_SEEKS_MAX: usize = 100_000;

// The WAL.

/// Bytes of records in one batch of the log; further records go into the next batch.
pub const WAL_BATCH_BYTES_MAX: usize = 64 << 20;

/// The highest segment number, boot counter and entry index in a WAL; recovery reports a higher one as corruption.
/// It is far below `u64::MAX`, so no increment overflows.
pub const WAL_COUNTER_MAX: u64 = 10_u64.pow(19);

/// Bytes of one log segment at the most (`WalOptions::segment_bytes`); a batch that does not fit gets a larger one.
pub const WAL_SEGMENT_BYTES: u64 = 32 << 20;

/// Bytes of the first segments of a log; each one that is full makes the next ones four times as long.
pub const WAL_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Log segments kept allocated ahead, so that a full disk is noticed before the log runs out of space.
pub const WAL_RESERVE_SEGMENTS: usize = 2;

/// Trimmed log segments kept beyond the reserve to be written again; more are removed.
pub const WAL_RECYCLED_SEGMENTS: usize = 1;

/// Bytes of log between two samples of the log's size. This is the accuracy of `Wal::bytes_since`.
pub const WAL_SAMPLE_BYTES: u64 = 64 << 10;

/// Trimmed segments that stay open for another thread to close. The log's thread frees any others itself.
pub const WAL_TRIMMED_FILES_MAX: usize = 32;

// Records and the database.

/// The most bytes of metadata before a record's wire form in a frame or a chunk: three varints and a stamp.
pub const ENTRY_HEAD_BYTES_MAX: usize = 38;

/// Bytes of one block of the database; a larger frame is cut into several. sled was found to deadlock with leaves of
/// 120 KiB.
pub const BLOCK_BYTES_MAX: usize = 32 << 10;

/// Bytes of records at which a generation of a small database is full; then a checkpoint seals it.
pub const GENERATION_BYTES_MIN: u64 = 32 << 20;

/// In a larger database, a generation is full at the database's live bytes divided by this number. That bounds the open
/// files, and the share of the writes that go to checkpoints, each of which lists all frames.
pub const GENERATION_FRACTION: u64 = 32;

/// The upper bound on the size at which a generation is full. Sealing a generation reads all of it, and a starting
/// member may have to replay an equal amount of WAL.
pub const GENERATION_BYTES_MAX: u64 = 256 << 20;

/// Bytes of records that the database sorts by key at once; the next record begins a new run. They are written under
/// the lock on the catalog. Twice as many would shrink Kubernetes' objects by only another twentieth.
pub const RUN_BYTES: usize = 2 << 20;

/// Blocks that are passed to the store at once.
pub const STORE_WRITE_BLOCKS: usize = 8;

/// Bytes of records in one slice of a flush; the rest waits for the next slice.
pub const STORE_SLICE_BYTES: usize = 256 << 10;

/// The reference count of one record's bytes. Beyond this, the process panics, since an overflowing count would free
/// the bytes too early.
pub const RECORD_OWNERS_MAX: u32 = u32::MAX / 4;

/// Bytes of a large file that are read or hashed at once; then other threads may run.
pub const FILE_PIECE_BYTES: usize = 128 << 10;

/// LZ4's maximum decompression ratio: each length byte adds at most 255 bytes.
pub const LZ4_RATIO_MAX: usize = 255;

// Snapshots.

/// Bytes of records in one snapshot chunk, before compression; the record that crosses the bound still belongs to it.
pub const SNAPSHOT_CHUNK_BYTES: usize = 4 << 20;

/// Blocks of a generation that a member fetches at once; the frame that crosses the bound still belongs to them.
pub const COPY_PART_BLOCKS: u32 = 64;

/// Bytes of WAL after which a checkpoint is due, unless `--snapshot-log-bytes` says otherwise.
pub const CHECKPOINT_LOG_BYTES: u64 = 64 << 20;

// Flushes, sweeps and eviction.

/// Changes that a flush clones under the state's lock at once; the rest waits for the next slice.
pub const FLUSH_SLICE_CHANGES: usize = 4_096;

/// How long the keeper may hold the state's write lock at a time; a slice that took longer is followed by a smaller
/// one.
pub const KEEPER_LOCK_TIME: Duration = Duration::from_micros(500);

/// Keys of the keeper's smallest slice, however long that takes.
pub const KEEPER_SLICE_KEYS_MIN: usize = 16;

/// Removals by which a sweep may lag behind the writes. Beyond this, the sweep takes priority over the keeper's other
/// work, and runs without pauses.
pub const SWEEP_LAG_MAX: u64 = 8_192;

/// Slices of a lagging sweep in a row; then the keeper's other work gets a slice.
pub const SWEEP_SLICES_MAX: usize = 500;

/// The value of a record of at least this size is evicted if no client reads it. A smaller value stays while the budget
/// allows. Evicting it would save little, since its index entry remains, and reloading it costs as much as reloading a
/// large value.
pub const AGING_RECORD_BYTES_MIN: u32 = 512;

/// The least time for which a large or loaded value stays in memory after a read.
pub const READ_VALUE_AGE: Duration = Duration::from_secs(600);

/// Bytes of changes at which a flush begins.
pub const FLUSH_BYTES: u64 = 4 << 20;

/// Unflushed bytes above which a stopping member may skip its checkpoint. Usually only a replay leaves this many.
pub const CLOSE_BACKLOG_BYTES: u64 = 8 * FLUSH_BYTES;

/// How long a stopping member flushes a backlog above [`CLOSE_BACKLOG_BYTES`]. The next start replays the rest.
pub const CLOSE_FLUSH_TIME_MAX: Duration = Duration::from_secs(2);

/// The age of a change at which a flush begins, unless `--store-flush-interval` is shorter.
pub const FLUSH_AGE_MAX: Duration = Duration::from_secs(5);

// Disk space.

/// Milliseconds between two attempts to write the log on a full disk.
pub const DISK_FULL_RETRY_MS: u64 = 200;

/// The step of the [budget](crate::keeper::Budget) on all but tiny disks. A smaller one would make generations that
/// consist mostly of their overhead.
pub const BUDGET_STEP_BYTES_MIN: u64 = 2 << 20;

/// That step on a disk of 4 GiB or more.
pub const BUDGET_STEP_BYTES_MAX: u64 = WAL_SEGMENT_BYTES;

/// The unit of the budget, however large the quota is.
pub const BUDGET_UNIT_BYTES_MAX: u64 = GENERATION_BYTES_MAX / 2;

/// The stored data that a disk holds, in sixteenths of its size. Above this, the member refuses growth.
pub const DISK_DATA_SIXTEENTHS: u64 = 5;

/// Bytes of a generation without a record: sled's empty leaves, and the least parity.
pub const GENERATION_OVERHEAD_BYTES: u64 = 320 << 10;

/// Free bytes that a write to the database needs in addition to its records. With fewer, the write waits, since sled
/// does not survive a full disk.
pub const STORE_SPARE_BYTES: u64 = 2 << 20;

// Recovery and salvage.

/// Block numbers that a salvage tries in each direction to match a frame's CRC. If none matches, the frame is treated
/// as damaged.
pub const CARVE_SEARCH_BLOCKS_MAX: usize = 16_384;

/// Bytes that a salvage checksums while it searches for a frame's block number. A large frame thus gets fewer tries.
pub const CARVE_SEARCH_BYTES_MAX: usize = 64 << 20;

/// Unreadable sectors of one file that a reader skips; with more, the whole file counts as unreadable. A drive may take
/// seconds for each.
pub const UNREADABLE_SECTORS_MAX: usize = 4_096;

/// Bytes of a generation's file that are in memory while a start looks for its newest record.
pub const EVIDENCE_WINDOW_BYTES: usize = 1 << 20;

/// How many of the database's newest records a salvage looks for in the WAL, to find where the replay must resume.
pub const SALVAGE_ANCHORS_MAX: usize = 4_096;

/// The largest WAL batch in which a salvage corrects a flipped bit; a larger damaged batch is lost. At this size, other
/// damage is mistaken for a flipped bit in one of 500 cases.
pub const SALVAGE_CORRECTED_BYTES_MAX: usize = 1 << 20;

/// The time to live, in seconds, that a salvage gives to a lease if it recovers the lease's keys but not its grant.
pub const SALVAGED_LEASE_TTL: i64 = 3_600;

/// Entries that the replay at open applies between two checks of the memory that values take.
pub const REPLAY_ENTRIES_PER_CHECK: usize = 256;

/// The replay also checks memory whenever the bytes that it has applied exceed the budget divided by this number.
pub const REPLAY_CHECKS_PER_BUDGET: u64 = 8;

// The simulated disk.

/// The most pending operations for which the simulated disk enumerates every combination of lost and applied
/// operations.
pub const EXHAUSTIVE_PENDING_MAX: usize = 12;
