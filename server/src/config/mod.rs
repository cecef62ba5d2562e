//! The member's configuration: flags, variables or a file go in, one checked [`Config`] comes out.
//!
//! A unit file or a manifest for etcd must mean the same here, so the flags follow etcd's names and Go's syntax.
//! [`table`] lists every flag, and [`reading`] runs the two steps:
//!
//! 1. [`flags`] (the command line), [`env`](mod@env) and [`file`](mod@file) collect the values as text, each with its
//!    source, and check their form.
//! 2. [`validate`] converts them to typed values, and refuses invalid combinations.
//!
//! Neither step stops at an error or logs anything. Both add to the [`findings`], so one attempt shows all mistakes.

pub mod addresses;
mod auth;
pub mod backup;
pub mod data_dir;
pub mod validate;
pub mod env;
pub mod file;
pub mod findings;
mod flag_reader;
pub mod flags;
pub mod gates;
pub mod help;
mod inert_flags;
pub mod limits;
mod listeners;
pub mod logs;
pub mod memory;
pub mod notice;
pub mod reading;
pub mod safeguards;
pub mod shares;
pub mod startup;
pub mod table;
pub mod pasted_text;
pub mod tls;
pub mod urls;
pub mod value;

pub use auth::{AuthToken, JwtOptions};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use urls::Url;

/// The version of etcd whose behaviour this server has, as clients and tools read it.
pub const ETCD_VERSION: &str = "3.7.5";

/// The cluster's and the storage's version that goes with [`ETCD_VERSION`].
pub const CLUSTER_VERSION: &str = "3.7.0";

/// A member's configuration, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The member's name.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Where the WAL is kept, if not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Time between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Time without a leader after which a member starts an election.
    pub election_timeout: Duration,
    /// Whether the member avoids being the leader as long as another member could lead.
    pub avoids_leadership: bool,

    /// The listen URLs for peers; addresses other than loopback use mutual TLS, unless `insecure_peers` is set.
    pub listen_peer_urls: Vec<Url>,
    /// The listen URLs for clients; never empty.
    pub listen_client_urls: Vec<Url>,
    /// The listen URLs for HTTP clients; if empty, the client URLs serve them.
    pub listen_client_http_urls: Vec<Url>,
    /// The listen URLs that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// TLS of all listeners for clients, metrics and health.
    pub client_tls: Option<tls::Tls>,
    /// Whether other machines can connect without a certificate, so that password authentication must be enabled.
    pub requires_authentication: bool,
    /// TLS between members.
    pub peer_tls: Option<tls::Tls>,
    /// Whether peer URLs on any address may do without certificates.
    pub insecure_peers: bool,
    /// The local address of connections to other members; `None` leaves it to the system.
    pub peer_source: Option<IpAddr>,
    /// This member's peer URLs; its id is made from them.
    pub advertise_peer_urls: Vec<Url>,
    /// The client URLs that `MemberList` returns.
    pub advertise_client_urls: Vec<Url>,

    /// The members of a new cluster with their peer URLs. An error in the flag is stored instead of reported, because
    /// it matters only at the first start.
    pub initial_cluster: Result<BTreeMap<String, Vec<Url>>, String>,
    /// DNS discovery, which replaces `initial_cluster`.
    pub discovery: Option<Discovery>,
    /// Whether a member without data is to join a cluster that runs (`--initial-cluster-state=existing`).
    pub joins: bool,
    /// Whether a member without data asks a running cluster to add it, and whether this member adds others that ask.
    pub auto_join: bool,
    /// Whether a member with data begins a new cluster alone.
    pub forces_new_cluster: bool,
    /// Whether a takeover may lose the keys of etcd's v2 API.
    pub drops_v2: bool,
    /// Whether a takeover may begin with this member's keys although no majority has confirmed them.
    pub trusts_data: bool,
    /// Names and ids of members that are assumed to be stopped if they do not respond (`--assume-lost`).
    pub assumed_lost: Vec<String>,
    /// Whether a member may only be removed while the others form a quorum.
    pub strict_changes: bool,
    /// How many learners the cluster may have.
    pub learners_max: u32,
    /// Distinguishes clusters that use the same URLs.
    pub cluster_token: String,

    /// The bound on live bytes.
    pub quota: Quota,
    /// The maximum number of operations in one branch of a txn.
    pub max_txn_ops: usize,
    /// The maximum size of one request, as it is encoded in the raft log.
    pub max_request_bytes: usize,
    /// HTTP/2 streams per connection.
    pub max_concurrent_streams: u32,
    /// How connections are kept alive.
    pub keepalive: Keepalive,
    /// Options of listening sockets.
    pub socket: SocketOptions,

    /// The auto-compaction policy.
    pub auto_compaction: Option<AutoCompaction>,
    /// Time between two checks of the auto-compaction by revision.
    pub auto_compaction_revision_interval: Duration,
    /// Time between two checkpoints of a lease's remaining time.
    pub lease_checkpoint_interval: Duration,
    /// Time between progress notifications of a watch that asked for them.
    pub watch_progress_interval: Duration,

    /// Whether the JSON gateway is served.
    pub serves_gateway: bool,
    /// Origins that browsers may call from.
    pub cors: Allowed,
    /// Host names that HTTP clients may use.
    pub host_whitelist: Allowed,
    /// How users prove their identity.
    pub auth_token: AuthToken,
    /// How long a simple token is valid after its last use.
    pub auth_token_ttl: Duration,
    /// The cost of new password hashes.
    pub bcrypt_cost: u32,

    /// How logs are written.
    pub log: Log,
    /// Whether gRPC latencies are measured.
    pub metrics_extensive: bool,
    /// The export of spans, if it is enabled.
    pub traces: Option<Traces>,

    /// Bytes of memory to stay within.
    pub memory_limit: u64,
    /// How long a change may wait until it is in the database.
    pub store_flush_interval: Duration,
    /// Bytes of log that trigger a snapshot. The same amount of log is kept in memory for members that lag.
    pub snapshot_log_bytes: u64,
    /// The scrubber reads every file within this time.
    pub scrub_period: Duration,
    /// Continuous backups, if they are made.
    pub backups: Option<backup::Backups>,
    /// The settings that a machine needs to join this member.
    pub safeguards: safeguards::Safeguards,
    /// Whether files are written without waiting for the disk: a power cut may then lose acknowledged writes.
    pub unsafe_no_fsync: bool,

    /// Unary requests that take longer are logged.
    pub slow_request: Duration,
    /// Entries that etcd keeps for slow followers after a snapshot; only shown in the log.
    pub snapshot_catchup_entries: u64,
    /// etcd's feature gates, every one of them, for the metrics and the log.
    pub features: BTreeMap<&'static str, bool>,
}

/// The export of spans to an OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Traces {
    /// The collector's `host:port`.
    pub address: String,
    /// The attribute `service.name`.
    pub service: String,
    /// The attribute `service.instance.id`.
    pub instance: String,
    /// How many calls per million are traced, among those whose client has made no sampling decision.
    pub per_million: u32,
}

/// The SRV records of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovery {
    /// Their domain.
    pub domain: String,
    /// The suffix of the records' service name; may be empty.
    pub suffix: String,
}

/// The bound on live bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quota {
    /// Derived from the size of the disk.
    #[default]
    FromDisk,
    /// This number of bytes.
    Bytes(i64),
    /// No bound.
    Unlimited,
}

impl Quota {
    /// The bound that the operator has set, if any.
    pub fn bytes(self) -> Option<u64> {
        match self {
            Self::Bytes(bytes) => u64::try_from(bytes).ok().filter(|bytes| *bytes > 0),
            Self::FromDisk | Self::Unlimited => None,
        }
    }
}

/// How connections are kept alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Time between the server's pings; `None` if it does not ping.
    pub interval: Option<Duration>,
    /// How long a ping's answer may take.
    pub timeout: Duration,
}

/// Options of listening sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketOptions {
    /// SO_REUSEPORT.
    pub reuse_port: bool,
    /// SO_REUSEADDR.
    pub reuse_address: bool,
    /// Whether a listener on `0.0.0.0` accepts only IPv4, because another one has the same port on an IPv6 address.
    pub leaves_ipv6: bool,
}

/// The auto-compaction policy: which revisions are compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Everything older than this.
    Periodic(Duration),
    /// All but this number of the newest revisions; positive.
    Revision(i64),
}

/// An allowlist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// Everything.
    All,
    /// Only these; never empty.
    Only(Vec<String>),
}

impl Allowed {
    /// Whether `item` is on the list.
    pub fn allows(&self, item: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(items) => items.iter().any(|allowed| {
                // The list may have an IPv6 address with its brackets.
                allowed == "*" || allowed == item || allowed.trim_matches(['[', ']']) == item
            }),
        }
    }

    /// Whether a browser's `origin` is on the list. The list names every port, but a browser omits the default port of
    /// the scheme.
    pub fn allows_origin(&self, origin: &str) -> bool {
        let default_port = match origin.split_once("://") {
            Some(("http", _)) => 80,
            Some(("https", _)) => 443,
            _ => return self.allows(origin),
        };
        self.allows(origin) || self.allows(&format!("{origin}:{default_port}"))
    }
}

/// How logs are written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// The least severe level that is written.
    pub level: tracing::level_filters::LevelFilter,
    /// Plain text instead of JSON.
    pub console: bool,
    /// Where lines go; never empty.
    pub outputs: Vec<LogOutput>,
    /// The settings of log rotation; `None` if the member does not rotate its log file itself.
    pub rotation: Option<LogRotation>,
}

/// When a log file is replaced by a new one, and what becomes of the old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogRotation {
    /// Size in MB (2^20 bytes) at which a file is rotated; 0 means 100.
    #[serde(rename = "maxsize")]
    pub max_size: u64,
    /// Days after which an old file is deleted; 0 keeps it.
    #[serde(rename = "maxage")]
    pub max_age: u64,
    /// Old files that are kept; 0 keeps all.
    #[serde(rename = "maxbackups")]
    pub max_backups: u64,
    /// Whether the names of old files have the local time instead of UTC.
    #[serde(rename = "localtime")]
    pub local_time: bool,
    /// Whether old files are compressed with gzip.
    pub compress: bool,
}

impl Default for LogRotation {
    fn default() -> Self {
        Self { max_size: 100, max_age: 0, max_backups: 0, local_time: false, compress: false }
    }
}

impl Default for Log {
    fn default() -> Self {
        let level = tracing::level_filters::LevelFilter::INFO;
        Self { level, console: false, outputs: vec![LogOutput::Stderr], rotation: None }
    }
}

/// Where log lines go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, appended to.
    File(PathBuf),
}

#[cfg(test)]
mod sample_tests;
#[cfg(test)]
pub(crate) mod testing;
