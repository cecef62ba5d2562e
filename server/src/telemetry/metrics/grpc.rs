//! Counts gRPC calls: how many began, how they ended, their messages, and how long requests took.
//!
//! Only the methods in `METHODS` are counted, so that a client cannot grow the metrics by calling unknown methods. All
//! handles are looked up once, so counting a call costs only a few additions.

use super::names::{Network, Server};
use crate::config::limits::CLIENT_VERSIONS_MAX;
use crate::telemetry::traces::Span;
use http::HeaderMap;
use http::HeaderName;
use parking_lot::Mutex;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The header in which etcd's clients send their API version.
const CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// gRPC's status codes by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const OK: i32 = 0;
const CANCELED: i32 = 1;
const UNKNOWN: i32 = 2;
const INVALID_ARGUMENT: i32 = 3;
const DEADLINE_EXCEEDED: i32 = 4;
const INTERNAL: i32 = 13;
const UNAVAILABLE: i32 = 14;

const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";
const BIDI_STREAM: &str = "bidi_stream";

/// The counted methods. Each row has a service, a type of call, and the names of the service's methods of that type.
const METHODS: &[(&str, &str, &[&str])] = &[
    ("etcdserverpb.KV", UNARY, &["Range", "Put", "DeleteRange", "Txn", "Compact"]),
    ("etcdserverpb.KV", SERVER_STREAM, &["RangeStream"]),
    ("etcdserverpb.Watch", BIDI_STREAM, &["Watch"]),
    ("etcdserverpb.Lease", UNARY, &["LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "LeaseLeases"]),
    ("etcdserverpb.Lease", BIDI_STREAM, &["LeaseKeepAlive"]),
    ("etcdserverpb.Cluster", UNARY, &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberList", "MemberPromote"]),
    (
        "etcdserverpb.Maintenance",
        UNARY,
        &["Alarm", "Status", "Defragment", "Hash", "HashKV", "MoveLeader", "Downgrade"],
    ),
    ("etcdserverpb.Maintenance", SERVER_STREAM, &["Snapshot"]),
    (
        "etcdserverpb.Auth",
        UNARY,
        &[
            "AuthEnable",
            "AuthDisable",
            "AuthStatus",
            "Authenticate",
            "UserAdd",
            "UserGet",
            "UserList",
            "UserDelete",
            "UserChangePassword",
            "UserGrantRole",
            "UserRevokeRole",
            "RoleAdd",
            "RoleGet",
            "RoleList",
            "RoleDelete",
            "RoleGrantPermission",
            "RoleRevokePermission",
        ],
    ),
    ("v3lockpb.Lock", UNARY, &["Lock", "Unlock"]),
    ("v3electionpb.Election", UNARY, &["Campaign", "Proclaim", "Leader", "Resign"]),
    ("v3electionpb.Election", SERVER_STREAM, &["Observe"]),
    ("grpc.health.v1.Health", UNARY, &["Check"]),
    ("grpc.health.v1.Health", SERVER_STREAM, &["Watch"]),
];

/// The methods that `etcd_server_request_duration_seconds` covers, each with the `type` label that etcd gives it.
const TIMED: &[(&str, &str)] = &[
    ("/etcdserverpb.KV/Range", RANGE),
    ("/etcdserverpb.KV/Put", "Put"),
    ("/etcdserverpb.KV/DeleteRange", "DeleteRange"),
    ("/etcdserverpb.KV/Txn", "Txn"),
    ("/etcdserverpb.KV/Compact", "Compaction"),
    ("/etcdserverpb.Lease/LeaseGrant", "LeaseGrant"),
    ("/etcdserverpb.Lease/LeaseRevoke", "LeaseRevoke"),
    ("/etcdserverpb.Maintenance/Alarm", "Alarm"),
    ("/etcdserverpb.Auth/AuthStatus", "AuthStatus"),
];
const RANGE: &str = "Range";

/// The methods with which applications do their work. Their failures are troubles, unlike those of an operator's calls.
const APPLICATIONS: [&str; 9] =
    ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Watch", "LeaseGrant", "LeaseKeepAlive", "Authenticate"];

/// The counters of all methods; cheap to clone.
#[derive(Clone)]
pub struct Calls(Arc<Inner>);

struct Inner {
    /// The methods, indexed by the length of their path, so that a lookup compares only a few paths.
    methods: Vec<Vec<Arc<Method>>>,
    client_requests: IntCounterVec,
    /// The API versions that have a label of their own.
    client_versions: Mutex<BTreeSet<String>>,
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

/// One method's counters.
#[derive(Debug)]
pub struct Method {
    path: String,
    is_stream: bool,
    is_for_applications: bool,
    slow_after: Duration,
    timed: Option<Timed>,
    started: IntCounter,
    received: IntCounter,
    received_bytes: IntCounter,
    sent: IntCounter,
    sent_bytes: IntCounter,
    /// The ended calls, by status code.
    handled: Vec<IntCounter>,
    /// The durations of whole calls, with `--metrics=extensive`.
    handling: Option<Histogram>,
    /// Counts the watch and keep-alive streams that ended because of an unreadable message.
    stream_failures: Option<IntCounter>,
}

/// The duration histograms of one kind of request. As in etcd, a histogram is exported only after its first request.
#[derive(Debug)]
struct Timed {
    kind: &'static str,
    all: HistogramVec,
    failed: OnceLock<Histogram>,
    succeeded: OnceLock<Histogram>,
}

impl Timed {
    fn new(path: &str, all: &HistogramVec) -> Option<Self> {
        let (_, kind) = TIMED.iter().find(|(timed, _)| *timed == path)?;
        Some(Self { kind, all: all.clone(), failed: OnceLock::new(), succeeded: OnceLock::new() })
    }

    /// Records the duration of a request that ended with `code`. As in etcd, a write that apply refused counts as a
    /// success, and a request with invalid arguments is not recorded.
    fn observe(&self, seconds: f64, code: i32) {
        let succeeded = match code {
            OK => true,
            INVALID_ARGUMENT => return,
            CANCELED | UNKNOWN | DEADLINE_EXCEEDED | INTERNAL | UNAVAILABLE => false,
            _ => self.kind != RANGE,
        };
        let (histogram, label) = if succeeded { (&self.succeeded, "true") } else { (&self.failed, "false") };
        histogram.get_or_init(|| self.all.with_label_values(&[self.kind, label])).observe(seconds);
    }
}

impl Method {
    /// `/package.Service/Method`.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The last part of its path.
    pub fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Whether applications do their work with it.
    pub fn is_for_applications(&self) -> bool {
        self.is_for_applications
    }

    /// Whether a unary request with this duration must be logged as slow.
    pub fn is_slow(&self, took: Duration) -> bool {
        took > self.slow_after
    }

    /// Records the duration of a unary request's handler. `code` is the status with which the request ended.
    pub fn took(&self, took: Duration, code: i32) {
        if let Some(timed) = &self.timed {
            timed.observe(took.as_secs_f64(), code);
        }
    }

    /// Counts a message from the client. `bytes` is its size before decompression.
    pub fn received(&self, bytes: usize) {
        self.received.inc();
        self.received_bytes.inc_by(bytes as u64);
    }

    fn sent(&self, bytes: u64) {
        self.sent.inc();
        self.sent_bytes.inc_by(bytes);
    }
}

/// The `grpc_server_*` metric families. Each method looks up its own series in them by its labels.
struct Families {
    started: IntCounterVec,
    handled: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    handling: Option<HistogramVec>,
}

impl Families {
    /// Registers the counters, and with `extensive` also the histogram.
    fn register(registry: &Registry, extensive: bool) -> Self {
        const LABELS: [&str; 3] = ["grpc_type", "grpc_service", "grpc_method"];
        const CODE_LABELS: [&str; 4] = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];

        let mut handling = None;
        if extensive {
            let help = "Histogram of response latency (seconds) of gRPC that had been application-level handled.";
            // The default buckets are those of Go's library, from 5 ms to 10 s.
            let histograms = HistogramVec::new(HistogramOpts::new("grpc_server_handling_seconds", help), &LABELS)
                .expect("the name is well formed");
            registry.register(Box::new(histograms.clone())).expect("the name is unique");
            handling = Some(histograms);
        }

        let counters = |name: &str, help: &str, labels: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(name, help), labels).expect("the name is well formed");
            registry.register(Box::new(counters.clone())).expect("the name is unique");
            counters
        };
        Self {
            started: counters("grpc_server_started_total", "Total number of RPCs started on the server.", &LABELS),
            handled: counters(
                "grpc_server_handled_total",
                "Total number of RPCs completed on the server, regardless of success or failure.",
                &CODE_LABELS,
            ),
            received: counters(
                "grpc_server_msg_received_total",
                "Total number of RPC messages received on the server.",
                &LABELS,
            ),
            sent: counters("grpc_server_msg_sent_total", "Total number of RPC messages sent by the server.", &LABELS),
            handling,
        }
    }

    /// Looks up the counters of one method. `labels` are its type, its service and its name.
    fn method(&self, labels: [&str; 3], slow_after: Duration, server: &Server, network: &Network) -> Method {
        let [kind, service, name] = labels;
        let path = format!("/{service}/{name}");

        let stream_failures = if kind == BIDI_STREAM {
            let api = if name == "Watch" { "watch" } else { "lease-keepalive" };
            Some(network.server_stream_failures_total.with_label_values(&["receive", api]))
        } else {
            None
        };

        Method {
            is_stream: kind != UNARY,
            is_for_applications: service.starts_with("etcdserverpb.") && APPLICATIONS.contains(&name),
            slow_after,
            timed: Timed::new(&path, &server.request_duration_seconds),
            started: self.started.with_label_values(&labels),
            received: self.received.with_label_values(&labels),
            received_bytes: network.client_grpc_received_bytes_total.clone(),
            sent: self.sent.with_label_values(&labels),
            sent_bytes: network.client_grpc_sent_bytes_total.clone(),
            handled: CODES.iter().map(|&code| self.handled.with_label_values(&[kind, service, name, code])).collect(),
            handling: self.handling.as_ref().map(|handling| handling.with_label_values(&labels)),
            stream_failures,
            path,
        }
    }
}

impl Calls {
    /// Registers the counters of every method at 0, as etcd does, so that a rate includes the first call. Unary
    /// requests that take longer than `slow_after` are slow.
    pub(super) fn new(
        registry: &Registry,
        extensive: bool,
        slow_after: Duration,
        server: &Server,
        network: &Network,
    ) -> Self {
        let families = Families::register(registry, extensive);

        let mut methods: Vec<Vec<Arc<Method>>> = Vec::new();
        for &(service, kind, names) in METHODS {
            for &name in names {
                let method = families.method([kind, service, name], slow_after, server, network);
                let path_length = method.path.len();
                if methods.len() <= path_length {
                    methods.resize_with(path_length + 1, Vec::new);
                }
                methods[path_length].push(Arc::new(method));
            }
        }

        Self(Arc::new(Inner {
            methods,
            client_requests: server.client_requests_total.clone(),
            client_versions: Mutex::default(),
        }))
    }

    fn method(&self, path: &str) -> Option<&Arc<Method>> {
        self.0.methods.get(path.len())?.iter().find(|method| method.path == path)
    }

    /// The counter of requests by the version of the client's API; `version` is `None` if the client sent no version.
    fn client_requests(&self, stream: bool, version: Option<&str>) -> IntCounter {
        let version = version.unwrap_or("unknown");

        // A client can send any text as its version. To bound the number of series, only the first few distinct
        // versions get a label.
        let mut labelled = self.0.client_versions.lock();
        if !labelled.contains(version) && labelled.len() < CLIENT_VERSIONS_MAX {
            labelled.insert(version.into());
        }
        let label = if labelled.contains(version) { version } else { "other" };

        self.0.client_requests.with_label_values(&[if stream { "stream" } else { UNARY }, label])
    }

    /// Returns a handle that counts the calls of one connection.
    pub fn client(&self) -> Client {
        Client { calls: self.clone(), last_versions: [None, None] }
    }
}

/// Counts the calls of one connection.
#[derive(Debug)]
pub struct Client {
    calls: Calls,
    /// Caches the last API version and its counter, for unary calls at index 0 and for streams at index 1. The next
    /// call usually has the same version.
    last_versions: [Option<LastVersion>; 2],
}

#[derive(Debug)]
struct LastVersion {
    version: Option<String>,
    requests: IntCounter,
}

impl Client {
    /// Counts a call that begins; `None` if there is no such method.
    pub fn begin(&mut self, path: &str, headers: &HeaderMap) -> Option<Counted> {
        let method = self.calls.method(path)?.clone();
        method.started.inc();

        match headers.get(CLIENT_API_VERSION).map(|version| std::str::from_utf8(version.as_bytes())) {
            // A version that is not UTF-8 is refused by the service; it must not become a label.
            Some(Err(_)) => {}
            Some(Ok(version)) => self.count_version(method.is_stream, Some(version)),
            None => self.count_version(method.is_stream, None),
        }

        // The clock is read only if a histogram needs it.
        let started = method.handling.is_some().then(Instant::now);
        Some(Counted { method, started, span: None, has_ended: false })
    }

    /// Counts a request under the client's API version.
    fn count_version(&mut self, is_stream: bool, version: Option<&str>) {
        let last = &mut self.last_versions[usize::from(is_stream)];
        if let Some(last) = last.as_ref()
            && last.version.as_deref() == version
        {
            last.requests.inc();
            return;
        }

        let requests = self.calls.client_requests(is_stream, version);
        requests.inc();
        *last = Some(LastVersion { version: version.map(str::to_owned), requests });
    }
}

/// Tracks one call in the metrics until it ends. If it is dropped without a status, the call counts as canceled by its
/// client.
#[derive(Debug)]
pub struct Counted {
    method: Arc<Method>,
    started: Option<Instant>,
    /// The span that ends with the call.
    pub span: Option<Span>,
    has_ended: bool,
}

impl Counted {
    /// Its method's counters.
    pub fn method(&self) -> &Arc<Method> {
        &self.method
    }

    /// Counts a whole message that is sent, of `bytes` bytes without its prefix.
    pub fn sent(&self, bytes: usize) {
        self.method.sent(bytes as u64);
    }

    /// Records that the call has ended with the status `code`. Does nothing if its end is already recorded.
    pub fn end(&mut self, code: i32) {
        if self.has_ended {
            return;
        }
        self.has_ended = true;

        let code = usize::try_from(code).ok().filter(|code| *code < CODES.len()).unwrap_or(UNKNOWN as usize);
        self.method.handled[code].inc();
        if let Some(span) = self.span.take() {
            span.end(code, CODES[code]);
        }

        if let Some(failures) = &self.method.stream_failures
            && matches!(CODES[code], "Internal" | "ResourceExhausted")
        {
            failures.inc();
        }
        if let (Some(handling), Some(started)) = (&self.method.handling, self.started) {
            handling.observe(started.elapsed().as_secs_f64());
        }
    }

    /// Counts the end of a call that went well.
    pub fn end_ok(&mut self) {
        self.end(OK);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.end(CANCELED);
    }
}

/// Finds the boundaries of gRPC messages in the pieces of a streamed response. A message consists of a flag byte, four
/// bytes of length, and the payload.
#[derive(Debug, Default)]
pub struct Frames {
    /// The header of the next message, which may be spread over several pieces.
    header: [u8; 5],
    /// The bytes of `header` that have come so far.
    header_len: usize,
    /// The bytes of the current message that are still to come.
    payload_left: u64,
}

impl Frames {
    /// Counts the messages that begin in the next piece of `call`'s answer.
    pub fn pass(&mut self, mut chunk: &[u8], call: &Counted) {
        while !chunk.is_empty() {
            if self.payload_left > 0 {
                let skip = usize::try_from(self.payload_left).map_or(chunk.len(), |left| left.min(chunk.len()));
                self.payload_left -= skip as u64;
                chunk = &chunk[skip..];
                continue;
            }

            let take = (self.header.len() - self.header_len).min(chunk.len());
            self.header[self.header_len..self.header_len + take].copy_from_slice(&chunk[..take]);
            self.header_len += take;
            chunk = &chunk[take..];

            if self.header_len == self.header.len() {
                let [_flag, length @ ..] = self.header;
                self.header_len = 0;
                self.payload_left = u64::from(u32::from_be_bytes(length));
                call.method.sent(self.payload_left);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::TextEncoder;

    struct Rig {
        registry: Registry,
        calls: Calls,
    }

    impl Rig {
        fn new(extensive: bool) -> Self {
            let registry = Registry::new();
            let (server, network) = (Server::new(&registry), Network::new(&registry));
            let slow_after = Duration::from_millis(300);
            Self { calls: Calls::new(&registry, extensive, slow_after, &server, &network), registry }
        }

        fn begin(&self, path: &str) -> Option<Counted> {
            let headers = HeaderMap::from_iter([(CLIENT_API_VERSION, http::HeaderValue::from_static("3.7"))]);
            self.calls.client().begin(path, &headers)
        }

        fn shows(&self, line: &str) -> bool {
            let text = TextEncoder::new().encode_to_string(&self.registry.gather()).unwrap();
            text.lines().any(|found| found == line)
        }
    }

    const PUT: &str = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";

    #[test]
    fn a_call_is_counted_with_its_messages_and_its_status() {
        let rig = Rig::new(true);
        let mut call = rig.begin("/etcdserverpb.KV/Put").unwrap();
        call.method().received(3);
        call.sent(1);
        // A message of no bytes, then one of a byte that is cut within its header.
        let mut frames = Frames::default();
        for chunk in [&[0, 0, 0, 0, 0, 0, 0][..], &[0, 0, 1, 9]] {
            frames.pass(chunk, &call);
        }
        call.end_ok();
        drop(call);
        for line in [
            format!("grpc_server_started_total{{{PUT}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{PUT}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{PUT}}} 0"),
            format!("grpc_server_msg_received_total{{{PUT}}} 1"),
            format!("grpc_server_msg_sent_total{{{PUT}}} 3"),
            format!("grpc_server_handling_seconds_count{{{PUT}}} 1"),
            "etcd_network_client_grpc_received_bytes_total 3".into(),
            "etcd_network_client_grpc_sent_bytes_total 2".into(),
            "etcd_server_client_requests_total{client_api_version=\"3.7\",type=\"unary\"} 1".into(),
        ] {
            assert!(rig.shows(&line), "{line} is missing");
        }
    }

    #[test]
    fn a_refusal_is_counted_once_and_a_dropped_call_is_canceled() {
        let rig = Rig::new(false);
        let mut refused = rig.begin("/etcdserverpb.KV/Put").unwrap();
        refused.end(9);
        refused.end_ok();
        drop(refused);
        drop(rig.begin("/etcdserverpb.KV/Put"));
        for (code, count) in [("FailedPrecondition", 1), ("Canceled", 1), ("OK", 0)] {
            let line = format!("grpc_server_handled_total{{grpc_code=\"{code}\",{PUT}}} {count}");
            assert!(rig.shows(&line), "{line} is missing");
        }
    }

    #[test]
    fn requests_are_timed_by_their_kind_and_by_whether_the_store_took_them() {
        let rig = Rig::new(false);
        let took = |path: &str, code: i32| rig.begin(path).unwrap().method().took(Duration::from_millis(3), code);
        assert!(!rig.shows("etcd_server_request_duration_seconds_count{success=\"true\",type=\"Put\"} 0"));
        for code in [0, 0, 8, 14, 3] {
            took("/etcdserverpb.KV/Put", code);
        }
        took("/etcdserverpb.KV/Range", 11);
        took("/etcdserverpb.Cluster/MemberList", 0);
        for (labels, count) in [
            ("success=\"true\",type=\"Put\"", 3),
            ("success=\"false\",type=\"Put\"", 1),
            ("success=\"false\",type=\"Range\"", 1),
        ] {
            let line = format!("etcd_server_request_duration_seconds_count{{{labels}}} {count}");
            assert!(rig.shows(&line), "{line} is missing");
        }
        assert!(rig.shows("etcd_server_request_duration_seconds_bucket{success=\"true\",type=\"Put\",le=\"0.004\"} 3"));
    }

    #[test]
    fn unknown_methods_are_not_counted() {
        let rig = Rig::new(false);
        for path in ["/etcdserverpb.KV/Nope", "/etcdserverpb.KV/Pot", "", &"x".repeat(1000)] {
            assert!(rig.begin(path).is_none(), "{path}");
        }
        for (service, _, names) in METHODS {
            assert!(names.iter().all(|name| rig.begin(&format!("/{service}/{name}")).is_some()));
        }
    }

    #[test]
    fn each_call_of_a_connection_is_counted_under_its_own_api_version() {
        let rig = Rig::new(false);
        let mut client = rig.calls.client();
        let told = |version: &'static [u8]| {
            HeaderMap::from_iter([(CLIENT_API_VERSION, http::HeaderValue::from_bytes(version).unwrap())])
        };
        for headers in [told(b"3.5"), told(b"3.5"), HeaderMap::new(), told(b"3.6"), told(b"\xff"), told(b"3.5")] {
            client.begin("/etcdserverpb.KV/Put", &headers).unwrap();
        }
        client.begin("/etcdserverpb.Watch/Watch", &told(b"3.5")).unwrap();
        for (version, kind, count) in
            [("3.5", "unary", 3), ("unknown", "unary", 1), ("3.6", "unary", 1), ("3.5", "stream", 1)]
        {
            let line = format!(
                "etcd_server_client_requests_total{{client_api_version=\"{version}\",type=\"{kind}\"}} {count}"
            );
            assert!(rig.shows(&line), "{line} is missing");
        }
    }

    /// CVE-2023-47108: clients could create any number of label values.
    #[test]
    fn client_versions_cannot_grow_the_metrics() {
        let rig = Rig::new(false);
        for version in 0..CLIENT_VERSIONS_MAX + 10 {
            rig.calls.client_requests(false, Some(&format!("v{version}"))).inc();
        }
        assert!(rig.shows("etcd_server_client_requests_total{client_api_version=\"other\",type=\"unary\"} 10"));
    }
}
