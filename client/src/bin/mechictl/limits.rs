//! mechictl's bounds on input from files, terminals and servers, and its timeouts.

use std::time::Duration;

/// The largest value that is read from standard input. It is far above the servers' own limits.
pub(crate) const VALUE_BYTES_MAX: u64 = 64 << 20;
/// The longest line of standard input, such as a line of a transaction or of an interactive watch.
pub(crate) const LINE_BYTES_MAX: u64 = 64 << 20;
/// The largest accepted response from `/metrics`. A usual one has a few hundred kilobytes.
pub(crate) const METRICS_BYTES_MAX: usize = 16 << 20;
/// The longest hexadecimal argument that is looked up as a member's name. A longer one is taken as a member's id, since
/// ids usually have 15 or 16 digits.
pub(crate) const HEX_NAME_CHARS_MAX: usize = 14;
/// The maximum size of the keys and values in one transaction of `make-mirror`. A larger pair gets a transaction of its
/// own.
pub(crate) const MIRROR_BATCH_BYTES_MAX: usize = 512 << 10;
/// The largest `du --depth`, which equals the server's limit.
pub(crate) const DU_DEPTH_MAX: u32 = 16;
/// The largest `du --limit`, which equals the server's limit.
pub(crate) const DU_ROWS_MAX: u32 = 10_000;
/// The largest `top --limit`: a member reports no more.
pub(crate) const TOP_ROWS_MAX: u32 = 50;
/// The maximum number of endpoints that `top`, `ui` and `doctor` query. Members at further endpoints are shown as
/// unreachable.
pub(crate) const POLLED_ENDPOINTS_MAX: usize = 64;
/// The maximum number of open connections to `ui`, the command that serves a web page. Further connections wait.
pub(crate) const UI_CONNECTIONS_MAX: usize = 128;
/// The largest head (request line and headers) of an HTTP request that `ui` accepts.
pub(crate) const UI_HEAD_BYTES_MAX: usize = 256 << 10;
/// How long `ui` waits for a request's headers before it closes the connection.
pub(crate) const UI_HEAD_TIME_MAX: Duration = Duration::from_secs(10);
/// The maximum number of rows in one list on the web page.
pub(crate) const UI_ROWS_MAX: usize = 200;
/// How many keys the web page's filter searches per request. The page then offers to continue.
pub(crate) const UI_SEARCHED_KEYS_MAX: usize = 200_000;
/// How many leases the web page lists at a time.
pub(crate) const UI_LEASES_MAX: usize = 50;
/// How many leases `ui` reads concurrently.
pub(crate) const UI_LEASE_READS_MAX: usize = 8;
/// How many keys the web page lists for each lease.
pub(crate) const UI_LEASE_KEYS_MAX: usize = 3;
/// The longest time over which `top` and the web page average the load. Members' load reports are kept this long.
pub(crate) const LOAD_WINDOW_MAX: Duration = Duration::from_secs(60);
/// How many versions of a key `ui` reads one by one, if the server cannot list them.
pub(crate) const UI_PAST_READS_MAX: usize = 20;
/// By how many revisions the web page's list of live changes may lag. It skips older changes.
pub(crate) const UI_CHANGES_BEHIND_MAX: usize = 5_000;
/// The width in characters at which the text in a table's cell is wrapped.
pub(crate) const CELL_WIDTH_MAX: usize = 30;
/// The edit distance up to which commands are suggested.
pub(crate) const SUGGESTION_DISTANCE_MAX: usize = 2;
/// How many certificate and key files `security status` checks in a folder. It warns if there are more.
pub(crate) const CHECKED_FILES_MAX: usize = 1_000;
/// The largest cluster that `migrate check` accepts, in members.
pub(crate) const MIGRATED_MEMBERS_MAX: usize = 64;
/// How long before its expiry a certificate should be renewed.
pub(crate) const CERTIFICATE_TIME_LEFT_MIN: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Time between two lines about the progress of an undo.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The largest `history --limit`, in revisions.
pub(crate) const HISTORY_ROWS_MAX: usize = 1_000_000;
/// How long mechictl waits for the next events when it reads a server's history by a watch.
pub(crate) const HISTORY_SILENCE_MAX: Duration = Duration::from_secs(60);
/// The largest message that an undo sends or receives. A larger page of keys is requested again with a lower limit.
pub(crate) const UNDO_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The target size of a page of keys that an undo reads.
pub(crate) const UNDO_PAGE_BYTES: i64 = 4 << 20;
/// The maximum number of keys in a page that an undo reads.
pub(crate) const UNDO_PAGE_KEYS_MAX: i64 = 10_000;
/// The memory for sorting the keys of a snapshot file. If they do not fit, the file is read in several passes.
pub(crate) const UNDO_SORT_BYTES_MAX: usize = 64 << 20;
/// The maximum number of changes in an undo's transaction. It equals the servers' default limit.
pub(crate) const UNDO_TXN_OPS_MAX: usize = 128;
/// The maximum size of an undo's transaction. A larger change gets a transaction of its own.
pub(crate) const UNDO_TXN_BYTES_MAX: usize = 1 << 20;
/// How many times an undo attempts a request while the cluster is unavailable. It then stops, and the user can run it
/// again.
pub(crate) const UNDO_ATTEMPTS_MAX: usize = 6;
/// Time between two attempts of an undo's request.
pub(crate) const UNDO_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// For how many leases an undo caches whether they exist. A full cache is cleared.
pub(crate) const UNDO_LEASES_MAX: usize = 100_000;
/// An undo is refused if it brings back more Kubernetes objects than this, or if its plan has more owner references
/// or namespaces than this.
pub(crate) const UNDO_OWNERSHIPS_MAX: usize = 3_000_000;
/// How many levels of Kubernetes owners an undo writes in separate steps. All higher levels share one step.
pub(crate) const UNDO_OWNER_DEPTH_MAX: u8 = 8;
/// For how long an unfinished undo can be resumed by repeating a relative `--to`, such as `10m`. After that, the user
/// must give the revision.
pub(crate) const UNDO_AGE_REPEAT_MAX: Duration = Duration::from_secs(3600);
/// How many keys, and how many deletions, an undo tracks while it searches for the last deletion. Beyond that it asks
/// for `--to`.
pub(crate) const UNDO_SEARCHED_CHANGES_MAX: usize = 3_000_000;
/// The longest pause between the removals of two keys that an undo still treats as parts of one deletion.
pub(crate) const UNDO_DELETION_GAP_MAX: Duration = Duration::from_secs(120);
/// How many times an undo moves to an earlier state because its key or namespace was already terminating. A deletion
/// that spans several backups needs one move per backup. At the limit, the undo fails.
pub(crate) const UNDO_STEPS_BACK_MAX: usize = 32;
/// The memory for the values that were written while a namespace's objects were deleted, and again for the missing
/// objects of Helm outside of it. At the limit, the undo fails.
pub(crate) const UNDO_SERIES_BYTES_MAX: usize = 256 << 20;
/// How many folders an undo reads to find kube-apiserver's prefix. At the limit, it asks for `--prefix`. It also caches
/// the answers for that many folders.
pub(crate) const UNDO_ROOT_PROBES_MAX: usize = 2_000;
/// How many levels of folders that prefix may have to be found.
pub(crate) const UNDO_ROOT_DEPTH_MAX: usize = 3;
/// The size of kube-apiserver's largest bitmap of addresses. An address beyond it is not claimed.
pub(crate) const UNDO_BITMAP_BITS_MAX: usize = 1 << 20;
/// How many objects an undo reads back with one run of kubectl.
pub(crate) const UNDO_API_NAMES_MAX: usize = 100;
/// How long that run may take, and how much it may print. At either limit, its objects count as unreadable.
pub(crate) const UNDO_API_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const UNDO_API_BYTES_MAX: u64 = 1 << 30;
/// The size of the buffer for hashing a snapshot file.
pub(crate) const HASH_PIECE_BYTES: usize = 1 << 20;
/// By how much a change's timestamp may precede that of an earlier revision. Beyond that, `undo --to` refuses a time
/// near these changes as ambiguous.
pub(crate) const HISTORY_DISORDER_MAX: Duration = Duration::from_secs(1);
/// By how much a change's timestamp may be ahead of mechictl's clock. Beyond that, `undo --to` refuses a time near this
/// change as ambiguous.
pub(crate) const HISTORY_FUTURE_MAX: Duration = Duration::from_secs(120);
/// How many neighbouring revisions, on each side, are used to check that a change's timestamp is plausible.
pub(crate) const HISTORY_NEIGHBOURS_MAX: i64 = 64;
/// How many times `undo --to` tries to convert a time into a revision if compactions interrupt the search.
pub(crate) const HISTORY_SEARCHES_MAX: usize = 3;
/// How many times `migrate check` compares the members' data before it reports a difference.
pub(crate) const MIGRATE_HASH_ATTEMPTS_MAX: usize = 3;
/// How many changes `undo` shows before it asks for confirmation.
pub(crate) const UNDO_SHOWN_CHANGES_MAX: u64 = 50;
/// How many bytes of a value `undo` shows.
pub(crate) const UNDO_SHOWN_BYTES_MAX: usize = 48;

/// How long a command without a timeout runs before it checks that an endpoint accepts connections.
pub(crate) const PROBE_DELAY: Duration = Duration::from_secs(1);

/// How many of each quota rule's fullest folders `du` and the web page show.
pub(crate) const DU_QUOTA_FOLDERS_MAX: u32 = 5;

/// The servers' limit on the length of a quota rule's prefix.
pub(crate) const QUOTA_PREFIX_BYTES_MAX: usize = 256;
/// The servers' limit on the number of `*/` levels in a quota rule.
pub(crate) const QUOTA_DEPTH_MAX: u32 = 4;

/// How long `undo` waits for lagging continuous backups before it searches them again. It equals the default of
/// `--backup-interval`.
pub(crate) const UNDO_BACKUP_LAG_PAUSE: Duration = Duration::from_secs(5);

/// How many times `undo` waits for lagging continuous backups before it gives up.
pub(crate) const UNDO_BACKUP_LAG_PAUSES_MAX: u32 = 2;

/// How long a call may wait before mechictl prints a diagnosis. This is above the default of `--command-timeout`.
pub(crate) const SLOW_CALL_TIME: Duration = Duration::from_secs(6);

/// The timeout of a trial login, which finds out which form of a typed password the server accepts. After a timeout,
/// the command continues with the form that it was trying.
pub(crate) const PASSWORD_TRIAL_MAX: Duration = Duration::from_secs(10);

/// How far back the web page's charts reach. `ui` takes a sample every two seconds, and keeps it this long.
pub(crate) const UI_CHART_TIME_MAX: Duration = Duration::from_secs(30 * 60);

/// How many times `ui` reads the kernel's socket table to find the owner of a connection, before it refuses the
/// connection.
pub(crate) const UI_OWNER_LOOKUPS_MAX: usize = 3;

/// The most members that a cluster of Mechi can have. `migrate check` fails an etcd with more.
pub(crate) const CLUSTER_MEMBERS_MAX: usize = 7;

/// The pause before the holder of a lock watches its key again after a failure.
pub(crate) const HOLDER_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The time between SIGTERM and SIGKILL for a command that has lost its lock.
pub(crate) const TERMINATION_GRACE: Duration = Duration::from_secs(1);

/// How often the processes of such a command are searched and killed. Each round finds those that were just forked.
pub(crate) const KILL_ROUNDS_MAX: usize = 100;

/// How many of a denied user's roles the web page looks up, and how many readable ranges it names.
pub(crate) const UI_PERMISSIONS_MAX: usize = 20;

/// How many clients `security status` names that a fix would lock out. It counts the others.
pub(crate) const LOCKED_OUT_NAMES_MAX: usize = 20;

/// The number of rows, one per folder or key, among which a survey picks the largest prefix.
pub(crate) const SURVEY_SPACE_ROWS_MAX: u32 = 50;

/// The connections with which a survey seeks one member again behind a load balancer.
pub(crate) const SURVEY_ATTEMPTS_MAX: usize = 16;
