//! Bounds on input from files, terminals and servers.

use std::time::Duration;

/// Bytes of a value on standard input, far above servers' limits.
pub(crate) const VALUE_BYTES_MAX: u64 = 64 << 20;
/// Bytes of a line of a transaction or an interactive watch.
pub(crate) const LINE_BYTES_MAX: u64 = 64 << 20;
/// Bytes of a server's metrics; they are some hundred kilobytes.
pub(crate) const METRICS_BYTES_MAX: usize = 16 << 20;
/// Digits of a hexadecimal word that may be a member's name; a longer one is taken for its id, which has 15 or 16.
pub(crate) const HEX_NAME_CHARS_MAX: usize = 14;
/// Bytes of keys and values in one transaction of `make-mirror`, unless one key has more; then the next one begins.
pub(crate) const MIRROR_BATCH_BYTES_MAX: usize = 512 << 10;
/// The largest `du --depth`, which is the server's.
pub(crate) const DU_DEPTH_MAX: u32 = 16;
/// The largest `du --limit`, which is the server's.
pub(crate) const DU_ROWS_MAX: u32 = 10_000;
/// The largest `top --limit`: a member reports no more.
pub(crate) const TOP_ROWS_MAX: u32 = 50;
/// Endpoints that `top` and `ui` ask; members behind further ones are shown as unreachable.
pub(crate) const POLLED_ENDPOINTS_MAX: usize = 64;
/// Connections to `ui`; further ones wait.
pub(crate) const UI_CONNECTIONS_MAX: usize = 128;
/// Bytes of a request to `ui`; a longer one is refused.
pub(crate) const UI_HEAD_BYTES_MAX: usize = 256 << 10;
/// The time in which a request to `ui` must arrive; then its connection is closed.
pub(crate) const UI_HEAD_TIME_MAX: Duration = Duration::from_secs(10);
/// Rows of one list in the page.
pub(crate) const UI_ROWS_MAX: usize = 200;
/// Keys that the page's filter searches in one request; the page offers to go on.
pub(crate) const UI_SEARCHED_KEYS_MAX: usize = 200_000;
/// Leases on one page.
pub(crate) const UI_LEASES_MAX: usize = 50;
/// Leases that are read at once.
pub(crate) const UI_LEASE_READS_MAX: usize = 8;
/// Keys that are named for each lease.
pub(crate) const UI_LEASE_KEYS_MAX: usize = 3;
/// The longest window of `top` and the page. They keep the members' reports for as long.
pub(crate) const LOAD_WINDOW_MAX: Duration = Duration::from_secs(60);
/// Versions of a key that `ui` finds one by one, if the server cannot list them.
pub(crate) const UI_PAST_READS_MAX: usize = 20;
/// Revisions by which the page's live changes may lag; it skips older ones.
pub(crate) const UI_CHANGES_BEHIND_MAX: usize = 5_000;
/// Characters of a table's cell above which a text is wrapped.
pub(crate) const CELL_WIDTH_MAX: usize = 30;
/// The edit distance up to which commands are suggested.
pub(crate) const SUGGESTION_DISTANCE_MAX: usize = 2;
/// Certificates and keys in a folder that `security status` checks; it reports that there are more.
pub(crate) const CHECKED_FILES_MAX: usize = 1_000;
/// Members of a cluster that `migrate check` asks; it refuses more.
pub(crate) const MIGRATED_MEMBERS_MAX: usize = 64;
/// How long before its end a certificate should be renewed.
pub(crate) const CERTIFICATE_TIME_LEFT: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Time between two lines about the progress of an undo.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Revisions that `history --prefix` lists at once; a higher `--limit` is refused.
pub(crate) const HISTORY_ROWS_MAX: usize = 1_000_000;
/// How long mechictl waits for the next events when it reads a server's history by a watch.
pub(crate) const HISTORY_SILENCE_MAX: Duration = Duration::from_secs(60);
/// Bytes of a message of an undo; a larger page is requested again with fewer keys.
pub(crate) const UNDO_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The bytes that an undo aims at for a page.
pub(crate) const UNDO_PAGE_BYTES: i64 = 4 << 20;
/// Keys of a page that an undo reads.
pub(crate) const UNDO_PAGE_KEYS_MAX: i64 = 10_000;
/// Memory for sorting the keys of a snapshot file; more keys take more passes over it.
pub(crate) const UNDO_SORT_BYTES_MAX: usize = 64 << 20;
/// Changes in a transaction: servers' default limit.
pub(crate) const UNDO_TXN_OPS_MAX: usize = 128;
/// Bytes of a transaction, unless it has one change.
pub(crate) const UNDO_TXN_BYTES_MAX: usize = 1 << 20;
/// Attempts of a request while the cluster is unavailable; then the undo ends, and can be repeated.
pub(crate) const UNDO_ATTEMPTS_MAX: usize = 6;
/// Time between two attempts of an undo's request.
pub(crate) const UNDO_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Leases whose existence is remembered; then they are forgotten, and read again.
pub(crate) const UNDO_LEASES_MAX: usize = 100_000;
/// Objects of Kubernetes in an undo, and their references to owners; more are refused.
pub(crate) const UNDO_OWNERSHIPS_MAX: usize = 3_000_000;
/// Levels of owners that are written one after the other; higher ones share the last step.
pub(crate) const UNDO_OWNER_DEPTH_MAX: u8 = 8;
/// How long the same `--to` with an age, such as `10m`, repeats an unfinished undo; later it is refused.
pub(crate) const UNDO_AGE_REPEAT_MAX: Duration = Duration::from_secs(3600);
/// Keys and deletions that the search for a deletion keeps track of; with more, it asks for `--to`.
pub(crate) const UNDO_SEARCHED_CHANGES_MAX: usize = 3_000_000;
/// Time between two deletions of keys that still count as one.
pub(crate) const UNDO_DELETION_GAP_MAX: Duration = Duration::from_secs(120);
/// Steps back from a state in which a deletion had begun, one for each backup that it spans; then the undo fails.
pub(crate) const UNDO_STEPS_BACK_MAX: usize = 32;
/// Bytes of a snapshot file that are hashed at once.
pub(crate) const HASH_PIECE_BYTES: usize = 1 << 20;
/// By how much a change may be dated before an earlier one; beyond that, a time near them does not name a revision.
pub(crate) const HISTORY_DISORDER_MAX: Duration = Duration::from_secs(1);
/// By how much a change may be dated after mechictl's clock; beyond that, a time near it does not name a revision.
pub(crate) const HISTORY_FUTURE_MAX: Duration = Duration::from_secs(120);
/// Revisions of other keys with which the date of a change is compared, on each side.
pub(crate) const HISTORY_NEIGHBOURS_MAX: i64 = 64;
/// Searches for a time that a compaction may interrupt; then the search fails.
pub(crate) const HISTORY_SEARCHES_MAX: usize = 3;
/// Comparisons of the members' hashes in `migrate check`; the last one counts.
pub(crate) const MIGRATE_HASH_ATTEMPTS_MAX: usize = 3;
/// Changes that `undo` shows before it asks for confirmation.
pub(crate) const UNDO_SHOWN_CHANGES_MAX: u64 = 50;
/// Bytes of a value that `undo` shows.
pub(crate) const UNDO_SHOWN_BYTES_MAX: usize = 48;

/// How long a command without a timeout runs before it checks that an endpoint accepts connections.
pub(crate) const PROBE_DELAY: Duration = Duration::from_secs(1);

/// The fullest folders of each quota rule that `du` and the page show.
pub(crate) const DU_QUOTA_FOLDERS_MAX: u32 = 5;

/// A member's bounds on the bytes of a quota rule's prefix, and on its levels of folders.
pub(crate) const QUOTA_PREFIX_BYTES_MAX: usize = 256;
pub(crate) const QUOTA_DEPTH_MAX: u32 = 4;

/// The pause before `undo` searches continuous backups again that have not caught up: `--backup-interval` by default.
pub(crate) const UNDO_BACKUP_LAG_PAUSE: Duration = Duration::from_secs(5);

/// Pauses for continuous backups that have not caught up; then `undo` refuses.
pub(crate) const UNDO_BACKUP_LAG_PAUSES_MAX: u32 = 2;

/// After this time, a call that still waits is diagnosed. It is above the default of `--command-timeout`.
pub(crate) const SLOW_CALL_TIME: Duration = Duration::from_secs(6);

/// The time for a login that tries one reading of a password; after it, the command goes on with that reading.
pub(crate) const PASSWORD_TRIAL_MAX: Duration = Duration::from_secs(10);

/// How far back the page's charts reach. `ui` keeps a sample of every two seconds for as long.
pub(crate) const UI_CHART_TIME_MAX: Duration = Duration::from_secs(30 * 60);

/// Readings of the kernel's table of sockets for one connection to `ui`; then it is refused.
pub(crate) const UI_OWNER_LOOKUPS_MAX: usize = 3;
