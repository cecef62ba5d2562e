//! Every bound of the control plane.

pub use mechi_runtime::limits::{
    API_PAGE, LIST_PAGE, LIST_PAGE_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX, WATCH_BATCH_REVISIONS_MAX,
};

/// The largest object that the API accepts, in bytes. Two objects must fit into one transaction, because controllers
/// write a Deployment together with a ReplicaSet, or a ReplicaSet together with a pod.
pub const OBJECT_BYTES_MAX: usize = 640 << 10;

/// Extra bytes reserved in a transaction with two objects. They cover the keys, and the owners, labels and conditions
/// that a controller adds.
pub const OBJECTS_APART_BYTES_MAX: usize = 64 << 10;

const _: () = assert!(2 * OBJECT_BYTES_MAX + OBJECTS_APART_BYTES_MAX <= TXN_BYTES_MAX);

/// The largest object that we parse, in bytes. Other programs may store objects up to etcd's request limit.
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

/// Unparsable objects that a list logs by name. Any further ones are only counted.
pub const UNREADABLE_NAMED_MAX: usize = 10;

/// Objects that a migration moves in one transaction.
pub const MIGRATE_BATCH_MAX: usize = 20;

/// Passes that a migration makes over the objects. It needs another pass if other programs change them meanwhile.
pub const MIGRATE_ROUNDS_MAX: usize = 100;

/// Pods that a ReplicaSet creates or deletes in one transaction.
pub const REPLICA_BATCH_MAX: usize = 100;

/// Days to search for a cron schedule's next or previous time. The rarest date, 29 February, can be eight years away.
pub(crate) const SCHEDULE_DAYS_MAX: i64 = 8 * 366;

/// Objects of a terminating namespace that one transaction deletes.
pub const EMPTY_BATCH_MAX: usize = 50;

/// Dependents that one transaction orphans.
pub const ORPHANS_BATCH_MAX: usize = 50;

/// Old ReplicaSets that one transaction deletes.
pub const HISTORY_BATCH_MAX: usize = 20;

/// Pods that one transaction binds to nodes. Its guards must fit into [`TXN_OPERATIONS_MAX`]: one per pod, one per
/// node, one against concurrent binds, and one for the leader's fencing token.
pub const BINDS_MAX: usize = 63;

/// Pods that one transaction preempts. This leaves room for the operations on the preempting pod, the node's allocation
/// key and the leader's fencing token.
pub const VICTIMS_MAX: usize = 100;

/// Transactions that a scheduler, or a fleet of simulated nodes, may have in flight.
pub const IN_FLIGHT_MAX: usize = 8;

/// Distinct pod specs whose feasible nodes the scheduler caches. The cache is cleared when it exceeds this size.
pub const SIGNATURES_MAX: usize = 256;

/// Once more than this many names and requirements are interned, the unused ones are dropped.
pub const INTERNED_MAX: usize = 10_000;

/// Pods that one transaction evicts, or marks as not ready.
pub const EVICT_BATCH_MAX: usize = 50;

/// Seconds to wait after tainting a node with NoExecute, before tainting another node in the same zone.
pub const EVICTION_SECONDS_MIN: i64 = 10;

/// Evictions in a zone stop once this percentage of its nodes is not ready.
pub const BRAKE_PERCENT: usize = 55;

/// The TTL of a node's heartbeat. A new leader also waits this long before it evicts any pod.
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

/// Once this many different messages share an object and a reason, they are combined into one event.
pub const EVENT_MESSAGES_MAX: usize = 10;

/// For how long messages are combined after the last one with the same object and reason.
pub const EVENT_SIMILAR_MS: u64 = 600_000;

/// Events that a component may record about one object in a burst.
pub const EVENT_BURST: u64 = 25;

/// After a burst, the time until the component may record one more event about that object.
pub const EVENT_REFILL_MS: u64 = 300_000;

/// Events that a scheduler keeps until they are taken; further ones are dropped.
pub const PENDING_EVENTS_MAX: usize = 1_000;

/// Revisions that the auditor of watches remembers.
pub const HISTORY_REVISIONS_MAX: usize = 1_000_000;

/// Findings that an auditor keeps; further ones are only counted.
pub const FINDINGS_MAX: usize = 100;

/// Nodes and pods that a fleet writes in one transaction.
pub const FAKE_BATCH_MAX: usize = 100;

/// Simulated nodes that share a lease. Registering a node takes three writes, so this many fit into one transaction.
pub const NODES_PER_LEASE: usize = 42;

/// The longest time in a simulated pod's script: a day.
pub const SCRIPT_DELAY_MS_MAX: u64 = 86_400_000;

/// The size limit for objects that no built-in controller writes. Such an object may fill a whole transaction, except
/// for the room that the guards need.
#[doc(hidden)]
pub const STORED_BYTES_MAX: usize = 1_390_000;

/// Invalid or unknown fields that an error names.
#[doc(hidden)]
pub const FIELD_ERRORS_MAX: usize = 100;

/// Bytes of one name in the path of a field in a message; the rest is cut.
pub(crate) const PATH_NAME_BYTES_MAX: usize = 512;

/// Bytes that defaults may add to an object. An object that would grow more could not be stored, so it is refused
/// before its defaults are filled in.
pub(crate) const DEFAULTS_BYTES_MAX: usize = STORED_BYTES_MAX;

/// The most schema fields to visit while filling in one object's defaults. An object that needs more is refused.
pub(crate) const DEFAULTS_STEPS_MAX: usize = 5_000_000;

/// Bytes by which a terminating object may exceed the size limit, so that its deletion timestamp and finalizers fit.
pub(crate) const DELETION_BYTES_MAX: usize = 4 << 10;
