//! The API server's bounds.

pub(crate) use mechi_kubernetes::limits::{BODY_BYTES_MAX, JSON_DEPTH_MAX};

use std::time::Duration;

/// The delay before another attempt to accept a connection, or to reach the store.
pub(crate) const READ_RETRY: Duration = Duration::from_millis(200);

/// The maximum number of open connections. Further ones wait to be accepted.
pub(crate) const CONNECTIONS_MAX: usize = 1_000;

/// How long a connection may stay without a request before it is closed, as in Kubernetes.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(90);

/// How long an idle connection may take to shut down gracefully.
pub(crate) const CLOSE_MAX: Duration = Duration::from_secs(5);

/// The maximum number of requests in progress, not counting open watches. Further ones get 429.
pub(crate) const REQUESTS_MAX: usize = 600;

/// The timeout of a request, as in Kubernetes. The client then gets 504, but its write may still be applied.
pub(crate) const REQUEST_MAX: Duration = Duration::from_secs(60);

/// How long `/readyz` waits for the store.
pub(crate) const READY_WAIT_MAX: Duration = Duration::from_secs(2);

/// Timeout of a TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Timeout for a request's body.
pub(crate) const BODY_WAIT_MAX: Duration = Duration::from_secs(50);

/// The maximum number of operations in a JSON patch, as in Kubernetes.
pub(crate) const PATCH_OPERATIONS_MAX: usize = 10_000;

/// The maximum size of the objects in one list response. A longer list must be read in pages.
pub(crate) const LIST_BYTES_MAX: usize = 256 << 20;

/// How many times a write is attempted if it conflicts with other writes. It then fails with 409.
pub(crate) const WRITE_TRIES_MAX: usize = 64;

/// The maximum number of unconfirmed evictions in a PodDisruptionBudget's status, as in Kubernetes. Further evictions
/// get 403.
pub(crate) const DISRUPTED_PODS_MAX: usize = 2_000;

/// The `Retry-After` of an eviction whose PodDisruptionBudget has an outdated status, as in Kubernetes.
pub(crate) const BUDGET_RETRY_SECONDS: i64 = 10;

/// The maximum number of warnings in one response. Further ones are dropped.
pub(crate) const WARNINGS_MAX: usize = 50;

/// The maximum length of a CEL expression.
pub(crate) const RULE_BYTES_MAX: usize = 16 << 10;

/// The maximum nesting depth of a CEL expression, and of the values that it builds, as in Kubernetes.
pub(crate) const RULE_DEPTH_MAX: usize = 250;

/// The cost limit for one evaluation of a CEL expression, as in Kubernetes. A unit is about one operation, or ten
/// bytes.
pub(crate) const RULE_COST_MAX: u64 = 1_000_000;

/// The cost limit for all `matchConditions` of a webhook, as in Kubernetes.
pub(crate) const CONDITIONS_COST_MAX: u64 = 2_500_000;

/// The cost limit for all CEL rules of one object, as in Kubernetes. The same limit applies separately to the object's
/// other schema checks, and to the validation of a CRD.
pub(crate) const OBJECT_COST_MAX: u64 = 10_000_000;

/// A CRD is refused if the estimated cost of one rule exceeds this, as in Kubernetes. The estimate assumes the largest
/// object that the schema allows.
pub(crate) const RULE_ESTIMATE_MAX: u64 = 10_000_000;

/// A CRD is refused if the estimated cost of all rules in one schema exceeds this.
pub(crate) const SCHEMA_ESTIMATE_MAX: u64 = 100_000_000;

/// The cost up to which a check runs directly on an async worker. A more expensive check runs as blocking work.
pub(crate) const INLINE_COST_MAX: u64 = 50_000;

/// The maximum length of a regular expression.
pub(crate) const PATTERN_BYTES_MAX: usize = 32 << 10;

/// The maximum size of a compiled regular expression.
pub(crate) const PATTERN_COMPILED_BYTES_MAX: usize = 32 << 20;

/// The largest repetition count in a regular expression, as in Go. The counts of nested repetitions are multiplied.
pub(crate) const PATTERN_REPEATS_MAX: u32 = 1_000;

/// The maximum nesting depth of groups in a regular expression, as in Go.
pub(crate) const PATTERN_DEPTH_MAX: usize = 1_000;

/// The stack size of the thread that compiles CEL and regular expressions. It suffices for the deepest allowed nesting.
pub(crate) const COMPILER_STACK_BYTES: usize = 128 << 20;

/// The caches of compiled CEL and of regular expressions are each cleared when the total cost of their entries exceeds
/// this. A unit of cost is about 16 bytes of memory.
pub(crate) const COMPILED_CACHED_MAX: u64 = 10_000_000;

/// How many bytes of a value or an expression an error message quotes.
pub(crate) const QUOTED_BYTES_MAX: usize = 5 << 10;

/// The maximum number of `selectableFields` in one version of a CRD, as in Kubernetes.
pub(crate) const SELECTABLE_FIELDS_MAX: usize = 8;

/// The maximum length of a CRD's `deprecationWarning`, as in Kubernetes.
pub(crate) const DEPRECATION_BYTES_MAX: usize = 256;

/// The maximum length of the JSONPath in a CRD's printer column.
pub(crate) const JSON_PATH_BYTES_MAX: usize = 1 << 10;

/// The capacity of the cache of parsed CRDs. A full cache is cleared.
pub(crate) const DEFINITIONS_CACHED_MAX: usize = 2_000;

/// The shortest life of a service account's token, as in Kubernetes.
pub(crate) const TOKEN_SECONDS_MIN: i64 = 600;

/// The longest life of a service account's token, as in Kubernetes.
pub(crate) const TOKEN_SECONDS_MAX: i64 = 1 << 32;

/// How long a token is valid before its start, and after its object's `deletionTimestamp`, as in Kubernetes.
pub(crate) const TOKEN_LEEWAY_SECONDS: i64 = 60;

/// The maximum number of `Impersonate-*` headers in a request. Each needs its own authorization check.
pub(crate) const IMPERSONATION_HEADERS_MAX: usize = 1_000;

/// The maximum number of groups in a SubjectAccessReview. Each group costs a search through all bindings.
pub(crate) const REVIEW_GROUPS_MAX: usize = 1_000;

/// The capacity of the cache that remembers which binding allowed a request. A full cache is cleared.
pub(crate) const BINDING_HINTS_MAX: usize = 10_000;

/// The maximum number of string comparisons for checking that a user holds all permissions of a role.
pub(crate) const RULE_COMPARISONS_MAX: usize = 10_000_000;

/// How many missing permissions are listed in the error for a privilege escalation.
pub(crate) const MISSING_PERMISSIONS_MAX: usize = 1_000;

/// The maximum number of times that a selector is compared with a ClusterRole in one aggregation.
pub(crate) const AGGREGATION_STEPS_MAX: usize = 1_000_000;

/// The maximum number of open watches. Further ones get 429.
pub(crate) const WATCHES_MAX: usize = 10_000;

/// The capacity of the queue of events for a watch's client. While it is full, the watch stops reading the store.
pub(crate) const WATCH_LINES_MAX: usize = 16;

/// The longest duration of a watch. Its client then starts another.
pub(crate) const WATCH_SECONDS_MAX: u64 = 3_600;

/// How often a watch sends a bookmark, and checks whether the CRD of its resource has changed.
pub(crate) const BOOKMARK_EVERY: Duration = Duration::from_secs(5);

/// The longest timeout of a webhook, as in Kubernetes.
pub(crate) const WEBHOOK_SECONDS_MAX: u64 = 30;

/// How many endpoints of a webhook's Service we try to connect to.
pub(crate) const WEBHOOK_ENDPOINTS_MAX: usize = 3;

/// How many endpoints of a Service the subresource `proxy` examines to find a pod with a trusted address.
pub(crate) const PROXY_ENDPOINTS_MAX: usize = 100;

/// The maximum number of open logs, proxied requests and upgraded connections to nodes. Further ones get 429.
pub(crate) const STREAMS_MAX: usize = 500;

/// Timeout of a connection to a kubelet or a pod, with its TLS handshake.
pub(crate) const KUBELET_CONNECT_MAX: Duration = Duration::from_secs(10);

/// The largest kubelet response that is read into memory: an error message, or the tail of a log for `failing`.
pub(crate) const KUBELET_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// For how many seconds a kubelet may be silent, unless its Lease says otherwise. Kubelets have the same default.
pub(crate) const SILENCE_SECONDS: i64 = 40;

/// The longest silence that a Lease can ask for.
pub(crate) const SILENCE_SECONDS_MAX: i64 = 3_600;

/// The minimum time that a kubelet is given to reconnect after an outage of the API. Its requests time out after 10 s,
/// and it waits up to 7 s between them.
pub(crate) const RETURN_SECONDS_MIN: i64 = 20;

/// Interval in seconds at which a server announces its address, and checks the endpoints of the Service `kubernetes`.
pub(crate) const ANNOUNCE_SECONDS: i64 = 5;

/// Timeout of one periodic task.
pub(crate) const CHORE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The shortest life of a signed certificate, as in Kubernetes.
pub(crate) const CERTIFICATE_SECONDS_MIN: i64 = 600;

/// The longest life of a signed certificate, and the default, as in Kubernetes.
pub(crate) const CERTIFICATE_SECONDS_MAX: i64 = 365 * 86_400;

/// How long before its signing a certificate is valid, for machines whose clocks are behind.
pub(crate) const CERTIFICATE_BACKDATE_SECONDS: i64 = 300;

/// For how many pods the `failing` report reads a log. Further pods are listed without one.
pub(crate) const FAILING_LOGS_MAX: usize = 20;

/// How many lines from the end of a log `failing` shows.
pub(crate) const FAILING_LINES_MAX: usize = 5;

/// The length to which `failing` truncates a log line or a kubelet's message.
pub(crate) const FAILING_CHARACTERS_MAX: usize = 300;

/// The number of restarts from which `failing` treats a recently restarted container as being in a crash loop.
pub(crate) const LOOP_RESTARTS_MIN: i64 = 2;

/// For how many seconds after the end of its last run `failing` lists a container that keeps restarting.
pub(crate) const LOOP_SECONDS_MAX: i64 = 60;

/// How long `failing` waits for a log.
pub(crate) const FAILING_LOG_WAIT_MAX: Duration = Duration::from_secs(3);

/// The largest accepted response from a webhook or a control plane.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 20;

/// How long a fault delays an event or a write.
pub(crate) const FAULT_DELAY: Duration = Duration::from_millis(300);

/// How long the response to an operator that is being killed is held back.
pub(crate) const FAULT_CRASH_MAX: Duration = Duration::from_secs(20);

/// How long the node of the fault `dead-node` stays away.
pub(crate) const FAULT_OUTAGE: Duration = Duration::from_secs(1);

/// A seed has faults only for an object's first events and writes, so that a correct program can finish.
pub(crate) const FAULT_STEPS_MAX: u64 = 20;

/// Objects whose steps are counted; further ones get no faults.
pub(crate) const FAULT_OBJECTS_MAX: usize = 100_000;

/// Gets and lists of one object that a trace has. A program that polls would fill it with more.
pub(crate) const TRACE_READS_MAX: u64 = 10;

/// Objects that a replay may write on a real cluster. The proxy refuses further writes, since it could not clean up.
pub(crate) const REPLAY_OBJECTS_MAX: usize = 10_000;

/// How long a real cluster may take to delete the objects of a replay.
pub(crate) const REPLAY_CLEANUP_MAX: Duration = Duration::from_secs(120);

/// Interval at which the proxy checks whether they are gone.
pub(crate) const REPLAY_CLEANUP_POLL: Duration = Duration::from_millis(200);

/// Objects that a real cluster may have. The proxy lists them all before it deletes any.
pub(crate) const CENSUS_OBJECTS_MAX: usize = 200_000;

/// Objects in one page of that census.
pub(crate) const CENSUS_PAGE_OBJECTS: usize = 500;

/// Pause before a failed census starts again.
pub(crate) const CENSUS_RETRY: Duration = Duration::from_secs(1);

/// After so long a failed census is final.
pub(crate) const CENSUS_RETRY_MAX: Duration = Duration::from_secs(60);

/// How far one request moves the clock: ten years.
pub(crate) const CLOCK_STEP_SECONDS_MAX: i64 = 10 * 365 * 86_400;

/// Steps in the trace of a run. Later ones still get the faults of a plan, but no search learns of them.
pub(crate) const TRACE_STEPS_MAX: usize = 20_000;

/// A held write counts as an envtest suite's own if nothing is read twice within this time.
pub(crate) const SUITE_POLL_MAX: Duration = Duration::from_millis(2_500);

/// How long the script that answers an `exec` may run; then the request fails.
pub(crate) const EXEC_SCRIPT_MAX: Duration = Duration::from_secs(30);

/// The maximum size of an `exec` script's stdout, and of its stderr. Beyond it, the request fails.
pub(crate) const EXEC_OUTPUT_BYTES_MAX: usize = 1 << 20;
