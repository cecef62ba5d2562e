//! The bounds of a real node.

use std::time::Duration;

/// Timeout of a request to the API.
pub(super) const REQUEST_MAX: Duration = Duration::from_secs(20);

/// Bytes of a response of the API, or of one event of a watch.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The API ends a watch after this time, so a connection that is silent for longer is dead.
pub(super) const WATCH_MAX: Duration = Duration::from_secs(60);

/// Objects of one kind in a mirror.
pub(super) const OBJECTS_MAX: usize = 200_000;

/// Pause after a watch or an `accept` that has failed.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Interval at which the node checks something that it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a new control plane may take to publish its CA.
pub(super) const PUBLISHING_MAX: Duration = Duration::from_secs(30);

/// The node warns when its certificates expire within so many days.
pub(super) const EXPIRY_WARNING_DAYS: i64 = 30;

/// Timeout of `ip`, `nft` and the like.
pub(super) const COMMAND_MAX: Duration = Duration::from_secs(30);

/// Interval at which routes that were lost are added again.
pub(super) const ROUTES_EVERY: Duration = Duration::from_secs(10);

/// How long containerd may take to start.
pub(super) const RUNTIME_START_MAX: Duration = Duration::from_secs(60);

/// How long containers may take to end after SIGTERM, when the node stops.
pub(super) const GRACE_MAX: Duration = Duration::from_secs(10);

/// How long the node's processes, cgroups and links may take to disappear.
pub(super) const STOP_MAX: Duration = Duration::from_secs(30);

/// Wait before a program is started again; doubled while it keeps ending.
pub(super) const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest wait before a program is started again.
pub(super) const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A program's log is rotated at this size; one older file is kept.
pub(super) const LOG_BYTES_MAX: u64 = 16 << 20;

/// Bytes of a program's last log line that a warning shows.
pub(super) const LAST_LINE_BYTES_MAX: u64 = 600;

/// Levels of cgroups that are removed; containers can make their own.
pub(super) const CGROUP_DEPTH_MAX: usize = 64;

/// Connections of pods that are relayed to the API; further ones wait to be accepted.
pub(super) const RELAYED_MAX: usize = 256;

/// DNS queries over UDP in progress, and DNS connections; further ones wait.
pub(super) const QUERIES_MAX: usize = 192;

/// Queries that wait for the machine's name servers; further ones fail, so that the cluster's names still resolve.
pub(super) const FORWARDED_MAX: usize = 128;

/// The machine's name servers that are asked, as in the C library.
pub(super) const NAME_SERVERS_MAX: usize = 3;

/// Timeout of a query to one name server.
pub(super) const FORWARD_MAX: Duration = Duration::from_millis(1_500);

/// A DNS connection is closed after this time.
pub(super) const DNS_CONNECTION_MAX: Duration = Duration::from_secs(10);

/// Bytes of a DNS query.
pub(super) const QUERY_BYTES_MAX: usize = 1_232;

/// Bytes of the node's own responses over UDP; clients get longer ones over TCP.
pub(super) const DATAGRAM_BYTES_MAX: usize = 512;

/// Records in a DNS response.
pub(super) const RECORDS_MAX: usize = 1_000;

/// Services of the type ExternalName that one query follows.
pub(super) const ALIASES_MAX: usize = 8;
