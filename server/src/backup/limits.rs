//! The bounds of continuous backups.

use std::time::Duration;

/// How far the tap may exceed its size during a burst, while entries wait to be written to the spool.
pub(super) const TAP_SLACK_BYTES_MAX: u64 = 16 << 20;

/// The size of the spool, as a multiple of the tap's size. Once the spool is full, the tap overflows.
pub(super) const SPOOL_TAPS_MAX: u64 = 8;

/// The size at which the spool starts a new file, so that disk space can be freed as the target catches up.
pub(super) const SPOOL_FILE_BYTES_MAX: u64 = 32 << 20;

/// How many entries a reader copies from the tap before it releases the lock, which apply also needs.
pub(super) const TAP_SLICE_ENTRIES_MAX: usize = 128;

/// The size at which an object of raft entries is full. Further entries go into the next object.
pub(super) const CHANGES_BYTES_MAX: usize = 4 << 20;

/// Bytes of an object, packed or unpacked; a larger one counts as damaged. The largest is a manifest.
pub(super) const OBJECT_BYTES_MAX: usize = mechi_core::limits::STATE_BYTES_MAX + (64 << 20);

/// How far a reader may prefetch. The object that crosses a bound is still fetched.
#[derive(Clone, Copy)]
pub(super) struct ReadAhead {
    pub(super) objects: usize,
    pub(super) bytes: u64,
}

/// What a member fetches ahead of its proof.
pub(super) const READ_AHEAD_MEMBER_MAX: ReadAhead = ReadAhead { objects: 16, bytes: 4 << 20 };

/// What `mechi backup` fetches ahead of its replay.
pub(super) const READ_AHEAD_COMMAND_MAX: ReadAhead = ReadAhead { objects: 64, bytes: 64 << 20 };

/// The leader combines small objects of changes once this many new objects have accumulated.
pub(super) const UNCOMBINED_OBJECTS_MAX: usize = 200;

/// The largest stored size at which an object is combined with others.
pub(super) const SMALL_OBJECT_BYTES_MAX: u64 = 256 << 10;

/// How many redundant (overlapping) objects the leader compares when it checks an older backup for a fork. It takes the
/// newest ones. A restore checks all of them.
pub(super) const COMPARED_OBJECTS_MAX: usize = 8;

/// Names in one folder of a target; the listing of a larger folder fails.
pub(super) const NAMES_MAX: usize = 1_000_000;

/// A new backup begins once the current backup has this many objects of changes, however young it is.
pub(super) const CHANGES_OBJECTS_MAX: usize = 50_000;

/// A new backup also begins once the changes exceed both this size and the size of the full copy. This keeps restores
/// short.
pub(super) const CHANGES_TOTAL_BYTES_MIN: u64 = 256 << 20;

/// How many times a backup is listed while objects seem to be missing. The leader may have been writing or combining
/// objects during a listing, or the target's response may have been wrong.
pub(super) const LISTINGS_MAX: usize = 3;

/// Bytes of a key file; a larger one is refused.
pub(super) const KEY_FILE_BYTES_MAX: u64 = 1 << 10;

/// Backups and scratch files leave a tenth of a file system free, but no more than this.
pub(super) const DISK_RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Bytes of changes that a replay keeps in memory; more go to its scratch files.
pub(super) const REPLAY_VALUES_BYTES_MAX: u64 = 32 << 20;

/// The maximum size of an S3 error response.
pub(super) const ERROR_BYTES_MAX: usize = 64 << 10;

/// How many characters of an S3 error message are shown.
pub(super) const ERROR_CHARACTERS_MAX: usize = 600;

/// The maximum number of idle connections to a host of S3. Further ones are closed.
pub(super) const IDLE_CONNECTIONS_MAX: usize = READ_AHEAD_COMMAND_MAX.objects;

/// Removals that are sent to S3 at once; further ones wait.
pub(super) const REMOVALS_AT_ONCE_MAX: usize = 10;

/// How many times a request is retried if S3 sends no response, or an invalid one.
pub(super) const RETRIES_MAX: usize = 4;

/// How long a command repeats a request while S3 throttles, or has stopped answering; then it fails.
pub(super) const COMMAND_WAIT_MAX: Duration = Duration::from_secs(120);

/// The pause between two attempts of a request doubles up to this time.
pub(super) const REQUEST_PAUSE_MAX: Duration = Duration::from_secs(4);

/// A request fails once S3 has been silent, or has throttled a member, for this long.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);

/// The slowest expected upload. The timeout of a request to S3 is extended by its upload time at this rate.
pub(super) const SEND_BYTES_PER_SECOND_MIN: usize = 128 << 10;

/// How long a connection to S3 may be idle and still be reused.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(10);

/// The pause after a failure doubles up to this time.
pub(super) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pause before a damaged backup is replaced doubles up to this time. Otherwise a target that damages every backup
/// would quickly fill up with full copies.
pub(super) const DAMAGE_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// How long a member that stops waits for its last changes to reach the target.
pub(super) const STOP_MAX: Duration = Duration::from_secs(2);

/// Milliseconds by which the clocks of members may differ before a restore asks which backup is the newest.
pub(super) const CLOCK_SKEW_MS_MAX: i64 = 60_000;

/// The longest time between two proofs, however long `--backup-interval` is. An idle cluster also writes an object at
/// least this often.
pub(super) const ROUND_MAX: Duration = Duration::from_secs(600);

/// How many unconfirmed observations of damage a leader remembers. A further one displaces one of them.
pub(super) const SUSPECTS_MAX: usize = 64;

/// How many times in one term a leader retries the proof of a backup that is marked as damaged.
pub(super) const PROOF_RETRIES_MAX: u32 = 3;

/// When retention finds unusually long intervals between backups, it blames up to this many on wrong clocks, and the
/// rest on downtime.
pub(super) const CLOCK_JUMPS_MAX: usize = 3;

/// How far the timestamps of requests may go backwards in the log before they count as contradictory.
pub(super) const REQUEST_DISORDER_MS_MAX: i64 = 1_000;

/// The tolerance for the time in an object's name, which may be earlier than the times of the object's entries.
pub(super) const POINT_DISORDER_MS_MAX: i64 = 120_000;

/// How long before their expiry temporary credentials are replaced.
pub(super) const CREDENTIALS_MARGIN: Duration = Duration::from_mins(5);
