//! The API server's bounds.

pub(crate) use mechi_kubernetes::limits::{BODY_BYTES_MAX, JSON_DEPTH_MAX};

use std::time::Duration;

/// Wait before another attempt to accept a connection, or to reach the store.
pub(crate) const READ_RETRY: Duration = Duration::from_millis(200);

/// Open connections of the API; further ones wait to be accepted.
pub(crate) const CONNECTIONS_MAX: usize = 1_000;

/// A connection without a request for so long is closed, as in Kubernetes.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(90);

/// How long an idle connection may take to close in order.
pub(crate) const CLOSE_MAX: Duration = Duration::from_secs(5);

/// Requests in progress, without open watches; further ones get 429.
pub(crate) const REQUESTS_MAX: usize = 600;

/// After so long a request gets 504, as in Kubernetes. Its write may still be applied.
pub(crate) const REQUEST_MAX: Duration = Duration::from_secs(60);

/// How long `/readyz` waits for the store.
pub(crate) const READY_WAIT_MAX: Duration = Duration::from_secs(2);

/// Timeout of a TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Timeout for a request's body.
pub(crate) const BODY_WAIT_MAX: Duration = Duration::from_secs(50);

/// Operations of a JSON patch, as in Kubernetes.
pub(crate) const PATCH_OPERATIONS_MAX: usize = 10_000;

/// Stored bytes of one answer to a list; a longer list needs pages.
pub(crate) const LIST_BYTES_MAX: usize = 256 << 20;

/// Attempts of a write that other writes overtake; then it fails with 409.
pub(crate) const WRITE_TRIES_MAX: usize = 64;

/// Evictions in a budget's status that its controller has not confirmed, as in Kubernetes; further ones get 403.
pub(crate) const DISRUPTED_PODS_MAX: usize = 2_000;

/// When a client is to repeat an eviction whose budget has no current status, as in Kubernetes.
pub(crate) const BUDGET_RETRY_SECONDS: i64 = 10;

/// Warnings of one answer; further ones are dropped.
pub(crate) const WARNINGS_MAX: usize = 50;

/// Bytes of an expression in CEL.
pub(crate) const RULE_BYTES_MAX: usize = 16 << 10;

/// Operations within each other in an expression, and values within each other in its results, as in Kubernetes.
pub(crate) const RULE_DEPTH_MAX: usize = 250;

/// Cost of one evaluation of an expression, as in Kubernetes. A unit is about one operation, or ten bytes.
pub(crate) const RULE_COST_MAX: u64 = 1_000_000;

/// Cost of all `matchConditions` of a webhook, as in Kubernetes.
pub(crate) const CONDITIONS_COST_MAX: u64 = 2_500_000;

/// Cost of all rules of an object, as in Kubernetes. Also of its schema's other checks, and of the check of a CRD.
pub(crate) const OBJECT_COST_MAX: u64 = 10_000_000;

/// Estimated cost of a rule on the largest object that its schema allows, as in Kubernetes; its CRD is refused.
pub(crate) const RULE_ESTIMATE_MAX: u64 = 10_000_000;

/// Estimated cost of all rules of a schema together; beyond, its CRD is refused.
pub(crate) const SCHEMA_ESTIMATE_MAX: u64 = 100_000_000;

/// Cost of a check on a thread that serves requests; before a more expensive one, another thread takes over its tasks.
pub(crate) const INLINE_COST_MAX: u64 = 50_000;

/// Bytes of a regular expression.
pub(crate) const PATTERN_BYTES_MAX: usize = 32 << 10;

/// Bytes of a compiled regular expression.
pub(crate) const PATTERN_COMPILED_BYTES_MAX: usize = 32 << 20;

/// The count of a repetition in a regular expression, also of several within each other, as in Go.
pub(crate) const PATTERN_REPEATS_MAX: u32 = 1_000;

/// Groups within each other in a regular expression, as in Go.
pub(crate) const PATTERN_DEPTH_MAX: usize = 1_000;

/// Stack of the thread that compiles an expression or a pattern: enough for the deepest within the bounds above.
pub(crate) const COMPILER_STACK_BYTES: usize = 128 << 20;

/// Cost of the cached expressions, and also patterns, at about 16 bytes a unit; beyond, their cache is cleared.
pub(crate) const COMPILED_CACHED_MAX: u64 = 10_000_000;

/// Bytes of a value or an expression that a message repeats; the rest is cut.
pub(crate) const QUOTED_BYTES_MAX: usize = 5 << 10;

/// Selectable fields of a version of a CRD, as in Kubernetes.
pub(crate) const SELECTABLE_FIELDS_MAX: usize = 8;

/// Bytes of the warning of a CRD's deprecated version, as in Kubernetes.
pub(crate) const DEPRECATION_BYTES_MAX: usize = 256;

/// Bytes of the JSONPath of a CRD's column.
pub(crate) const JSON_PATH_BYTES_MAX: usize = 1 << 10;

/// Parsed definitions of custom resources; beyond, their cache is cleared.
pub(crate) const DEFINITIONS_CACHED_MAX: usize = 2_000;

/// The shortest life of a service account's token, as in Kubernetes.
pub(crate) const TOKEN_SECONDS_MIN: i64 = 600;

/// The longest life of a service account's token, as in Kubernetes.
pub(crate) const TOKEN_SECONDS_MAX: i64 = 1 << 32;

/// How long a token is valid before its start, and after its object's `deletionTimestamp`, as in Kubernetes.
pub(crate) const TOKEN_LEEWAY_SECONDS: i64 = 60;

/// Headers of an impersonation; each needs a decision.
pub(crate) const IMPERSONATION_HEADERS_MAX: usize = 1_000;

/// Groups of the user in a review of access; all bindings are searched for each.
pub(crate) const REVIEW_GROUPS_MAX: usize = 1_000;

/// Remembered names of bindings that allowed a request; beyond, they are cleared.
pub(crate) const BINDING_HINTS_MAX: usize = 10_000;

/// Comparisons of strings between the rules of a role and those of the user who writes or binds it.
pub(crate) const RULE_COMPARISONS_MAX: usize = 10_000_000;

/// Permissions that the refusal of an escalation names; further ones are left out.
pub(crate) const MISSING_PERMISSIONS_MAX: usize = 1_000;

/// Comparisons of a selector with a ClusterRole in one aggregation.
pub(crate) const AGGREGATION_STEPS_MAX: usize = 1_000_000;

/// Open watches; further ones get 429.
pub(crate) const WATCHES_MAX: usize = 10_000;

/// Events that wait for a watch's client; then the watch reads no more from the store.
pub(crate) const WATCH_LINES_MAX: usize = 16;

/// After so long a watch ends, and its client starts another.
pub(crate) const WATCH_SECONDS_MAX: u64 = 3_600;

/// Interval of a watch's bookmarks, and of its check of a custom resource's definition.
pub(crate) const BOOKMARK_EVERY: Duration = Duration::from_secs(5);

/// The longest timeout of a webhook, as in Kubernetes.
pub(crate) const WEBHOOK_SECONDS_MAX: u64 = 30;

/// Endpoints of a webhook's Service to which a connection is tried.
pub(crate) const WEBHOOK_ENDPOINTS_MAX: usize = 3;

/// Endpoints of a Service among which `proxy` looks for a pod that it may reach.
pub(crate) const PROXY_ENDPOINTS_MAX: usize = 100;

/// Open logs, proxied requests and upgraded connections to nodes; further ones get 429.
pub(crate) const STREAMS_MAX: usize = 500;

/// Timeout of a connection to a kubelet or a pod, with its TLS handshake.
pub(crate) const KUBELET_CONNECT_MAX: Duration = Duration::from_secs(10);

/// Bytes of a kubelet's error message, and of the end of a log that `failing` reads; more is an error.
pub(crate) const KUBELET_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// For how many seconds a kubelet may be silent, unless its Lease says otherwise; a kubelet's default.
pub(crate) const SILENCE_SECONDS: i64 = 40;

/// The longest silence that a Lease can ask for.
pub(crate) const SILENCE_SECONDS_MAX: i64 = 3_600;

/// The least time for a kubelet to return after an outage of the API. Its requests time out after 10 s, and it waits
/// up to 7 s between them.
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

/// Pods whose logs one request for `failing` reads; further ones are listed without.
pub(crate) const FAILING_LOGS_MAX: usize = 20;

/// The last lines of a log that `failing` shows.
pub(crate) const FAILING_LINES_MAX: usize = 5;

/// Characters of a log's line in `failing`, or of a kubelet's message; the rest is cut.
pub(crate) const FAILING_CHARACTERS_MAX: usize = 300;

/// From so many restarts on, `failing` lists a running container whose last run has just ended.
pub(crate) const LOOP_RESTARTS_MIN: i64 = 2;

/// For how many seconds after the end of its last run `failing` lists a container that keeps restarting.
pub(crate) const LOOP_SECONDS_MAX: i64 = 60;

/// How long `failing` waits for a log.
pub(crate) const FAILING_LOG_WAIT_MAX: Duration = Duration::from_secs(3);

/// Bytes of an answer from a webhook or a control plane.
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

/// Bytes of each output of an `exec`'s script; with more, the request fails.
pub(crate) const EXEC_OUTPUT_BYTES_MAX: usize = 1 << 20;
