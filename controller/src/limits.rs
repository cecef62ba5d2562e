//! The bounds of the library.

#[cfg(feature = "kubernetes")]
pub use mechi_model::limits::*;
pub use mechi_runtime::limits::{EFFECT_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX};

/// Bytes of a prefix, a kind, a name, and the key or the value of a label.
pub const NAME_BYTES_MAX: usize = 253;

/// Labels of an object. A write may touch a stamp for each old and each new one.
pub const LABELS_MAX: usize = 32;

/// Bytes of an object of your own as JSON.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// Attempts of [`Objects`](crate::Objects) to write an object that others keep changing.
pub const CONFLICTS_MAX: usize = 64;

/// Effects that a leader runs at a time; further ones wait.
pub const EFFECTS_MAX: usize = 64;

/// Calls of a scheduler's `fits` after which it ends a batch.
pub(crate) const FITS_MAX: usize = 200_000;

/// Simulated time without a write or a failure after which controllers are at rest. It is above the longest backoff.
pub(crate) const REST_MS: u64 = mechi_runtime::queue::RETRY_MS_MAX + 5_000;

/// Simulated time in which controllers must come to rest.
pub(crate) const SETTLE_MS_MAX: u64 = 3_600_000;

/// Revisions in which simulated controllers must come to rest.
pub(crate) const SETTLE_REVISIONS_MAX: i64 = 5_000;

/// Runs with which a simulation looks for the fewest faults that cause a failure.
pub(crate) const SHRINK_RUNS_MAX: usize = 200;

/// Lines of the story of a failure that are printed, unless the seed was chosen.
pub(crate) const STORY_SHOWN_MAX: usize = 24;

/// Characters of an object in that story.
pub(crate) const STORY_VALUE_CHARS_MAX: usize = 120;
