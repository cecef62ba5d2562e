# Every setting that has an effect, with its default. Start with `mechi --config-file mechi.conf.yml`; etcd's flags and
# variables are then ignored. `mechi config --config-file mechi.conf.yml` shows what a file means, and all that is wrong.
#
# Nothing behind a colon means the default. Durations are written as 300ms, 10s or 1h30m; a bare number counts nanoseconds,
# as in etcd's file. etcd's other keys are accepted too: those without an effect are named in the log.

## Member

# Name of this member; it must be unique in the cluster.
name: default

# Directory for all data; '${name}.etcd' in the working directory if empty.
data-dir:

# Dedicated directory for the WAL; inside the data directory if empty.
wal-dir:

# Time between a leader's heartbeats, in milliseconds.
heartbeat-interval: 100

# Time without a leader after which a member starts an election, in milliseconds; at least 5 heartbeats.
election-timeout: 1000

# URLs to listen on for other members.
listen-peer-urls: http://localhost:2380

# URLs to listen on for clients, by gRPC and HTTP.
listen-client-urls: http://localhost:2379

# URLs to listen on for HTTP clients only; the client URLs then serve only gRPC.
listen-client-http-urls:

# URLs to listen on for metrics and health checks only; they may be on any address without TLS.
listen-metrics-urls:

# Quota of live data in bytes, above which writes are refused; with 0 or -1, only the disk sets a limit.
quota-backend-bytes: 0

# Maximum number of operations in a transaction.
max-txn-ops: 128

# Maximum size of a request, in bytes.
max-request-bytes: 1572864

# Maximum number of concurrent HTTP/2 streams on a connection.
max-concurrent-streams: 4294967295

# Idle time after which the server pings a client, at least 1s; 0s turns pings off.
grpc-keepalive-interval: 2h

# Timeout of a ping, after which the connection is closed; 0s turns pings off.
grpc-keepalive-timeout: 20s

# Serve the JSON gateway under /v3/.
enable-grpc-gateway: true

# A set of Name=bool pairs, separated by commas. Only SetMemberLocalAddr acts: connections to other members leave from the advertised peer address.
feature-gates: ''

socket-options:
  # Set SO_REUSEPORT on listening sockets, so that several processes can share a port.
  reuse-port: false

  # Set SO_REUSEADDR on listening sockets, so that a port in TIME_WAIT can be taken.
  reuse-address: false

## Clustering

# URLs at which the other members reach this one.
initial-advertise-peer-urls: http://localhost:2380

# All members of a new cluster as name=URL,name=URL; only this member if not set.
initial-cluster:

# 'new' to bootstrap a cluster, 'existing' to join one; ignored once there is data.
initial-cluster-state: new

# Token that distinguishes clusters with the same URLs.
initial-cluster-token: etcd-cluster

# Domain whose DNS SRV records name the members, instead of --initial-cluster.
discovery-srv: ''

# Suffix to the DNS SRV name.
discovery-srv-name: ''

# Refuse to remove a member if the remaining running members would be no quorum.
strict-reconfig-check: true

# Maximum number of learners in the cluster.
max-learners: 1

# URLs of this member that are advertised to clients.
advertise-client-urls: http://localhost:2379

# History that automatic compaction keeps: a duration (a bare number means hours) or a number of revisions; 0 turns it off.
auto-compaction-retention: '0'

# What the retention counts: 'periodic' for time, 'revision' for revisions.
auto-compaction-mode: periodic

## Security

client-transport-security:
  # Certificate that clients see, in PEM; for https URLs.
  cert-file:

  # Private key of cert-file, in PEM and not encrypted.
  key-file:

  # CAs of clients: with them every client needs a certificate of one of these.
  trusted-ca-file:

  # Use the common name of a client's certificate as its user name; needs trusted-ca-file.
  client-cert-auth: false

  # CRL of client certificates, in PEM or DER.
  client-crl-file:

  # Host names, one of which a client certificate must have, separated by commas.
  allowed-hostname:

  # Generate a self-signed certificate for client connections: it encrypts, and does not authenticate.
  auto-tls: false

peer-transport-security:
  # Certificate that other members see, in PEM; for https URLs.
  cert-file:

  # Private key of peer-cert-file, in PEM and not encrypted.
  key-file:

  # CAs of the other members, which need a certificate of one of these in both directions.
  trusted-ca-file:

  # Require certificates of other members; peer-trusted-ca-file always does.
  client-cert-auth: false

  # Certificate for connections to other members, if it is not peer-cert-file.
  client-cert-file:

  # Private key of peer-client-cert-file.
  client-key-file:

  # Common names, one of which the certificate of another member must have, separated by commas.
  allowed-cn:

  # Host names, one of which the certificate of another member must have, separated by commas.
  allowed-hostname:

  # Generate a self-signed certificate for peer connections. It does not authenticate, so other addresses than loopback need --insecure-peers.
  auto-tls: false

  # CRL of peer certificates, in PEM or DER.
  client-crl-file:

  # Accept a member whose certificate names another address than it connects from.
  skip-client-san-verification: false

# Validity of generated certificates, in years.
self-signed-cert-validity: 1

# Cipher suites of TLS 1.2, separated by commas; all secure ones if empty.
cipher-suites:

# Minimum version of TLS.
tls-min-version: TLS1.2

# Maximum version of TLS; the newest if empty.
tls-max-version:

# Origins from which browsers may call, separated by commas; '*' allows all, but the JSON gateway needs explicit origins.
cors: '*'

# Host names that HTTP clients may use, separated by commas; '*' allows all.
host-whitelist: '*'

## Authentication

# Type of authentication tokens: 'simple', or 'jwt,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=10m'.
auth-token: simple

# Cost of password hashing, from 4 to 31; each step doubles the time of a login.
bcrypt-cost: 10

# Seconds for which a simple token is valid after its last use.
auth-token-ttl: 300

## Metrics

# 'basic' metrics, or 'extensive' ones, which add the latencies of gRPC calls.
metrics: basic

## Logging

# Where log lines go, separated by commas: 'stdout', 'stderr' or paths of files; 'default' is stderr.
log-outputs: default

# Minimum log level: debug, info, warn, error, panic or fatal.
log-level: info

# Log format: 'json' or 'console'.
log-format: json

# Rotate the log file when it is full; needs exactly one file in log-outputs.
enable-log-rotation: false

# When a log file is full (maxsize, in MB), and how many old ones are kept for how many days.
log-rotation-config-json: '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}'

# Duration above which a request is logged as slow.
warning-unary-request-duration: 300ms

## Watches

# Time between progress notifications of a watch that asks for them, at least 100ms; 0s means 10m.
watch-progress-notify-interval: 0s

## Mechi's own

# Memory for values, caches and reads, such as 512MiB or 2GiB; by default derived from the cgroup's limit or the machine's RAM.
memory-limit:

# Age of a change at which it is flushed to sled; 0s and values above 5s mean 5s.
store-flush-interval: 0s

# Growth of the WAL after which a checkpoint trims it; also caps the lag above which a member is sent a snapshot.
snapshot-log-bytes: 64MiB

# Time within which every file is read again to find damage; new and changed files are read at once.
scrub-period: 24h0m0s

# Time between two automatic compactions by revision.
auto-compaction-revision-interval: 5m0s

# Interval of checkpoints of each lease's remaining TTL; after a restart a lease resumes from the last one.
lease-checkpoint-interval: 5m0s

# Directory or s3://BUCKET/PREFIX for continuous backups; set it on all members. S3 is configured by the AWS_ variables.
backup-to: ''

# File with a key of 32 bytes (raw, hex or base64) that encrypts the backups.
backup-key-file: ''

# Allow backups to a bucket without --backup-key-file: everyone who can read the bucket can read all data.
backup-unencrypted: false

# Time between two writes of the newest changes to the backup.
backup-interval: 5s

# Time between two full copies.
backup-full-interval: 24h0m0s

# How far back a restore can reach; the last proven backup always stays.
backup-retention: 168h0m0s

# Bytes per second for changes, and as many for full copies and proofs.
backup-rate: 32MiB

# Without data, join the cluster of --initial-cluster, or found it once all its members are new; set it on all members.
auto-join: false

# Lead only while no other member can, as on a small or distant machine; this member still votes and serves.
avoid-leadership: false

# Key of the CA in --peer-trusted-ca-file: this member then signs the certificates of machines that join.
ca-key-file: ''

# Allow client URLs on any address without client certificates: every machine that reaches them can read and change all data.
insecure-listen: false

# Allow peer URLs on any address without certificates, for private networks: every machine that reaches them can read and change all data.
insecure-peers: false

## Unsafe

# Force a new cluster with this member's data, as `mechi recover` does. It acts once, and again only after a start without it.
force-new-cluster: false

# Take over from etcd without the keys of its v2 API.
takeover-drop-v2: false

# Take over with these keys, unconfirmed.
takeover-trust-data: false

# Names or ids of members that do not respond and are known to be stopped permanently, separated by commas; for a recovery, a first start without them, or a new cluster at their URLs.
assume-lost: ''

# Disable fsync, for tests only: a power cut may lose acknowledged writes.
unsafe-no-fsync: false

# Send a span for each sampled call to an OpenTelemetry collector.
enable-distributed-tracing: false

# Host and port of the collector, which is reached by gRPC without TLS.
distributed-tracing-address: 'localhost:4317'

# The service name in spans.
distributed-tracing-service-name: 'etcd'

# The instance id in spans; the member's name if empty.
distributed-tracing-instance-id: ''

# Calls per million that are sampled, beside those that their client samples.
distributed-tracing-sampling-rate: 0
