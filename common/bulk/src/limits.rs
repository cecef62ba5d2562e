//! The bound of large I/O.

/// The limit of the adaptive step size. A step is the data written to a large file between two syncs.
pub(crate) const STEP_BYTES_MAX: usize = 4 << 20;
