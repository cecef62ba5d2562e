//! The bounds that only the controllers and the scheduler keep to. The public ones are in `mechi_model::limits`.

/// Bytes that a transaction leaves free for the guards of recorded reads, and in case the status of the reconciled
/// object grows.
pub(crate) const RESERVED_BYTES: usize = 24 << 10;

/// The wait before a reconcile that has panicked, or has not fitted into a transaction, is repeated.
pub(crate) const FAILED_RETRY_MS: u64 = 1_000;

/// Interval at which a controller tries again to create an object that was refused.
pub(crate) const CREATE_RETRY_MS: u64 = 5_000;

/// The most unparsable objects that the controllers log by name at once. The rest are only counted.
pub(crate) const UNREADABLE_NAMED_MAX: usize = 10;

/// Seconds that a Job waits after a failed pod. The wait doubles with each further failure.
pub(crate) const JOB_BACKOFF_SECONDS: i64 = 10;

/// The longest wait of a Job after a failed pod.
pub(crate) const JOB_BACKOFF_SECONDS_MAX: i64 = 600;

/// The minimum age of an ended StatefulSet or DaemonSet pod before it is replaced. This prevents a busy loop when a
/// node rejects every new pod.
pub(crate) const REPLACE_AFTER_SECONDS: i64 = 10;

/// The most endpoints in one EndpointSlice. Further endpoints go into another slice.
pub(crate) const SLICE_ENDPOINTS_MAX: usize = 100;

/// Addresses in a Service's Endpoints; further ones are only in its EndpointSlices.
pub(crate) const ENDPOINTS_ADDRESSES_MAX: usize = 1_000;

/// The most terms of pod affinity, preferred node affinity and topology spread that a pod may have and still be
/// scheduled. Each term costs a pass over the nodes.
pub(crate) const PLACEMENT_TERMS_MAX: usize = 100;

/// Lease objects that a fleet renews in a second; a larger fleet renews each less often.
pub(crate) const NODE_LEASE_RENEWALS_PER_SECOND_MAX: usize = 3;

/// For how many seconds a pod in a disruption budget's `disruptedPods` counts as evicted while its deletion has not
/// been seen.
pub(crate) const DISRUPTED_SECONDS_MAX: i64 = 120;

/// Bytes of the list of a ReplicaSet's former revisions; beyond that the oldest are dropped.
pub(crate) const REVISION_HISTORY_BYTES_MAX: usize = 2_000;
