//! The bounds and intervals of a takeover.

use std::time::Duration;

/// Bytes of a fetched file; a larger one fails the attempt.
pub(super) const FILE_BYTES_MAX: usize = mechi_core::limits::STATE_BYTES_MAX;

/// The time for one file; then the attempt fails, and the next one keeps the files that are complete.
pub(super) const FILE_TIME_MAX: Duration = Duration::from_secs(30);

/// Files that are fetched at once.
pub(super) const FETCHES_MAX: usize = 4;

/// The budget of a takeover's files, as a multiple of the data: a snapshot, the database, and fetched chunks.
pub(super) const SPACE_FACTOR: u64 = 3;

/// What the budget adds for each record: its header in these files, and its line in the list of records.
pub(super) const RECORD_OVERHEAD_BYTES: u64 = 64;

/// What the budget adds for the files that even an empty preparation has.
pub(super) const FIXED_OVERHEAD_BYTES: u64 = 4 << 20;

/// Segments of etcd's WAL for which a preparation leaves room. etcd ends if it cannot allocate the next one.
pub(super) const ETCD_SEGMENTS: u64 = 2;

/// The step by which etcd's database grows.
pub(super) const ETCD_GROWTH_BYTES: u64 = 16 << 20;

/// The time after which a start that has relied on its preparation reads etcd's whole database. The switch comes first.
pub(super) const AUDIT_DELAY: Duration = Duration::from_secs(8);

/// The time between two questions to a peer.
pub(super) const ASK_INTERVAL: Duration = Duration::from_millis(100);

/// The time between two questions to a peer while writes may be paused, and between two steps of this member.
pub(super) const STEP_INTERVAL: Duration = Duration::from_millis(10);

/// How long a peer that was in the middle of the switch is still asked at [`STEP_INTERVAL`]. It may be binding its
/// listeners again.
pub(super) const HURRY_TIME: Duration = Duration::from_secs(1);

/// The time after which an unchanged state is logged again.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The time that open requests get before the listeners are bound again for the member.
pub(super) const CLOSE_TIME_MAX: Duration = Duration::from_secs(3);

/// How long after its start a member holds the connections of gRPC clients; then it closes them.
/// A gRPC client gives up a connection attempt after the same time.
pub(super) const HOLD_TIME_MAX: Duration = Duration::from_secs(20);

/// The time in which a member's own peer URL must respond if the flags advertise it; then it counts as unreachable.
pub(super) const OWN_URL_TIME_MAX: Duration = Duration::from_millis(300);

/// The time in which an etcd must hash its keys; then it counts as different.
pub(super) const HASH_TIME_MAX: Duration = Duration::from_secs(300);

/// Comparisons of etcd's members, since a compaction or a lagging member spoils one; then they count as different.
pub(super) const HASH_ATTEMPTS_MAX: usize = 5;

/// Reads of a running etcd's files, since a compaction or a write spoils one; then `mechi prepare` fails.
pub(super) const READ_ATTEMPTS_MAX: usize = 2;

/// The time between two comparisons of etcd's members, or two reads of a running etcd's files.
pub(super) const HASH_PAUSE: Duration = Duration::from_secs(2);

/// How long a member waits before it prepares. A late member hears of the decision by then, and converts nothing.
pub(super) const PREPARE_DELAY: Duration = Duration::from_millis(500);

/// The part of the pause that does not depend on the data: the agreement, an election, and clients that reconnect.
pub(super) const SWITCH_TIME: Duration = Duration::from_millis(1_500);

/// What a kubelet adds to the pause: it notices the end of a container, and starts the next.
pub(super) const KUBELET_TIME: Duration = Duration::from_secs(3);

/// A preparation is stale once etcd has compacted more than this many bytes of it, and more than three quarters.
pub(super) const GARBAGE_BYTES_MAX: u64 = 16 << 20;
