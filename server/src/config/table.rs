//! Every flag that etcd knows, with its default, its kind, and whether it has an effect in Mechi.
//!
//! One table serves the command line, the environment, the config file and `--help`, so that no flag can be known to
//! one of them and unknown to another. Names and defaults are those of etcd 3.7.5; the `experimental-` spellings are
//! those of etcd 3.6.

use super::pasted_text;
use super::value::Kind;

/// One flag.
#[derive(Debug)]
pub struct Flag {
    /// The name as etcd spells it, without the leading dashes.
    pub name: &'static str,
    /// The default value, as a user would write it.
    pub default: &'static str,
    /// What a value must look like.
    pub kind: Kind,
    /// What setting it does.
    pub effect: Effect,
    /// Where `--help` shows it.
    pub group: Group,
    /// One sentence for `--help`.
    pub help: &'static str,
}

/// What setting a flag to something other than its default does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It does what etcd's flag does.
    Acts,
    /// It has no effect here, which is harmless: one warning line names it.
    Inert,
    /// Ignoring it would be unsafe or would change the cluster: a first start fails with this reason. Once the member
    /// has data, etcd ignores the flag too, so it is treated as inert.
    Refused(&'static str),
    /// An older spelling of the named flag.
    Alias(&'static str),
    /// An older spelling of the named feature gate.
    Gate(&'static str),
    /// etcd itself accepts it and does nothing with it.
    Ignored,
}

/// The headings of `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// This member: names, directories, listeners, limits.
    Member,
    /// The cluster and its compaction.
    Clustering,
    /// TLS, origins and host names.
    Security,
    /// Tokens and passwords.
    Auth,
    /// Profiling and metrics.
    Profiling,
    /// Logs.
    Logging,
    /// OpenTelemetry.
    Tracing,
    /// Checks and tuning.
    Features,
    /// What Mechi adds.
    Mechi,
    /// Flags that give up a safety guarantee.
    Unsafe,
    /// Config file and version.
    Misc,
    /// Older spellings, and flags that etcd ignores. They are accepted, but `--help` does not list them.
    Hidden,
}

const V2_STAGES: &[&str] = &["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"];
const NO_DISCOVERY: &str = "a discovery service is not supported: use --initial-cluster, --discovery-srv or mechi join";

const fn flag(
    group: Group,
    name: &'static str,
    kind: Kind,
    default: &'static str,
    effect: Effect,
    help: &'static str,
) -> Flag {
    Flag { name, default, kind, effect, group, help }
}

const fn alias(name: &'static str, of: &'static str) -> Flag {
    flag(Group::Hidden, name, Kind::Text, "", Effect::Alias(of), "")
}

const fn gate(name: &'static str, gate: &'static str, default: &'static str) -> Flag {
    flag(Group::Hidden, name, Kind::Bool, default, Effect::Gate(gate), "")
}

const fn ignored(name: &'static str, kind: Kind, default: &'static str) -> Flag {
    flag(Group::Hidden, name, kind, default, Effect::Ignored, "")
}

use Effect::{Acts, Inert, Refused};
use Group::{Auth, Clustering, Features, Hidden, Logging, Mechi, Member, Misc, Profiling, Security, Tracing, Unsafe};
use Kind::{Bool, Bytes, Choice, Duration, Int, QuotedChoice, Strings, Text, Uint, Uint32, Urls, UrlsOrStar};

/// All flags, in the order of `--help`.
#[rustfmt::skip]
pub static FLAGS: &[Flag] = &[
    flag(Member, "name", Text, "default", Acts, "Name of this member; it must be unique in the cluster."),
    flag(Member, "data-dir", Text, "", Acts, "Directory for all data; '${name}.etcd' in the working directory if empty."),
    flag(Member, "wal-dir", Text, "", Acts, "Dedicated directory for the WAL; inside the data directory if empty."),
    flag(Member, "snapshot-count", Uint, "10000", Inert, "Committed transactions between snapshots; Mechi snapshots by WAL size."),
    flag(Member, "snapshot-catchup-entries", Uint, "5000", Inert, "Entries kept for slow followers after a snapshot."),
    flag(Member, "heartbeat-interval", Uint, "100", Acts, "Time between a leader's heartbeats, in milliseconds."),
    flag(Member, "election-timeout", Uint, "1000", Acts, "Time without a leader after which a member starts an election, in milliseconds; at least 5 heartbeats."),
    flag(Member, "initial-election-tick-advance", Bool, "true", Inert, "Fast-forward election ticks at start."),
    flag(Member, "listen-peer-urls", Urls, "http://localhost:2380", Acts, "URLs to listen on for other members."),
    flag(Member, "listen-client-urls", Urls, "http://localhost:2379", Acts, "URLs to listen on for clients, by gRPC and HTTP."),
    flag(Member, "listen-client-http-urls", Urls, "", Acts, "URLs to listen on for HTTP clients only; the client URLs then serve only gRPC."),
    flag(Member, "listen-metrics-urls", Urls, "", Acts, "URLs to listen on for metrics and health checks only; they may be on any address without TLS."),
    flag(Member, "max-snapshots", Uint, "5", Inert, "Snapshot files to retain (deprecated by etcd)."),
    flag(Member, "max-wals", Uint, "5", Inert, "WAL files to retain; Mechi keeps what recovery needs."),
    flag(Member, "memory-mlock", Bool, "false", Inert, "Keep the database's pages in RAM."),
    flag(Member, "quota-backend-bytes", Int, "0", Acts, "Quota of live data in bytes, above which writes are refused; with 0 or -1, only the disk sets a limit."),
    flag(Member, "backend-bbolt-freelist-type", Text, "map", Inert, "bbolt's freelist; Mechi has none."),
    flag(Member, "backend-batch-interval", Duration, "0s", Inert, "bbolt's commit interval; Mechi has none."),
    flag(Member, "backend-batch-limit", Int, "0", Inert, "bbolt's commit size; Mechi has none."),
    flag(Member, "max-txn-ops", Uint, "128", Acts, "Maximum number of operations in a transaction."),
    flag(Member, "max-request-bytes", Uint, "1572864", Acts, "Maximum size of a request, in bytes."),
    flag(Member, "max-concurrent-streams", Uint32, "4294967295", Acts, "Maximum number of concurrent HTTP/2 streams on a connection."),
    flag(Member, "grpc-keepalive-min-time", Duration, "5s", Inert, "Minimum time between a client's pings."),
    flag(Member, "grpc-keepalive-interval", Duration, "2h", Acts, "Idle time after which the server pings a client, at least 1s; 0s turns pings off."),
    flag(Member, "grpc-keepalive-timeout", Duration, "20s", Acts, "Timeout of a ping, after which the connection is closed; 0s turns pings off."),
    flag(Member, "socket-reuse-port", Bool, "false", Acts, "Set SO_REUSEPORT on listening sockets, so that several processes can share a port."),
    flag(Member, "socket-reuse-address", Bool, "false", Acts, "Set SO_REUSEADDR on listening sockets, so that a port in TIME_WAIT can be taken."),
    flag(Member, "enable-grpc-gateway", Bool, "true", Acts, "Serve the JSON gateway under /v3/."),
    flag(Member, "raft-read-timeout", Duration, "5s", Inert, "Read timeout on each peer connection."),
    flag(Member, "raft-write-timeout", Duration, "5s", Inert, "Write timeout on each peer connection."),
    flag(Member, "feature-gates", Text, "", Acts, "A set of Name=bool pairs, separated by commas. Only SetMemberLocalAddr acts: connections to other members leave from the advertised peer address."),

    flag(Clustering, "initial-advertise-peer-urls", Urls, "http://localhost:2380", Acts, "URLs at which the other members reach this one."),
    flag(Clustering, "initial-cluster", Text, "default=http://localhost:2380", Acts, "All members of a new cluster as name=URL,name=URL; only this member if not set."),
    flag(Clustering, "initial-cluster-state", Choice(&["new", "existing"]), "new", Acts, "'new' to bootstrap a cluster, 'existing' to join one; ignored once there is data."),
    flag(Clustering, "initial-cluster-token", Text, "etcd-cluster", Acts, "Token that distinguishes clusters with the same URLs."),
    flag(Clustering, "advertise-client-urls", Urls, "http://localhost:2379", Acts, "URLs of this member that are advertised to clients."),
    flag(Clustering, "discovery-token", Text, "", Refused(NO_DISCOVERY), "Token for discovery."),
    flag(Clustering, "discovery-endpoints", Strings, "", Refused(NO_DISCOVERY), "Endpoints for discovery."),
    flag(Clustering, "discovery-dial-timeout", Duration, "2s", Inert, "Discovery's dial timeout."),
    flag(Clustering, "discovery-request-timeout", Duration, "5s", Inert, "Discovery's request timeout."),
    flag(Clustering, "discovery-keepalive-time", Duration, "2s", Inert, "Discovery's keepalive time."),
    flag(Clustering, "discovery-keepalive-timeout", Duration, "6s", Inert, "Discovery's keepalive timeout."),
    flag(Clustering, "discovery-insecure-transport", Bool, "true", Inert, "Discovery without transport security."),
    flag(Clustering, "discovery-insecure-skip-tls-verify", Bool, "false", Inert, "Discovery without certificate verification."),
    flag(Clustering, "discovery-cert", Text, "", Refused(NO_DISCOVERY), "Discovery's client certificate."),
    flag(Clustering, "discovery-key", Text, "", Refused(NO_DISCOVERY), "Discovery's client key."),
    flag(Clustering, "discovery-cacert", Text, "", Refused(NO_DISCOVERY), "Discovery's CA bundle."),
    flag(Clustering, "discovery-user", Text, "", Refused(NO_DISCOVERY), "Discovery's user."),
    flag(Clustering, "discovery-password", Text, "", Refused(NO_DISCOVERY), "Discovery's password."),
    flag(Clustering, "discovery-fallback", Choice(&["exit", "proxy"]), "exit", Inert, "What to do when discovery fails."),
    flag(Clustering, "discovery-srv", Text, "", Acts, "Domain whose DNS SRV records name the members, instead of --initial-cluster."),
    flag(Clustering, "discovery-srv-name", Text, "", Acts, "Suffix to the DNS SRV name."),
    flag(Clustering, "strict-reconfig-check", Bool, "true", Acts, "Refuse to remove a member if the remaining running members would be no quorum."),
    flag(Clustering, "pre-vote", Bool, "true", Inert, "Use Raft's pre-vote; Mechi always does."),
    flag(Clustering, "auto-compaction-retention", Text, "0", Acts, "History that automatic compaction keeps: a duration (a bare number means hours) or a number of revisions; 0 turns it off."),
    flag(Clustering, "auto-compaction-mode", Text, "periodic", Acts, "What the retention counts: 'periodic' for time, 'revision' for revisions."),
    flag(Clustering, "v2-deprecation", QuotedChoice(V2_STAGES), "write-only", Inert, "Mechi has no v2 store."),

    flag(Security, "cert-file", Text, "", Acts, "Certificate that clients see, in PEM; for https URLs."),
    flag(Security, "key-file", Text, "", Acts, "Private key of cert-file, in PEM and not encrypted."),
    flag(Security, "trusted-ca-file", Text, "", Acts, "CAs of clients: with them every client needs a certificate of one of these."),
    flag(Security, "client-cert-auth", Bool, "false", Acts, "Use the common name of a client's certificate as its user name; needs trusted-ca-file."),
    flag(Security, "client-cert-file", Text, "", Inert, "Certificate of etcd's own connection to itself; Mechi has none."),
    flag(Security, "client-key-file", Text, "", Inert, "Private key of client-cert-file."),
    flag(Security, "client-crl-file", Text, "", Acts, "CRL of client certificates, in PEM or DER."),
    flag(Security, "client-cert-allowed-hostname", Strings, "", Acts, "Host names, one of which a client certificate must have, separated by commas."),
    flag(Security, "auto-tls", Bool, "false", Acts, "Generate a self-signed certificate for client connections: it encrypts, and does not authenticate."),
    flag(Security, "peer-cert-file", Text, "", Acts, "Certificate that other members see, in PEM; for https URLs."),
    flag(Security, "peer-key-file", Text, "", Acts, "Private key of peer-cert-file, in PEM and not encrypted."),
    flag(Security, "peer-trusted-ca-file", Text, "", Acts, "CAs of the other members, which need a certificate of one of these in both directions."),
    flag(Security, "peer-client-cert-auth", Bool, "false", Acts, "Require certificates of other members; peer-trusted-ca-file always does."),
    flag(Security, "peer-client-cert-file", Text, "", Acts, "Certificate for connections to other members, if it is not peer-cert-file."),
    flag(Security, "peer-client-key-file", Text, "", Acts, "Private key of peer-client-cert-file."),
    flag(Security, "peer-cert-allowed-cn", Strings, "", Acts, "Common names, one of which the certificate of another member must have, separated by commas."),
    flag(Security, "peer-cert-allowed-hostname", Strings, "", Acts, "Host names, one of which the certificate of another member must have, separated by commas."),
    flag(Security, "peer-auto-tls", Bool, "false", Acts, "Generate a self-signed certificate for peer connections. It does not authenticate, so other addresses than loopback need --insecure-peers."),
    flag(Security, "peer-crl-file", Text, "", Acts, "CRL of peer certificates, in PEM or DER."),
    flag(Security, "peer-skip-client-san-verification", Bool, "false", Acts, "Accept a member whose certificate names another address than it connects from."),
    flag(Security, "self-signed-cert-validity", Uint, "1", Acts, "Validity of generated certificates, in years."),
    flag(Security, "cipher-suites", Strings, "", Acts, "Cipher suites of TLS 1.2, separated by commas; all secure ones if empty."),
    flag(Security, "cors", UrlsOrStar, "*", Acts, "Origins from which browsers may call, separated by commas; '*' allows all, but the JSON gateway needs explicit origins."),
    flag(Security, "host-whitelist", Strings, "*", Acts, "Host names that HTTP clients may use, separated by commas; '*' allows all."),
    flag(Security, "tls-min-version", Choice(&["", "TLS1.2", "TLS1.3"]), "TLS1.2", Acts, "Minimum version of TLS."),
    flag(Security, "tls-max-version", Choice(&["", "TLS1.2", "TLS1.3"]), "", Acts, "Maximum version of TLS; the newest if empty."),

    flag(Auth, "auth-token", Text, "simple", Acts, "Type of authentication tokens: 'simple', or 'jwt,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=10m'."),
    flag(Auth, "bcrypt-cost", Uint, "10", Acts, "Cost of password hashing, from 4 to 31; each step doubles the time of a login."),
    flag(Auth, "auth-token-ttl", Uint, "300", Acts, "Seconds for which a simple token is valid after its last use."),

    flag(Profiling, "enable-pprof", Bool, "false", Inert, "Go's profiler; Mechi has none."),
    flag(Profiling, "metrics", Choice(&["basic", "extensive"]), "basic", Acts, "'basic' metrics, or 'extensive' ones, which add the latencies of gRPC calls."),

    flag(Logging, "logger", Choice(&["zap", "capnslog"]), "zap", Inert, "Log fields are always zap's."),
    flag(Logging, "log-outputs", Strings, "default", Acts, "Where log lines go, separated by commas: 'stdout', 'stderr' or paths of files; 'default' is stderr."),
    flag(Logging, "log-level", Text, "info", Acts, "Minimum log level: debug, info, warn, error, panic or fatal."),
    flag(Logging, "log-format", Choice(&["json", "console"]), "json", Acts, "Log format: 'json' or 'console'."),
    flag(Logging, "enable-log-rotation", Bool, "false", Acts, "Rotate the log file when it is full; needs exactly one file in log-outputs."),
    flag(Logging, "log-rotation-config-json", Text, r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#, Acts, "When a log file is full (maxsize, in MB), and how many old ones are kept for how many days."),
    flag(Logging, "warning-unary-request-duration", Duration, "300ms", Acts, "Duration above which a request is logged as slow."),
    flag(Logging, "warning-apply-duration", Duration, "100ms", Inert, "Warn about applies that take longer."),

    flag(Tracing, "enable-distributed-tracing", Bool, "false", Acts, "Send a span for each sampled call to an OpenTelemetry collector."),
    flag(Tracing, "distributed-tracing-address", Text, "localhost:4317", Acts, "Host and port of the collector, which is reached by gRPC without TLS."),
    flag(Tracing, "distributed-tracing-service-name", Text, "etcd", Acts, "The service name in spans."),
    flag(Tracing, "distributed-tracing-instance-id", Text, "", Acts, "The instance id in spans; the member's name if empty."),
    flag(Tracing, "distributed-tracing-sampling-rate", Int, "0", Acts, "Calls per million that are sampled, beside those that their client samples."),

    flag(Features, "corrupt-check-time", Duration, "0s", Inert, "Time between cluster corruption checks."),
    flag(Features, "compact-hash-check-time", Duration, "1m", Inert, "Time between checks of followers' compaction hashes."),
    flag(Features, "compaction-batch-limit", Int, "0", Inert, "Revisions deleted per compaction batch."),
    flag(Features, "compaction-sleep-interval", Duration, "0s", Inert, "Pause between compaction batches."),
    flag(Features, "watch-progress-notify-interval", Duration, "0s", Acts, "Time between progress notifications of a watch that asks for them, at least 100ms; 0s means 10m."),
    flag(Features, "downgrade-check-time", Duration, "5s", Inert, "Time between downgrade status checks."),
    flag(Features, "bootstrap-defrag-threshold-megabytes", Uint, "0", Inert, "Defragment at start; Mechi reuses freed space at once."),
    flag(Features, "max-learners", Int, "1", Acts, "Maximum number of learners in the cluster."),

    flag(Mechi, "memory-limit", Bytes, "", Acts, "Memory for values, caches and reads, such as 512MiB or 2GiB; by default derived from the cgroup's limit or the machine's RAM."),
    flag(Mechi, "store-flush-interval", Duration, "0s", Acts, "Age of a change at which it is flushed to sled; 0s and values above 5s mean 5s."),
    flag(Mechi, "snapshot-log-bytes", Bytes, "64MiB", Acts, "Growth of the WAL after which a checkpoint trims it; also caps the lag above which a member is sent a snapshot."),
    flag(Mechi, "scrub-period", Duration, "24h0m0s", Acts, "Time within which every file is read again to find damage; new and changed files are read at once."),
    flag(Mechi, "auto-compaction-revision-interval", Duration, "5m0s", Acts, "Time between two automatic compactions by revision."),
    flag(Mechi, "lease-checkpoint-interval", Duration, "5m0s", Acts, "Interval of checkpoints of each lease's remaining TTL; after a restart a lease resumes from the last one."),
    flag(Mechi, "backup-to", Text, "", Acts, "Directory or s3://BUCKET/PREFIX for continuous backups; set it on all members. S3 is configured by the AWS_ variables."),
    flag(Mechi, "backup-key-file", Text, "", Acts, "File with a key of 32 bytes (raw, hex or base64) that encrypts the backups."),
    flag(Mechi, "backup-unencrypted", Bool, "false", Acts, "Allow backups to a bucket without --backup-key-file: everyone who can read the bucket can read all data."),
    flag(Mechi, "backup-interval", Duration, "5s", Acts, "Time between two writes of the newest changes to the backup."),
    flag(Mechi, "backup-full-interval", Duration, "24h0m0s", Acts, "Time between two full copies."),
    flag(Mechi, "backup-retention", Duration, "168h0m0s", Acts, "How far back a restore can reach; the last proven backup always stays."),
    flag(Mechi, "backup-rate", Bytes, "32MiB", Acts, "Bytes per second for changes, and as many for full copies and proofs."),
    flag(Mechi, "auto-join", Bool, "false", Acts, "Without data, join the cluster of --initial-cluster, or found it once all its members are new; set it on all members."),
    flag(Mechi, "avoid-leadership", Bool, "false", Acts, "Lead only while no other member can, as on a small or distant machine; this member still votes and serves."),
    flag(Mechi, "ca-key-file", Text, "", Acts, "Key of the CA in --peer-trusted-ca-file: this member then signs the certificates of machines that join."),
    flag(Mechi, "insecure-listen", Bool, "false", Acts, "Allow client URLs on any address without client certificates: every machine that reaches them can read and change all data."),
    flag(Mechi, "insecure-peers", Bool, "false", Acts, "Allow peer URLs on any address without certificates, for private networks: every machine that reaches them can read and change all data."),

    flag(Unsafe, "unsafe-no-fsync", Bool, "false", Acts, "Disable fsync, for tests only: a power cut may lose acknowledged writes."),
    flag(Unsafe, "force-new-cluster", Bool, "false", Acts, "Force a new cluster with this member's data, as `mechi recover` does. It acts once, and again only after a start without it."),
    flag(Unsafe, "takeover-drop-v2", Bool, "false", Acts, "Take over from etcd without the keys of its v2 API."),
    flag(Unsafe, "takeover-trust-data", Bool, "false", Acts, "Take over with these keys, unconfirmed."),
    flag(Unsafe, "assume-lost", Strings, "", Acts, "Names or ids of members that do not respond and are known to be stopped permanently, separated by commas; for a recovery, a first start without them, or a new cluster at their URLs."),

    flag(Misc, "config-file", Text, "", Acts, "Path to a config file in YAML or JSON; etcd's other flags and variables are then ignored."),
    flag(Misc, "version", Bool, "false", Acts, "Print the version and exit."),

    flag(Hidden, "discovery", Text, "", Refused(NO_DISCOVERY), ""),
    flag(Hidden, "discovery-proxy", Text, "", Refused(NO_DISCOVERY), ""),
    flag(Hidden, "proxy", Choice(&["off", "on", "readonly"]), "off", Refused("etcd's v2 proxy is not supported"), ""),
    alias("experimental-backend-bbolt-freelist-type", "backend-bbolt-freelist-type"),
    alias("log-output", "log-outputs"),
    alias("experimental-bootstrap-defrag-threshold-megabytes", "bootstrap-defrag-threshold-megabytes"),
    alias("experimental-compact-hash-check-time", "compact-hash-check-time"),
    alias("experimental-compaction-batch-limit", "compaction-batch-limit"),
    alias("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    alias("experimental-corrupt-check-time", "corrupt-check-time"),
    alias("experimental-distributed-tracing-address", "distributed-tracing-address"),
    alias("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    alias("experimental-distributed-tracing-sampling-rate", "distributed-tracing-sampling-rate"),
    alias("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    alias("experimental-downgrade-check-time", "downgrade-check-time"),
    alias("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    alias("experimental-max-learners", "max-learners"),
    alias("experimental-memory-mlock", "memory-mlock"),
    alias("experimental-peer-skip-client-san-verification", "peer-skip-client-san-verification"),
    alias("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    alias("experimental-warning-apply-duration", "warning-apply-duration"),
    alias("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    alias("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
    gate("experimental-compact-hash-check-enabled", "CompactHashCheck", "false"),
    gate("experimental-enable-lease-checkpoint", "LeaseCheckpoint", "false"),
    gate("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist", "false"),
    gate("experimental-initial-corrupt-check", "InitialCorruptCheck", "false"),
    gate("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag", "false"),
    gate("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer", "true"),
    ignored("enable-v2", Bool, "false"),
    ignored("experimental-enable-v2v3", Text, ""),
    ignored("debug", Bool, "false"),
    ignored("log-package-levels", Text, ""),
    ignored("proxy-dial-timeout", Uint, "1000"),
    ignored("proxy-failure-wait", Uint, "5000"),
    ignored("proxy-read-timeout", Uint, "0"),
    ignored("proxy-refresh-interval", Uint, "30000"),
    ignored("proxy-write-timeout", Uint, "5000"),
    ignored("cluster-active-size", Text, ""),
    ignored("cluster-remove-delay", Text, ""),
    ignored("cluster-sync-interval", Text, ""),
    ignored("config", Text, ""),
    ignored("force", Bool, "false"),
    ignored("max-result-buffer", Text, ""),
    ignored("max-retry-attempts", Text, ""),
    ignored("peer-heartbeat-interval", Text, ""),
    ignored("peer-election-timeout", Text, ""),
    ignored("retry-interval", Text, ""),
    ignored("snapshot", Bool, "false"),
    ignored("v", Bool, "false"),
    ignored("vv", Bool, "false"),
    ignored("test.coverprofile", Text, ""),
    ignored("test.outputdir", Text, ""),
];

/// Finds a flag by its name.
pub fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Finds the flag whose name matches when case and punctuation are ignored, such as `data-dir` for `data_dir` or
/// `dataDir`.
pub fn find_similar(name: &str) -> Option<&'static Flag> {
    let letters = |name: &str| name.replace(|c: char| !c.is_ascii_alphanumeric(), "").to_ascii_lowercase();
    let wanted = letters(name);
    FLAGS.iter().find(|flag| flag.group != Group::Hidden && letters(flag.name) == wanted)
}

impl Flag {
    /// If this flag is an alias, returns the flag that it stands for. Otherwise returns this flag.
    pub fn target(&'static self) -> &'static Flag {
        match self.effect {
            Effect::Alias(of) => find(of).expect("a test checks that every alias has its target in the table"),
            _ => self,
        }
    }

    /// Whether etcd lacks this flag.
    pub fn is_own(&self) -> bool {
        match self.group {
            Group::Unsafe => !matches!(self.name, "unsafe-no-fsync" | "force-new-cluster"),
            group => group == Group::Mechi,
        }
    }

    /// Whether its value is a secret, or may hold one (`--discovery-user=name:password`).
    pub fn is_secret(&self) -> bool {
        self.name.contains("password") || matches!(self.name, "discovery" | "discovery-token" | "discovery-user")
    }

    /// Returns `value` with its secrets hidden, for use in logs, errors and other output.
    pub fn shown(&self, value: &str) -> String {
        let is_secret_url = self.name == "backup-to" && super::backup::may_hold_secret(value);
        let is_secret = self.is_secret() || is_secret_url;
        if is_secret && !value.is_empty() { "(hidden)".into() } else { pasted_text::without_passwords(value) }
    }
}

/// etcd's feature gates: name, stage, default.
pub static GATES: &[(&str, &str, bool)] = &[
    ("AllAlpha", "ALPHA", false),
    ("AllBeta", "BETA", false),
    ("CompactHashCheck", "ALPHA", false),
    ("FastLeaseKeepAlive", "BETA", true),
    ("InitialCorruptCheck", "ALPHA", false),
    ("LeaseCheckpoint", "ALPHA", false),
    ("LeaseCheckpointPersist", "ALPHA", false),
    ("PriorityRequest", "ALPHA", false),
    ("SetMemberLocalAddr", "ALPHA", false),
    ("StopGRPCServiceOnDefrag", "ALPHA", false),
    ("TxnModeWriteWithSharedBuffer", "BETA", true),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_aliases_resolve() {
        let names: BTreeSet<_> = FLAGS.iter().map(|flag| flag.name).collect();
        assert_eq!(names.len(), FLAGS.len());
        for flag in FLAGS {
            if let Effect::Gate(gate) = flag.effect {
                assert!(GATES.iter().any(|(name, _, _)| *name == gate), "{}", flag.name);
            }
            assert!(!matches!(flag.target().effect, Effect::Alias(_)), "{}", flag.name);
        }
    }

    #[test]
    fn every_default_is_a_value_of_its_own_kind() {
        for flag in FLAGS {
            assert_eq!(flag.kind.read(flag.default).as_deref(), Ok(flag.default), "{}", flag.name);
        }
    }

    #[test]
    fn secrets_are_not_shown() {
        for (name, value, shown) in [
            ("discovery-password", "hunter2", "(hidden)"),
            ("discovery-user", "root:hunter2", "(hidden)"),
            ("discovery-token", "", ""),
            ("advertise-client-urls", "http://root:hunter2@a:1", "http://xxxxx@a:1"),
            ("name", "a", "a"),
        ] {
            assert_eq!(find(name).unwrap().shown(value), shown, "{name}");
        }
    }

    #[test]
    fn a_misspelt_name_leads_to_its_flag() {
        for (name, meant) in [("data_dir", Some("data-dir")), ("walDir", Some("wal-dir")), ("proxy", None), ("", None)]
        {
            assert_eq!(find_similar(name).map(|flag| flag.name), meant, "{name}");
        }
    }
}
