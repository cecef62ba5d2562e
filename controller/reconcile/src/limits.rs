//! The bounds that only the controllers and the scheduler keep to. The public ones are in `mechi_model::limits`.

/// Bytes that a transaction leaves free for the growth of its owner's status.
pub(crate) const STATUS_BYTES_MAX: usize = 8 << 10;

/// Interval at which a controller tries again to create an object that was refused.
pub(crate) const CREATE_RETRY_MS: u64 = 5_000;

/// Seconds that a Job waits after a failed pod. They double with each further failure.
pub(crate) const JOB_BACKOFF_SECONDS: i64 = 10;

/// The longest wait of a Job after a failed pod.
pub(crate) const JOB_BACKOFF_SECONDS_MAX: i64 = 600;

/// The age at which an ended pod of a StatefulSet or DaemonSet is replaced, so that a node which rejects it causes no
/// busy loop.
pub(crate) const REPLACE_AFTER_SECONDS: i64 = 10;

/// Endpoints in one EndpointSlice; further ones get another.
pub(crate) const SLICE_ENDPOINTS_MAX: usize = 100;

/// Addresses in a Service's Endpoints; further ones are only in its EndpointSlices.
pub(crate) const ENDPOINTS_ADDRESSES_MAX: usize = 1_000;

/// Terms of pod affinity, preferred node affinity and topology spread of a pod that is placed; each costs a pass over
/// the nodes.
pub(crate) const PLACEMENT_TERMS_MAX: usize = 100;

/// Lease objects that a fleet renews in a second; a larger fleet renews each less often.
pub(crate) const NODE_LEASE_RENEWALS_PER_SECOND_MAX: usize = 3;

/// Interval at which the garbage collector checks a finalizer whose condition no change announces.
pub(crate) const FINALIZER_RECHECK_MS: u64 = 250;

/// For how many seconds a pod in a budget's `disruptedPods` counts as gone although it is not deleted.
pub(crate) const DISRUPTED_SECONDS_MAX: i64 = 120;

/// Bytes of the list of a ReplicaSet's former revisions; beyond that the oldest are dropped.
pub(crate) const REVISION_HISTORY_BYTES_MAX: usize = 2_000;
