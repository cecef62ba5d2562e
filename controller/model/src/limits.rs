//! Every bound of the control plane.

/// Guards of a transaction, and also its writes: etcd's default limit of operations.
pub const TXN_OPERATIONS_MAX: usize = 128;

/// Bytes of a transaction: etcd's default limit of a request, less its framing.
pub const TXN_BYTES_MAX: usize = 1_400_000;

/// Revisions in one batch of a watch on the store in memory.
pub const WATCH_BATCH_REVISIONS_MAX: usize = 1_000;

/// Bytes of an object that the API accepts: controllers write two of them in one transaction, a Deployment with a
/// ReplicaSet, or a ReplicaSet with a pod.
pub const OBJECT_BYTES_MAX: usize = 640 << 10;

/// Bytes that a controller may add to two objects in one transaction: owners, labels, conditions, keys.
pub const OBJECTS_APART_BYTES_MAX: usize = 64 << 10;

const _: () = assert!(2 * OBJECT_BYTES_MAX + OBJECTS_APART_BYTES_MAX <= TXN_BYTES_MAX);

/// Bytes of an object that is parsed: etcd's limit of a request, since other programs may have written it.
pub const READ_BYTES_MAX: usize = 1_572_864;

/// Characters of a generated name before the five random ones, as in Kubernetes.
pub const NAME_BEGIN_CHARS_MAX: usize = 58;

/// Nesting depth of an object's lists and maps.
pub const OBJECT_DEPTH_MAX: usize = 64;

/// Digits of a quantity.
pub const QUANTITY_DIGITS_MAX: usize = 64;

/// Containers of a pod.
pub const CONTAINERS_MAX: usize = 1_000;

/// Bytes of an object's annotations together.
pub const ANNOTATIONS_BYTES_MAX: usize = 256 << 10;

/// Bytes of the values of a ConfigMap or a Secret together, as in Kubernetes.
pub(crate) const DATA_BYTES_MAX: usize = 1 << 20;

/// Parameters of a StorageClass, as in Kubernetes.
pub(crate) const PARAMETERS_MAX: usize = 512;

/// Bytes of the parameters of a StorageClass together, as in Kubernetes.
pub(crate) const PARAMETERS_BYTES_MAX: usize = 256 << 10;

/// Errors that the validation of one object collects.
pub(crate) const VALIDATION_ERRORS_MAX: usize = 10_000;

/// Attempts of an operation that conflicts with others, or whose outcome is unknown.
pub const TRIES_MAX: usize = 16;

/// Unparsable objects that a list logs by name; of the others it logs the number.
pub const UNREADABLE_NAMED_MAX: usize = 10;

/// Objects that a migration moves in one transaction.
pub const MIGRATE_BATCH_MAX: usize = 20;

/// Passes of a migration over objects that other programs changed meanwhile.
pub const MIGRATE_ROUNDS_MAX: usize = 100;

/// Keys of a page of the API's lists.
pub const API_PAGE: usize = 500;

/// Keys of a page of a reflector's list, initially.
pub const LIST_PAGE: usize = 1_000;

/// Keys of a page of a reflector's list after compactions.
pub const LIST_PAGE_MAX: usize = 16_000;

/// Pods that a ReplicaSet creates or deletes in one transaction.
pub const REPLICA_BATCH_MAX: usize = 100;

/// A scale-down or a rolling update also guards the pods that stay, if there are at most so many.
pub const KEPT_GUARDS_MAX: usize = 60;

/// Days that the search for a schedule's next or last time covers: 29 February comes at least every eight years.
pub(crate) const SCHEDULE_DAYS_MAX: i64 = 8 * 366;

/// Objects of a terminating namespace that one transaction deletes.
pub const EMPTY_BATCH_MAX: usize = 50;

/// Dependents that one transaction orphans.
pub const ORPHANS_BATCH_MAX: usize = 50;

/// Old ReplicaSets that one transaction deletes.
pub const HISTORY_BATCH_MAX: usize = 20;

/// Guards of a Deployment's step beyond which ReplicaSets without pods are not guarded.
pub const HISTORY_GUARDS_MAX: usize = 100;

/// Pods that one transaction binds. It has a guard for each pod, one for each node, one for the binds of
/// other transactions, and the fence.
pub const BINDS_MAX: usize = 63;

/// Pods that one transaction preempts. It also has the guards and writes of the preemptor, the node's allocation key,
/// and the fence.
pub const VICTIMS_MAX: usize = 100;

/// Transactions in flight of a scheduler or a fleet.
pub const IN_FLIGHT_MAX: usize = 8;

/// The name of [`IN_FLIGHT_MAX`] in version 0.1.0.
#[deprecated(note = "renamed to `IN_FLIGHT_MAX`")]
pub const FLIGHTS_MAX: usize = IN_FLIGHT_MAX;

/// Distinct pod specs whose feasible nodes are cached; beyond, the cache is cleared.
pub const SIGNATURES_MAX: usize = 256;

/// Interned names and requirements beyond which unused ones are dropped.
pub const INTERNED_MAX: usize = 10_000;

/// Pods that one transaction evicts, or marks as not ready.
pub const EVICT_BATCH_MAX: usize = 50;

/// Seconds between two nodes of a zone that get the NoExecute taint.
pub const EVICTION_SECONDS_MIN: i64 = 10;

/// Evictions in a zone stop once this percentage of its nodes is not ready.
pub const BRAKE_PERCENT: usize = 55;

/// The TTL of a node's heartbeat, and for how long a new leader evicts no pods.
pub const HEARTBEAT_MS: u64 = 10_000;

/// Seconds until a new node without a heartbeat is marked Unknown.
pub const NODE_STARTUP_SECONDS: i64 = 60;

/// Events that a recorder remembers, to count repetitions; the least recently used are dropped.
pub const EVENTS_KNOWN_MAX: usize = 4_096;

/// Events that wait to be written; further ones are dropped.
pub const EVENTS_WAITING_MAX: usize = 1_000;

/// Events of one transaction.
pub const EVENTS_BATCH_MAX: usize = 50;

/// Attempts to write an event.
pub const EVENT_TRIES_MAX: usize = 5;

/// How long an event is stored.
pub const EVENT_TTL_MS: u64 = 3_600_000;

/// For how long new events get the same lease.
pub const EVENT_LEASE_MS: u64 = 60_000;

/// One event combines the messages with the same object and reason once so many of them differ.
pub const EVENT_MESSAGES_MAX: usize = 10;

/// For how long messages are combined after the last one with the same object and reason.
pub const EVENT_SIMILAR_MS: u64 = 600_000;

/// Events that a component may record about one object in a burst.
pub const EVENT_BURST: u64 = 25;

/// After a burst, the time until the component may record one more event about that object.
pub const EVENT_REFILL_MS: u64 = 300_000;

/// Events that a scheduler keeps until they are taken; further ones are dropped.
pub const PENDING_EVENTS_MAX: usize = 1_000;

/// The name of [`PENDING_EVENTS_MAX`] in version 0.1.0.
#[deprecated(note = "renamed to `PENDING_EVENTS_MAX`")]
pub const NOTES_MAX: usize = PENDING_EVENTS_MAX;

/// Revisions that the auditor of watches remembers.
pub const HISTORY_REVISIONS_MAX: usize = 1_000_000;

/// Findings that an auditor keeps; further ones are only counted.
pub const FINDINGS_MAX: usize = 100;

/// Nodes and pods that a fleet writes in one transaction.
pub const FAKE_BATCH_MAX: usize = 100;

/// Simulated nodes that share a lease. Their registrations, of three writes each, fit into one transaction.
pub const NODES_PER_LEASE: usize = 42;

/// The longest time in a simulated pod's script: a day.
pub const SCRIPT_DELAY_MS_MAX: u64 = 86_400_000;

/// Bytes of an object on which no built-in controller acts: a transaction's limit, less its guards.
#[doc(hidden)]
pub const STORED_BYTES_MAX: usize = 1_390_000;

/// Invalid or unknown fields that an error names.
#[doc(hidden)]
pub const FIELD_ERRORS_MAX: usize = 100;

/// Bytes of one name in the path of a field in a message; the rest is cut.
pub(crate) const PATH_NAME_BYTES_MAX: usize = 512;

/// Bytes that defaults add to an object; with more it could not be stored, and is refused before they are set.
pub(crate) const DEFAULTS_BYTES_MAX: usize = STORED_BYTES_MAX;

/// Fields of a schema that are tried for a default, over all parts of an object; an object with more is refused.
pub(crate) const DEFAULTS_STEPS_MAX: usize = 5_000_000;

/// Bytes that the marks of a deletion may add to an object of the largest size.
pub(crate) const DELETION_BYTES_MAX: usize = 4 << 10;
