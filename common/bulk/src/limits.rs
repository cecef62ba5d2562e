//! The bound of large I/O.

/// Bytes between two syncs of a large file; steps grow no further.
pub(crate) const STEP_BYTES_MAX: usize = 4 << 20;
