//! The bounds of a real node.

use std::time::Duration;

/// Timeout of a request to the API.
pub(super) const REQUEST_MAX: Duration = Duration::from_secs(20);

/// Bytes of a response of the API, or of one event of a watch.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The API ends a watch after this time, so a connection that is silent for longer is dead.
pub(super) const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The most objects in a mirror, the node's local copy of one API collection.
pub(super) const OBJECTS_MAX: usize = 200_000;

/// Pause after a watch or an `accept` that has failed.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Interval between checks while the node waits for a condition.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a new control plane may take to publish its CA.
pub(super) const CA_PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// The node warns when its certificates expire within this many days.
pub(super) const EXPIRY_WARNING_DAYS: i64 = 30;

/// Timeout of `ip`, `nft` and the like.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which routes and other network settings are reapplied, in case another program has removed them.
pub(super) const NETWORK_RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// How long containerd may take to start.
pub(super) const CONTAINERD_START_TIMEOUT: Duration = Duration::from_secs(60);

/// How long containers may take to end after SIGTERM, when the node stops.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How long the node's processes, cgroups and links may take to disappear.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The initial delay before a program is restarted. It doubles while the program keeps exiting.
pub(super) const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest wait before a program is started again.
pub(super) const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A program's log is rotated at this size; one older file is kept.
pub(super) const LOG_BYTES_MAX: u64 = 16 << 20;

/// Bytes of a program's last log line that a warning shows.
pub(super) const LAST_LINE_BYTES_MAX: u64 = 600;

/// How many levels of nested cgroups the cleanup removes. Containers can create nested cgroups of their own.
pub(super) const CGROUP_DEPTH_MAX: usize = 64;

/// The most connections from pods that are relayed to the API at once. Further connections wait to be accepted.
pub(super) const RELAYED_MAX: usize = 256;

/// The most concurrent DNS queries over UDP, and also the most DNS connections over TCP. Further clients wait.
pub(super) const QUERIES_MAX: usize = 192;

/// The most queries that wait for the machine's name servers. Further forwarded queries fail at once, which leaves
/// capacity for queries for the cluster's names.
pub(super) const FORWARDED_MAX: usize = 128;

/// How many of the machine's name servers are tried. The C library has the same limit.
pub(super) const NAME_SERVERS_MAX: usize = 3;

/// Timeout of a query to one name server.
pub(super) const UPSTREAM_QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A DNS connection is closed after this time.
pub(super) const DNS_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a DNS query.
pub(super) const QUERY_BYTES_MAX: usize = 1_232;

/// The largest DNS response that the node builds for UDP. A longer response is truncated, and the client retries over
/// TCP.
pub(super) const DATAGRAM_BYTES_MAX: usize = 512;

/// Records in a DNS response.
pub(super) const RECORDS_MAX: usize = 1_000;

/// The longest chain of aliases (ExternalName Services) that one DNS query follows.
pub(super) const ALIASES_MAX: usize = 8;
