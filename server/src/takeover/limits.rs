//! The bounds and intervals of a takeover.
//!
//! The *switch* is the part of a takeover during which writes pause. A *preparation* converts data before the switch.

use std::time::Duration;

/// Bytes of a fetched file; a larger one fails the attempt.
pub(super) const FILE_BYTES_MAX: usize = mechi_core::limits::STATE_BYTES_MAX;

/// The timeout for fetching one file. The next attempt reuses the files that are already complete.
pub(super) const FILE_TIME_MAX: Duration = Duration::from_secs(30);

/// Files that are fetched at once.
pub(super) const FETCHES_MAX: usize = 4;

/// The budget of a takeover's files, as a multiple of the data: a snapshot, the database, and fetched chunks.
pub(super) const SPACE_FACTOR: u64 = 3;

/// What the budget adds for each record: its header in these files, and its line in the list of records.
pub(super) const RECORD_OVERHEAD_BYTES: u64 = 64;

/// What the budget adds for the files that even an empty preparation has.
pub(super) const FIXED_OVERHEAD_BYTES: u64 = 4 << 20;

/// A preparation leaves room for this many segments of etcd's WAL, since etcd exits if it cannot allocate one.
pub(super) const ETCD_SEGMENTS: u64 = 2;

/// The step by which etcd's database grows.
pub(super) const ETCD_GROWTH_BYTES: u64 = 16 << 20;

/// How long to wait before comparing the preparation with etcd's whole database, so that the comparison does not slow
/// down the switch.
pub(super) const AUDIT_DELAY: Duration = Duration::from_secs(8);

/// The normal interval at which a peer is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The polling interval during the switch, and the pause before a waiting member reconsiders its next step.
pub(super) const STEP_INTERVAL: Duration = Duration::from_millis(10);

/// How long polling stays at [`STEP_INTERVAL`] after a peer was last seen switching. The peer may be briefly
/// unreachable while it rebinds its listeners.
pub(super) const FAST_POLL_TIME: Duration = Duration::from_secs(1);

/// The time after which an unchanged progress report is logged again.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The time that open requests get before the listeners are bound again for the member.
pub(super) const CLOSE_TIME_MAX: Duration = Duration::from_secs(3);

/// How long after its start a member keeps gRPC clients waiting before it closes their connections. This matches the
/// connect timeout of gRPC clients.
pub(super) const HOLD_TIME_MAX: Duration = Duration::from_secs(20);

/// How long a member waits for a response when it calls its own advertised peer URL.
pub(super) const OWN_URL_TIME_MAX: Duration = Duration::from_millis(300);

/// The timeout for an etcd to hash its keys. An etcd that exceeds it is treated as having different keys.
pub(super) const HASH_TIME_MAX: Duration = Duration::from_secs(300);

/// How many times the hashes of the running etcds are compared before they are treated as different. A compaction or a
/// lagging member can make a single comparison fail.
pub(super) const HASH_ATTEMPTS_MAX: usize = 5;

/// How many times `mechi prepare` tries to read a running etcd's files. A concurrent compaction or write can make a
/// single attempt fail.
pub(super) const READ_ATTEMPTS_MAX: usize = 2;

/// The time between two comparisons of etcd's members, or two reads of a running etcd's files.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// How long a member waits before it begins a preparation. If the others have already switched, it learns of their
/// decision within this time, and skips the conversion.
pub(super) const PREPARE_DELAY: Duration = Duration::from_millis(500);

/// The part of the pause that does not depend on the data: the agreement, an election, and clients that reconnect.
pub(super) const SWITCH_TIME: Duration = Duration::from_millis(1_500);

/// What a kubelet adds to the pause: it notices the end of a container, and starts the next.
pub(super) const KUBELET_TIME: Duration = Duration::from_secs(3);

/// Prepared records become garbage when etcd compacts them. A preparation is discarded once its garbage exceeds both
/// this size and three quarters of its total size.
pub(super) const GARBAGE_BYTES_MAX: u64 = 16 << 20;
