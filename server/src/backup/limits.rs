//! The bounds of continuous backups.

use std::time::Duration;

/// Bytes of applied entries that a member keeps in memory for backups, and at most an eighth of `--memory-limit`. Older
/// ones are dropped; a backup that lacks them ends there, unless they are in the spool.
pub(super) const TAP_BYTES_MAX: u64 = 128 << 20;

/// Further bytes that the tap keeps during a burst, until the spool has them.
pub(super) const TAP_SLACK_BYTES_MAX: u64 = 16 << 20;

/// The spool takes so many times the bytes of the tap; then the tap overflows.
pub(super) const SPOOL_TAPS_MAX: u64 = 8;

/// Bytes at which the spool begins its next file, so that it frees the disk as the target catches up.
pub(super) const SPOOL_FILE_BYTES_MAX: u64 = 32 << 20;

/// Entries that are taken from the tap under one lock, for which apply may wait.
pub(super) const TAP_SLICE_ENTRIES_MAX: usize = 128;

/// Bytes of entries at which an object of changes ends; the rest goes into the next one.
pub(super) const CHANGES_BYTES_MAX: usize = 4 << 20;

/// Bytes of an object, packed or unpacked; a larger one counts as damaged. The largest is a manifest.
pub(super) const OBJECT_BYTES_MAX: usize = mechi_core::limits::STATE_BYTES_MAX + (64 << 20);

/// How much a reader fetches before it needs it. The object that crosses a bound is still fetched.
#[derive(Clone, Copy)]
pub(super) struct ReadAhead {
    pub(super) objects: usize,
    pub(super) bytes: u64,
}

/// What a member fetches ahead of its proof.
pub(super) const READ_AHEAD_MEMBER_MAX: ReadAhead = ReadAhead { objects: 16, bytes: 4 << 20 };

/// What `mechi backup` fetches ahead of its replay.
pub(super) const READ_AHEAD_COMMAND_MAX: ReadAhead = ReadAhead { objects: 64, bytes: 64 << 20 };

/// New objects of changes at which the leader combines the small ones.
pub(super) const UNCOMBINED_OBJECTS_MAX: usize = 200;

/// Stored bytes of an object that is still combined with others; a larger one is never written again.
pub(super) const SMALL_OBJECT_BYTES_MAX: u64 = 256 << 10;

/// Overlapping objects of an older backup that a pass compares with its chain, from its end; a restore checks all.
pub(super) const COMPARED_OBJECTS_MAX: usize = 8;

/// Names in one folder of a target; the listing of a larger folder fails.
pub(super) const NAMES_MAX: usize = 1_000_000;

/// Objects of changes at which the next backup begins, however young this one is.
pub(super) const CHANGES_OBJECTS_MAX: usize = 50_000;

/// The next backup also begins when the changes are larger than the full copy and than this, so that a restore stays
/// short.
pub(super) const CHANGES_TOTAL_BYTES_MIN: u64 = 256 << 20;

/// Listings of a backup that seems to lack objects: the leader may write or combine some meanwhile, or a response may
/// be wrong.
pub(super) const LISTINGS_MAX: usize = 3;

/// Bytes of a key file; a larger one is refused.
pub(super) const KEY_FILE_BYTES_MAX: u64 = 1 << 10;

/// Backups and scratch files leave a tenth of a file system free, but no more than this.
pub(super) const DISK_RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Bytes of changes that a replay keeps in memory; more go to its scratch files.
pub(super) const REPLAY_VALUES_BYTES_MAX: u64 = 32 << 20;

/// Bytes of an error response of S3 that are searched for its code.
pub(super) const ERROR_BYTES_MAX: usize = 64 << 10;

/// Characters of the message of such a response that are shown.
pub(super) const ERROR_CHARACTERS_MAX: usize = 600;

/// Idle connections to S3; the oldest is closed.
pub(super) const IDLE_CONNECTIONS_MAX: usize = READ_AHEAD_COMMAND_MAX.objects;

/// Removals that are sent to S3 at once; further ones wait.
pub(super) const REMOVALS_AT_ONCE_MAX: usize = 10;

/// Repetitions of a request that S3 does not answer, or not validly; then it fails.
pub(super) const RETRIES_MAX: usize = 4;

/// How long a command repeats a request while S3 throttles, or has stopped answering; then it fails.
pub(super) const COMMAND_WAIT_MAX: Duration = Duration::from_secs(120);

/// The pause between two attempts of a request doubles up to this time.
pub(super) const REQUEST_PAUSE_MAX: Duration = Duration::from_secs(4);

/// How long S3 may be silent, or throttle a member; then the request fails.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);

/// A request to S3 gets a further second for each so many bytes that it sends.
pub(super) const SEND_BYTES_PER_SECOND_MIN: usize = 128 << 10;

/// How long an idle connection to S3 is used again.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(10);

/// The pause after a failure doubles up to this time.
pub(super) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pause after a damaged backup doubles up to this time, so that full copies do not fill a target that damages all
/// of them.
pub(super) const DAMAGE_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// How long a member that stops waits for its last changes to reach the target.
pub(super) const STOP_MAX: Duration = Duration::from_secs(2);

/// Milliseconds by which the clocks of members may differ before a restore asks which backup is the newest.
pub(super) const CLOCK_SKEW_MS_MAX: i64 = 60_000;

/// Time between two proofs, and between two objects of an idle cluster, however long `--backup-interval` is.
pub(super) const ROUND_MAX: Duration = Duration::from_secs(600);

/// Kinds of damage that a leader has seen once; beyond that, it forgets one.
pub(super) const SUSPECTS_MAX: usize = 64;

/// Proofs of a marked backup in one term; then its marks stay until the next term.
pub(super) const RETRIALS_MAX: u32 = 3;

/// Jumps ahead between the times of backups that retention takes for wrong clocks; further ones count as downtime.
pub(super) const CLOCK_JUMPS_MAX: usize = 3;

/// Milliseconds by which a request may be dated before an earlier one; beyond that, their times contradict each other.
pub(super) const REQUEST_DISORDER_MS_MAX: i64 = 1_000;

/// Milliseconds by which the time in the name of an object may be off, since it may lag behind its entries.
pub(super) const POINT_DISORDER_MS_MAX: i64 = 120_000;
