//! All bounds of the core, each with the behaviour beyond it.
//!
//! For a bound with a flag, this is the flag's default; the server passes the value.

use std::time::Duration;

// Requests and the replicated state.

/// Bytes of one request in its log form (`--max-request-bytes`); above: `request is too large`.
pub const REQUEST_BYTES_MAX: usize = 1_572_864;

/// Bytes that gRPC may add to a request; a message above `REQUEST_BYTES_MAX` + this is refused before decoding.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// Operations in one branch of a txn (`--max-txn-ops`); above: `too many operations in txn request`.
pub const TXN_OPS_MAX: usize = 128;

/// Txns nested in each other, the outer one counted; above: `too many operations in txn request`.
pub const TXN_DEPTH_MAX: usize = 32;

/// Members of a cluster. Above, a larger `--initial-cluster` and another member are refused: each write waits for more
/// than half of the voters.
pub const MEMBERS_MAX: usize = 7;

/// Replaced clusters that a cluster remembers. Another recovery drops the oldest, whose members are then refused as
/// strangers and no longer told to stop.
pub const PREDECESSORS_MAX: usize = 8;

/// Bytes of all users and roles; growth beyond is refused. Each flush and each snapshot writes all of them.
pub const AUTH_BYTES_MAX: usize = 16 << 20;

/// Bytes of a user's or a role's name; above: `request is too large`. Each command of a user carries its name.
pub const AUTH_NAME_BYTES_MAX: usize = 4 << 10;

/// Bytes of the names of all users that ever wrote; changes by new ones beyond have no author.
pub const AUTHOR_BYTES_MAX: usize = 4 << 20;

/// Bytes of a request under any `--max-request-bytes`; a larger one is refused. Its entry must fit into one raft
/// message, beside the entries that raft has gathered before it.
pub const REPLICATED_REQUEST_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX - 2 * ENTRY_BYTES_MAX;

/// Bytes of the state beside keys and values; beyond it the member stops (some 40 million leases).
pub const STATE_BYTES_MAX: usize = 1 << 30;

/// Join tokens that have not expired; more are refused.
pub const JOIN_TOKENS_MAX: usize = 64;

// Proposals.

/// Requests that wait for their outcome on one member; above: `too many requests`.
pub const PENDING_REQUESTS_MAX: usize = 16_384;

/// Bytes of the requests that wait to be proposed; above: `too many requests`.
pub const PENDING_BYTES_MAX: usize = 256 << 20;

/// Bytes of one raft entry; more commands go into the next entry. A single command always fits.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;

/// Commands in one raft entry; more go into the next entry.
pub const ENTRY_COMMANDS_MAX: usize = 4_096;

/// Batch numbers above the first gap that one member's window remembers; beyond, the oldest gap closes.
pub const DEDUPE_WINDOW_MAX: usize = 1_024;

/// Bytes of committed entries that wait to be applied; above, new proposals are refused with `too many requests`.
pub const APPLY_BACKLOG_BYTES_MAX: usize = 64 << 20;

/// Bytes of waiting commands above which a leader no longer waits for its own fsync before it makes the next entry: to
/// send them takes longer than the disk does.
pub const GATHER_BYTES_MAX: usize = 256 << 10;

/// After an entry of this many commands, a leader gathers until that entry is committed.
pub const BUSY_ENTRY_COMMANDS: usize = 16;

/// How long a leader with followers delays an entry or a commit notice at most. Its clock counts whole milliseconds, so
/// a delay may end up to 1 ms earlier.
pub const LINGER_MS: u64 = 2;

/// With fewer concurrent commands than this, a leader delays an entry only until the last one is committed.
pub const LINGER_COMMANDS_MIN: usize = 2;

/// Batches of one member whose fate is open, counted from the oldest to the newest number; beyond, commands wait and
/// share larger batches. Well below `DEDUPE_WINDOW_MAX`, so that no gap that may still be filled ever closes.
pub const OPEN_BATCHES_MAX: usize = 512;

/// Bytes of batches on their way to the leader; beyond, commands wait. One batch may always be sent.
pub const FORWARD_BYTES_MAX: usize = 32 << 20;

/// Milliseconds after which a batch that is not known to be committed is sent to the same leader again.
pub const FORWARD_RESEND_MS: u64 = 500;

/// Bytes of forwarded batches that wait for a leader to append them; beyond, they are dropped, and their authors send
/// them again.
pub const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// Milliseconds, beside two election timeouts, after which a command that found no leader is refused and one whose
/// fate is open is given up as unknown (etcd: 5 s).
pub const REQUEST_TIMEOUT_MS: u64 = 5_000;

// Raft and the driver.

/// Bytes of entries in one raft message.
pub const RAFT_MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Raft messages in flight to one follower; beyond, the leader waits for its answers.
pub const RAFT_INFLIGHT_MAX: usize = 256;

/// Bytes proposed and not yet committed; beyond, proposals are refused with `too many requests`.
pub const RAFT_UNCOMMITTED_BYTES_MAX: u64 = 512 << 20;

/// Bytes of committed entries handed to apply at once.
pub const COMMITTED_BYTES_PER_READY_MAX: u64 = 16 << 20;

/// Bytes of applied entries kept in memory for followers that lag a little; beyond, the oldest leave.
pub const LOG_MEMORY_BYTES_MAX: usize = 64 << 20;

/// Entries that all members have stay only up to this part of [`LOG_MEMORY_BYTES_MAX`] (1/n).
pub const LOG_REPLICATED_FRACTION: usize = 64;

/// The highest term, index, boot or batch number in a message of another member; messages above are dropped, and
/// batches refused. No cluster reaches it.
pub const RAFT_NUMBER_MAX: u64 = 1 << 62;

/// Bytes of one raft message from a peer; above, it is dropped before it is decoded.
pub const PEER_MESSAGE_BYTES_MAX: usize = 512 << 20;

/// Events that wait for the driver; above, client requests get `too many requests`, and messages of other members are
/// dropped. Events of the member's own threads always fit: they answer effects of the driver.
pub const DRIVER_EVENTS_MAX: usize = 65_536;

/// The fewest milliseconds between two ticks of a member; raft's tick is the heartbeat interval.
pub const DRIVER_TICK_MS: u64 = 10;

/// The most milliseconds between two ticks, however long the heartbeat interval is.
pub const DRIVER_TICK_MS_MAX: u64 = 100;

/// Milliseconds after a change of role, members or connections in which a member ticks as often as it may.
pub const ALERT_MS: u64 = 1_000;

/// Entries between two digests that members compare.
pub const DIGEST_EVERY: u64 = 1_024;

/// Digests of each member that are kept for comparing; beyond, the oldest leave. Voters that differ for this many
/// digests without a majority count as split.
pub const DIGESTS_KEPT_MAX: usize = 64;

/// Bytes of applied entries kept in memory for a member that installs a snapshot; beyond, the oldest leave and it
/// needs a newer snapshot.
pub const LOG_MEMORY_PINNED_BYTES_MAX: usize = 256 << 20;

/// Milliseconds for which the log behind a snapshot is kept for the member that it was offered to.
pub const SNAPSHOT_PIN_MS: u64 = 120_000;

/// Milliseconds after which a leader repeats its request for a snapshot that a follower needs.
pub const SNAPSHOT_ASK_MS: u64 = 30_000;

/// Milliseconds between the ranks in which members campaign after they saw the leader's connections break.
pub const FAILOVER_RANK_MS: u64 = 50;

/// Campaigns by rank after one lost leader; beyond, the election timeout decides.
pub const FAILOVER_ROUNDS_MAX: u32 = 8;

/// Election timeouts between two attempts of a leader that avoids leadership to hand over; the pause grows no further.
pub const HANDOVER_PAUSE_ELECTIONS_MAX: u64 = 16;

/// Milliseconds from which a leader's write to its WAL counts as slow.
pub const SLOW_WRITE_MS: u64 = 100;

/// How many times faster a quorum of the other members must be for a leader to hand over to one of them.
pub const SLOW_WRITE_RATIO: u64 = 4;

/// A leader hands over after this many slow writes in a row, if they have taken [`SLOW_WRITES_MS`] in all.
pub const SLOW_WRITES_MAX: u32 = 3;

/// Milliseconds that those slow writes must have taken together.
pub const SLOW_WRITES_MS: u64 = 1_000;

/// Starts of a member for each entry of the log. A repaired member's boot counter is this times its snapshot's index.
pub const BOOTS_PER_ENTRY_MAX: u64 = 1 << 20;

// Reads.

/// Keys that one slice of a long range visits under the index lock.
pub const SLICE_KEYS_MAX: usize = 1_000;

/// Levels below a prefix whose space is listed; deeper keys count in their folders.
pub const SPACE_DEPTH_MAX: usize = 16;

/// Folders and keys whose space is listed; smaller ones count in their folders.
pub const SPACE_ROWS_MAX: usize = 10_000;

/// Bytes of a listed name; longer keys with the same beginning share one row.
pub const SPACE_NAME_BYTES_MAX: usize = 1_024;

/// Changes between an old revision and now that a count at that revision corrects for; beyond, it walks the keys.
pub const COUNT_CORRECTION_MAX: usize = 10_000;

/// Compaction hashes remembered for `HashKV` (etcd: 10).
pub const COMPACTION_HASHES_MAX: usize = 10;

/// Live bytes above which a compaction does not compute its hash: `HashKV` then answers by the new compact revision.
pub const COMPACTION_HASH_BYTES_MAX: u64 = 256 << 20;

/// Reads that wait for a read point on one member; above: `too many requests`.
pub const PENDING_READS_MAX: usize = 65_536;

/// Milliseconds after which an unanswered read round is asked again under a fresh context (etcd: 500); doubled for each
/// round in a row that stays unanswered.
pub const READ_ROUND_RETRY_MS: u64 = 500;

/// Milliseconds, beside two election timeouts, after which a read without a read point is refused (etcd: 5 s).
pub const READ_TIMEOUT_MS: u64 = 5_000;

/// Bytes of values that are loaded for requests before the state is locked; further ones are loaded under the lock.
pub const PREFETCH_BYTES_MAX: u64 = 64 << 20;

/// Keys that the search for those values visits; further values are loaded under the lock.
pub const PREFETCH_KEYS_MAX: usize = 100_000;

// Leases.

/// Seconds of a lease's TTL; a longer one is refused with `too large lease TTL`.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Leases that the leader ends, or checkpoints, with each tick; more wait, so that they do not delay clients' writes.
pub const LEASE_EXPIRE_BATCH_MAX: usize = 100;

/// Milliseconds between two ticks above which the process is assumed to have stood still.
pub const LEASE_PAUSE_MS: u64 = 1_000;

/// Milliseconds after a pause of the process in which no lease ends: keep-alives that wait in the connections are read
/// first.
pub const LEASE_PAUSE_GRACE_MS: u64 = 1_000;

/// Milliseconds after which a lease's end is proposed again when its proposal was refused.
pub const LEASE_EXPIRE_RETRY_MS: u64 = 1_000;

// Watches.

/// Bytes that one watch stream may have been sent and not taken; beyond, its watchers lag and catch up from history.
pub const WATCH_STREAM_BYTES_MAX: usize = 4 << 20;

/// Unread bytes of all watch streams together; beyond, each has only a [`WATCH_TIGHT_SHARE`] of its bounds.
pub const WATCH_TOTAL_BYTES_MAX: usize = 64 << 20;

/// Divides [`WATCH_STREAM_BYTES_MAX`] and [`WATCH_RESPONSE_BYTES_TARGET`] beyond [`WATCH_TOTAL_BYTES_MAX`]. Clients
/// that read still make progress, however many others do not.
pub const WATCH_TIGHT_SHARE: usize = 32;

/// Cost of a watch message beside its bytes, so that many small ones are bounded too.
pub const WATCH_MESSAGE_OVERHEAD_BYTES: usize = 128;

/// Bytes of events that one response gathers from several revisions; one revision is never split for it.
pub const WATCH_RESPONSE_BYTES_TARGET: usize = 1 << 20;

/// Changes that one slice of dispatch or catch-up reads; the revision that crosses it is still read whole.
pub const WATCH_SLICE_CHANGES_MAX: usize = 1_000;

/// Pairs of change and watcher that one slice gathers; the revision that crosses it is still gathered whole.
pub const WATCH_SLICE_MATCHES_MAX: usize = 65_536;

/// Bytes of encoded events that one slice gathers; the revision that crosses it is still gathered whole.
pub const WATCH_SLICE_BYTES_MAX: usize = 8 << 20;

/// Lagging watchers that share one catch-up slice.
pub const WATCH_GROUP_MAX: usize = 512;

/// Lagging watchers of one stream in one catch-up slice, so that a crowded stream leaves room for others.
pub const WATCH_GROUP_PER_STREAM_MAX: usize = 64;

/// Watchers that are checked again in one slice after permissions changed; no event is sent before all are.
pub const WATCH_CHECKS_PER_SLICE_MAX: usize = 16_384;

/// Requests handled between two slices; the others wait.
pub const WATCH_REQUESTS_PER_SLICE_MAX: usize = 1_024;

/// Watchers that one read prompts, and those of one stream that a progress request makes eager; others must ask.
pub const WATCH_PROMPTED_WATCHERS_MAX: usize = 16;

/// Milliseconds within which a second progress request makes its stream eager, and for which it does so at first.
/// kube-apiserver repeats a request after 100 ms.
pub const WATCH_EAGER_MS_MIN: u64 = 250;

/// Milliseconds for which one progress request makes its stream eager at most.
pub const WATCH_EAGER_MS_MAX: u64 = 10_000;

/// Milliseconds between two progress notifications of an eager stream.
pub const WATCH_EAGER_GAP_MS_MIN: u64 = 5;

/// Requests of one watch stream that the hub has not handled; beyond, the client waits.
pub const WATCH_STREAM_REQUESTS_MAX: usize = 64;

/// Messages of one watch stream beyond those that its byte bound allows: answers to the requests under way, fragments.
pub const WATCH_MESSAGES_SPARE: usize = 4_096;

/// Bytes of values that one load for lagging watchers asks for; the revision that crosses it is still loaded whole.
pub const WATCH_LOAD_BYTES_MAX: usize = 1 << 20;

// Quota rules.

/// Quota rules; a further one is refused.
pub const QUOTA_RULES_MAX: usize = 1_024;

/// Bytes of a quota rule's prefix; a longer one is refused.
pub const QUOTA_PREFIX_BYTES_MAX: usize = 256;

/// Levels of folders below a quota rule's prefix; more are refused.
pub const QUOTA_DEPTH_MAX: u32 = 4;

/// Bytes by which a rewrite may grow a key above a limit on bytes. It is also the allowance of a scope for each of its
/// keys.
pub const QUOTA_REWRITE_BYTES_MAX: u64 = 1_024;

/// Seconds of a write rate that can be used at once.
pub const QUOTA_BURST_SECONDS: u64 = 60;

/// Puts above a write rate for each object that Kubernetes deletes: its mark, and updates that do not shrink it.
pub const QUOTA_DELETION_PUTS_MAX: u64 = 4;

/// Keys whose shares of a reserve are counted; then all shares begin again.
pub const QUOTA_TERMINATING_KEYS_MAX: usize = 65_536;

/// Scopes whose write rate is metered; then the emptier half is forgotten.
pub const QUOTA_BUCKETS_MAX: usize = 16_384;

/// Milliseconds after a refusal in which writes are checked against the quota rules before the log.
pub const QUOTA_PRECHECK_MS: i64 = 10_000;

/// Seeks in the index for one list of quota rules; further folders are left out, and the list says so.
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

/// Log segments kept allocated ahead, so that a full disk is met before the log is.
pub const WAL_RESERVE_SEGMENTS: usize = 2;

/// Trimmed log segments kept beyond the reserve to be written again; more are removed.
pub const WAL_RECYCLED_SEGMENTS: usize = 1;

/// The disk space used in addition to snapshots and log, in segments: the reserve, a recycled one, and the ballast,
/// which is as large as two.
pub const WAL_STANDING_SEGMENTS: u64 = (WAL_RESERVE_SEGMENTS + WAL_RECYCLED_SEGMENTS) as u64 + 2;

/// Bytes of log between two samples of an index's byte position; `Wal::bytes_since` is exact to this.
pub const WAL_NOTE_BYTES: u64 = 64 << 10;

/// Trimmed segments that stay open for another thread to close. The log's thread frees any others itself.
pub const WAL_TRIMMED_FILES_MAX: usize = 32;

// Records and the database.

/// Bytes before a record's wire form in a frame or a chunk: three varints and a stamp. Both reserve room for them.
pub const ENTRY_HEAD_BYTES_MAX: usize = 38;

/// Bytes of one block of the database; a larger frame is cut into several. sled was found to deadlock with leaves of
/// 120 KiB.
pub const BLOCK_BYTES_MAX: usize = 32 << 10;

/// Bytes of records at which a generation of a small database is full; then a checkpoint seals it.
pub const GENERATION_BYTES_MIN: u64 = 32 << 20;

/// A generation of a larger database is full at this part of it (1/n).
pub const GENERATION_FRACTION: u64 = 8;

/// Bytes at which a generation of any database is full. A seal reads it once, and a start may replay as much WAL.
pub const GENERATION_BYTES_MAX: u64 = 256 << 20;

/// Bytes of records in one slice of a flush, a merge or a snapshot; the rest waits for the next slice.
pub const STORE_SLICE_BYTES: usize = 256 << 10;

/// Owners of one record's bytes; beyond, the process panics, since an overflowing count would free the bytes too early.
pub const RECORD_OWNERS_MAX: u32 = u32::MAX / 4;

/// Bytes of a large file that are read or hashed at once; then other threads may run.
pub const FILE_PIECE_BYTES: usize = 128 << 10;

/// LZ4's maximum decompression ratio: each length byte adds at most 255 bytes.
pub const LZ4_RATIO_MAX: usize = 255;

// Snapshots.

/// Bytes of records in one snapshot chunk, before compression; the record that crosses it still belongs to it.
pub const SNAPSHOT_CHUNK_BYTES: usize = 4 << 20;

/// A snapshot is made when the log since the last one exceeds this part of the live bytes (1/n).
pub const SNAPSHOT_LOG_FRACTION: u64 = 2;

/// Bytes of log below which no snapshot is made, however small the data, unless `--snapshot-log-bytes` says otherwise.
pub const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 << 20;

/// Bytes of snapshots and log up to which the older snapshot is always kept.
pub const SNAPSHOT_OLDER_BYTES: u64 = SNAPSHOT_LOG_BYTES_MIN * 5 / 2;

/// The disk space that snapshots and log may take, in halves of the live bytes; beyond, the older snapshot is removed.
/// The rest below four times the live data is for the log that grows while a snapshot is built.
pub const SNAPSHOT_DISK_HALVES: u64 = 7;

// Flushes, sweeps and eviction.

/// Changes that a flush clones under the state's lock at once; the rest waits for the next slice.
pub const FLUSH_SLICE_CHANGES: usize = 4_096;

/// How long the keeper may hold the state's write lock at a time; a slice that took longer is followed by a smaller
/// one.
pub const KEEPER_LOCK_TIME: Duration = Duration::from_micros(500);

/// Keys of the keeper's smallest slice, however long that takes.
pub const KEEPER_SLICE_KEYS_MIN: usize = 16;

/// Removals by which a sweep may lag behind the writes; beyond, it goes before the keeper's other work, without pauses.
pub const SWEEP_LAG_MAX: u64 = 8_192;

/// Slices of a lagging sweep in a row; then the keeper's other work gets a slice.
pub const SWEEP_SLICES_MAX: usize = 500;

/// The value of a record of this size or more leaves memory if no client reads it. A smaller one stays while the budget
/// allows: its index entry would remain, and its next read would cost as much as that of a large one.
pub const AGING_RECORD_BYTES_MIN: u32 = 1 << 10;

/// The least time for which such a value stays after its write; it leaves within twice that time.
pub const UNREAD_VALUE_AGE: Duration = Duration::from_secs(5);

/// The least time for which such a value stays after a read.
pub const READ_VALUE_AGE: Duration = Duration::from_secs(600);

/// Bytes of changes at which a flush begins.
pub const FLUSH_BYTES: u64 = 4 << 20;

/// Unflushed bytes above which a stop may do without its checkpoint. Usually only a replay leaves so many.
pub const CLOSE_BACKLOG_BYTES: u64 = 8 * FLUSH_BYTES;

/// How long a stop flushes such a backlog; then it leaves it to the next replay.
pub const CLOSE_FLUSH_TIME_MAX: Duration = Duration::from_secs(2);

/// The age of a change at which a flush begins, unless `--store-flush-interval` is shorter.
pub const FLUSH_AGE_MAX: Duration = Duration::from_secs(5);

// Disk space.

/// Milliseconds between two attempts to write the log on a full disk.
pub const DISK_FULL_RETRY_MS: u64 = 200;

/// The fixed part of the bound on a member's files, and of that on its WAL.
pub const DISK_FIXED_BYTES: u64 = 500 << 20;

/// Beyond that part, all files may take this multiple of the peak of the live data; near it, writes slow down.
pub const DISK_LIVE_MULTIPLE: u64 = 7;

/// The multiple for the WAL alone, which may have a disk of its own.
pub const WAL_LIVE_MULTIPLE: u64 = 2;

/// A byte of an entry may take this many on disk: in the WAL, in the database, and in the next snapshot.
pub const DISK_COPIES: u64 = 3;

/// The live data that a disk holds, in sixteenths of its size. Files that are as small as the keeper can make them take
/// 3.2 times the data: the database, a snapshot, and the next one. Beyond, growth is refused for lack of space.
pub const DISK_DATA_SIXTEENTHS: u64 = 5;

/// Free bytes that a write to the database needs beside its records; with fewer it waits, since sled does not survive a
/// full disk.
pub const STORE_SPARE_BYTES: u64 = 2 << 20;

/// The ballast of an empty store; it grows with the live data up to [`BALLAST_BYTES_USUAL`].
pub const BALLAST_BYTES_MIN: u64 = 4 << 20;

/// Bytes from which the ballast grows only with the generations, one of which a merge must be able to copy.
pub const BALLAST_BYTES_USUAL: u64 = 64 << 20;

/// The ballast takes at most this part of a disk (1/n), or twice its minimum if that is more.
pub const BALLAST_DISK_FRACTION: u64 = 16;

/// How long writes wait for the keeper to free disk space; then growth is refused, so that other entries can pass.
pub const DISK_PATIENCE: Duration = Duration::from_secs(2);

/// A member appends at most at the rate that would use up its writable bytes in this many milliseconds.
pub const THROTTLE_HORIZON_MS: u64 = 500;

/// Milliseconds by which appends may be ahead of that rate.
pub const THROTTLE_BURST_MS: u64 = 50;

// Recovery and salvage.

/// Block numbers that a salvage tries for a frame in each direction; with none of them, the frame counts as damaged.
pub const CARVE_SEARCH_BLOCKS_MAX: usize = 16_384;

/// Bytes whose CRC a salvage computes in that search; for a large frame it tries fewer block numbers.
pub const CARVE_SEARCH_BYTES_MAX: usize = 64 << 20;

/// Unreadable sectors of one file that a reader skips; with more, the whole file counts as unreadable. A drive may take
/// seconds for each.
pub const UNREADABLE_SECTORS_MAX: usize = 4_096;

/// Bytes of a generation's file that are in memory while a start looks for its newest record.
pub const EVIDENCE_WINDOW_BYTES: usize = 1 << 20;

/// The newest records of the database whose entries a salvage looks for, to know where the WAL takes over.
pub const SALVAGE_ANCHORS_MAX: usize = 4_096;

/// Bytes of a batch of the WAL in which a salvage corrects a flipped bit; a longer one counts as lost. At this size,
/// other damage passes for one bit in one of 500 cases.
pub const SALVAGE_CORRECTED_BYTES_MAX: usize = 1 << 20;

/// The time to live, in seconds, of a lease whose grant is lost while its keys are saved.
pub const SALVAGED_LEASE_TTL: i64 = 3_600;

/// Entries that the replay at open applies between two checks of the memory that values take.
pub const REPLAY_ENTRIES_PER_LOOK: usize = 256;

/// The replay also checks memory after this part (1/n) of the budget has been applied.
pub const REPLAY_LOOKS_PER_BUDGET: u64 = 8;

// The simulated disk.

/// Pending operations of the simulated disk up to which all subsets of lost and applied ones are made.
pub const EXHAUSTIVE_PENDING_MAX: usize = 12;
